//! Pruning and restoring from elsewhere, in situations that no seed leads to.

use std::sync::Arc;

use super::site::{CLUSTER, SECRET, backup_key, credentials, encryption};
use super::{START, World};
use crate::SECOND;
use crate::credentials::Credentials;
use crate::prune::Expired;

impl World {
    /// As an earlier release writes them: one file for each key of the backup.
    pub(super) fn add_keys_of_earlier_release(self: &Arc<Self>, key: u8, number: u64) {
        self.0.lock().now += SECOND;
        let repository = self.command(|_| vec![backup_key(key)]).repository;
        let path = repository.path(format!("keys-{}", repository.fingerprint()));
        repository.create(&path, |to| Ok(serde_json::to_writer(to, &credentials(number, 0))?)).unwrap();
    }

    /// The replicas have not been allowed to delete anything.
    fn without_deletions() -> Arc<World> {
        let world = World::new(1, Some(3));
        world.restart_with(|inner| {
            (inner.retention.keep, inner.retention.interval, inner.bytes_per_second) = (1, 10, 1 << 20);
            inner.disk.refuses_deletion = true;
        });
        world.pass(120, 2);
        world
    }
}

#[test]
fn pin_that_is_set_during_a_verification_keeps_its_files() {
    let world = World::without_deletions();
    let command = world.command(|all| all);
    let last = command.restore(None).unwrap();
    let expired = || Expired::from_elsewhere(&command.repository, &command.catalog, &last, u64::MAX).unwrap().snapshots;
    let oldest = expired().remove(0);
    let snapshot = command.catalog.snapshots.iter().find(|it| it.file.entry == oldest).unwrap();
    command.repository.pin(snapshot.revision).unwrap();
    assert!(!expired().is_empty() && !expired().contains(&oldest));
    world.end().unwrap();
}

#[test]
fn pruning_deletes_old_probes_and_nothing_beside_them() {
    let world = World::without_deletions();
    world.0.lock().disk.refuses_deletion = false;
    let command = world.command(|all| all);
    let (repository, last) = (&command.repository, command.restore(None).unwrap());
    repository.create(&format!("{}/notes", repository.probes()), |to| to.write_all(b"mine")).unwrap();
    let left_after = |cutoff| {
        let expired = Expired::from_elsewhere(repository, &command.catalog, &last, cutoff).unwrap();
        expired.delete(repository, |_| {}).unwrap();
        Vec::from_iter(repository.files.list(&repository.probes(), "").unwrap().into_iter().map(|entry| entry.name))
    };
    assert!(left_after(START).len() > 1);
    assert_eq!(left_after(u64::MAX), ["notes"]);
    world.end().unwrap();
}

#[test]
fn backup_of_an_earlier_release_gives_its_newest_keys_or_none() {
    // Neither order of the names may decide.
    for [first, second] in [[1, 2], [2, 1]] {
        let world = World::new(1, Some(1));
        let mut archive = {
            let cluster = &mut world.0.lock().clusters[0];
            let position = format!(r#"{{"keys":"{}"}}"#, credentials(2, 0).digest());
            cluster.write("_snapshots/changes", Some(position), START, START);
            cluster.state.archive(encryption(0), CLUSTER, START / SECOND)
        };
        let file = Vec::from_iter(std::iter::from_fn(|| archive.next_piece().unwrap()).flatten());
        let repository = world.command(|_| vec![backup_key(first)]).repository;
        repository.create(&repository.snapshot_name(START / SECOND), |to| to.write_all(&file)).unwrap();
        let newest = |keys: &[u8]| {
            let command = world.command(|_| keys.iter().copied().map(backup_key).collect());
            let last = command.restore(None).unwrap();
            let found = Credentials::newest(&command.repository, &command.catalog.listing, Some(&last)).unwrap();
            found.map(|found| found.unwrap().pki["ca.key"].clone()).map_err(|error| error.to_string())
        };
        assert!(newest(&[first]).unwrap_err().ends_with("is gone"));
        world.add_keys_of_earlier_release(first, 1);
        world.add_keys_of_earlier_release(second, 2);
        assert!(newest(&[first]).unwrap_err().ends_with("is encrypted with another key"));
        for keys in [[first, second], [second, first]] {
            assert_eq!(newest(&keys), Ok(format!("2 {SECRET}")));
        }
        world.end().unwrap();
    }
}
