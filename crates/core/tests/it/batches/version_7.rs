//! The samples of machine version 7.

use quorate_core::access::Secret;
use quorate_core::command::{
    Command, DEFERRAL_TOKEN, NewMessage, Publish, SettingsPatch, Settlement, Verdict,
};
use quorate_core::ids::{Millis, UserName};
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::schedule::Owner;
use quorate_core::stream::{ReaderCaller, ReaderChange};
use quorate_core::{MachineVersion, batch};

use super::{V6, check_kept_entry, check_kept_snapshot, kept};
use crate::log::{Log, SESSION, annotate, patch, queue};
use crate::streams::stream;

const V7: MachineVersion = MachineVersion::V7;

fn reset(reader: &str, offset: u64, user: Option<&str>) -> Command {
    let owner = |name| Owner {
        name: UserName::new(name).unwrap(),
        key: Secret([1; 32]),
    };
    Command::ChangeReaderAs {
        queue: queue("events"),
        reader: reader.to_owned(),
        change: ReaderChange::Reset(offset),
        caller: Box::new(ReaderCaller {
            user: user.map(owner),
            may_configure: user.is_none(),
        }),
    }
}

fn with_stream(version: MachineVersion) -> Log {
    let mut log = Log::at(version);
    log.declare("events", stream(patch!()));
    log
}

#[test]
fn the_owners_of_readers_stay_readable() {
    let mut log = with_stream(V7);
    let commands = [
        reset("billing", 1, Some("ann")),
        reset("billing", 2, Some("bob")),
        reset("billing", 3, None),
        reset("search", 4, None),
    ];
    let commands = check_kept_entry("batch-v7-readers.bin", commands, V7);
    let outcomes = Vec::from_iter(commands.into_iter().map(|command| log.outcome(command)));
    assert_eq!(
        outcomes,
        [
            Ok(Reply::FormerOffset(None)),
            Err(Rejection::ForeignReader(queue("events"), "billing".to_owned())),
            Ok(Reply::FormerOffset(Some(1))),
            Ok(Reply::FormerOffset(None)),
        ]
    );
    let written = batch::encode_outcomes(&outcomes);
    assert_eq!(kept("outcomes-v7-readers.bin", &written), written);
    check_kept_snapshot("snapshot-v7-readers.bin", log.broker, V7);
}

/// A node that has not seen the upgrade yet still proposes that command.
#[test]
fn the_command_of_version_6_passes_no_owner() {
    let by_bob = reset("billing", 2, Some("bob"));
    assert_eq!(by_bob.machine_version(), V7);
    let older = by_bob.under(V6);
    assert_eq!(older.machine_version(), V6);

    let mut log = with_stream(V6);
    log.run(reset("billing", 1, Some("ann")).under(V6));
    assert_eq!(log.outcome(older.clone()), Ok(Reply::Done));

    let mut log = with_stream(V7);
    log.run(reset("billing", 1, Some("ann")));
    std::assert_matches!(log.outcome(older), Err(Rejection::ForeignReader(..)));
}

#[test]
fn returns_deferrals_and_the_lowest_priority_stay_readable() {
    let mut log = Log::at(V7);
    log.declare("jobs", patch!());
    log.publish("jobs", &[0]);
    let token = log.get("jobs").unwrap().token;
    let give_back = Verdict::Return {
        delay: Some(Millis(60_000)),
        reason: "busy".to_owned(),
    };
    let verdicts = [annotate(&[(DEFERRAL_TOKEN, "a")]), give_back];
    let lowest = NewMessage {
        is_lowest: true,
        ..NewMessage::default()
    };
    let commands = [
        Command::UpdateQueue {
            name: queue("jobs"),
            settings: Box::new(patch!(count_only_failures: true, strict_priorities: true)),
        },
        Command::Settle {
            settlements: verdicts.map(|verdict| Settlement { token, verdict }).into(),
        },
        Command::Publish(Publish::to_queue(queue("jobs"), vec![lowest])),
        Command::GetDeferred {
            session: SESSION,
            queue: queue("jobs"),
            token: "b".into(),
            lease: Some(Millis(1_000)),
        },
    ];
    for command in check_kept_entry("batch-v7-quorum.bin", commands, V7) {
        log.run(command);
    }
    let counts = log.counts("jobs");
    assert_eq!((counts.ready, counts.delayed), (1, 1));
    check_kept_snapshot("snapshot-v7-quorum.bin", log.broker, V7);
}
