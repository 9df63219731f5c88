//! Applies one command at a time, through snapshots, and sizes the property tests.

use proptest::test_runner::{Config, contextualize_config};
use quorate_core::batch::{self, Batch};
use quorate_core::command::{Command, Origin, Request};
use quorate_core::effect::{Effect, Leased};
use quorate_core::ids::{MessageId, QueueName, Timestamp};
use quorate_core::{Applied, MachineVersion, Meta, StateMachine, invariants};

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
    go_on_from_snapshot(broker);
    applied
}

/// Replaces the broker by its snapshot, which also checks the invariants. Below the floor there is none, so it only checks them.
pub(crate) fn go_on_from_snapshot(broker: &mut StateMachine) {
    match broker.machine_version() >= MachineVersion::FLOOR {
        true => *broker = restored(broker),
        false => assert_eq!(invariants::check(broker), []),
    }
}

/// Applies the first entry of a leader that finds its group below the floor.
pub(crate) fn upgrade_to_floor(broker: &mut StateMachine) -> Applied {
    let commands = [
        Command::BeginLeadership,
        Command::Upgrade {
            to: MachineVersion::FLOOR,
        },
    ];
    let requests = commands.map(|command| Request { id: None, command });
    let entry = batch::encode(broker.machine_version(), broker.now(), &requests, &[]);
    broker.apply_batch(broker.index() + 1, &Batch::decode(entry).unwrap())
}

/// Checks that a snapshot of an earlier release has the state that its log gives. They are compared after the upgrade, which lets both be written.
pub(crate) fn check_old_snapshot(name: &str, snapshot: &[u8], mut replayed: StateMachine) {
    let mut restored = restore(snapshot);
    assert_eq!(restored.machine_version(), replayed.machine_version(), "{name}");
    assert_eq!(restored.state_hash(), replayed.state_hash(), "{name}");
    assert_eq!(
        upgrade_to_floor(&mut restored),
        upgrade_to_floor(&mut replayed),
        "{name}"
    );
    assert!(
        image(&restored) == image(&replayed),
        "{name} has another state than its log"
    );
}

pub(crate) fn restored(broker: &StateMachine) -> StateMachine {
    restore(&image(broker))
}

pub(crate) fn restore(image: &[u8]) -> StateMachine {
    StateMachine::restore([Ok::<_, std::io::Error>(image)].into_iter()).unwrap()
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

/// The origin of a retry whose message was published at this time.
pub(crate) fn origin(published_at: u64) -> Origin {
    let leased = Leased {
        token: "1.1.1.1".parse().unwrap(),
        message: MessageId {
            index: published_at,
            number: 9_999,
        },
        queue: QueueName::new("origin").unwrap(),
        content_bytes: 1,
        redelivered: false,
        leased_until: Timestamp::NEVER,
        published_at: Timestamp(published_at),
        last_error: String::new(),
        dead_letter: None,
    };
    Origin::of(&leased, None)
}
