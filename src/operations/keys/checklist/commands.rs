//! The checklist's shell commands, for each kind of installation.
//!
//! Operators paste these into a root shell, and clients choose their own names. So every name and path goes through [`quote`].

use std::collections::{BTreeMap, BTreeSet};

use kontiki_pki::inventory::{Kind, first_id};

use super::Command;
use super::facts::Facts;
use super::installation::{Installation, PACKAGE_PKI};

pub(super) const DISMISS: &str = "kontiki rotate dismiss";
/// Part of the last line that a node's script prints (`src/cli/node_script.sh`).
const NODE_SCRIPT_SUCCESS: &str = "trusts the current CA";
/// The kubeconfigs of Kubernetes' own programs that a user's file name could match.
const RESERVED_FILE_STEMS: [&str; 4] = ["admin", "bootstrap", "kubelet", "scheduler"];

/// Makes `text` a single shell word.
fn quote(text: &str) -> String {
    let is_plain = !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:@".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

fn on(machine: &str, run: impl Into<String>) -> Command {
    Command { machine: machine.to_owned(), run: run.into() }
}

impl Installation {
    /// Adds the replica's admin kubeconfig to a `kontiki` or `kubectl` command. Unlike a copy, that file works in every phase.
    fn as_admin(&self, command: &str) -> String {
        match &self.admin_kubeconfig {
            Some(path) => format!("{command} --kubeconfig {}", quote(path)),
            None => command.to_owned(),
        }
    }

    fn pki_flag(&self) -> String {
        if self.pki_dir == PACKAGE_PKI { String::new() } else { format!(" --pki-dir {}", quote(&self.pki_dir)) }
    }
}

/// A `kontiki` or `kubectl` command on the replica that answers.
pub(super) fn as_admin(facts: &Facts, command: &str) -> Command {
    on(&facts.replica, facts.installation.as_admin(command))
}

pub(super) fn dismiss(facts: &Facts, item: &str) -> Option<Command> {
    facts.can_dismiss.then(|| as_admin(facts, &format!("{DISMISS} {}", quote(item))))
}

pub(super) fn finish<'h>(facts: &Facts, waived: impl Iterator<Item = &'h String>) -> Command {
    let waivers: String = waived.map(|holder| format!(" --waive {}", quote(holder))).collect();
    as_admin(facts, &format!("kontiki rotate finish{waivers}"))
}

pub(super) fn delete_node(facts: &Facts, name: &str) -> Command {
    as_admin(facts, &format!("kubectl delete node {}", quote(name)))
}

pub(super) fn remove_member(facts: &Facts, name: &str) -> Command {
    as_admin(facts, &format!("kontiki member remove {}", quote(name)))
}

/// Connects with a replica's admin kubeconfig, which records that its user has the new certificate.
pub(super) fn use_admin_kubeconfig(facts: &Facts, machine: &str) -> Command {
    on(machine, facts.installation_of(machine).as_admin("kontiki rotate status"))
}

/// The suffix that admits a new kubeconfig of a once revoked user. Empty for other users.
fn admit(facts: &Facts, installation: &Installation, user: &str, file: &str) -> String {
    if !facts.readmitted_users.contains(user) {
        return String::new();
    }
    format!(" && {}", installation.as_admin(&format!("kontiki revoke admit {file}")))
}

/// Restarts `programs` (`controller-manager`, `scheduler`) with new kubeconfigs and the current keys.
pub(super) fn restart_control_plane(facts: &Facts, machine: &str, programs: &BTreeSet<&str>) -> Vec<Command> {
    let installation = facts.installation_of(machine);
    let names = |prefix: &str| Vec::from_iter(programs.iter().map(|program| format!("{prefix}-{program}"))).join(" ");
    let admit = |program: &str, file: &str| admit(facts, installation, &format!("system:kube-{program}"), file);

    if let Some(kubeadm_pki) = &installation.kubeadm_pki {
        let kinds = [Kind::Ca, Kind::FrontProxyCa, Kind::Tokens].into_iter();
        let files = Vec::from_iter(kinds.filter(|kind| facts.signing(*kind).is_some()).flat_map(Kind::files)).join(" ");
        let copy = format!("(cd {} && cp {files} {})", quote(&installation.pki_dir), quote(kubeadm_pki));
        let admissions: String =
            programs.iter().map(|program| admit(program, &format!("/etc/kubernetes/{program}.conf"))).collect();
        let restart = "for pid in $(pidof kube-controller-manager kube-scheduler); do kill $pid; done";
        return vec![on(machine, format!("{copy} && kubeadm certs renew all{admissions} && {restart}"))];
    }
    // With a receipt, the service would restart the package's units. So these programs run in some other way.
    let has_receipt = facts.installations.get(machine).is_some_and(|installation| installation.receipt.is_some());
    if installation.is_package && !has_receipt {
        return vec![on(machine, format!("systemctl try-restart {}", names("kontiki")))];
    }

    let is_replica = facts.members.iter().any(|member| member.name == machine);
    let issuer = if is_replica { machine } else { &facts.replica };
    let server = if is_replica { String::new() } else { format!(" --server {}", quote(&facts.server_url)) };
    let issue = |program: &&str| {
        let file = format!("{program}.conf");
        let pki = installation.pki_flag();
        on(issuer, format!("kontiki kubeconfig {program}{pki}{server} --file {file}{}", admit(program, &file)))
    };
    programs.iter().map(issue).chain([on(machine, format!("systemctl restart {}", names("kube")))]).collect()
}

/// Gives a kubelet a new certificate and the new CA, and restarts it. The command also admits the key of a once revoked node.
pub(super) fn renew_node(facts: &Facts, node: &str) -> Command {
    let installation = &facts.installation;
    let issue = format!("kontiki kubeconfig node {}{} --script", quote(node), installation.pki_flag());
    let shell = if node == facts.replica { "sh".to_owned() } else { format!("ssh root@{} sh", quote(node)) };
    on(&facts.replica, format!("{issue} | {shell}"))
}

/// Like [`renew_node`], and dismisses the node's trust item if the script has succeeded. The pipeline's exit status wouldn't show
/// that, because `sh` accepts the empty output of a failed `kontiki`.
pub(super) fn renew_node_and_confirm_trust(facts: &Facts, node: &str) -> Command {
    let mut command = renew_node(facts, node);
    if let Some(dismissal) = dismiss(facts, &format!("node-trust/{node}")) {
        command.run += &format!(" | grep {} && {}", quote(NODE_SCRIPT_SUCCESS), dismissal.run);
    }
    command
}

/// Makes a kubelet request a new serving certificate.
pub(super) fn renew_serving_certificate(node: &str) -> Command {
    on(node, "rm -f /var/lib/kubelet/pki/kubelet-server-current.pem && for pid in $(pidof kubelet); do kill $pid; done")
}

/// Hands out distinct file names for users' kubeconfigs: `alice.conf`, `alice-2.conf` and so on.
#[derive(Default)]
pub(super) struct KubeconfigNames {
    uses_of_stem: BTreeMap<String, usize>,
}

impl KubeconfigNames {
    pub(super) fn allocate(&mut self, user: &str) -> String {
        let stem = user.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let is_reserved = RESERVED_FILE_STEMS.contains(&stem.as_str());
        let uses = self.uses_of_stem.entry(stem.clone()).or_insert(usize::from(is_reserved));
        *uses += 1;
        if *uses == 1 { format!("{stem}.conf") } else { format!("{stem}-{uses}.conf") }
    }
}

/// Issues a user's kubeconfig. `file` comes from [`KubeconfigNames`], and needs no quotes.
pub(super) fn issue_kubeconfig(facts: &Facts, user: &str, groups: &[String], file: &str) -> Command {
    let groups: String = groups.iter().map(|group| format!(" --group={}", quote(group))).collect();
    let flags =
        format!("{groups}{} --server {} --file {file}", facts.installation.pki_flag(), quote(&facts.server_url));
    let name = quote(user);
    let arguments = if user.starts_with('-') { format!("{flags} -- {name}") } else { format!(" {name}{flags}") };
    on(&facts.replica, format!("kontiki kubeconfig user{arguments}{}", admit(facts, &facts.installation, user, file)))
}

/// Removes the token from a token Secret, so that the controller manager writes a new one.
pub(super) fn renew_token_secret(facts: &Facts, namespace: &str, name: &str) -> Command {
    let patch = quote(r#"{"data":{"token":null}}"#);
    as_admin(facts, &format!("kubectl patch secret {} -n {} --type merge -p {patch}", quote(name), quote(namespace)))
}

pub(super) fn create_token(facts: &Facts, namespace: &str, account: &str) -> Command {
    as_admin(facts, &format!("kubectl create token {} -n {}", quote(account), quote(namespace)))
}

/// Restarts the workloads of the pods that may have the old CA, with one command per namespace.
pub(super) fn restart_workloads(facts: &Facts) -> Vec<Command> {
    let mut by_namespace: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for pod in &facts.old_pods {
        if let Some(workload) = &pod.workload {
            by_namespace.entry(&pod.namespace).or_default().insert(quote(workload));
        }
    }
    let restart = |(namespace, workloads): (&str, BTreeSet<String>)| {
        let workloads = Vec::from_iter(workloads).join(" ");
        as_admin(facts, &format!("kubectl rollout restart {workloads} -n {}", quote(namespace)))
    };
    by_namespace.into_iter().map(restart).collect()
}

/// A file name suffix that differs between rotations, so that no command overwrites the result of an earlier one.
fn rotation_suffix(facts: &Facts) -> String {
    let latest = facts.rotation.slots.values().max_by_key(|slot| slot.since);
    format!("{:.8}", latest.and_then(|slot| first_id(&slot.new)).unwrap_or_default())
}

pub(super) fn archive_pki(facts: &Facts) -> Command {
    let dir = quote(&facts.installation.pki_dir);
    on(&facts.replica, format!("(umask 077 && tar -czf kontiki-pki-{}.tar.gz -C {dir} .)", rotation_suffix(facts)))
}

/// Generates a backup encryption key and distributes it. The old key is kept, and a second run generates no further key.
pub(super) fn replace_backup_key(facts: &Facts) -> Vec<Command> {
    let key_file = |machine: &str| facts.installation_of(machine).backup_key_file.as_deref().map(quote);
    let replace = |file: &str, source: &str| {
        let kept = format!("{file}.stolen-{}", rotation_suffix(facts));
        format!("test -e {kept} || (cp -p {file} {kept} && {source} >{file})")
    };

    // All replicas need the same key, so one that already has a new key supplies it.
    let has_backup =
        facts.members.iter().filter(|member| member.report.iter().any(|report| report.backup_key.is_some()));
    let resumed = has_backup.map(|member| &member.name).find(|name| !facts.paused_backups.contains(name));
    let Some(source) = resumed.or(facts.paused_backups.first()) else { return Vec::new() };
    let Some(source_file) = key_file(source) else { return Vec::new() };

    let command_for = |machine: &String| {
        if machine == source {
            return Some(on(source, replace(&source_file, "head -c 32 /dev/urandom | base64")));
        }
        let remote = quote(&replace(&key_file(machine)?, "cat"));
        Some(on(source, format!("ssh root@{} {remote} <{source_file}", quote(machine))))
    };
    facts.paused_backups.iter().filter_map(command_for).collect()
}
