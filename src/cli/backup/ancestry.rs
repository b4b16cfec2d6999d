//! Finds the current cluster among several in one location. A restore or a recovery creates a *child* cluster with a new ID.

use std::collections::BTreeSet;

use kontiki_backup::repository::{Repository, SnapshotFile};

/// What a location shows of one cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClusterTrace {
    id: u64,
    parent: Option<u64>,
    /// When the location last received a snapshot or a change segment, by its own clock.
    last_write: u64,
}

impl ClusterTrace {
    /// Only lists files, so it needs no backup key.
    pub fn read(repository: &Repository, snapshots: &[SnapshotFile]) -> anyhow::Result<ClusterTrace> {
        let listing = repository.list(0)?;
        let received = snapshots.iter().map(|file| file.entry.received);
        let last_write = received.chain(listing.last_segment_received()).max().unwrap_or(0);
        Ok(ClusterTrace { id: repository.cluster, parent: listing.parent(), last_write })
    }
}

/// The cluster that descends from all others and wrote after them. `None` if there is no such cluster.
pub(super) fn last_descendant(clusters: &[ClusterTrace]) -> Option<u64> {
    let last = clusters.iter().max_by_key(|cluster| cluster.last_write)?;
    let parent_of = |child: &ClusterTrace| clusters.iter().find(|cluster| Some(cluster.id) == child.parent);

    let mut ancestors = BTreeSet::new();
    for ancestor in std::iter::successors(parent_of(last), |child| parent_of(child)) {
        let is_cycle = !ancestors.insert(ancestor.id);
        if is_cycle || ancestor.last_write >= last.last_write {
            return None;
        }
    }
    (ancestors.len() + 1 == clusters.len()).then_some(last.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each row is a cluster's ID, its parent (0 for none) and its last write.
    fn choice(rows: &[[u64; 3]]) -> Option<u64> {
        let trace = |&[id, parent, last_write]: &[u64; 3]| ClusterTrace {
            id,
            parent: (parent != 0).then_some(parent),
            last_write,
        };
        last_descendant(&Vec::from_iter(rows.iter().map(trace)))
    }

    #[test]
    fn end_of_a_single_chain_is_chosen() {
        assert_eq!(choice(&[[3, 2, 30], [1, 0, 10], [2, 1, 20]]), Some(3));
        assert_eq!(choice(&[[2, 1, 20], [3, 2, 30]]), Some(3), "the first cluster's files were deleted");
    }

    #[test]
    fn nothing_is_chosen_if_in_doubt() {
        assert_eq!(choice(&[[1, 0, 30], [2, 1, 20]]), None, "the parent still writes");
        assert_eq!(choice(&[[1, 0, 20], [2, 1, 20]]), None, "a tie");
        assert_eq!(choice(&[[1, 0, 10], [2, 1, 20], [3, 1, 30]]), None, "siblings");
        assert_eq!(choice(&[[1, 0, 10], [2, 1, 30], [9, 0, 5]]), None, "an unrelated cluster");
        assert_eq!(choice(&[[1, 0, 10], [3, 2, 30]]), None, "a missing link");
        assert_eq!(choice(&[[1, 2, 10], [2, 1, 20]]), None, "a cycle");
        assert_eq!(choice(&[[1, 2, 10], [2, 1, 20], [3, 2, 30]]), None, "a cycle of ancestors");
    }
}
