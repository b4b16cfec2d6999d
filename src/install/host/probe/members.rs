//! Tests this machine's connections to the other members, which finds firewalls that the local rules don't show.

use std::net::Ipv4Addr;

use crate::host::{Check, Intent, PeerKind, Problem};
use crate::machine::{Connection, Machine};
use crate::ports::{API_PORT, PEER_PORT};

/// A member that answers on no port may just be down, so that is only a warning.
pub fn check_member_ports(machine: &dyn Machine, intent: &Intent) -> Vec<Problem> {
    let problem = |(name, ip): (&str, Ipv4Addr)| {
        let accepts = |port: u16| machine.connect(&format!("{ip}:{port}")) == Connection::Accepted;
        if !intent.member || accepts(PEER_PORT) {
            return None;
        }

        let message = format!("this machine can't connect to port {PEER_PORT} of the member {name} ({ip})");
        let fix = format!(
            "run `kontiki check` on {name}, and allow TCP port {PEER_PORT} in any firewall between the machines"
        );
        // The member may have started since the first attempt.
        let is_blocked = accepts(API_PORT) && !accepts(PEER_PORT);
        Some(Problem::error(Check::Firewall, message, fix).warning_if(!is_blocked))
    };
    intent.others(PeerKind::Member).filter_map(problem).collect()
}
