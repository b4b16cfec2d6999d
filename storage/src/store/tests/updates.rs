//! Updates that are logged as deltas.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::level;
use crate::state::{Changes, State};

fn apply(state: &mut State, command: Command) -> Outcome {
    let proposal = Proposal { client: 0, sequence: 0, acknowledged: 0, command };
    let read: Proposal = crate::codec::decode(&crate::codec::encode(&proposal).unwrap()).unwrap();
    state.apply(at(1), [&read], HistoryBound::default(), &mut Changes::default())[0]
}

fn replace(value: Vec<u8>, conditions: Vec<Condition>, revision_at: Option<u32>) -> Transaction {
    let put = Write::Put { key: "t/a".into(), value: value.into(), revision_at, expires_at: Some(7) };
    Transaction { conditions, writes: vec![put] }
}

#[test]
fn deltas_begin_with_their_feature_level_and_survive_a_restart() {
    let text: String = (0..200).map(|n| format!("{},", n * 7919)).collect();
    let mut fixture = Fixture::new();
    fixture.writes(vec![put("t/a", &format!("() {text} 1"))]);
    let renewal = |revision| Transaction {
        conditions: vec![Condition::At("t/a".into(), revision)],
        writes: vec![put("t/a", &format!("() {text} 2"))],
    };
    let proposal = |command| Proposal { client: 0, sequence: 0, acknowledged: 0, command };
    assert!(matches!(fixture.store.view().command_for(renewal(1)), Command::Transact(_)));
    fixture.apply(&[proposal(Command::Raise { level: level::WITNESSES })]);
    assert!(matches!(fixture.store.view().command_for(renewal(9)), Command::Transact(_)), "an unknown version");
    let command = fixture.store.view().command_for(renewal(1));
    assert!(crate::codec::encode(&command).unwrap().len() < text.len() / 10, "{command:?}");
    let outcomes = fixture.apply(&[proposal(command.clone()), proposal(command)]);
    assert_eq!(outcomes, [Outcome::Committed { revision: 3 }, Outcome::Conflict { condition: 0, current: Some(3) }]);
    fixture.store.flush().unwrap();
    assert_eq!(fixture.reopen().store.view().get("t/a").unwrap().value, format!("(3) {text} 2"));
}

proptest! {
    #[test]
    fn update_has_the_effect_of_its_transaction(
        old in vec(any::<u8>(), 1000..3000),
        edits in vec((0..900usize, 0..20usize, vec(any::<u8>(), 0..20)), 0..4),
        revision_at in proptest::option::of(0..3000u32),
        meanwhile in proptest::option::of(prop_oneof![Just("t/a"), Just("t/b")]),
    ) {
        let mut new = old.clone();
        for (at, removed, inserted) in edits {
            new.splice(at..at + removed, inserted);
        }
        let mut whole = State::default();
        apply(&mut whole, Command::Transact(replace(old, Vec::new(), revision_at)));
        let conditions = vec![Condition::Absent("t/b".into()), Condition::At("t/a".into(), 1)];
        let transaction = replace(new, conditions, revision_at);
        let update = crate::delta::encode(&transaction, |key| whole.get(key));
        prop_assume!(update.is_some());
        if let Some(key) = meanwhile {
            apply(&mut whole, transact(Vec::new(), vec![put(key, "other")]).command);
        }
        let mut short = whole.clone();
        let outcome = apply(&mut short, Command::Update(update.unwrap()));
        prop_assert_eq!(outcome, apply(&mut whole, Command::Transact(transaction)));
        prop_assert_eq!(matches!(outcome, Outcome::Committed { .. }), meanwhile.is_none());
        let content = |state: &State| state.get("t/a").map(crate::Kept::open).map(|it| (state.hash, it.value.clone(), it.revision_span));
        prop_assert_eq!(content(&short), content(&whole));
    }
}
