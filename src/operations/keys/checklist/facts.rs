//! Collects everything that the checklist depends on.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kontiki_api::object::Fields;
use kontiki_api::time::Time;
use kontiki_auth::holders::{Holding, records};
use kontiki_auth::revocations::{self, Subject, is_key_revoked, is_user_revoked};
use kontiki_auth::stolen_tokens::Epoch;
use kontiki_backup::state::CLUSTER_INFO;
use kontiki_pki::inventory::{Kind, first_id, key_ids};
use kontiki_pki::rotation::{Member, Phase, Rotation, Slot};
use kontiki_storage::{Revision, View};
use kontiki_store::decode_stored;
use serde_json::Value;

use super::dismissals;
use super::installation::Installation;
use crate::Server;
use crate::keys::authenticators::{Exposure, exposure};
use crate::keys::holders::{self, Answers, Remaining};
use crate::keys::{is_backup_key_revoked, members, signers, stolen};

/// The approximate memory of an item while the response is encoded.
const ITEM_BYTES: u64 = 4096;

#[derive(Default)]
pub(super) struct Facts {
    pub rotation: Rotation,
    pub members: Vec<Member>,
    /// The name of the replica that answers, and its installation.
    pub replica: String,
    pub installation: Installation,
    /// The installations that replicas have described, by name.
    pub installations: BTreeMap<String, Installation>,
    /// The URL for new user kubeconfigs.
    pub server_url: String,

    /// For each key in the `Issue` phase, the holders that `finish` waits for.
    pub remaining: BTreeMap<Kind, Remaining>,
    /// Whether the new service account signing key is published, but doesn't sign until verifiers have fetched it.
    pub awaits_verifiers: bool,
    /// The nodes and users that depend on the cluster CA, by holder name.
    pub clients: BTreeMap<String, Client>,
    /// The holders in `remaining` that are nodes without a Node object. They aren't among the `clients`.
    pub deleted_nodes: BTreeSet<String>,
    /// The holder names of the Nodes that were created after the old CA was retired.
    pub later_nodes: BTreeSet<String>,
    /// The revoked users that have a successor. Each new key of theirs must be admitted.
    pub readmitted_users: BTreeSet<String>,
    /// The holder names of all known controller managers, and of those that may sign tokens with the old key.
    pub signers: Vec<String>,
    pub stale_signers: Vec<String>,
    /// The holder names of the token Secrets whose token is from an old key.
    pub stale_secrets: BTreeSet<String>,
    pub root_ca: RootCa,
    /// The pods that started before their namespace had the new CA.
    pub old_pods: Vec<Pod>,
    /// The services of aggregated API servers that may have an old CA, as `NAMESPACE/NAME`.
    pub aggregated_servers: BTreeSet<String>,
    /// Whether `--kubelet-certificate-authority` is set.
    pub verifies_kubelets: bool,
    /// The flags that name credentials which the cluster hasn't issued.
    pub external_flags: Vec<&'static str>,
    /// Whether the cluster was restored with stolen keys.
    pub trusts_stolen_keys: bool,
    /// The removed members on whose machines clients have run.
    pub former_members: BTreeSet<String>,
    /// The latest emergency. The rotation record forgets it with the next planned rotation.
    pub epoch: Option<Epoch>,
    /// The replicas' token files and external issuers.
    pub exposure: Exposure,
    /// The members whose backup encryption key was stolen.
    pub paused_backups: Vec<String>,

    pub dismissed: BTreeSet<String>,
    /// Whether the feature level has the checklist's records.
    pub can_dismiss: bool,
    /// The maximum number of open items of one kind that are shown, and likewise of closed items.
    pub max_items_per_kind: usize,
}

/// A node or user with a client certificate.
#[derive(Default)]
pub(super) struct Client {
    /// Whether its most recently used certificate is from the new CA.
    pub has_new_certificate: bool,
    /// The groups of each certificate that needs a replacement. `None` if they weren't recorded.
    pub old_certificates: Vec<Option<Vec<String>>>,
}

/// The CA bundle that the controller manager publishes for pods.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum RootCa {
    /// No controller manager has ever run.
    #[default]
    Absent,
    /// The bundle has no CA that was rotated.
    Unaffected,
    Old,
    New,
}

pub(super) struct Pod {
    pub namespace: String,
    pub name: String,
    /// The argument of `kubectl rollout restart` that replaces the pod, if there is one.
    pub workload: Option<String>,
}

impl Facts {
    /// Blocks, because it reads files and may decode all pods and Secrets.
    pub fn observe(server: &Server, view: &View, rotation: Rotation, answers: &Answers) -> Facts {
        let replica = &server.context.replica;
        let in_use = server.keys.in_use.load();
        let members = members(replica, view);
        let ca = signing_slot(&rotation, Kind::Ca);
        let tokens = signing_slot(&rotation, Kind::Tokens);
        let installations = holders::installations(answers);
        let dismissals = dismissals::read(view, &rotation).into_iter();
        let token_slot = rotation.slots.get(&Kind::Tokens);
        let is_unpublished = |slot: &Slot| slot.phase == Phase::Trust && !slot.is_stolen;
        let is_paused = |member: &&Member| {
            member.report.iter().flat_map(|report| &report.backup_key).any(|key| is_backup_key_revoked(view, key))
        };
        let remaining = holders::remaining_in(server, view, &rotation, answers);
        let awaited = remaining.values().flat_map(BTreeMap::keys);

        Facts {
            replica: replica.name().to_owned(),
            installation: Installation::of(server),
            server_url: server_url(server, view),
            deleted_nodes: awaited.filter(|holder| records::is_deleted_node(view, holder)).cloned().collect(),
            remaining,
            max_items_per_kind: (holders::recorder(server).limit_bytes() / ITEM_BYTES) as usize,
            awaits_verifiers: token_slot.is_some_and(is_unpublished) && !server.keys.has_waited(token_slot),
            clients: ca.map(|slot| clients(view, slot, &members)).unwrap_or_default(),
            later_nodes: ca.map(|slot| later_nodes(view, slot)).unwrap_or_default(),
            readmitted_users: readmitted_users(view),
            signers: signers::all(view).map(|(holder, _)| holder.to_owned()).collect(),
            stale_signers: tokens.map(|slot| signers::stale(view, slot, &installations)).unwrap_or_default(),
            stale_secrets: tokens.map(|slot| holders::stale_secrets(server, view, slot)).unwrap_or_default(),
            root_ca: root_ca(view, "default", ca),
            old_pods: ca.map(|slot| old_pods(view, slot)).unwrap_or_default(),
            aggregated_servers: aggregated_servers(view, &rotation),
            verifies_kubelets: in_use.verifies_kubelets,
            external_flags: in_use.outside.clone(),
            trusts_stolen_keys: stolen::is_any_trusted(server, view),
            former_members: former_members(view, &members),
            // An unreadable epoch has its own finding.
            epoch: Epoch::read(view).unwrap_or(None),
            exposure: exposure(server, view),
            paused_backups: members.iter().filter(is_paused).map(|member| member.name.clone()).collect(),
            dismissed: dismissals.filter_map(|(name, applies)| applies.then_some(name)).collect(),
            can_dismiss: replica.store().level() >= dismissals::LEVEL,
            installations,
            members,
            rotation,
        }
    }

    /// The slot of a key whose replacement signs.
    pub fn signing(&self, kind: Kind) -> Option<&Slot> {
        signing_slot(&self.rotation, kind)
    }

    /// Whether clients may have loaded another key than the one that signs now. That is over once an aborted rotation has ended.
    pub fn has_changed(&self, kind: Kind) -> bool {
        self.signing(kind).is_some_and(|slot| !slot.is_aborted || slot.phase == Phase::Issue || !slot.cross.is_empty())
    }

    pub fn is_after_theft(&self) -> bool {
        self.epoch.is_some() || self.rotation.slots.values().any(|slot| slot.is_stolen)
    }

    /// Why `finish` waits for a holder, if it does.
    pub fn awaited(&self, holder: &str) -> Option<&String> {
        self.remaining.values().find_map(|holders| holders.get(holder))
    }

    /// The installation of a machine. One that hasn't described itself is assumed to be like this replica's.
    pub fn installation_of(&self, machine: &str) -> &Installation {
        self.installations.get(machine).unwrap_or(&self.installation)
    }
}

fn signing_slot(rotation: &Rotation, kind: Kind) -> Option<&Slot> {
    rotation.slots.get(&kind).filter(|slot| slot.phase != Phase::Trust)
}

fn object(view: &View, key: &str) -> Option<Value> {
    decode_stored(view.get(key)?).ok()
}

/// The URL that kubeadm has published, or else the virtual IP, or else this replica's address.
fn server_url(server: &Server, view: &View) -> String {
    let published = object(view, CLUSTER_INFO).and_then(|map| {
        let (_, rest) = map.text_at(&["data", "kubeconfig"]).split_once("server: https://")?;
        Some(rest.split_whitespace().next()?.to_owned())
    });
    let virtual_ip = || Some(crate::virtual_ip::diagnose(server, &[])?.address.to_string());
    format!("https://{}", published.or_else(virtual_ip).unwrap_or_else(|| server.address.clone()))
}

fn readmitted_users(view: &View) -> BTreeSet<String> {
    let readmitted = revocations::list(view, "user/").filter(|(_, revocation)| revocation.admitted.is_some());
    readmitted.filter_map(|(subject, _)| if let Subject::User(name) = subject { Some(name) } else { None }).collect()
}

/// The clients of the cluster CA. Revoked clients are left out: they must never be offered a new certificate.
fn clients(view: &View, slot: &Slot, members: &[Member]) -> BTreeMap<String, Client> {
    let now = Time::now().seconds;
    let is_old = records::is_old(slot);
    let new_ca = first_id(&slot.new).unwrap_or_default();
    let is_allowed = |holding: &&Holding| {
        let key = holding.key.as_ref();
        key.is_some_and(|key| !is_key_revoked(view, key)) && !is_user_revoked(view, &holding.user, key)
    };

    let mut clients = BTreeMap::from_iter(holders::unseen_nodes(view).map(|(holder, _)| (holder, Client::default())));
    for (holder, holdings) in records::readable(view, "") {
        let is_existing_node = records::existing_node(view, holder).is_some();
        let is_on_removed_member = holder.rsplit_once('@').is_some_and(|(_, place)| is_removed_member(place, members));
        if records::is_deleted_node(view, holder) || is_on_removed_member && slot.phase == Phase::Done {
            continue;
        }

        let usable = || holdings.iter().filter(is_allowed).filter(|holding| is_existing_node || holding.expires >= now);
        let has_new_certificate = usable().next_back().is_some_and(|holding| holding.issuer == new_ca);
        let groups = records::groups(view, holder);

        // The record may still list the certificates that an earlier rotation has replaced.
        let old = || usable().filter(|holding| is_old(&holding.issuer));
        let last_retirement = old().map(|holding| revoked_at(view, &holding.issuer)).max();
        let to_replace = old().filter(|holding| Some(revoked_at(view, &holding.issuer)) == last_retirement);
        let old_certificates = Vec::from_iter(to_replace.map(|holding| groups.get(holding.key.as_ref()?).cloned()));
        if has_new_certificate || !old_certificates.is_empty() {
            clients.insert(holder.to_owned(), Client { has_new_certificate, old_certificates });
        }
    }
    clients
}

/// The revision that revoked the slot's old key, or the maximum while that key is trusted.
fn retired_at(view: &View, slot: &Slot) -> Revision {
    first_id(&slot.old).map_or(Revision::MAX, |id| revoked_at(view, &id))
}

/// The revision that revoked a key, or the maximum if none has.
fn revoked_at(view: &View, key_id: &str) -> Revision {
    view.get(&Subject::Key(key_id.to_owned()).key()).map_or(Revision::MAX, |record| record.created)
}

fn later_nodes(view: &View, slot: &Slot) -> BTreeSet<String> {
    let retired_at = retired_at(view, slot);
    let later = view.scan("nodes/").filter(|record| record.created() > retired_at);
    later.map(|record| record.key().as_str().replacen("nodes", "node", 1)).collect()
}

fn root_ca_key(namespace: &str) -> String {
    format!("configmaps/{namespace}/kube-root-ca.crt")
}

fn root_ca(view: &View, namespace: &str, slot: Option<&Slot>) -> RootCa {
    let Some(config_map) = object(view, &root_ca_key(namespace)) else { return RootCa::Absent };
    let published = Vec::from_iter(key_ids(config_map.text_at(&["data", "ca.crt"])));
    match slot {
        Some(slot) if first_id(&slot.new).is_some_and(|id| published.contains(&id)) => RootCa::New,
        Some(slot) if published.iter().any(records::is_old(slot)) => RootCa::Old,
        _ => RootCa::Unaffected,
    }
}

fn old_pods(view: &View, slot: &Slot) -> Vec<Pod> {
    // The revision from which new pods of a namespace get the new CA.
    let published_at = |namespace: &str| match (root_ca(view, namespace, Some(slot)), view.get(&root_ca_key(namespace)))
    {
        (RootCa::New, Some(record)) if record.modified > record.created => record.modified,
        (RootCa::Old, _) => view.revision() + 1,
        _ => 0,
    };
    let mut revisions = BTreeMap::new();
    let mut pods = Vec::new();
    for record in view.scan("pods/").map(|kept| kept.open()) {
        let Some((namespace, name)) = record.key.as_str()["pods/".len()..].split_once('/') else { continue };
        if record.created >= *revisions.entry(namespace.to_owned()).or_insert_with(|| published_at(namespace)) {
            continue;
        }
        if let Some(pod) = decode_stored(&record).ok().filter(holders::has_token) {
            pods.push(Pod {
                namespace: namespace.into(),
                name: name.into(),
                workload: workload(view, namespace, &pod),
            });
        }
    }
    pods
}

/// The Deployment, DaemonSet or StatefulSet that controls a pod.
fn workload(view: &View, namespace: &str, pod: &Value) -> Option<String> {
    let controller = |object: &Value| {
        let owners = object.list_at(&["metadata", "ownerReferences"]);
        owners.iter().find(|owner| owner["controller"] == true && owner["apiVersion"] == "apps/v1").cloned()
    };
    let mut owner = controller(pod)?;
    if owner["kind"] == "ReplicaSet" {
        owner = controller(&object(view, &format!("replicasets.apps/{namespace}/{}", owner.text_at(&["name"])))?)?;
    }
    let kind = owner.text_at(&["kind"]).to_lowercase();
    let can_restart = ["deployment", "daemonset", "statefulset"].contains(&kind.as_str());
    can_restart.then(|| format!("{kind}/{}", owner.text_at(&["name"])))
}

fn aggregated_servers(view: &View, rotation: &Rotation) -> BTreeSet<String> {
    let slots = [Kind::Ca, Kind::FrontProxyCa].into_iter().filter_map(|kind| signing_slot(rotation, kind));
    let retired_at = slots.map(|slot| retired_at(view, slot)).max().unwrap_or_default();
    let earlier = view.prefix("apiservices.apiregistration.k8s.io/").filter(|record| record.created <= retired_at);
    let api_services = earlier.filter_map(|record| decode_stored(record).ok());
    let service = |api_service: Value| {
        let service = &api_service["spec"]["service"];
        Some(format!("{}/{}", service["namespace"].as_str()?, service["name"].as_str()?))
    };
    api_services.filter_map(service).collect()
}

/// Whether the part of a holder name after the `@` names a member that no longer exists.
fn is_removed_member(place: &str, members: &[Member]) -> bool {
    place.parse::<IpAddr>().is_err() && members.iter().all(|member| member.name != place)
}

fn former_members(view: &View, members: &[Member]) -> BTreeSet<String> {
    let places = records::readable(view, "").filter_map(|(holder, _)| Some(holder.rsplit_once('@')?.1));
    places.filter(|place| is_removed_member(place, members)).map(str::to_owned).collect()
}
