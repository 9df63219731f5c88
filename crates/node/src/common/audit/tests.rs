use std::collections::BTreeSet;
use std::path::PathBuf;

use quorate_core::command::{
    Command, NewMessage, Operation, Publish, Request, RoutingFields, Selector, SettingsPatch, Settlement,
    Target, Verdict,
};
use quorate_core::ids::{
    ClientId, ConsumerId, Incarnation, Millis, NodeId, QueueId, QueueName, RequestId, ScheduleName,
    SessionId, Timestamp, Token,
};
use quorate_core::rate_limit::Rate;
use quorate_core::schedule::{Advance, Attempt, Definition, ScheduleChange, Timing};
use quorate_core::{MachineVersion, Meta, StateMachine};
use quorate_raft::{BeforeReply, Payload};
use serde_json::{Value, json};

use super::*;

/// An audit sink that stores records in memory.
#[derive(Default)]
struct Kept(parking_lot::Mutex<Vec<Value>>);

impl AuditSink for Kept {
    fn record(&self, line: &str) {
        self.0.lock().push(serde_json::from_str(line).unwrap());
    }
}

/// A state machine that reports to the audit log as the raft crate does.
struct Life {
    audit: Audit,
    state: StateMachine,
    index: u64,
    sequence: u64,
}

impl Life {
    fn begin(audit: Audit) -> Self {
        audit.opened(NodeId(11));
        Self {
            audit,
            state: StateMachine::before_log(),
            index: 0,
            sequence: 0,
        }
    }

    fn tell(&mut self, payload: Payload<'_>) {
        let entry = BeforeReply {
            index: self.index,
            term: 2,
            payload,
        };
        self.audit.before_reply(entry, &self.state);
    }

    fn members(&mut self, voters: &[BTreeSet<u64>], learners: &[u64]) {
        self.index += 1;
        self.tell(Payload::Members { voters, learners });
    }

    fn apply(&mut self, at: u64, requests: &[Request]) -> quorate_core::Applied {
        self.index += 1;
        let meta = Meta {
            index: self.index,
            at: Timestamp(at),
            digest: 0,
        };
        let contents = requests.iter().map(|request| request.command.contents()).sum();
        let applied = self.state.apply(meta, requests, &vec![9; contents]);
        self.tell(Payload::Batch {
            requests,
            contents: &[],
            applied: &applied,
        });
        applied
    }

    /// A request of a client.
    fn ask(&mut self, command: Command) -> Request {
        self.sequence += 1;
        let id = RequestId {
            client: ClientId(5),
            sequence: self.sequence,
            oldest_unanswered: 1,
        };
        Request {
            id: Some(id),
            command,
        }
    }
}

fn own(command: Command) -> Request {
    Request { id: None, command }
}

fn jobs() -> QueueName {
    QueueName::new("jobs").unwrap()
}

fn dedup(id: &str) -> NewMessage {
    let routing_fields = RoutingFields {
        group: "tenant".to_owned(),
        dedup_id: id.to_owned(),
        ..RoutingFields::default()
    };
    NewMessage {
        priority: 3,
        routing_fields: Some(Box::new(routing_fields)),
        ..NewMessage::default()
    }
}

/// Produces a sample of what a checker sees: queue operations, refusals, retries, membership changes and a
/// restart from a snapshot.
fn life_of_a_queue(audit: Audit) {
    let mut life = Life::begin(audit.clone());
    life.index += 1;
    life.tell(Payload::Blank);
    life.members(&[BTreeSet::from([11, 12])], &[13]);
    life.members(&[BTreeSet::from([11, 12]), BTreeSet::from([11, 12, 13])], &[]);

    let settings = SettingsPatch {
        deliveries_max: Some(2),
        ..SettingsPatch::default()
    };
    let declare = life.ask(Command::DeclareQueue {
        name: jobs(),
        settings: Box::new(settings),
    });
    life.apply(1_000, std::slice::from_ref(&declare));
    let to_jobs = |messages| Command::Publish(Publish::to_queue(jobs(), messages));
    let publish = life.ask(to_jobs(vec![NewMessage::default(), NewMessage::default()]));
    let again = life.ask(to_jobs(vec![dedup("a"), dedup("a")]));
    let nowhere = life.ask(Command::Publish(Publish {
        target: Target::Queue(QueueName::new("nowhere").unwrap()),
        messages: vec![NewMessage::default()],
    }));
    life.apply(1_010, &[publish.clone(), again, nowhere]);
    // The client got no response and retries.
    life.apply(1_020, &[publish]);

    let (session, consumer) = (SessionId(21), ConsumerId(1));
    let attach = Command::AttachSession {
        session,
        node: NodeId(11),
        incarnation: Incarnation(1),
    };
    let consume = Command::Consume {
        session,
        consumer,
        queue: jobs(),
        credit: 1,
        lease: Some(Millis(500)),
        name: "worker".to_owned(),
        priority: 0,
    };
    let up = Command::NodeUp {
        node: NodeId(11),
        incarnation: Incarnation(1),
    };
    life.apply(1_030, &[own(up), own(attach), own(consume)]);
    let lease = life.ask(Command::Lease {
        queue: jobs(),
        count_max: 1,
        lease: None,
        wait: Millis(0),
        node: NodeId(11),
    });
    let applied = life.apply(1_040, &[lease]);
    let Ok(quorate_core::outcome::Reply::Leased(leased)) = &applied.outcomes[0] else {
        panic!("{:?}", applied.outcomes);
    };
    let stale = Token {
        grant: 0,
        ..leased[0].token
    };
    let settle = |token, verdict| Settlement { token, verdict };
    let nack = Verdict::Nack {
        delay: Some(Millis(50)),
        reason: "no disk".to_owned(),
    };
    let settlements = vec![settle(stale, Verdict::Ack), settle(leased[0].token, nack)];
    let settle_both = life.ask(Command::Settle { settlements });
    life.apply(1_050, &[settle_both]);
    // The consumer's lease runs out, the delay passes, and the consumer gets the other.
    life.apply(1_600, &[own(Command::Tick)]);
    let missing = Selector::DedupId("b".to_owned());
    let operate = life.ask(Command::Operate {
        queue: jobs(),
        messages: vec![Selector::DedupId("a".to_owned()), missing],
        operation: Operation::Delete,
    });
    let gone = Token {
        queue: QueueId(0),
        ..stale
    };
    let transact = life.ask(Command::Transact {
        settlements: vec![settle(gone, Verdict::Ack)],
        publishes: vec![Publish::to_queue(jobs(), vec![NewMessage::default()])],
    });
    life.apply(1_610, &[operate, transact]);

    let mut second = Life::begin(audit.clone());
    audit.restored(life.index, 2, &life.state);
    second.state = life.state;
    second.index = life.index;
    second.apply(1_700, &[own(Command::CloseSession { session, epoch: 1 })]);
}

fn sample() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../jepsen-lite/core/samples/audit.jsonl")
}

/// The checkers read the same file. `UPDATE_GOLDENFILES=1` regenerates it; review the diff.
#[test]
fn the_file_is_the_kept_sample() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.jsonl");
    life_of_a_queue(Audit::to(Arc::new(AuditFile::open(&path).unwrap())));
    let written = std::fs::read_to_string(&path).unwrap();
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::create_dir_all(sample().parent().unwrap()).unwrap();
        std::fs::write(sample(), &written).unwrap();
    }
    assert_eq!(written, std::fs::read_to_string(sample()).unwrap());
}

#[test]
fn each_shard_has_a_file_of_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let audit = Audit::to(Arc::new(
        AuditFile::open(&dir.path().join("node.1.jsonl")).unwrap(),
    ));
    audit.of_shard(quorate_core::ids::ShardId(3)).opened(NodeId(11));
    let read = |name| std::fs::read_to_string(dir.path().join(name)).unwrap();
    assert_eq!(read("node.1.jsonl"), "");
    assert!(read("node.1-s3.jsonl").contains("opened"));
}

#[test]
fn a_line_that_was_torn_stays_alone() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.jsonl");
    std::fs::write(&path, "{\"entry\":{\"ind").unwrap();
    Audit::to(Arc::new(AuditFile::open(&path).unwrap())).opened(NodeId(11));
    let file = std::fs::read_to_string(&path).unwrap();
    let lines: Vec<_> = file.lines().collect();
    assert_eq!(
        lines,
        [
            "{\"entry\":{\"ind",
            &format!("{{\"opened\":{{\"format\":{FORMAT},\"node\":\"11\"}}}}")
        ]
    );
}

#[test]
fn every_exit_from_a_lease_has_its_word() {
    let kept = Arc::new(Kept::default());
    life_of_a_queue(Audit::to(kept.clone()));
    let told = kept.0.lock();
    let events = told
        .iter()
        .filter_map(|record| record["entry"]["events"].as_array());
    let mut changes = events.flatten().map(|event| &event["change"]);
    for expected in ["nacked", "lease-expired", "session-ended"] {
        assert!(changes.any(|change| change == expected), "{expected}");
    }
}

#[test]
fn a_limit_and_an_occurrence_are_recorded_with_their_numbers() {
    let kept = Arc::new(Kept::default());
    let mut life = Life::begin(Audit::to(kept.clone()));
    for version in [2, 3] {
        let to = MachineVersion(version);
        life.apply(1_000, &[own(Command::Upgrade { to })]);
    }
    let settings = SettingsPatch {
        group_rate_limit: Rate::parse("5/10s"),
        leased_max: Some(8),
        ..SettingsPatch::default()
    };
    let change = |change| {
        own(Command::ChangeSchedule {
            name: ScheduleName::new("poll").unwrap(),
            change: Box::new(change),
        })
    };
    let publish = Publish::to_queue(jobs(), vec![NewMessage::default()]);
    let set = ScheduleChange::Set {
        definition: Definition {
            timing: Timing::Every(Millis(500)),
            publish: publish.clone(),
            content: "tick".into(),
            skip_if_pending: false,
        },
        owner: None,
        replace: false,
    };
    let name = jobs();
    life.apply(
        1_000,
        &[
            own(Command::DeclareQueue {
                name,
                settings: Box::new(settings),
            }),
            change(set),
        ],
    );
    let advance = ScheduleChange::Advance(Advance {
        revision: life.index,
        attempt: Some(Attempt {
            planned: Timestamp(2_000),
            missed: 1,
            publish: Ok(publish),
        }),
        next: Some(Timestamp(2_500)),
    });
    life.apply(2_100, &[change(advance)]);

    let told = kept.0.lock();
    let request = |index: usize, place: usize| &told[index]["entry"]["requests"][place];
    let settings = &request(3, 0)["settings"];
    assert_eq!(
        settings["group_rate_limit"],
        json!({"count": 5, "per_ms": 10_000})
    );
    assert_eq!(settings["max_leased"], 8);
    assert_eq!(
        *request(3, 1),
        json!({
            "kind": "set-schedule", "command": "ChangeSchedule", "schedule": "poll", "every_ms": 500, "queue": "jobs",
            "created": true,
        })
    );
    assert_eq!(
        *request(4, 0),
        json!({
            "kind": "advance-schedule", "command": "ChangeSchedule", "schedule": "poll", "planned_ms": 2_000, "missed": 1,
            "next_ms": 2_500, "result": "published", "publishes": [{"queue": "jobs", "count": 1, "first": "4-0"}],
        })
    );
}

#[test]
fn nothing_is_told_by_default() {
    let untold = Audit::default();
    untold.record(|| panic!("encoded for nobody"));
    assert_eq!(format!("{untold:?}"), "Audit(off)");
}
