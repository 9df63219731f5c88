//! Applies one command at a time, through snapshots, and sizes the property tests.

use proptest::test_runner::{Config, contextualize_config};
use quorate_core::command::{Command, Request};
use quorate_core::effect::{Effect, Leased};
use quorate_core::ids::Timestamp;
use quorate_core::{Applied, Meta, StateMachine};

/// Runs few cases, unless `PROPTEST_CASES` asks for more, as the long tier does.
pub(crate) fn few_cases() -> Config {
    contextualize_config(Config::with_cases(32))
}

pub(crate) fn apply(broker: &mut StateMachine, now: u64, command: Command) -> Applied {
    let meta = Meta {
        index: broker.index() + 1,
        at: Timestamp(now),
        digest: 0,
    };
    let contents = vec![1; command.contents()];
    broker.apply(meta, &[Request { id: None, command }], &contents)
}

/// Goes on from a snapshot after the command, which also checks the invariants.
pub(crate) fn apply_and_restore(broker: &mut StateMachine, now: u64, command: Command) -> Applied {
    let applied = apply(broker, now, command);
    *broker = restored(broker);
    applied
}

pub(crate) fn restored(broker: &StateMachine) -> StateMachine {
    StateMachine::restore([Ok::<_, std::io::Error>(image(broker))].into_iter()).unwrap()
}

pub(crate) fn image(broker: &StateMachine) -> Vec<u8> {
    let mut image = Vec::new();
    let mut append = |piece: &[u8]| std::io::Write::write_all(&mut image, piece);
    broker.snapshot().write(&mut append).unwrap();
    image
}

pub(crate) fn deliveries(applied: Applied) -> Vec<Leased> {
    let delivered = |effect| match effect {
        Effect::Deliver { leased, .. } => Some(leased),
        _ => None,
    };
    applied.effects.into_iter().filter_map(delivered).collect()
}
