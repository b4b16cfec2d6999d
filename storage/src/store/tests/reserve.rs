//! The history reserve must never show a table in a state that it didn't have, skip an event, exceed its limit, or change
//! what replicas compare.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

#[test]
fn busy_table_gives_way_and_old_revisions_expire() {
    let mut fixture = Fixture::new();
    fixture.store.limit_reserve(ReserveLimits { oldest_revision: 0, bytes: 10_000 });
    fixture.writes(vec![put("unchanged/a", "1"), put("quiet/a", "1"), put("busy/a", "1")]);
    let listed = fixture.store.applied_revision();
    fixture.writes(vec![delete("quiet/a")]);
    for _ in 0..20 {
        fixture.writes(vec![put("busy/a", &"x".repeat(3000))]);
        fixture.apply(&[compact(Revision::MAX)]);
    }

    let store = &fixture.store;
    let readable = || ["unchanged", "quiet", "busy"].map(|table| store.table_view_at(table, listed).is_ok());
    assert_eq!(readable(), [true, true, false]);
    assert!(store.view_at(listed).is_err());

    store.limit_reserve(ReserveLimits { oldest_revision: listed + 1, bytes: 10_000 });
    assert_eq!(readable(), [false; 3]);
}

#[test]
fn compaction_wakes_only_the_readers_of_trimmed_tables() {
    let mut fixture = Fixture::new();
    fixture.writes(vec![put("busy/a", "1")]);
    let news = ["busy", "quiet"].map(|table| fixture.store.news(table));
    let waiting = news.each_ref().map(|news| Box::pin(news.next()));
    fixture.apply(&[compact(Revision::MAX)]);
    assert_eq!(waiting.map(|mut next| next.as_mut().enable()), [true, false]);
}

const TABLES: [&str; 3] = ["a", "b", "c"];

fn proposal() -> impl Strategy<Value = Proposal> {
    let write = (0..TABLES.len(), 0..3, prop::option::of(0..900_usize)).prop_map(|(table, name, length)| {
        let key = format!("{}/{name}", TABLES[table]);
        length.map_or_else(|| delete(&key), |length| put(&key, &"x".repeat(length)))
    });
    prop_oneof![
        30 => prop::collection::vec(write, 1..3).prop_map(|writes| transact(vec![], writes)),
        10 => (0..60_u64).prop_map(compact),
        1 => Just(Proposal { command: Command::Skip { revisions: 2 }, ..compact(0) }),
    ]
}

fn contents(view: &View, table: &str) -> Vec<(Key, Revision)> {
    view.scan(&format!("{table}/")).map(|record| (record.key().clone(), record.modified())).collect()
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 16,
        rng_seed: prop::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn reserve_agrees_with_a_store_without_one(proposals in prop::collection::vec(proposal(), 60), bytes in 0..6000_u64) {
        let mut reserving = Fixture::new();
        let mut plain = Fixture::new();
        let mut views = BTreeMap::new();
        let mut events = Vec::new();
        for proposal in proposals.chunks(1) {
            let before = plain.store.applied_revision();
            reserving.store.limit_reserve(ReserveLimits { oldest_revision: before.saturating_sub(25), bytes });
            prop_assert_eq!(reserving.apply(proposal), plain.apply(proposal));
            let now = plain.store.applied_revision();
            views.insert(now, plain.store.view());
            events.extend(plain.store.subscribe_all(before).iter_mut().flat_map(drain));

            let store = &reserving.store;
            prop_assert_eq!(store.fingerprint_at(now), plain.store.fingerprint_at(now));
            let state = store.state();
            let held: u64 = state.tables.values().flat_map(|table| &table.history.events).map(|event| event.weight()).sum();
            prop_assert_eq!(held, state.history_bytes + store.reserve_bytes());
            prop_assert!(store.reserve_bytes() <= bytes);
            let memory: u64 = state.tables.values().flat_map(|table| &table.history.events).map(|event| event.memory_bytes()).sum();
            prop_assert_eq!(memory, store.history_memory_bytes());

            for (&revision, expected) in &views {
                for table in TABLES {
                    let mut modified = contents(&views[&now], table);
                    modified.retain(|(_, modified)| *modified > revision);
                    let view = store.view();
                    let found = view.modified_since(table, revision);
                    prop_assert!(found.iter().map(|record| record.key()).eq(modified.iter().map(|(key, _)| key)));

                    let Ok(view) = store.table_view_at(table, revision) else { continue };
                    prop_assert_eq!(contents(&view, table), contents(expected, table));
                    store.keep(&view);
                    let later = events.iter().filter(|(at, key)| *at > revision && key.starts_with(table));
                    prop_assert!(drain(&mut store.subscribe(table, revision).unwrap()).iter().eq(later));
                }
            }
        }
    }
}
