//! The database's memory and files don't grow with the number of compactions and flushes.

use kontiki_test_support::peak;

use super::*;
use crate::files::MAX_MANIFEST_BYTES;

/// Writes one revision, and compacts all but the last `retained` ones.
fn write_and_compact(fixture: &mut Fixture, retained: Revision) {
    fixture.writes(vec![put("leases/a", "()")]);
    fixture.apply(&[compact(fixture.store.applied_revision().saturating_sub(retained))]);
}

#[test]
fn flush_after_many_compactions_needs_little_memory() {
    peak::in_own_process(|| {
        let mut fixture = Fixture::new();
        for _ in 0..2000 {
            write_and_compact(&mut fixture, 3);
            fixture.store.0.disk.lock().write(&fixture.store.state()).unwrap();
        }
        let growth = peak::growth_during(|| assert!(fixture.store.flush().unwrap().is_some()));
        assert!(growth < 32 << 20, "the flush took {growth} bytes");

        // Opening fails if a compacted event is left, or a retained one is missing.
        let fixture = fixture.reopen();
        assert_eq!(drain(&mut fixture.store.subscribe("leases", 1997).unwrap()).len(), 3);
    });
}

#[test]
fn files_do_not_accumulate() {
    // Without retained events, each flush writes a file that has only a range tombstone.
    for retained in [0, 3] {
        let mut fixture = Fixture::new();
        for _ in 0..300 {
            write_and_compact(&mut fixture, retained);
            fixture.store.flush().unwrap();
        }
        fixture.store.0.disk.lock().db().wait_for_compact(&Default::default()).unwrap();

        let files = fixture.store.live_files().unwrap().unwrap();
        assert!(files.tables.len() <= 4 * 17, "{} files with {retained} retained events", files.tables.len());
        let manifest = fs::read_to_string(files.dir.join("CURRENT")).unwrap();
        let manifest_bytes = fs::metadata(files.dir.join(manifest.trim())).unwrap().len();
        assert!(manifest_bytes < MAX_MANIFEST_BYTES as u64 * 5 / 4, "{manifest_bytes}");
        assert_eq!(fixture.reopen().store.applied_revision(), 300);
    }
}

#[test]
fn earlier_revisions_stay_readable_without_the_caches() {
    let mut fixture = Fixture::new();
    fixture.writes(vec![put("a/1", "v")]);
    fixture.store.keep(&fixture.store.view());
    fixture.writes(vec![delete("a/1")]);
    assert!(fixture.store.cached_bytes() > 0);

    fixture.store.drop_caches();
    assert_eq!(fixture.store.cached_bytes(), 0);
    assert_eq!(keys(&fixture.store.view_at(1).unwrap(), "a/"), ["a/1"]);
    assert_eq!(drain(&mut fixture.store.subscribe("a", 0).unwrap()).len(), 2);
}
