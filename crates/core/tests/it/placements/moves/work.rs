//! The work that placements and moves add to one entry. It is counted, never timed.

use quorate_core::StateMachine;
use quorate_core::ids::Timestamp;
use quorate_core::limits::{DUE_PER_ENTRY_MAX, PUBLISH_MESSAGES_MAX, TTLS_EXTENDED_PER_ENTRY_MAX};

use super::*;

const TTL: u64 = 10_000;

/// Without the snapshot of [`Log::run`], which would forget the suspended deadlines.
fn apply(log: &mut Log, command: Command) -> quorate_core::Applied {
    support::apply(&mut log.broker, log.now, command)
}

fn pause_for(log: &mut Log, ms: u64) {
    apply(log, begin("jobs", "one"));
    let (id, reason) = (log.broker.index(), String::new());
    log.now += ms;
    apply(log, Command::Tick);
    apply(
        log,
        change(PlacementChange::Move(MoveStep::Cancel { id, reason })),
    );
}

fn deep_queue(version: MachineVersion, batches: usize) -> Log {
    let mut log = Log::root_at(version);
    log.declare("jobs", patch!(message_ttl: Millis(TTL)));
    for _ in 0..batches {
        let messages = vec![NewMessage::default(); PUBLISH_MESSAGES_MAX];
        apply(
            &mut log,
            Command::Publish(Publish::to_queue(queue("jobs"), messages)),
        );
    }
    log
}

/// Applies entries for as long as the broker asks for one soon, and returns their number.
fn finish_work(log: &mut Log) -> usize {
    let mut entries = 0;
    while log.broker.next_deadline().is_some_and(|at| at.0 < log.now + 10) {
        apply(log, Command::Tick);
        entries += 1;
    }
    entries
}

fn expiries(broker: &StateMachine) -> Vec<(u64, Option<Timestamp>)> {
    let page = broker.browse(&queue("jobs"), 0, usize::MAX, usize::MAX, &Filter::default());
    (page
        .unwrap()
        .messages
        .iter()
        .map(|message| (message.position, message.expires_at)))
    .collect()
}

#[test]
fn the_ttls_of_a_deep_queue_are_extended_over_several_entries() {
    const BATCHES: usize = 4;
    let mut log = deep_queue(MachineVersion::V6, BATCHES);
    let expires_at = log.now + TTL + 500;
    pause_for(&mut log, 500);
    assert!(
        expiries(&log.broker)
            .iter()
            .all(|(_, at)| *at == Some(Timestamp(expires_at)))
    );
    assert_eq!(
        finish_work(&mut log) + 1,
        BATCHES * PUBLISH_MESSAGES_MAX / TTLS_EXTENDED_PER_ENTRY_MAX
    );
    assert_eq!(log.broker.next_deadline(), Some(Timestamp(expires_at)));
}

/// A sample would be large, so this has the digest of the snapshot that release 0.6.0 writes.
#[test]
fn an_unfinished_extension_is_written_as_it_was() {
    let mut log = deep_queue(MachineVersion::V6, 2);
    pause_for(&mut log, 500);
    let image = support::image(&log.broker);
    assert_eq!(xxhash_rust::xxh3::xxh3_64(&image), 12_046_704_660_957_183_664);
    assert_eq!(support::image(&support::restored(&log.broker)), image);
    assert!(finish_work(&mut log) > 0);
}

/// Version 5 extends all TTLs at once, and so is the reference. The pauses outlast the TTL, so all deadlines are suspended and overdue.
#[test]
fn an_unfinished_extension_behaves_as_a_finished_one() {
    let [mut at_once, mut gradual] =
        [MachineVersion(5), MachineVersion::NEWEST].map(|version| deep_queue(version, 5));
    for log in [&mut at_once, &mut gradual] {
        pause_for(log, 2 * TTL);
        let restored =
            (log.broker.machine_version() >= MachineVersion::FLOOR).then(|| support::restored(&log.broker));
        apply(log, lease_for("jobs", 60_000));
        if let Some(mut restored) = restored {
            support::apply(&mut restored, log.now, lease_for("jobs", 60_000));
            assert_eq!(support::image(&restored), support::image(&log.broker));
        }

        let last = log.broker.browse(
            &queue("jobs"),
            5 * PUBLISH_MESSAGES_MAX as u64 - 1,
            1,
            1,
            &Filter::default(),
        );
        let reschedule = Command::Operate {
            queue: queue("jobs"),
            messages: vec![Selector::Message(last.unwrap().messages[0].id)],
            operation: Operation::Reschedule {
                delay: Millis(100),
                deliver_at: Timestamp(0),
            },
        };
        apply(log, reschedule);
        pause_for(log, 2 * TTL);
        apply(
            log,
            Command::Publish(Publish::to_queue(queue("jobs"), vec![NewMessage::default()])),
        );
    }
    assert!(expiries(&gradual.broker) == expiries(&at_once.broker));
    finish_work(&mut gradual);
    assert!(expiries(&gradual.broker) == expiries(&at_once.broker));
    assert_eq!(quorate_core::invariants::check(&gradual.broker), []);
    assert_eq!(gradual.counts("jobs").expired, 0);

    gradual.now += 2 * TTL;
    assert!(apply(&mut gradual, Command::Tick).events.len() <= DUE_PER_ENTRY_MAX);
    finish_work(&mut gradual);
    assert_eq!(gradual.counts("jobs").ready, 0);
}

#[test]
fn a_declare_a_bind_and_a_move_visit_only_what_they_are_linked_to() {
    let mut root = Log::root();
    root.run(declare_exchange("x", placed_exchange("one")));
    root.declare("new", patch!());
    let commands = [
        declare("failed", patch!()),
        Command::Bind(binding("x", "new", "")),
        begin("new", "one"),
    ];
    let work = |root: &Log| {
        commands
            .each_ref()
            .map(|command| root.broker.work(command, usize::MAX).steps)
    };
    let alone = work(&root);
    for number in 0..200 {
        apply(&mut root, declare(&format!("unrelated-{number}"), patch!()));
        apply(
            &mut root,
            declare(&format!("placed-{number}"), placed("one", patch!())),
        );
        apply(
            &mut root,
            Command::Bind(binding("x", &format!("placed-{number}"), "")),
        );
    }
    assert_eq!(work(&root), alone);
    for (number, target) in (0..400).zip(["failed", "new"].into_iter().cycle()) {
        apply(
            &mut root,
            declare(
                &format!("source-{number}"),
                patch!(dead_letter_queue: Some(queue(target))),
            ),
        );
    }
    assert!(
        work(&root)
            .into_iter()
            .zip(alone)
            .all(|(linked, alone)| linked >= alone + 200)
    );

    apply(&mut root, begin("new", "one"));
    let (id, reason) = (root.broker.index(), String::new());
    assert!(
        root.broker
            .work(
                &change(PlacementChange::Move(MoveStep::Cancel { id, reason })),
                usize::MAX
            )
            .steps
            >= 200
    );
}
