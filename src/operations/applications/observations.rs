//! What only one member knows, because it comes from the member's own traffic. It travels in the member's status report.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use kontiki_api::time::Time;
use kontiki_outgoing::observed;
use kontiki_server::config::hostname;
use kontiki_storage::Revision;
use serde::{Deserialize, Serialize};

use super::checks::certificates::{HORIZON_SECONDS, Validity};
use super::instances::Instance;
use crate::Server;
use crate::status::off_site::Host;

/// The limit for failures, and separately for certificates, so that a report fits a slow link.
const MAX_REPORTED: usize = 32;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Observations {
    pub(super) hostname: Option<String>,
    pub(super) advertised_address: Option<IpAddr>,
    pub(super) controllers: Vec<Instance>,
    /// By the keys of [`observed::FailingWebhooks`].
    pub(super) failures: BTreeMap<String, FailedCalls>,
    /// The serving certificates that expire soon, by `host:port`.
    pub(super) certificates: BTreeMap<String, Validity>,
}

/// An [`observed::FailureStreak`], with ages that don't depend on the member's clock.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct FailedCalls {
    pub first_seconds_ago: u32,
    pub last_seconds_ago: u32,
    pub revision: Revision,
    pub message: String,
    pub timed_out: bool,
}

impl FailedCalls {
    pub fn duration_seconds(&self) -> u32 {
        self.first_seconds_ago.saturating_sub(self.last_seconds_ago)
    }
}

impl Observations {
    /// `server` is `None` on a witness.
    pub fn of(server: Option<&Server>) -> Observations {
        let Some(server) = server else { return Observations { hostname: hostname(), ..Observations::default() } };

        let mut streaks = Vec::from_iter(server.context.callouts.failing().streaks());
        streaks.sort_by_key(|(_, streak)| streak.last_failed);
        let failures = streaks.into_iter().rev().take(MAX_REPORTED).map(|(key, streak)| {
            let calls = FailedCalls {
                first_seconds_ago: streak.began.elapsed().as_secs() as u32,
                last_seconds_ago: streak.last_failed.elapsed().as_secs() as u32,
                revision: streak.revision,
                message: streak.message,
                timed_out: streak.timed_out,
            };
            (key, calls)
        });

        let now = Time::now().seconds;
        let mut expiring = Vec::from_iter(observed::certificates());
        expiring.retain(|(_, certificate)| certificate.not_after - now < HORIZON_SECONDS);
        expiring.sort_by_key(|(_, certificate)| certificate.seen_at);
        let certificates = expiring.into_iter().rev().take(MAX_REPORTED).map(|(host, certificate)| {
            let observed::ServingCertificate { not_before, not_after, seen_at } = certificate;
            (host, Validity { not_before, not_after, seen_at })
        });

        Observations {
            hostname: hostname(),
            advertised_address: server.address.parse().ok().map(|address: SocketAddr| address.ip()),
            controllers: server.status.applications.instances.recent(),
            failures: failures.collect(),
            certificates: certificates.collect(),
        }
    }
}

/// A member, with its latest observations.
#[derive(Default)]
pub(super) struct Member {
    pub name: String,
    pub is_witness: bool,
    /// The IP of the peer address, unless that is a loopback address or a DNS name.
    pub peer_address: Option<IpAddr>,
    pub is_down: bool,
    /// Whether the member has sent no observations, for example because it runs an older version.
    pub is_unobserved: bool,
    pub observations: Observations,
}

impl Member {
    /// `unreachable` names the members that are known to be down.
    pub fn all(server: &Server, unreachable: &[&str]) -> Vec<Member> {
        let members = server.context.replica.members().into_iter().map(|info| {
            let observations = server.status.reports.observations(info.id);
            let mut peer = Host::default();
            peer.add_authority(&info.member.address);
            Member {
                is_witness: info.is_witness(),
                peer_address: peer.addresses.into_iter().find(|address| !address.is_loopback()),
                is_unobserved: observations.is_none(),
                is_down: observations.is_none() && unreachable.contains(&info.member.name.as_str()),
                observations: observations.unwrap_or_default(),
                name: info.member.name,
            }
        });
        members.collect()
    }

    /// The known addresses of the member's machine, without loopback addresses.
    pub fn addresses(&self) -> BTreeSet<IpAddr> {
        let known = [self.peer_address, self.observations.advertised_address];
        known.into_iter().flatten().filter(|address| !address.is_loopback()).collect()
    }

    /// Whether controllers or webhook calls at this member could go unnoticed.
    pub fn hides_traffic(&self) -> bool {
        self.is_unobserved && !self.is_down && !self.is_witness
    }
}
