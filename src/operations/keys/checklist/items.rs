//! Derives the checklist's items from the observed facts, without any I/O.
//!
//! Whatever *presents* or *signs with* an old key must move before `finish`. Whatever *trusts* only an old CA must move before
//! `end-cross-signing`. An item stays on the list if that step was forced, or if an emergency has taken both at once.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_auth::holders::records::{DELETED_NODES, UNRECORDED};
use kontiki_pki::inventory::{Kind, Remedy, SECRETS};
use kontiki_pki::rotation::{Member, Phase, VERIFIERS};

use super::facts::{Client, Facts, RootCa};
use super::installation::Receipt;
use super::overflow::ShownItems;
use super::{Command, Cutoff, Item, State, commands};
use crate::keys::authenticators::TokenFile;
use crate::keys::holders::SHORT_TOKENS;
use crate::keys::own_kubeconfig::ADMIN_USER;
use crate::keys::signers::{CONTROLLER_MANAGER, machine_of};

/// The item of a cluster that was restored with stolen keys.
pub(super) const EMERGENCY: &str = "emergency";
const SCHEDULER: &str = "scheduler";
/// The keys that programs on a control plane machine read at startup.
const CONTROL_PLANE_KEYS: [Kind; 3] = [Kind::Ca, Kind::FrontProxyCa, Kind::Tokens];
/// The number of names that a summary lists.
const MAX_NAMES: usize = 10;

/// All items, the most urgent first.
pub(super) fn list(facts: &Facts) -> Vec<Item> {
    let mut list = List { facts, items: Vec::new(), shown: ShownItems::new(facts.max_items_per_kind) };
    if facts.trusts_stolen_keys {
        list.emergency();
    }
    if facts.is_after_theft() {
        list.unrevoked_token_files();
    }
    list.members();
    list.control_plane();
    // The controller manager fills token Secrets, signs certificates and publishes the CA, so those items wait for it.
    let has_controllers = !list.has_pending(|item| item.name.starts_with("control-plane/"));
    list.root_ca(has_controllers);
    list.external_files();
    if facts.is_after_theft() {
        list.stolen_access();
        list.external_credentials();
    }
    list.nodes(has_controllers);
    list.token_secrets(has_controllers);
    list.users();
    if facts.is_after_theft() {
        list.revoked_token_files();
    }
    list.accounts();
    list.deleted_nodes();
    list.pki_copy();
    list.waiting_periods();
    list.other_holders();
    list.finish();

    list.node_trust();
    list.pods();
    list.other_trust();
    if facts.is_after_theft() {
        list.stolen_data();
    }
    list.end_cross_signing();
    list.items.extend(list.shown.omitted());
    list.items
}

impl Item {
    fn new(state: State, name: impl Into<String>, summary: impl Into<String>) -> Item {
        Item { state, name: name.into(), summary: summary.into(), keys: Kind::ALL.to_vec(), ..Item::default() }
    }

    fn about(self, keys: &[Kind]) -> Item {
        Item { keys: keys.to_vec(), ..self }
    }

    /// Planned rotations don't affect the item, so a dismissal lasts until the next emergency.
    fn about_theft(self) -> Item {
        self.about(&[])
    }

    fn on(self, machine: &str) -> Item {
        Item { machine: machine.to_owned(), ..self }
    }

    fn run(mut self, commands: impl IntoIterator<Item = Command>) -> Item {
        self.commands.extend(commands);
        self
    }

    fn before(self, step: Cutoff) -> Item {
        Item { needed_before: Some(step), ..self }
    }

    fn moves<'h>(self, holders: impl IntoIterator<Item = &'h String>) -> Item {
        Item { holders: holders.into_iter().cloned().collect(), ..self.before(Cutoff::Finish) }
    }

    fn shown_if(self, can_be_done: bool) -> Item {
        Item { is_hidden: !can_be_done, ..self }
    }
}

/// Joins the first few names, and counts the rest.
fn some_of(names: impl IntoIterator<Item = impl ToString>) -> String {
    let names = Vec::from_iter(names.into_iter().map(|name| name.to_string()));
    match names.len().saturating_sub(MAX_NAMES) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names[..MAX_NAMES].join(", ")),
    }
}

/// The user name in a holder name like `user/alice@192.0.2.7`.
fn user_of(holder: &str) -> Option<&str> {
    Some(holder.strip_prefix("user/")?.rsplit_once('@')?.0)
}

/// The control plane program behind a holder name.
fn program_of(holder: &str) -> Option<&str> {
    user_of(holder)?.strip_prefix("system:kube-").filter(|program| [CONTROLLER_MANAGER, SCHEDULER].contains(program))
}

/// The inventory's instruction for a secret that an emergency leaves to the operator.
fn remedy(secret: &str) -> &'static str {
    match SECRETS.iter().find(|known| known.name == secret).map(|known| known.remedy) {
        Some(Remedy::Operator(instruction)) => instruction,
        _ => "",
    }
}

struct List<'f> {
    facts: &'f Facts,
    items: Vec<Item>,
    shown: ShownItems,
}

impl<'f> List<'f> {
    fn add(&mut self, mut item: Item) {
        let facts = self.facts;
        let is_waived = |holder: &String| facts.rotation.is_waived(holder) && facts.awaited(holder).is_none();
        let is_given_up = !item.holders.is_empty() && item.holders.iter().all(is_waived);
        if item.is_open() && (is_given_up || facts.dismissed.contains(&item.name)) {
            item.state = State::Dismissed;
        }
        let dismisses_itself = item.commands.iter().any(|command| command.run.contains(commands::DISMISS));
        match item.state {
            State::Unverifiable if !dismisses_itself => item.commands.extend(commands::dismiss(facts, &item.name)),
            State::Done | State::Dismissed => item.commands.clear(),
            State::Pending | State::Unverifiable => {}
        }
        self.items.push(self.shown.limit(item));
    }

    fn has_pending(&self, selects: impl Fn(&Item) -> bool) -> bool {
        self.items.iter().any(|item| item.state == State::Pending && selects(item))
    }

    /// The holders that `finish` waits for, and whose names have this prefix.
    fn awaited(&self, prefix: &str) -> BTreeSet<&'f String> {
        self.facts.remaining.values().flat_map(BTreeMap::keys).filter(|holder| holder.starts_with(prefix)).collect()
    }

    fn has_moved(&self, holder: &str) -> bool {
        let has_new_certificate = self.facts.clients.get(holder).is_none_or(|client| client.has_new_certificate);
        has_new_certificate && self.facts.awaited(holder).is_none()
    }

    fn has_followed(&self, member: &Member) -> bool {
        let rotation = &self.facts.rotation;
        let data_keys = member.report.as_ref().map_or(0, |report| report.data_keys);
        let has_data_keys = member.is_witness || data_keys == rotation.data_keys;
        has_data_keys && rotation.slots.iter().all(|(kind, slot)| !member.uses(*kind) || member.has(slot))
    }

    fn receipt_of(&self, machine: &str) -> Option<&'f Receipt> {
        self.facts.installations.get(machine)?.receipt.as_ref()
    }

    /// Whether `kontiki-follow-keys` renews this node's credentials.
    fn is_automatic(&self, node_holder: &str) -> bool {
        let mut receipts = self.facts.installations.values().flat_map(|installation| &installation.receipt);
        receipts.any(|receipt| receipt.manages.contains(node_holder))
    }

    /// Whether the node is a replica that hasn't answered, and is assumed to run `kontiki-follow-keys` because this replica does.
    fn is_presumably_automatic(&self, node: &str) -> bool {
        let facts = self.facts;
        let is_replica = facts.members.iter().any(|member| member.name == node && !member.is_witness);
        // Below the checklist's feature level, the replica may run a release without that service.
        let is_silent = is_replica && facts.can_dismiss && !facts.installations.contains_key(node);
        is_silent && facts.installation.receipt.is_some()
    }

    /// Whether the node joined after the old CA was retired.
    fn is_newcomer(&self, node_holder: &str) -> bool {
        let client = self.facts.clients.get(node_holder);
        self.facts.later_nodes.contains(node_holder) && client.is_none_or(|client| client.old_certificates.is_empty())
    }

    /// The holder name and the node name of each node.
    fn all_nodes(&self) -> impl Iterator<Item = (&'f String, &'f str)> + use<'f> {
        self.facts.clients.keys().filter_map(|holder| Some((holder, holder.strip_prefix("node/")?)))
    }

    fn members(&mut self) {
        let facts = self.facts;
        for member in facts.members.iter().filter(|member| facts.rotation.is_confirmed(member)) {
            let name = &member.name;
            let holder = member.holder();
            if self.has_followed(member) && facts.awaited(&holder).is_none() {
                continue;
            }
            let summary = match member.report.as_ref().and_then(|report| report.problem.as_ref()) {
                _ if !member.is_reachable => {
                    let remove = commands::remove_member(facts, name).run;
                    format!("Start {name}, which then fetches the keys. If it is gone for good, run `{remove}`.")
                }
                Some(problem) => format!("Fix what keeps {name} from installing the keys: {problem}"),
                None => format!("Wait for {name} to install the keys and report its clients."),
            };
            let own_admin = format!("user/{ADMIN_USER}@{name}");
            let holders = [&holder].into_iter().chain(facts.awaited(&own_admin).map(|_| &own_admin));
            self.add(Item::new(State::Pending, &holder, summary).on(name).moves(holders));
        }
    }

    /// One item for each machine with a controller manager, a scheduler or kubeadm's copies of the keys.
    fn control_plane(&mut self) {
        let facts = self.facts;
        let mut machines: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
        let signers = facts.signers.iter().filter(|_| facts.has_changed(Kind::Tokens));
        let holders = facts.clients.keys().chain(signers).chain(&facts.stale_signers);
        for holder in holders.filter(|holder| program_of(holder).is_some()) {
            machines.entry(machine_of(holder, &facts.installations)).or_default().insert(holder);
        }

        // A controller manager that uses a token or another user name is only known by the CA bundle that it has published.
        let is_identified = machines.values().flatten().any(|holder| program_of(holder) == Some(CONTROLLER_MANAGER));
        let has_new_signing_key = facts.has_changed(Kind::Ca) || facts.has_changed(Kind::Tokens);
        if !is_identified && has_new_signing_key && facts.root_ca != RootCa::Absent {
            let summary = format!(
                "Restart every controller manager with the current ca.crt, ca.key and sa.key from {}. It reads them only at startup.",
                facts.installation.pki_dir
            );
            let item = Item::new(State::Unverifiable, CONTROLLER_MANAGER, summary);
            self.add(item.about(&[Kind::Ca, Kind::Tokens]).before(Cutoff::Finish));
        }

        if CONTROL_PLANE_KEYS.iter().any(|kind| facts.has_changed(*kind)) {
            for (name, installation) in &facts.installations {
                if installation.kubeadm_pki.is_some() || installation.receipt.is_some() {
                    machines.entry(name).or_default();
                }
            }
        }
        for (machine, holders) in machines {
            let member = facts.members.iter().find(|member| member.name == machine);
            let has_keys = member.is_none_or(|member| member.is_reachable && self.has_followed(member));
            let is_given_up = |holder: String| facts.rotation.is_waived(&holder) || facts.dismissed.contains(&holder);
            let mut item = self.control_plane_item(machine, holders);
            if !has_keys && member.map(Member::holder).is_some_and(is_given_up) {
                item.state = State::Dismissed;
            }
            self.add(item.on(machine).about(&CONTROL_PLANE_KEYS).shown_if(has_keys));
        }
    }

    fn control_plane_item(&self, machine: &str, holders: BTreeSet<&String>) -> Item {
        let facts = self.facts;
        let name = format!("control-plane/{machine}");
        let is_stale = |holder: &&String| !self.has_moved(holder) || facts.stale_signers.contains(holder);
        let stale = Vec::from_iter(holders.iter().copied().filter(is_stale));
        let programs = BTreeSet::from_iter(stale.iter().filter_map(|holder| program_of(holder)));

        let receipt = self.receipt_of(machine);
        let is_service_behind = receipt.is_some_and(|receipt| {
            CONTROL_PLANE_KEYS.iter().filter_map(|kind| facts.signing(*kind)).any(|slot| !receipt.has_new_key(slot))
        });
        let has_evidence = receipt.is_some() || !holders.is_empty();
        if has_evidence && stale.is_empty() && !is_service_behind {
            return Item::new(State::Done, name, "The controllers run with the current keys.");
        }
        let is_managed = |program: &&str| receipt.is_some_and(|receipt| receipt.manages.contains(*program));
        if is_service_behind || (!programs.is_empty() && programs.iter().all(is_managed)) {
            let summary = format!(
                "Wait for {machine} to restart its controllers by itself. If that takes more than two minutes, read \
                 `journalctl -u kontiki-follow-keys` there, and start any controller that is stopped."
            );
            return Item::new(State::Pending, name, summary).moves(stale);
        }

        let installation = facts.installation_of(machine);
        let named = Vec::from_iter(programs.iter().map(|program| format!("kube-{program}"))).join(" and ");
        let is_member = facts.members.iter().any(|member| member.name == machine);
        let mut summary = if installation.kubeadm_pki.is_some() {
            format!("Update kubeadm's files on {machine}, and restart its controller manager and scheduler.")
        } else if installation.is_package && receipt.is_none() {
            format!("Restart {named} on {machine}. The keys are only read at startup.")
        } else {
            format!(
                "Restart {named} on {machine} with a new kubeconfig and the current keys from {}. Adjust the file and unit names \
                 to your setup.",
                installation.pki_dir
            )
        };
        if !is_member {
            summary += " If that machine is gone or was stolen, dismiss this item instead.";
        }
        // Replicas below the checklist's feature level don't record restarts, only certificates of a new CA.
        let can_verify = has_evidence && (facts.can_dismiss || stale.iter().any(|holder| !self.has_moved(holder)));
        let state = if can_verify { State::Pending } else { State::Unverifiable };
        Item::new(state, name, summary).run(commands::restart_control_plane(facts, machine, &programs)).moves(stale)
    }

    fn root_ca(&mut self, has_controllers: bool) {
        if self.facts.root_ca == RootCa::Old {
            let summary = format!(
                "Wait for the controller manager to publish the new CA for pods. If that takes more than a minute, restart it with \
                 ca.crt and ca.key from {} as --root-ca-file and --cluster-signing-*-file.",
                self.facts.installation.pki_dir
            );
            let item = Item::new(State::Pending, "root-ca", summary).about(&[Kind::Ca]);
            self.add(item.before(Cutoff::Finish).shown_if(has_controllers));
        }
    }

    /// The certificate files that the cluster can't reissue. A renewed node no longer accepts a serving certificate from the old CA.
    fn external_files(&mut self) {
        let facts = self.facts;
        let keys = [Kind::Ca, Kind::FrontProxyCa];
        let has_new_ca = keys.iter().any(|kind| facts.has_changed(*kind));
        // Token files have their own items.
        let flags = Vec::from_iter(facts.external_flags.iter().copied().filter(|flag| *flag != "token-auth-file"));
        if flags.is_empty() || !(has_new_ca || facts.is_after_theft()) {
            return;
        }

        let flags = flags.join(", --");
        let or_stolen = if facts.is_after_theft() { " are from before the theft or" } else { "" };
        let summary = format!(
            "Replace the files of --{flags} on every replica, if they{or_stolen} depend on an old CA. The cluster can't reissue them."
        );
        self.add(Item::new(State::Unverifiable, "external-files", summary).about(&keys).before(Cutoff::Finish));
    }

    fn emergency(&mut self) {
        let summary = "The cluster was restored with stolen keys. Replace them with an emergency rotation, which also revokes \
                       the stolen tokens. This command lists the members, and says how to continue.";
        let command = commands::as_admin(self.facts, "kontiki rotate emergency");
        self.add(Item::new(State::Pending, EMERGENCY, summary).about_theft().run([command]));
    }

    /// What a thief can still use after the emergency.
    fn stolen_access(&mut self) {
        let facts = self.facts;
        self.add(
            Item::new(State::Unverifiable, "configured-credentials", remedy("credentials in the configuration"))
                .about_theft(),
        );
        if !facts.paused_backups.is_empty() {
            let summary = format!(
                "The backup is paused on {}. Replace its encryption key, which replicas read within a minute. Keep both keys \
                 off-site: earlier restore points need the old one.",
                some_of(&facts.paused_backups)
            );
            self.add(
                Item::new(State::Pending, "backup-key", summary).about_theft().run(commands::replace_backup_key(facts)),
            );
        }
    }

    /// The replicas that may still accept stolen static tokens, with which a thief could download the new keys.
    fn unrevoked_token_files(&mut self) {
        for (name, token_file) in &self.facts.exposure.token_files {
            let summary = match token_file {
                TokenFile::Unknown => format!(
                    "{name} runs an older Kontiki version, which can't revoke static tokens. If it still has a \
                     --token-auth-file from before the theft, empty that file, restart {name}, and repeat the \
                     emergency rotation."
                ),
                TokenFile::Valid if !self.knows_stolen_tokens() => format!(
                    "In the --token-auth-file of {name}, replace every token from before the theft: the cluster \
                     doesn't know them all, so they may still work. If you replaced any, restart {name}, and repeat \
                     the emergency rotation."
                ),
                TokenFile::Valid | TokenFile::Revoked => continue,
            };
            self.add(Item::new(State::Unverifiable, format!("token-file/{name}"), summary).about_theft().on(name));
        }
    }

    fn knows_stolen_tokens(&self) -> bool {
        self.facts.epoch.as_ref().is_some_and(|epoch| epoch.knows_all_tokens)
    }

    fn revoked_token_files(&mut self) {
        for (name, token_file) in &self.facts.exposure.token_files {
            let item_name = format!("token-file/{name}");
            let item = match token_file {
                TokenFile::Valid if self.knows_stolen_tokens() => {
                    Item::new(State::Done, item_name, "The token file has no revoked tokens.")
                }
                TokenFile::Valid | TokenFile::Unknown => continue,
                TokenFile::Revoked => {
                    let summary = format!(
                        "The --token-auth-file of {name} has revoked tokens. Replace them with new ones, for example from \
                         `openssl rand -hex 32`, restart {name}, and give the new tokens to their users."
                    );
                    Item::new(State::Pending, item_name, summary)
                }
            };
            self.add(item.about_theft().on(name));
        }
    }

    fn external_credentials(&mut self) {
        let external = &self.facts.exposure.external;
        if !external.is_empty() {
            let summary = format!(
                "Revoke any of these that the thief may have, because Kontiki can't invalidate them: {}.",
                some_of(external.keys())
            );
            self.add(Item::new(State::Unverifiable, "external-credentials", summary).about_theft());
        }
    }

    /// What a thief has read.
    fn stolen_data(&mut self) {
        let facts = self.facts;
        self.add(Item::new(State::Unverifiable, "secrets", remedy("Secrets")).about_theft());
        for Member { name, .. } in facts.members.iter().filter(|member| facts.rotation.exposed.contains(&member.id)) {
            let summary = format!(
                "The log encryption key of the witness {name} was stolen. Remove the witness, and rejoin it with an \
                 empty data directory."
            );
            let steps =
                [commands::remove_member(facts, name), commands::as_admin(facts, "kontiki token create --witness")];
            self.add(Item::new(State::Pending, format!("witness/{name}"), summary).about_theft().on(name).run(steps));
        }
    }

    /// The sentence that ends the summary of a client whose CA is no longer trusted.
    fn lockout_note(&self) -> &'static str {
        match self.facts.signing(Kind::Ca) {
            Some(slot) if slot.is_stolen => {
                " Do this only if it is yours and wasn't stolen. Otherwise dismiss this item."
            }
            Some(slot) if slot.phase == Phase::Done => " It is locked out until then.",
            _ => "",
        }
    }

    fn nodes(&mut self, has_controllers: bool) {
        let facts = self.facts;
        let is_ca_stolen = facts.signing(Kind::Ca).is_some_and(|slot| slot.is_stolen);
        for (holder, node) in self.all_nodes() {
            if self.is_newcomer(holder) {
                continue;
            }
            let item = if self.has_moved(holder) {
                Item::new(State::Done, holder, "The kubelet uses a certificate from the current CA.")
            } else if is_ca_stolen && facts.former_members.contains(node) {
                let summary = format!(
                    "The node {node} is the machine of a removed member. If it was stolen, give it no credentials, and delete \
                     its Node so that its pods are replaced. Otherwise reinstall it."
                );
                Item::new(State::Pending, holder, summary).run([commands::delete_node(facts, node)]).moves([holder])
            } else if self.is_automatic(holder) {
                let summary = format!("Wait for the service kontiki-follow-keys on {node} to restart the kubelet.");
                Item::new(State::Pending, holder, summary).moves([holder])
            } else {
                let summary = format!(
                    "Give {node} a new certificate and the new CA, and restart its kubelet.{}",
                    self.lockout_note()
                );
                // The command also installs the CA, which the server can't observe.
                let command = if self.is_node_trust_unknown() {
                    commands::renew_node_and_confirm_trust(facts, node)
                } else {
                    commands::renew_node(facts, node)
                };
                Item::new(State::Pending, holder, summary).run([command]).moves([holder])
            };
            self.add(item.on(node).about(&[Kind::Ca]));

            if facts.verifies_kubelets && facts.has_changed(Kind::Ca) {
                let summary = format!(
                    "If the old CA has signed the kubelet's serving certificate on {node}, replace that certificate, or logs and \
                     exec will fail. With serverTLSBootstrap, run this and approve the request that `kubectl get csr` then shows."
                );
                let item = Item::new(State::Unverifiable, format!("node-serving/{node}"), summary);
                let item = item.on(node).about(&[Kind::Ca]).run([commands::renew_serving_certificate(node)]);
                self.add(item.before(Cutoff::Finish).shown_if(has_controllers && self.has_moved(holder)));
            }
        }
    }

    fn deleted_nodes(&mut self) {
        let facts = self.facts;
        if facts.deleted_nodes.is_empty() {
            return;
        }
        let summary = format!(
            "These nodes were deleted or never registered, but their certificates still work: {}. If none of them will come \
             back, dismiss this item, or finish with `--waive {DELETED_NODES}`.",
            some_of(&facts.deleted_nodes)
        );
        let item = Item::new(State::Pending, DELETED_NODES, summary).about(&[Kind::Ca]).moves(&facts.deleted_nodes);
        self.add(item.run(commands::dismiss(facts, DELETED_NODES)));
    }

    /// A kubelet renews its certificate by itself, but never its CA. After a theft, it can't even connect without the new CA.
    fn is_node_trust_unknown(&self) -> bool {
        self.facts.has_changed(Kind::Ca) && self.facts.signing(Kind::Ca).is_some_and(|slot| !slot.is_stolen)
    }

    fn node_trust(&mut self) {
        // Until cross-signing ends, a node can still join with a bootstrap kubeconfig that has only the old CA.
        let is_cross_signed = self.facts.signing(Kind::Ca).is_some_and(|slot| !slot.cross.is_empty());
        for (holder, node) in self.all_nodes() {
            let may_have_old_ca = self.is_node_trust_unknown() && (is_cross_signed || !self.is_newcomer(holder));
            if may_have_old_ca && !self.is_automatic(holder) && !self.is_presumably_automatic(node) {
                let summary = format!(
                    "The node {node} may trust only the old CA, because a kubelet renews its certificate but not its CA. Give it \
                     the new CA, or dismiss this item if you already have."
                );
                let item = Item::new(State::Unverifiable, format!("node-trust/{node}"), summary);
                let item =
                    item.on(node).about(&[Kind::Ca]).run([commands::renew_node_and_confirm_trust(self.facts, node)]);
                self.add(item.before(Cutoff::EndCrossSigning).shown_if(self.has_moved(holder)));
            }
        }
    }

    fn token_secrets(&mut self, has_controllers: bool) {
        let facts = self.facts;
        for holder in &facts.stale_secrets {
            let Some((namespace, name)) = holder["secret/".len()..].split_once('/') else { continue };
            let summary =
                "Regenerate this Secret's token, and update every copy of it. The old token stops working at once.";
            let item = Item::new(State::Pending, holder, summary).about(&[Kind::Tokens]).moves([holder]);
            self.add(item.run([commands::renew_token_secret(facts, namespace, name)]).shown_if(has_controllers));
        }
    }

    fn users(&mut self) {
        let facts = self.facts;
        let is_kubeadm = facts.installation.kubeadm_pki.is_some();
        let mut kubeadm_admins = Vec::new();
        let mut file_names = commands::KubeconfigNames::default();
        for (holder, client) in &facts.clients {
            let Some(user) = user_of(holder).filter(|_| program_of(holder).is_none()) else { continue };
            let machine = machine_of(holder, &facts.installations);
            let member = facts.members.iter().find(|member| member.name == machine);
            // A user who has moved keeps a name, so that no later command overwrites that file.
            let files = Vec::from_iter((0..client.old_certificates.len().max(1)).map(|_| file_names.allocate(user)));
            let is_own_kubeconfig = user == ADMIN_USER && member.is_some();
            let item = if self.has_moved(holder) {
                if is_own_kubeconfig || client.old_certificates.is_empty() {
                    continue;
                }
                Item::new(State::Done, holder, "The user has connected with a certificate from the current CA.")
            } else if is_kubeadm && [ADMIN_USER, "kubernetes-super-admin"].contains(&user) {
                kubeadm_admins.push(holder);
                continue;
            } else if is_own_kubeconfig && client.old_certificates.len() <= 1 {
                let summary = format!(
                    "An old admin kubeconfig was last used on {machine}. Replace its copies there, restart the clients that use \
                     them, and connect with the current file. This item is done at most a minute later."
                );
                let item =
                    Item::new(State::Pending, holder, summary).run([commands::use_admin_kubeconfig(facts, machine)]);
                if member.is_some_and(|member| !member.is_reachable || !self.has_followed(member)) {
                    // The member's own item covers it.
                    continue;
                }
                item.moves([holder])
            } else {
                self.user_item(holder, user, client, &files)
            };
            self.add(item.on(machine).about(&[Kind::Ca]));
        }

        if facts.has_changed(Kind::Ca) || !kubeadm_admins.is_empty() {
            let files =
                if is_kubeadm { "admin.conf, super-admin.conf and admin.kubeconfig" } else { "admin.kubeconfig" };
            let summary = format!("Replace your copies of {files}, such as ~/.kube/config. The originals are renewed.");
            let item = Item::new(State::Unverifiable, "admin-copies", summary).about(&[Kind::Ca]);
            let are_renewed = !is_kubeadm || !self.has_pending(|item| item.name.starts_with("control-plane/"));
            self.add(item.moves(kubeadm_admins).shown_if(are_renewed));
        }
    }

    fn user_item(&self, holder: &String, user: &str, client: &Client, files: &[String]) -> Item {
        let facts = self.facts;
        let machine = machine_of(holder, &facts.installations);
        let mut summary = format!("Issue a new kubeconfig for {user}, and use it once from {machine}.");
        if client.old_certificates.contains(&None) {
            summary += " Its groups are unknown: add --group for each organization (O) in the old certificate.";
        }
        if let Some(reason) = facts.awaited(holder).filter(|_| client.has_new_certificate) {
            summary +=
                &format!(" The user has one, but also {reason}. If no other client needs one, dismiss this item.");
        }
        summary += self.lockout_note();

        let certificates = client.old_certificates.iter().zip(files);
        let issue = certificates
            .map(|(groups, file)| commands::issue_kubeconfig(facts, user, groups.as_deref().unwrap_or_default(), file));
        Item::new(State::Pending, holder, summary).run(issue).moves([holder])
    }

    /// Long-lived tokens from the TokenRequest API. Nothing tells the server that one was replaced.
    fn accounts(&mut self) {
        let facts = self.facts;
        for holder in self.awaited("account/") {
            let account = holder["account/".len()..].rsplit_once('@').and_then(|(account, _)| account.split_once('/'));
            let Some((namespace, name)) = account else { continue };
            let summary = format!(
                "This service account {}. Replace its tokens, adding the --duration that you need, or wait until they expire.",
                facts.awaited(holder).map_or("", String::as_str)
            );
            let item = Item::new(State::Pending, holder, summary).about(&[Kind::Tokens]).moves([holder]);
            self.add(item.run([commands::create_token(facts, namespace, name)]).run(commands::dismiss(facts, holder)));
        }
    }

    fn pki_copy(&mut self) {
        let facts = self.facts;
        if Kind::ALL.iter().any(|kind| facts.has_changed(*kind)) {
            let summary = "Refresh your off-site copy of the pki directory: move this archive to where you keep secrets. Snapshots \
                           contain no keys, and new ones can't be restored with the old copy.";
            let item = Item::new(State::Unverifiable, "pki-copy", summary).on(&facts.replica);
            let has_keys = facts.members.iter().all(|member| member.name != facts.replica || self.has_followed(member));
            self.add(item.run([commands::archive_pki(facts)]).shown_if(has_keys));
        }
    }

    fn waiting_periods(&mut self) {
        let wait = |name: &str, summary: &str| {
            Item::new(State::Pending, format!("wait/{name}"), summary).about(&[Kind::Tokens])
        };
        if self.facts.awaits_verifiers {
            let summary = "Wait up to an hour, so that external token verifiers can fetch the new service account signing key. \
                           Then sa.key changes, and the controller manager needs a restart.";
            self.add(wait(VERIFIERS, summary).moves([&VERIFIERS.to_owned()]));
        }

        let short_tokens = self.awaited(SHORT_TOKENS);
        if !short_tokens.is_empty() {
            let summary = "Wait up to an hour for the short-lived tokens of the old signing key to expire.";
            self.add(wait(SHORT_TOKENS, summary).moves(short_tokens));
        }

        let mut in_use = self.awaited("pod/");
        in_use.extend(self.awaited("account/").into_iter().filter(|holder| !holder.contains('@')));
        if !in_use.is_empty() {
            let summary = format!(
                "Wait for {} to use new tokens. Kubelets renew tokens within an hour, or when they restart. Restart any client \
                 that keeps its old token.",
                some_of(&in_use)
            );
            self.add(wait("pod-tokens", &summary).moves(in_use));
        }
    }

    /// The holders that no other item covers, so that `finish` never waits for something that isn't listed.
    fn other_holders(&mut self) {
        let covered = BTreeSet::from_iter(self.items.iter().flat_map(|item| item.holders.iter().cloned()));
        for holder in self.awaited("").into_iter().filter(|holder| !covered.contains(*holder)) {
            let facts = self.facts;
            let blocked = facts.remaining.iter().filter(|(_, holders)| holders.contains_key(holder));
            let keys = Vec::from_iter(blocked.map(|(kind, _)| *kind));
            let reason = facts.awaited(holder).map_or("", String::as_str);
            let action = if holder == UNRECORDED {
                "Dismiss this item once all your clients have new credentials.".to_owned()
            } else {
                format!("Give it a credential from the new {}, or dismiss this item.", some_of(&keys))
            };
            self.add(
                Item::new(State::Pending, holder, format!("{holder} {reason}. {action}")).about(&keys).moves([holder]),
            );
        }
    }

    fn finish(&mut self) {
        let facts = self.facts;
        if facts.rotation.is_emergency() {
            self.add(Item::new(
                State::Pending,
                "wait/emergency",
                "Wait for the members to complete the emergency rotation.",
            ));
            return;
        }
        if facts.rotation.pending().next().is_none() {
            return;
        }
        let is_awaited = |holder: &&String| *holder == VERIFIERS || facts.awaited(holder).is_some();
        let mut waivers = Vec::new();
        for item in self.items.iter().filter(|item| item.state == State::Dismissed) {
            if item.name == DELETED_NODES {
                waivers.push(&item.name);
            } else {
                waivers.extend(item.holders.iter().filter(is_awaited));
            }
        }
        let command = commands::finish(facts, waivers.into_iter());
        let is_ready = !self.has_pending(|item| item.needed_before == Some(Cutoff::Finish));
        self.add(Item::new(State::Pending, "finish", "Stop accepting the old keys.").run([command]).shown_if(is_ready));
    }

    fn pods(&mut self) {
        let facts = self.facts;
        if facts.old_pods.is_empty() {
            // The item's last command dismisses it, which must also work once the old pods are gone.
            let item = Item::new(State::Done, "pods", "No pod has started with the old CA.");
            self.add(item.about(&[Kind::Ca]).shown_if(false));
            return;
        }
        let names = |has_workload: bool| {
            let pods = facts.old_pods.iter().filter(|pod| pod.workload.is_some() == has_workload);
            some_of(pods.map(|pod| format!("{}/{}", pod.namespace, pod.name)))
        };
        let mut summary = "Pods that started with the old CA need a restart if they call the API.".to_owned();
        for (intro, names) in [("The commands restart", names(true)), ("Recreate these yourself:", names(false))] {
            if !names.is_empty() {
                summary += &format!(" {intro} {names}.");
            }
        }
        let item =
            Item::new(State::Unverifiable, "pods", summary).about(&[Kind::Ca]).run(commands::restart_workloads(facts));
        self.add(item.before(Cutoff::EndCrossSigning).shown_if(facts.root_ca != RootCa::Old));
    }

    fn other_trust(&mut self) {
        let facts = self.facts;
        let keys = [Kind::Ca, Kind::FrontProxyCa];
        let changed = keys.into_iter().filter(|kind| facts.has_changed(*kind));
        let files = Vec::from_iter(changed.map(|kind| format!("{}/{}", facts.installation.pki_dir, kind.files()[0])));
        if files.is_empty() {
            return;
        }
        let files = files.join(" and ");

        for service in &facts.aggregated_servers {
            let summary = format!(
                "If this aggregated API server reads its CAs from files, give it {files}, and restart it. Most read them from the \
                 ConfigMap extension-apiserver-authentication, and need nothing."
            );
            let item = Item::new(State::Unverifiable, format!("aggregated/{service}"), summary);
            self.add(item.about(&keys).before(Cutoff::EndCrossSigning));
        }
        if facts.has_changed(Kind::Ca) {
            let summary = format!(
                "Give {}/ca.crt to all other clients that verify the API server, such as load balancers, monitoring and \
                 kubeconfigs with tokens. Replace saved join tokens and bootstrap kubeconfigs.",
                facts.installation.pki_dir
            );
            let item = Item::new(State::Unverifiable, "other-clients", summary);
            self.add(item.about(&[Kind::Ca]).before(Cutoff::EndCrossSigning));
        }
    }

    fn end_cross_signing(&mut self) {
        let facts = self.facts;
        let keys = [Kind::Ca, Kind::FrontProxyCa];
        let cross_signed = Vec::from_iter(
            keys.iter().filter_map(|kind| facts.rotation.slots.get(kind)).filter(|slot| !slot.cross.is_empty()),
        );
        if cross_signed.is_empty() {
            return;
        }
        let is_ready = cross_signed.iter().all(|slot| slot.phase == Phase::Done) && facts.root_ca != RootCa::Old;
        let summary =
            "Stop serving clients that trust only the old CA. `kontiki rotate resume-cross-signing` reverses this.";
        let item = Item::new(State::Pending, "end-cross-signing", summary).about(&keys);
        self.add(item.run([commands::as_admin(facts, "kontiki rotate end-cross-signing")]).shown_if(is_ready));
    }
}
