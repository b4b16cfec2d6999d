//! Decides whether the backup location is outside the cluster's machines.
//!
//! Each member reports the names and addresses of its machine, and each replica reports the storage behind its backup location. Any
//! replica may become the sender, so the worst replica decides. What must never happen:
//!
//! - Storage on a member's machine counts as off-site, unless the operator has declared it so.
//! - Storage counts as off-site although a report is missing that could show the opposite.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// A verification records this gap for members with an earlier release, whose answer about the site depends on it.
pub const LOCAL_GAP: &str = "is on the same file system as the data directory";

/// Whether a message about an incomplete backup only says that the location is local, which is no finding.
pub(super) fn is_local_gap(message: &str) -> bool {
    message.ends_with(LOCAL_GAP)
}

/// The names and IP addresses of a machine.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Host {
    pub names: BTreeSet<String>,
    pub addresses: BTreeSet<IpAddr>,
}

impl Host {
    /// Adds a DNS name or an IP address, which may have brackets and an IPv6 zone.
    pub fn add(&mut self, host: &str) {
        let host = host.trim_matches(['[', ']']).split('%').next().unwrap_or_default();
        if let Ok(address) = host.parse::<IpAddr>() {
            self.addresses.insert(address.to_canonical());
        } else if !host.is_empty() {
            self.names.insert(host.trim_end_matches('.').to_ascii_lowercase());
        }
    }

    /// Adds the host of `host:port`, or of a host without a port. An IPv6 address must have brackets.
    pub fn add_authority(&mut self, authority: &str) {
        let end = if authority.starts_with('[') { ']' } else { ':' };
        self.add(authority.split(end).next().unwrap_or_default());
    }

    /// Whether a connection to this host may stay on the machine that opens it.
    pub fn is_loopback(&self) -> bool {
        self.addresses.iter().any(|address| address.is_loopback() || address.is_unspecified())
            || self.names.iter().any(|name| name.rsplit('.').next() == Some("localhost"))
    }

    /// Whether the two hosts have a name or an address in common.
    pub fn overlaps(&self, other: &Host) -> bool {
        !self.addresses.is_disjoint(&other.addresses) || !self.names.is_disjoint(&other.names)
    }
}

/// What stores the files of a backup location, as one replica sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "camelCase")]
pub enum Medium {
    /// The operator has set `--snapshot-off-site`.
    Declared,
    Memory,
    LocalDisk,
    /// A network share or an S3 server on the replica's own machine.
    LocalServer,
    /// A network share or an S3 server. It has no addresses if its name can't be resolved.
    Server {
        host: Host,
    },
    /// The directory has no marker, as when its share is not mounted. The replica writes nothing there.
    Absent,
    Unidentified {
        reason: String,
    },
    /// A medium that only a later release knows.
    #[serde(other)]
    Other,
}

impl Medium {
    /// Whether the files are known to be on the replica's own machine.
    pub fn is_local(&self) -> bool {
        matches!(self, Medium::Memory | Medium::LocalDisk | Medium::LocalServer)
    }
}

/// What a replica finds at its backup location.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Storage {
    pub medium: Medium,
    /// The id in the directory's marker file.
    pub marker: Option<String>,
    /// Distinguishes a directory on a local file system from its copies.
    pub local_inode: Option<String>,
}

impl From<Medium> for Storage {
    fn from(medium: Medium) -> Storage {
        Storage { medium, marker: None, local_inode: None }
    }
}

/// The part of a member's report that says where the member and its backup are.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SiteReport {
    pub machine: Host,
    /// `None` on a witness.
    pub storage: Option<Storage>,
}

/// What this replica knows about a member's machine.
pub(super) struct MemberSite {
    pub name: String,
    pub peer_address: String,
    pub is_witness: bool,
    /// `None` if the member has never answered, has an earlier release, or hasn't finished its check.
    pub report: Option<SiteReport>,
}

impl MemberSite {
    fn is(&self, server: &Host) -> bool {
        let mut listed = Host::default();
        listed.add(&self.name);
        listed.add_authority(&self.peer_address);
        listed.overlaps(server) || self.report.as_ref().is_some_and(|report| report.machine.overlaps(server))
    }
}

/// Where the backup is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Placement {
    /// On a member's machine.
    Local,
    /// On another machine, which is assumed to be off-site.
    Assumed,
    /// Off-site according to the operator.
    Declared,
    #[serde(other)]
    Unknown,
}

/// The placement of the backup, with its explanation.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OffSite {
    pub placement: Placement,
    pub reason: String,
}

impl OffSite {
    pub(super) fn of(members: &[MemberSite]) -> OffSite {
        let replicas = members.iter().filter(|member| !member.is_witness);
        let all: Vec<OffSite> = replicas.filter_map(|replica| OffSite::of_replica(replica, members)).collect();
        let worst_first = [Placement::Local, Placement::Unknown, Placement::Assumed, Placement::Declared];
        let worst = worst_first.iter().find_map(|placement| all.iter().find(|one| one.placement == *placement));
        worst.cloned().unwrap_or_else(|| OffSite::unknown("no replica has found the backup directory".to_owned()))
    }

    /// The placement of the files that `replica` would write. `None` if it writes none.
    fn of_replica(replica: &MemberSite, members: &[MemberSite]) -> Option<OffSite> {
        let name = &replica.name;
        let medium = replica.report.as_ref().and_then(|report| Some(&report.storage.as_ref()?.medium));
        Some(match medium {
            Some(Medium::Absent) => return None,
            Some(Medium::Declared) => OffSite {
                placement: Placement::Declared,
                reason: "declared off-site by --snapshot-off-site".to_owned(),
            },
            Some(Medium::Memory) => OffSite::local("in the memory of", name),
            Some(Medium::LocalDisk) => OffSite::local("on a local disk of", name),
            Some(Medium::LocalServer) => OffSite::local("served by the machine of", name),
            Some(Medium::Server { host }) => OffSite::of_server(host, name, members),
            Some(Medium::Unidentified { reason }) => {
                OffSite::unknown(format!("{name} can't tell where the backup is: {reason} (see --snapshot-off-site)"))
            }
            Some(Medium::Other) | None => {
                OffSite::unknown(format!("{name} has not reported where its backup is stored"))
            }
        })
    }

    fn of_server(server: &Host, client: &str, members: &[MemberSite]) -> OffSite {
        if let Some(member) = members.iter().find(|member| member.is(server)) {
            OffSite::local("served by the machine of", &member.name)
        } else if server.addresses.is_empty() {
            OffSite::unknown(format!(
                "{client} can't resolve the name of the backup's server (see --snapshot-off-site)"
            ))
        } else if let Some(member) = members.iter().find(|member| member.report.is_none()) {
            OffSite::unknown(format!("{} has not reported whether it hosts the backup", member.name))
        } else {
            OffSite { placement: Placement::Assumed, reason: "this assumes that the storage is off-site".to_owned() }
        }
    }

    fn local(place: &str, member: &str) -> OffSite {
        OffSite { placement: Placement::Local, reason: format!("the backup is {place} {member}") }
    }

    fn unknown(reason: String) -> OffSite {
        OffSite { placement: Placement::Unknown, reason }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(items: &[&str]) -> Host {
        let mut host = Host::default();
        items.iter().for_each(|item| host.add(item));
        host
    }

    /// Member 3 is a witness.
    fn member(number: usize, medium: &Medium, has_reported: bool) -> MemberSite {
        let is_witness = number == 3;
        let machine = host(&[&format!("host{number}"), &format!("198.51.100.{number}")]);
        let storage = (!is_witness).then(|| medium.clone().into());
        let report = has_reported.then_some(SiteReport { machine, storage });
        MemberSite {
            name: format!("n{number}"),
            peer_address: format!("[2001:db8::{number}]:7001"),
            is_witness,
            report,
        }
    }

    #[test]
    fn no_combination_of_media_and_missing_reports_gives_a_false_yes() {
        let server = |items| Medium::Server { host: host(items) };
        // Each medium is paired with whether it really outlasts the members' machines.
        let media = [
            (Medium::Declared, true),
            (server(&["nas", "203.0.113.9"]), true),
            (Medium::Memory, false),
            (Medium::LocalDisk, false),
            (Medium::LocalServer, false),
            (Medium::Other, false),
            (server(&["unresolved-alias-of-n1"]), false),
            (server(&["2001:db8::2"]), false),
            (server(&["[::ffff:198.51.100.3]"]), false),
            (server(&["alias", "203.0.113.9", "198.51.100.1"]), false),
            (server(&["HOST2.", "203.0.113.2"]), false),
            (server(&["n3", "203.0.113.3"]), false),
        ];
        for (first, first_survives) in &media {
            for (second, second_survives) in &media {
                for silent in 0..8 {
                    let members = [
                        member(1, first, silent & 1 == 0),
                        member(2, second, silent & 2 == 0),
                        member(3, first, silent & 4 == 0),
                    ];
                    let survives = *first_survives && *second_survives;
                    let answer = OffSite::of(&members);
                    if silent == 0 || !survives {
                        let is_off_site = matches!(answer.placement, Placement::Assumed | Placement::Declared);
                        assert_eq!(is_off_site, survives, "{first:?}, {second:?}, {silent:03b}: {answer:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn replica_without_its_mount_leaves_the_answer_to_the_others() {
        let share = Medium::Server { host: host(&["203.0.113.9"]) };
        let members = [member(1, &Medium::Absent, true), member(2, &share, true)];
        assert_eq!(OffSite::of(&members).placement, Placement::Assumed);
        assert_eq!(OffSite::of(&members[..1]).placement, Placement::Unknown);
    }
}
