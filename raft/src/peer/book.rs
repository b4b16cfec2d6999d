//! Where the members are, and which process is each member. The addresses in the membership are only the first guess:
//! changing them needs a quorum, and the members may have moved too far to form one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::transport::Connection;
use crate::model::identity::is_witness;
use crate::model::types::{Member, NodeId};

/// Further addresses from peers replace the oldest ones.
const MAX_RUMOURS: usize = 64;

#[derive(Default)]
pub(crate) struct Book(Mutex<Pages>);

#[derive(Default)]
struct Pages {
    /// The membership, including this replica.
    recorded: BTreeMap<NodeId, Member>,
    seats: BTreeMap<NodeId, Seat>,
    /// Addresses from the operator.
    hints: BTreeSet<String>,
    /// Addresses at which peers have reached members.
    rumours: VecDeque<String>,
}

/// The process that this replica accepts as a member.
#[derive(Clone)]
pub(super) struct Seat {
    /// None for a release that doesn't tell.
    pub(super) process: Option<u64>,
    pub(super) address: String,
    /// The last connection from this replica to that process.
    pub(super) connection: Option<Weak<dyn Connection>>,
}

impl Seat {
    pub(super) fn open_connection(&self) -> Option<Arc<dyn Connection>> {
        self.connection.as_ref()?.upgrade().filter(|connection| !connection.is_closed())
    }
}

impl Book {
    /// Notes the addresses of a membership.
    pub(super) fn record<'a>(&self, members: impl Iterator<Item = (&'a NodeId, &'a Member)>) {
        self.0.lock().recorded = members.map(|(id, member)| (*id, member.clone())).collect();
    }

    pub(super) fn has_member(&self, name: &str) -> bool {
        self.0.lock().recorded.values().any(|member| member.name == name)
    }

    pub(super) fn has_id(&self, id: NodeId) -> bool {
        self.0.lock().recorded.contains_key(&id)
    }

    pub(super) fn has_witness(&self) -> bool {
        self.0.lock().recorded.keys().copied().any(is_witness)
    }

    pub(crate) fn hint(&self, address: String) {
        self.0.lock().hints.insert(address);
    }

    pub(super) fn hear(&self, addresses: &[String]) {
        let rumours = &mut self.0.lock().rumours;
        for address in addresses {
            if !rumours.contains(address) {
                rumours.push_back(address.clone());
            }
        }
        rumours.drain(..rumours.len().saturating_sub(MAX_RUMOURS));
    }

    pub(super) fn seat(&self, id: NodeId) -> Option<Seat> {
        self.0.lock().seats.get(&id).cloned()
    }

    pub(super) fn set_seat(&self, id: NodeId, seat: Seat) {
        self.0.lock().seats.insert(id, seat);
    }

    /// Whether another process has taken the place of this one.
    pub(super) fn is_displaced(&self, id: NodeId, process: u64) -> bool {
        self.0.lock().seats.get(&id).and_then(|seat| seat.process).is_some_and(|seated| seated != process)
    }

    /// Where the member was met last, or else its address in the membership.
    pub(super) fn address_of(&self, id: NodeId) -> Option<String> {
        let pages = self.0.lock();
        pages
            .seats
            .get(&id)
            .map(|seat| &seat.address)
            .or(pages.recorded.get(&id).map(|member| &member.address))
            .cloned()
    }

    /// Where members were met.
    pub(super) fn met_at(&self) -> Vec<String> {
        let pages = self.0.lock();
        let members = pages.seats.iter().filter(|(id, _)| pages.recorded.contains_key(id));
        members.map(|(_, seat)| seat.address.clone()).take(MAX_RUMOURS / 2).collect()
    }

    /// Every address at which a member may be.
    pub(super) fn candidates(&self) -> BTreeSet<String> {
        let pages = self.0.lock();
        let all = pages.recorded.values().map(|member| &member.address).chain(&pages.hints).chain(&pages.rumours);
        all.filter(|address| !address.is_empty()).cloned().collect()
    }
}
