//! Which entries of a witness's log the replicas still need. The witness asks them regularly.
//!
//! A replica is stranded if it lacks entries that the witness has purged. Only another replica can catch it up, so the
//! cluster doesn't survive the loss of that one. The witness names such replicas with its question.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::log::Log;
use crate::model::config::StartError;
use crate::model::types::NodeId;

/// The last [`Verdict`], for replicas that don't answer after a restart of the witness.
const ROW: &[u8] = b"m/stranded";

pub(crate) struct Retention {
    log: Log,
    known: Mutex<Known>,
}

struct Known {
    /// The last committed entry that each replica has on its disk.
    has: BTreeMap<NodeId, u64>,
    verdict: Verdict,
}

#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
struct Verdict {
    purged: Option<u64>,
    stranded: BTreeSet<NodeId>,
}

impl Retention {
    pub(super) fn read(log: &Log) -> Result<Retention, StartError> {
        let verdict = log.row(ROW, "the list of stranded replicas")?.unwrap_or_default();
        let known = Mutex::new(Known { has: BTreeMap::new(), verdict });
        Ok(Retention { log: log.clone(), known })
    }

    /// None if the replica has not answered since the start.
    pub(crate) fn has(&self, id: NodeId) -> Option<u64> {
        self.known.lock().has.get(&id).copied()
    }

    pub(crate) fn stranded(&self) -> BTreeSet<NodeId> {
        self.known.lock().verdict.stranded.clone()
    }

    /// On a replica, notes what the witness says.
    pub(crate) fn hear(&self, stranded: BTreeSet<NodeId>) {
        self.known.lock().verdict.stranded = stranded;
    }

    /// On the witness, notes the answers of all replicas, which were asked after the log was purged up to `purged`.
    pub(super) fn update(&self, purged: Option<u64>, answers: impl Iterator<Item = (NodeId, Option<u64>)>) {
        let mut known = self.known.lock();
        let mut new = Known { has: BTreeMap::new(), verdict: Verdict { purged, stranded: BTreeSet::new() } };
        for (id, answer) in answers {
            let has = answer.or(known.has.get(&id).copied());
            new.has.extend(has.map(|has| (id, has)));
            let is_stranded = match has {
                Some(_) => has < purged,
                None => known.verdict.stranded.contains(&id) || known.verdict.purged < purged,
            };
            new.verdict.stranded.extend(is_stranded.then_some(id));
        }
        if new.verdict != known.verdict {
            self.log.note(ROW, &new.verdict);
        }
        *known = new;
    }
}
