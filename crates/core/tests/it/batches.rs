//! The log entry format: entries round-trip and stay readable by every later version, and malformed bytes are refused.

#![allow(clippy::disallowed_methods)] // reads samples

mod version_6;
mod version_7;

use std::assert_matches;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use proptest::prelude::*;
use quorate_core::access::{AccessChange, Secret, TopicPermissions};
use quorate_core::batch::{self, Batch, BatchError};
use quorate_core::command::{
    Binding, Command, CopyId, CopyLimits, DelayedRetry, DelayedReturns, Destination, ExchangeKind,
    ExchangeSettingsPatch, HeaderMatch, NewMessage, Operation, Overflow, Publish, PurgeStates, Request,
    RoutingFields, Selector, SettingsPatch, Settlement, StoredFields, Target, Verdict,
};
use quorate_core::history::{DeathRecords, LeaseDetails};
use quorate_core::ids::{
    ClientId, ConsumerId, ExchangeName, Incarnation, MessageId, Millis, NodeId, PlacementName, PolicyName,
    QueueId, QueueName, RequestId, ScheduleName, SessionId, ShardId, Timestamp, Token, UserName, VhostName,
    ZoneName,
};
use quorate_core::limits::PENDING_DELETES_PER_ENTRY_MAX;
use quorate_core::outcome::{Published, Rejection, Reply};
use quorate_core::placement::{
    Cursor, DeleteCheckStep, Import, Item, MoveRequest, MoveStep, PlacementChange, Selection, ShardChange,
    Share,
};
use quorate_core::policy::{ApplyTo, Policy, PolicyId, PolicyKind, QueueType};
use quorate_core::quota::QuotaOwner;
use quorate_core::rate_limit::Rate;
use quorate_core::schedule::{
    Advance, Attempt, Definition, Occurrence, OccurrenceResult, Owner, Refusal, ScheduleChange, Timing,
};
use quorate_core::sites::{SiteChange, Superseded};
use quorate_core::stream::{Pack, Start};
use quorate_core::vhost::VhostInfo;
use quorate_core::{MachineVersion, RestoreError, StateMachine, UnsupportedVersion};

use crate::log::{Log, annotate, annotations, link_credit, patch, queue, subscribe};
use crate::streams::{RECOVERED_AT, stream, trim, with_history};
use crate::support;

const V1: MachineVersion = MachineVersion(1);
const V2: MachineVersion = MachineVersion(2);
const V3: MachineVersion = MachineVersion(3);
const V4: MachineVersion = MachineVersion(4);
const V5: MachineVersion = MachineVersion(5);
const V6: MachineVersion = MachineVersion::V6;
const FLOOR: MachineVersion = MachineVersion::FLOOR;
/// The newest version that a release has.
pub(crate) const RELEASED: MachineVersion = V6;

fn exchange(name: &str) -> ExchangeName {
    ExchangeName::new(name).unwrap()
}

/// One of each command of version 1, with every field set.
fn requests() -> Vec<Request> {
    let queue = || QueueName::new("jobs").unwrap();
    let settings = SettingsPatch {
        lease: Some(Millis(30_000)),
        deliveries_max: Some(5),
        dead_letter_queue: Some(Some(QueueName::new("failed").unwrap())),
        dead_letter_exchange: Some(Some(exchange("failures"))),
        dead_letter_routing_key: Some(Some("jobs.dead".to_owned())),
        length_max: Some(1_000),
        bytes_max: Some(1 << 40),
        overflow: Some(Overflow::DropHead),
        message_ttl: Some(Millis(3_600_000)),
        backoff_initial: Some(Millis(1_000)),
        backoff_max: Some(Millis(60_000)),
        ..SettingsPatch::default()
    };
    let messages = vec![
        NewMessage {
            delay: Millis(0),
            ttl: Millis(0),
            ..NewMessage::default()
        },
        NewMessage {
            delay: Millis(5),
            deliver_at: Timestamp(1_700_000_000_000),
            ttl: Millis(9),
            priority: 9,
            routing_fields: Some(Box::new(RoutingFields {
                routing_key: "orders.paid".to_owned(),
                group: "customer-7".to_owned(),
                dedup_id: "order-1".to_owned(),
                headers: [("region".to_owned(), "eu".to_owned())].into(),
            })),
        },
    ];
    let token = Token {
        queue: QueueId(65_536),
        position: 7,
        attempt: 2,
        grant: 300,
    };
    let exchange_settings = ExchangeSettingsPatch {
        alternate: Some(Some(exchange("rest"))),
        dedup_window: Some(Millis(60_000)),
        dedup_count_max: Some(1_000),
        ..Default::default()
    };
    let reason = || "disk full".to_owned();
    let verdicts = [
        Verdict::Ack,
        Verdict::Nack {
            delay: Some(Millis(5_000)),
            reason: reason(),
        },
        Verdict::Release,
        Verdict::DeadLetter { reason: reason() },
        Verdict::Extend {
            lease: Some(Millis(60_000)),
        },
    ];
    let settlements = verdicts
        .into_iter()
        .map(|verdict| Settlement { token, verdict })
        .collect();
    let transact = Command::Transact {
        settlements: vec![Settlement {
            token,
            verdict: Verdict::Ack,
        }],
        publishes: vec![Publish {
            target: Target::Exchange {
                name: exchange("orders"),
                mandatory: true,
            },
            messages: vec![NewMessage::default()],
        }],
    };
    let (session, consumer) = (SessionId(u64::MAX), ConsumerId(3));
    let (node, incarnation) = (NodeId(11), Incarnation(2));
    let lease = Some(Millis(10_000));
    let commands = vec![
        Command::DeclareQueue {
            name: queue(),
            settings: Box::new(settings.clone()),
        },
        Command::UpdateQueue {
            name: queue(),
            settings: Box::new(settings),
        },
        Command::PurgeQueue {
            name: queue(),
            states: PurgeStates::WAITING,
        },
        Command::DeleteQueue {
            name: queue(),
            if_empty: true,
            if_unused: false,
        },
        Command::Publish(Publish::to_queue(queue(), messages)),
        Command::Lease {
            queue: queue(),
            count_max: 10,
            lease,
            wait: Millis(5_000),
            node,
        },
        Command::Settle { settlements },
        Command::AttachSession {
            session,
            node,
            incarnation,
        },
        Command::CloseSession { session, epoch: 4 },
        Command::Consume {
            session,
            consumer,
            queue: queue(),
            credit: 64,
            lease,
            name: "worker".to_owned(),
            priority: -3,
        },
        Command::CancelConsumer { session, consumer },
        Command::SetCredit {
            session,
            consumer,
            credit: 0,
        },
        Command::NodeUp { node, incarnation },
        Command::NodeDown { node, incarnation },
        Command::NodeSilent { node, incarnation },
        Command::DetachSession { session, epoch: 4 },
        Command::Tick,
        Command::PauseQueue {
            name: queue(),
            paused: true,
        },
        Command::DeclareExchange {
            name: exchange("orders"),
            kind: ExchangeKind::Headers,
            settings: exchange_settings.clone(),
        },
        Command::UpdateExchange {
            name: exchange("orders"),
            settings: exchange_settings,
        },
        Command::DeleteExchange {
            name: exchange("orders"),
            if_unused: true,
        },
        Command::Bind(Binding {
            source: exchange("orders"),
            destination: Destination::Queue(queue()),
            routing_key: "orders.#".to_owned(),
            headers: Some(HeaderMatch {
                any: true,
                headers: [
                    ("region".to_owned(), Some("eu".to_owned())),
                    ("urgent".to_owned(), None),
                ]
                .into(),
            }),
        }),
        Command::Unbind(Binding {
            source: exchange("orders"),
            destination: Destination::Exchange(exchange("all")),
            routing_key: String::new(),
            headers: None,
        }),
        transact,
    ]
    .into_iter()
    .chain(operations().map(|operation| Command::Operate {
        queue: queue(),
        messages: vec![
            Selector::Message(MessageId { index: 70, number: 3 }),
            Selector::DedupId("order-1".to_owned()),
        ],
        operation,
    }))
    .collect::<Vec<_>>();
    let id = |n| RequestId {
        client: ClientId(0x1234_5678_9abc_def0),
        sequence: n,
        oldest_unanswered: 1,
    };
    commands
        .into_iter()
        .zip(1..)
        .map(|(command, n)| Request {
            id: (n % 2 == 0).then(|| id(n)),
            command,
        })
        .collect()
}

/// One of each.
fn operations() -> impl Iterator<Item = Operation> {
    let to = QueueName::new("other").unwrap();
    [
        Operation::Delete,
        Operation::Move { to: to.clone() },
        Operation::Reschedule {
            delay: Millis(5_000),
            deliver_at: Timestamp(1_700_000_000_000),
        },
        Operation::Redrive {
            to: Some(to),
            continues: Some(71),
        },
        Operation::UndoRedrive { redrive: 71 },
    ]
    .into_iter()
}

fn contents() -> Vec<Bytes> {
    vec![
        Bytes::from_static(b""),
        Bytes::from_static(b"properties and body"),
        Bytes::from_static(b"another"),
    ]
}

fn sample() -> Bytes {
    batch::encode(FLOOR, Timestamp(1_700_000_000_000), &requests(), &contents())
}

#[test]
fn a_batch_comes_back_as_it_was() {
    let encoded = sample();
    let decoded = Batch::decode(encoded.clone()).unwrap();
    assert_eq!(decoded.at, Timestamp(1_700_000_000_000));
    assert_eq!(decoded.requests, requests());
    assert_eq!(decoded.contents, contents());
    assert_eq!(decoded.content_lengths(), [0, 19, 7]);
    assert_eq!(
        batch::encode(FLOOR, decoded.at, &decoded.requests, &decoded.contents),
        encoded
    );
}

#[test]
fn a_command_that_comes_again_keeps_its_own_id() {
    let commands = requests().into_iter().map(|request| request.command);
    let twice = commands.flat_map(|command| [command.clone(), command]);
    let requests: Vec<Request> = (1..)
        .zip(twice)
        .map(|(sequence, command)| Request {
            id: (sequence % 3 > 0).then_some(RequestId {
                client: ClientId(7),
                sequence,
                oldest_unanswered: 1,
            }),
            command,
        })
        .collect();
    let encoded = batch::encode(FLOOR, Timestamp(1), &requests, &[contents(), contents()].concat());
    assert_eq!(Batch::decode(encoded).unwrap().requests, requests);
}

#[test]
fn the_length_of_a_batch_is_known_before_it_is_encoded() {
    let length = |requests: &[Request], contents: &[Bytes]| {
        batch::encode(FLOOR, Timestamp(1), requests, contents).len()
    };
    let added = length(&requests(), &contents()) - length(&[], &[]);
    assert_eq!(batch::encoded_len(&requests(), &contents()), added);
}

#[test]
fn no_batch_is_written_below_the_floor() {
    assert_eq!(batch::encode(V1, Timestamp(5), &[], &[])[0], FLOOR.0);
}

#[test]
fn an_empty_batch_is_one_too() {
    let encoded = batch::encode(FLOOR, Timestamp(5), &[], &[]);
    assert_eq!(Batch::decode(encoded).unwrap().requests, []);
}

#[test]
fn a_content_is_found_by_its_number_and_not_copied() {
    let encoded = sample();
    let content = batch::content(&encoded, 1).unwrap();
    assert_eq!(content, contents()[1]);
    assert!(encoded.as_ptr_range().contains(&content.as_ptr()));
    assert_eq!(batch::content(&encoded, 0).unwrap(), Bytes::new());
    assert_eq!(
        batch::content(&encoded, 3),
        Err(BatchError::NoSuchContent { number: 3, count: 3 })
    );
}

#[test]
fn a_publish_without_its_contents_is_no_batch() {
    let encoded = batch::encode(FLOOR, Timestamp(1), &requests(), &contents()[..2]);
    assert_matches!(Batch::decode(encoded), Err(BatchError::Malformed(_)));
}

#[test]
fn a_name_is_checked_where_it_is_decoded() {
    let name = QueueName::new("xyz").unwrap();
    let encoded = batch::encode(
        FLOOR,
        Timestamp(1),
        &[Request {
            id: None,
            command: Command::PurgeQueue {
                name,
                states: PurgeStates::WAITING,
            },
        }],
        &[],
    );
    let mut broken = encoded.to_vec();
    let place = encoded.windows(3).position(|bytes| bytes == b"xyz").unwrap();
    broken[place] = b'\n';
    assert_matches!(Batch::decode(broken.into()), Err(BatchError::Malformed(_)));
}

#[test]
fn outcomes_come_back_as_they_were() {
    let outcomes = vec![
        Ok(Reply::Done),
        Err(Rejection::StaleLease),
        Ok(Reply::Settled(vec![Err(Rejection::LimitExceeded(
            "x".to_owned(),
        ))])),
    ];
    let encoded = batch::encode_outcomes(&outcomes);
    assert_eq!(batch::decode_outcomes(&encoded), Ok(outcomes));
    for end in 0..encoded.len() {
        assert!(batch::decode_outcomes(&encoded[..end]).is_err());
    }
}

#[test]
fn version_1_can_be_read() {
    let kept = read_sample("batch-v1.bin");
    let decoded = Batch::decode(kept.clone()).unwrap();
    assert_eq!(
        (kept[0], decoded.requests, decoded.contents),
        (1, requests(), contents())
    );
    assert_eq!(batch::content(&kept, 1).unwrap(), contents()[1]);
}

#[test]
fn version_1_of_a_snapshot_can_be_restored() {
    let mut log = entries_of_snapshots();
    log.remove(1);
    check_kept_snapshot("snapshot-v1.bin", replay(log), V1);
}

#[test]
fn version_2_can_be_read() {
    let requests = [requests(), vec![upgrade(V2)]].concat();
    let written = encode(V2, Timestamp(1_700_000_000_000), &requests, &contents());
    let kept = kept("batch-v2.bin", &written);
    assert_eq!(Batch::decode(kept.clone()).unwrap().requests, requests);
    assert_eq!(kept, written, "version 2 is written otherwise than it was");
}

#[test]
fn version_2_of_a_snapshot_can_be_restored() {
    check_kept_snapshot("snapshot-v2.bin", replay(entries_of_snapshots()), V2);
}

/// Entries of version 1 that leave one of everything that its snapshot can hold. The second is an upgrade to version 2.
fn entries_of_snapshots() -> Vec<Bytes> {
    postcard::from_bytes(&read_sample("entries-v1.bin")).unwrap()
}

/// One of each command and setting that version 3 adds. Its state has a suspect, a trial and a session that cannot be
/// resumed.
fn requests_of_version_3() -> Vec<Request> {
    let (name, node, incarnation) = (QueueName::new("jobs").unwrap(), NodeId(1), Incarnation(1));
    let (of, min, max) = (DelayedReturns::Returned, Millis(1), Millis(2));
    let settings = SettingsPatch {
        deliveries_max: Some(2),
        dead_letter_overflow: Some(true),
        two_priorities: Some(true),
        declared_arguments: Some("{}".to_owned()),
        dedup_header: Some(Some("key".to_owned())),
        delayed_retry: Some(Some(DelayedRetry { of, min, max })),
        ..SettingsPatch::default()
    };
    let by_user = ExchangeSettingsPatch {
        hash_header: Some(Some("user".to_owned())),
        ..Default::default()
    };
    let consumer = |session| {
        let (session, consumer, queue) = (SessionId(session), ConsumerId(1), name.clone());
        [
            Command::AttachConnection {
                session,
                node,
                incarnation,
            },
            Command::Consume {
                session,
                consumer,
                queue,
                credit: 1,
                lease: None,
                name: String::new(),
                priority: 0,
            },
        ]
    };
    let commands = [
        Command::DeclareQueue {
            name: name.clone(),
            settings: Box::new(settings),
        },
        Command::DeclareExchange {
            name: exchange("ring"),
            kind: ExchangeKind::ConsistentHash,
            settings: by_user,
        },
        Command::DeclareExchange {
            name: exchange("modulus"),
            kind: ExchangeKind::ModulusHash,
            settings: Default::default(),
        },
        Command::Offer(Publish::to_queue(name.clone(), vec![NewMessage::default()])),
    ];
    let commands = commands.into_iter().chain(consumer(1)).chain(consumer(2)).chain([
        Command::AbortSession {
            session: SessionId(1),
            epoch: 1,
        },
        Command::InterruptSession {
            session: SessionId(1),
            epoch: 1,
        },
        Command::NodeGone {
            node: NodeId(2),
            incarnation,
        },
        Command::DeleteQueueIgnoringLeases {
            name: name.clone(),
            if_empty: false,
            if_unused: true,
        },
        Command::DeleteExchangeIfNoSource {
            name: exchange("modulus"),
        },
    ]);
    commands
        .chain(definitions_of_version_3())
        .map(|command| Request { id: None, command })
        .collect()
}

fn definitions_of_version_3() -> impl Iterator<Item = Command> {
    let (vhost, user, text) = (VhostName::default(), UserName::new("ann").unwrap(), || {
        "{}".to_owned()
    });
    let id = PolicyId {
        vhost: vhost.clone(),
        kind: PolicyKind::Operator,
        name: PolicyName::new("all").unwrap(),
    };
    let policy = Policy {
        id: id.clone(),
        pattern: "^(?!m)".to_owned(),
        apply_to: ApplyTo::All,
        unsupported_by: vec![QueueType::Classic],
        priority: -1,
        definition: text(),
        queue: SettingsPatch {
            consumer_timeout: Some(Some(Millis(9))),
            ..Default::default()
        },
        exchange: ExchangeSettingsPatch {
            alternate: Some(Some(exchange("other"))),
            ..Default::default()
        },
    };
    let info = VhostInfo {
        description: text(),
        tags: vec![text()],
        default_queue_type: Some(QueueType::Quorum),
        is_protected: true,
    };
    let permissions = Some(TopicPermissions {
        write: "w".to_owned(),
        read: "r".to_owned(),
    });
    let changes = [
        AccessChange::PutUser {
            name: user.clone(),
            key: Secret([1; 32]),
            password_hash: None,
            tags: vec!["monitoring".to_owned()],
        },
        AccessChange::SetTopicPermissions {
            user,
            exchange: exchange("ring"),
            permissions,
        },
        AccessChange::SetVhostInfo(vhost, info),
        AccessChange::SetParameter {
            name: "team".to_owned(),
            json: Some(text()),
        },
    ];
    let changes = changes
        .into_iter()
        .map(|change| Command::ChangeAccess(Box::new(change)));
    let message = MessageId { index: 70, number: 3 };
    let delete_copy = Command::Operate {
        queue: QueueName::new("jobs").unwrap(),
        messages: vec![Selector::Copy(CopyId { message, position: 5 })],
        operation: Operation::Delete,
    };
    changes.chain([
        delete_copy,
        Command::ClearPolicy(id),
        Command::SetPolicy(Box::new(policy)),
    ])
}

/// Each limit on deliveries, alone in a command.
fn limits_of_version_3() -> [Command; 5] {
    let (rate, unset) = (Rate::parse("5/10s"), SettingsPatch::default);
    [
        SettingsPatch {
            rate_limit: rate,
            ..unset()
        },
        SettingsPatch {
            rate_burst: Some(3),
            ..unset()
        },
        SettingsPatch {
            group_rate_limit: rate,
            ..unset()
        },
        SettingsPatch {
            group_rate_burst: Some(1),
            ..unset()
        },
        SettingsPatch {
            leased_max: Some(9),
            ..unset()
        },
    ]
    .map(|settings| Command::UpdateQueue {
        name: QueueName::new("limited").unwrap(),
        settings: Box::new(settings),
    })
}

/// Each change of a schedule, for the entry with index 2 and time 2. They leave a schedule with each kind of timing,
/// next time and refusal.
fn schedules_of_version_3() -> [Command; 11] {
    let routing_fields = RoutingFields {
        group: "tenant".to_owned(),
        ..RoutingFields::default()
    };
    let message = NewMessage {
        routing_fields: Some(routing_fields.into()),
        ..NewMessage::default()
    };
    let publish = |queue| Publish::to_queue(QueueName::new(queue).unwrap(), vec![message.clone()]);
    let set = |timing| ScheduleChange::Set {
        definition: Definition {
            timing,
            publish: publish("limited"),
            content: Bytes::from_static(b"body"),
            skip_if_pending: true,
        },
        owner: Some(Owner {
            name: UserName::new("ann").unwrap(),
            key: Secret([1; 32]),
        }),
        replace: true,
    };
    let every = || set(Timing::Every(Millis(60_000)));
    let cron = set(Timing::Cron {
        expression: "0 9 * * MON".to_owned(),
        zone: "Europe/Berlin".to_owned(),
    });
    let planned = Timestamp(2);
    let advance = |publish| {
        let attempt = Some(Attempt {
            planned,
            missed: 2,
            publish,
        });
        ScheduleChange::Advance(Advance {
            revision: 2,
            attempt,
            next: Some(Timestamp(60_002)),
        })
    };
    let run = || ScheduleChange::Run {
        planned,
        publish: publish("limited"),
    };
    let (reason, error) = ("PERMISSION_DENIED".to_owned(), "ann may not".to_owned());
    [
        ("new", every()),
        ("new", run()),
        ("new", run()),
        ("rejected", every()),
        ("rejected", advance(Ok(publish("missing")))),
        ("paused", cron),
        ("paused", advance(Err(Refusal::ByLeader { reason, error }))),
        ("paused", ScheduleChange::Pause(true)),
        ("paused", run()),
        ("deleted", every()),
        ("deleted", ScheduleChange::Delete),
    ]
    .map(|(name, change)| Command::ChangeSchedule {
        name: ScheduleName::new(name).unwrap(),
        change: change.into(),
    })
}

/// Its state has schedules, and the buckets of a queue and of a group.
fn limits_and_schedules() -> Vec<Request> {
    let queue = QueueName::new("limited").unwrap();
    let declare = Command::DeclareQueue {
        name: queue.clone(),
        settings: Box::default(),
    };
    let get = Command::Get {
        session: SessionId(2),
        consumer: ConsumerId::GET,
        queue,
    };
    let commands = [declare]
        .into_iter()
        .chain(limits_of_version_3())
        .chain(schedules_of_version_3());
    let id = |sequence| RequestId {
        client: ClientId(7),
        sequence,
        oldest_unanswered: 1,
    };
    let requests = commands.chain([get]).zip(1..);
    requests
        .map(|(command, sequence)| Request {
            id: Some(id(sequence)),
            command,
        })
        .collect()
}

#[test]
fn version_3_can_be_read_and_its_snapshot_restored() {
    let requests = [requests_of_version_3(), limits_and_schedules()].concat();
    let written = encode(V3, Timestamp(2), &requests, &vec![Bytes::from_static(b"body"); 5]);
    let kept = kept("batch-v3.bin", &written);
    assert_eq!(Batch::decode(kept.clone()).unwrap().requests, requests);
    assert_eq!(
        (kept[0], &kept),
        (3, &written),
        "version 3 is written otherwise than it was"
    );
    let upgraded = upgrade_entry(V3);
    let broker = replay([upgraded, written]);

    let counts = broker
        .schedules(None)
        .map(|it| (it.counts.published, it.counts.skipped, it.counts.refused));
    assert_eq!(Vec::from_iter(counts), [(1, 1, 0), (1, 0, 1), (0, 0, 1)]);
    assert_eq!(
        broker.counts(&QueueName::new("limited").unwrap()).unwrap().leased,
        1
    );
    check_kept_snapshot("snapshot-v3.bin", broker, V3);
}

/// Each change of a placement, each use of one, and definitions that are added and then removed.
#[test]
fn the_entries_and_snapshots_of_a_root_and_a_shard_stay_readable() {
    let (shard, node, name) = (ShardId(2), NodeId(4), |text| PlacementName::new(text).unwrap());
    let create = |text| PlacementChange::Create {
        name: name(text),
        partitions: vec![vec![NodeId(1)]; 2],
    };
    let changes = [
        create("orders"),
        create("unused"),
        PlacementChange::Delete(name("unused")),
        PlacementChange::Settle(ShardId(1), 2),
        PlacementChange::Settle(shard, 2),
        PlacementChange::SetDefault(VhostName::default(), Some(name("orders"))),
        PlacementChange::Assign(shard, vec![node]),
        PlacementChange::Register {
            shard,
            node,
            since: 2,
            id: NodeId(40),
            revision: 3,
        },
        PlacementChange::Recover {
            shard: ShardId(1),
            node,
            since: None,
        },
        PlacementChange::Drain(node, true),
        PlacementChange::Rebalance(true),
    ];
    let (queue, placement) = (QueueName::new("jobs").unwrap(), Some(name("orders")));
    let uses = [
        Command::DeclareQueue {
            name: queue.clone(),
            settings: Box::new(SettingsPatch {
                placement: placement.clone(),
                ..SettingsPatch::default()
            }),
        },
        Command::DeclareExchange {
            name: exchange("x"),
            kind: ExchangeKind::Topic,
            settings: ExchangeSettingsPatch {
                placement,
                ..ExchangeSettingsPatch::default()
            },
        },
        Command::Bind(Binding {
            source: exchange("x"),
            destination: Destination::Queue(queue.clone()),
            routing_key: "#".to_owned(),
            headers: None,
        }),
    ];
    let entry = |commands: Vec<Command>| {
        let requests = Vec::from_iter(commands.into_iter().map(|command| Request { id: None, command }));
        let contents = requests.iter().map(|request| request.command.contents()).sum();
        encode(V3, Timestamp(2), &requests, &vec![Bytes::new(); contents])
    };
    let check = |name, written: Bytes| {
        let kept = kept(name, &written);
        assert_eq!(kept, written, "{name} is written otherwise than it was");
        kept
    };
    let upgraded = upgrade_entry(V3);
    let occurrence = Command::ChangeSchedule {
        name: ScheduleName::new("missing").unwrap(),
        change: Box::new(ScheduleChange::Placed {
            planned: Timestamp(2),
            missed: 1,
            result: OccurrenceResult::Duplicate,
            advance: None,
        }),
    };
    let commands = changes.map(|change| Command::ChangePlacement(change.into()));
    let commands = Vec::from_iter(commands.into_iter().chain(uses));
    let first = check("batch-v3-root.bin", entry([commands, vec![occurrence]].concat()));
    let root = replay([upgraded.clone(), first.clone()]);

    let define = |on: &StateMachine, root: &StateMachine| {
        let define = on.next_define(&root.definitions(shard).unwrap()).unwrap();
        Command::Define(define.into())
    };
    let adds = define(&StateMachine::before_log(), &root);
    let defined = replay([upgraded.clone(), entry(vec![adds.clone()])]);
    assert!(defined.probe_route(&exchange("x"), "key").0);

    let deletes = vec![
        Command::DeleteQueue {
            name: queue.clone(),
            if_empty: false,
            if_unused: false,
        },
        Command::DeleteExchange {
            name: exchange("x"),
            if_unused: false,
        },
    ];
    let emptied = replay([upgraded.clone(), first, entry(deletes)]);
    let both = check(
        "batch-v3-shard.bin",
        entry(vec![adds, define(&defined, &emptied)]),
    );
    let last = replay([upgraded, both]);
    assert!(last.defined_revision() > defined.defined_revision() && last.queue(&queue).is_none());
    check_kept_snapshot("snapshot-v3-shard.bin", defined, V3);
    check_kept_snapshot("snapshot-v3-root.bin", root, V3);
}

/// The commands and values that the other samples lack. The state has an evicted client, a bisection, a repeated death
/// and policies that are partly applied.
#[test]
fn the_remaining_commands_and_frames_of_version_3_stay_readable() {
    let (session, consumer, queue) = (SessionId(4), ConsumerId(1), |name: &str| {
        QueueName::new(name).unwrap()
    });
    let declare = |name: &str, settings| Command::DeclareQueue {
        name: queue(name),
        settings,
    };
    let attach = |session| Command::AttachConnection {
        session: SessionId(session),
        node: NodeId(1),
        incarnation: Incarnation(1),
    };
    let subscribe = |session, name| Command::Subscribe {
        session: SessionId(session),
        consumer,
        queue: queue(name),
        credit: 2,
        lease: None,
        name: "worker".to_owned(),
        priority: -1,
        exclusive: name == "circle",
    };
    let abort = |session| Command::AbortSession {
        session: SessionId(session),
        epoch: session,
    };
    let publish = |target| {
        let messages = vec![NewMessage::default()];
        Command::Publish(Publish { target, messages })
    };
    let entry = |at, client, commands: Vec<Command>| {
        let request = |(command, sequence)| Request {
            id: Some(RequestId {
                client: ClientId(client),
                sequence,
                oldest_unanswered: 1,
            }),
            command,
        };
        let requests = Vec::from_iter(commands.into_iter().zip(1..).map(request));
        let contents = requests.iter().map(|request| request.command.contents()).sum();
        (
            encode(V3, Timestamp(at), &requests, &vec![Bytes::new(); contents]),
            requests,
        )
    };

    let two_attempts = SettingsPatch {
        deliveries_max: Some(2),
        ..SettingsPatch::default()
    };
    let first = vec![
        Command::ChangePlacement(Box::new(PlacementChange::Create {
            name: PlacementName::new("orders").unwrap(),
            partitions: vec![vec![NodeId(1)]],
        })),
        declare("poison", Box::new(two_attempts)),
        publish(Target::Queue(queue("poison"))),
        publish(Target::Queue(queue("poison"))),
        attach(1),
        subscribe(1, "poison"),
        abort(1),
        attach(2),
        subscribe(2, "poison"),
    ];
    let in_a_circle = SettingsPatch {
        dead_letter_exchange: Some(Some(exchange("again"))),
        dead_letter_history: Some(true),
        ..SettingsPatch::default()
    };
    let reject = |position| Command::Settle {
        settlements: vec![Settlement {
            token: Token {
                queue: QueueId(4 << 16),
                position,
                attempt: 1,
                grant: 6 + position,
            },
            verdict: Verdict::DeadLetter {
                reason: String::new(),
            },
        }],
    };
    let mut last = vec![
        declare("circle", Box::new(in_a_circle)),
        abort(2),
        attach(3),
        subscribe(3, "poison"),
        Command::DeclareExchange {
            name: exchange("again"),
            kind: ExchangeKind::Fanout,
            settings: ExchangeSettingsPatch {
                declared_arguments: Some("{}".to_owned()),
                ..ExchangeSettingsPatch::default()
            },
        },
        Command::Bind(Binding {
            source: exchange("again"),
            destination: Destination::Queue(queue("circle")),
            routing_key: String::new(),
            headers: None,
        }),
        publish(Target::Queue(queue("circle"))),
        attach(4),
        subscribe(4, "circle"),
        reject(0),
        reject(1),
        Command::SetCreditInEpoch {
            session,
            epoch: 4,
            consumer,
            credit: 7,
        },
        Command::SetSharedCredit {
            session,
            group: 0,
            credit: Some(9),
        },
        publish(Target::ExchangeWithKeys {
            name: exchange("again"),
            extra_keys: vec!["cc".to_owned()],
        }),
    ];
    last.extend((0..20).map(|number| {
        let of = [DelayedReturns::Failed, DelayedReturns::All][number % 2];
        let (min, max) = (Millis(1), Millis(2));
        let settings = SettingsPatch {
            delayed_retry: Some(Some(DelayedRetry { of, min, max })),
            ..SettingsPatch::default()
        };
        declare(&format!("q{number}"), Box::new(settings))
    }));
    last.extend(remaining_definitions_of_version_3());

    let (written, requests) = entry(700_000, 9, last);
    let broker = replay([
        upgrade_entry(V3),
        entry(2, 7, first).0,
        entry(10_000, 8, vec![Command::Tick]).0,
        written.clone(),
    ]);
    assert!(!broker.has_applied_policies(&VhostName::default(), 4));

    let kept = kept("batch-v3-more.bin", &written);
    assert_eq!(Batch::decode(kept.clone()).unwrap().requests, requests);
    assert_eq!(kept, written, "version 3 is written otherwise than it was");
    check_kept_snapshot("snapshot-v3-more.bin", broker, V3);
}

fn remaining_definitions_of_version_3() -> Vec<Command> {
    let vhost = || VhostName::new("shop").unwrap();
    let scopes = [
        ApplyTo::Queues,
        ApplyTo::Exchanges,
        ApplyTo::ClassicQueues,
        ApplyTo::QuorumQueues,
        ApplyTo::Streams,
    ];
    let policies = scopes.map(|apply_to| {
        Command::SetPolicy(Box::new(Policy {
            id: PolicyId {
                vhost: VhostName::default(),
                kind: PolicyKind::Regular,
                name: PolicyName::new(&format!("p{}", apply_to as u8)).unwrap(),
            },
            // So costly that one entry cannot match it against every queue.
            pattern: format!("(?!x){}", "y".repeat(200)),
            apply_to,
            unsupported_by: Vec::new(),
            priority: 1,
            definition: "{}".to_owned(),
            queue: SettingsPatch::default(),
            exchange: ExchangeSettingsPatch::default(),
        }))
    });
    let others = [
        Command::ChangeSchedule {
            name: ScheduleName::new("missing").unwrap(),
            change: Box::new(ScheduleChange::Placed {
                planned: Timestamp(2),
                missed: 1,
                result: OccurrenceResult::Unroutable,
                advance: Some(Advance {
                    revision: 3,
                    attempt: None,
                    next: None,
                }),
            }),
        },
        Command::ChangePlacement(Box::new(PlacementChange::Recover {
            shard: ShardId(1),
            node: NodeId(1),
            since: Some(2),
        })),
        Command::DeclareVhost { name: vhost() },
        Command::DeleteVhost {
            name: vhost(),
            if_empty: true,
        },
    ];
    policies.into_iter().chain(others).collect()
}

/// Snapshots hold outcomes, and a leader sends them to the node that forwarded their requests.
#[test]
fn the_outcomes_that_version_3_adds_stay_readable() {
    let (schedule, placement) = (
        ScheduleName::new("nightly").unwrap(),
        PlacementName::new("orders").unwrap(),
    );
    let outcomes = [
        Ok(Reply::Overflowed(Published {
            first: MessageId { index: 70, number: 3 },
            count: 2,
            unroutable: vec![1],
            duplicates: Vec::new(),
            replacements: Vec::new(),
        })),
        Ok(Reply::Occurred(Occurrence {
            planned: Timestamp(1),
            at: Timestamp(2),
            result: OccurrenceResult::Pending,
        })),
        Err(Rejection::ScheduleNotFound(schedule.clone())),
        Err(Rejection::ScheduleConflict(schedule)),
        Err(Rejection::CrossPlacement("apart".to_owned())),
        Err(Rejection::PlacementNotFound(placement.clone())),
        Err(Rejection::PlacementConflict {
            placement,
            problem: "is in use".to_owned(),
        }),
    ];
    let written = batch::encode_outcomes(&outcomes);
    let kept = kept("outcomes-v3.bin", &written);
    assert_eq!(batch::decode_outcomes(&kept).unwrap(), outcomes);
    assert_eq!(kept, written, "outcomes are written otherwise than they were");
}

#[test]
fn version_4_can_be_read_and_its_snapshot_restored() {
    let name = QueueName::new("later").unwrap();
    let message = NewMessage {
        deliver_at: Timestamp(90_000),
        ..NewMessage::default()
    };
    let commands = [
        Command::DeclareQueue {
            name: name.clone(),
            settings: Box::default(),
        },
        Command::Publish(Publish::to_queue(name, vec![message])),
        Command::SetWallOffset(quorate_core::WallOffset(-7_000)),
    ];
    let requests = commands.map(|command| Request { id: None, command });
    let written = encode(V4, Timestamp(20_000), &requests, &[Bytes::from_static(b"x")]);
    let broker = replay([upgrade_entry(V4), written.clone()]);

    let kept = kept("batch-v4.bin", &written);
    assert_eq!(Batch::decode(kept.clone()).unwrap().requests, requests);
    assert_eq!(kept, written, "version 4 is written otherwise than it was");
    check_kept_snapshot("snapshot-v4.bin", broker, V4);
}

#[test]
fn the_placement_changes_of_version_4_stay_readable() {
    let changes = [
        PlacementChange::SetUnavailable([ShardId(2), ShardId(5)].into()),
        PlacementChange::Restart(ShardId(2), NodeId(4)),
    ];
    let requests = changes.map(|change| Request {
        id: None,
        command: Command::ChangePlacement(Box::new(change)),
    });
    let written = encode(V4, Timestamp(20_000), &requests, &[]);

    let kept = kept("batch-v4-placements.bin", &written);
    assert_eq!(Batch::decode(kept.clone()).unwrap().requests, requests);
    assert_eq!(kept, written, "version 4 is written otherwise than it was");
}

/// The items and leases of a move have private fields. `tests/samples/format-7-version-4` has them.
#[test]
fn the_other_commands_and_the_outcome_that_version_4_adds_stay_readable() {
    let (big, queue) = (PlacementName::new("big").unwrap(), QueueId(9));
    let begin = |selection| {
        MoveStep::Begin(MoveRequest {
            vhost: VhostName::default(),
            selection,
            to: big.clone(),
            messages: 3,
        })
    };
    let steps = [
        begin(Selection::All),
        begin(Selection::Named(vec![Destination::Exchange(exchange("events"))])),
        MoveStep::Copy { id: 4, copy: 5 },
        MoveStep::Switch {
            copy: 5,
            leases: Vec::new(),
        },
        MoveStep::Cancel {
            id: 4,
            reason: "by hand".to_owned(),
        },
    ];
    let create = PlacementChange::CreateReplicated {
        name: big.clone(),
        partitions: vec![vec![NodeId(1), NodeId(2)]],
        replicas: 5,
    };
    let placements = steps.map(PlacementChange::Move).into_iter().chain([create]);
    let shards = [
        ShardChange::SetShares([(queue, Share::default())].into()),
        ShardChange::Trim(queue, vec![1, 2]),
        ShardChange::Recovered,
        ShardChange::Import(Box::new(Import {
            copy: 5,
            shard: ShardId(2),
            grants: 6,
            items: Vec::new(),
        })),
    ];
    let sites = [
        SiteChange::SetZone(NodeId(1), Some(ZoneName::new("north").unwrap())),
        SiteChange::AddStandby(NodeId(2)),
        SiteChange::Forget(NodeId(3)),
        SiteChange::Switch {
            voters: [NodeId(2)].into(),
            standbys: [NodeId(1)].into(),
        },
        SiteChange::EndSwitch([NodeId(2)].into()),
        SiteChange::Recovered(Some(Superseded {
            cluster: [7; 16],
            by: NodeId(2),
            index: 8,
            addresses: vec!["a:7401".to_owned()],
        })),
    ];
    let fields = StoredFields {
        exchange: Some(exchange("events")),
        routing_key: "key".to_owned(),
        extra_keys: vec!["copy".to_owned()],
        headers: Some([("tier".to_owned(), "gold".to_owned())].into()),
    };
    let letters = [
        Command::RouteLetters {
            queue,
            letters: [(1, Some(fields)), (2, None)].into(),
        },
        Command::SetCopyLimits(CopyLimits {
            is_alarm: true,
            bytes: [(QuotaOwner::Vhost(VhostName::default()), 100)].into(),
        }),
    ];
    let commands = (placements.map(|change| Command::ChangePlacement(change.into())))
        .chain(shards.map(Command::ChangeShard))
        .chain(sites.map(|change| Command::ChangeSites(change.into())))
        .chain(letters);
    let requests = Vec::from_iter(commands.map(|command| Request { id: None, command }));
    let written = encode(V4, Timestamp(20_000), &requests, &[]);
    let entry = kept("batch-v4-more.bin", &written);
    assert_eq!(Batch::decode(entry.clone()).unwrap().requests, requests);
    assert_eq!(entry, written, "version 4 is written otherwise than it was");

    let outcomes = [Err(Rejection::Moving(4))];
    let written = batch::encode_outcomes(&outcomes);
    let kept = kept("outcomes-v4.bin", &written);
    assert_eq!(batch::decode_outcomes(&kept).unwrap(), outcomes);
    assert_eq!(kept, written, "outcomes are written otherwise than they were");
}

#[test]
fn the_declared_arguments_of_a_binding_stay_readable_and_end_with_it() {
    let binding = Binding {
        source: exchange("events"),
        destination: Destination::Exchange(exchange("events")),
        routing_key: String::new(),
        headers: None,
    };
    let bind = |arguments: &str| Command::BindAsDeclared {
        binding: binding.clone(),
        arguments: arguments.to_owned(),
    };

    let declare = Command::DeclareExchange {
        name: exchange("events"),
        kind: ExchangeKind::Headers,
        settings: ExchangeSettingsPatch::default(),
    };
    let entry = |commands: Vec<Command>| {
        let requests = Vec::from_iter(commands.into_iter().map(|command| Request { id: None, command }));
        encode(V4, Timestamp(20_000), &requests, &[])
    };
    let written = entry(vec![declare, bind(r#"{"x-a":1}"#), bind(r#"{"x-a":2}"#)]);
    assert_eq!(kept("batch-v4-bindings.bin", &written), written);
    let log = [upgrade_entry(V4), written];
    let arguments = |broker: &StateMachine| {
        let view = broker.exchange(&exchange("events")).unwrap();
        view.binding_arguments.get(&binding).map(ToString::to_string)
    };
    let broker = replay(log.clone());

    assert_eq!(arguments(&broker).unwrap(), r#"{"x-a":1}"#);
    check_kept_snapshot("snapshot-v4-bindings.bin", broker, V4);

    let again = entry(vec![
        Command::Unbind(binding.clone()),
        Command::Bind(binding.clone()),
    ]);
    assert_eq!(arguments(&replay(log.into_iter().chain([again]))), None);
}

/// A timed-out consumer, a dead letter with a full target, a message with properties, and a delete check.
#[test]
fn version_5_is_written_as_it_was() {
    let name = |name| QueueName::new(name).unwrap();
    let declare = |queue, settings| Command::DeclareQueue {
        name: name(queue),
        settings,
    };
    let full = patch!(ready_max: Some(0));
    let jobs = patch!(deliveries_max: 1, lease: Millis(1_000), dead_letter_queue: Some(name("full")));
    let check = |step| Command::ChangePlacement(Box::new(PlacementChange::DeleteCheck(name("full"), step)));
    let commands = [
        declare("full", Box::new(full)),
        declare("jobs", Box::new(jobs)),
        crate::log::attach(),
        Command::Consume {
            session: crate::log::SESSION,
            consumer: ConsumerId(1),
            queue: name("jobs"),
            credit: 1,
            lease: None,
            name: String::new(),
            priority: 0,
        },
        Command::Publish(Publish::to_queue(name("jobs"), vec![NewMessage::default()])),
        check(DeleteCheckStep::Begin),
        check(DeleteCheckStep::Empty(2)),
        check(DeleteCheckStep::End(1)),
    ];
    let (version, requests) = (V5, commands.map(|command| Request { id: None, command }));
    let written = encode(
        version,
        Timestamp(20_000),
        &requests,
        &[Bytes::from_static(b"\x01\0\0\0pbody")],
    );
    assert_eq!(kept("batch-v5.bin", &written), written);
    let expiry = encode(version, Timestamp(21_000), &[], &[]);
    let broker = replay([upgrade_entry(version), written, expiry]);
    assert_eq!(broker.counts(&name("jobs")).unwrap().dead_letter_backlog, 1);
    check_kept_snapshot("snapshot-v5.bin", broker, version);
}

/// Checks that the batch of these commands, with empty contents, equals the sample. Returns the commands as the sample has them.
pub(crate) fn check_kept_entry(
    sample: &str,
    commands: impl IntoIterator<Item = Command>,
    version: MachineVersion,
) -> Vec<Command> {
    let requests = Vec::from_iter(commands.into_iter().map(|command| Request { id: None, command }));
    let contents = requests.iter().map(|request| request.command.contents()).sum();
    let written = encode(
        version,
        Timestamp(20_000),
        &requests,
        &vec![Bytes::new(); contents],
    );
    let kept = kept(sample, &written);
    assert_eq!(
        (kept[0], &kept),
        (version.0, &written),
        "{sample} is written otherwise than it was"
    );
    let decoded = Batch::decode(kept).unwrap().requests;
    assert_eq!(decoded, requests);
    Vec::from_iter(decoded.into_iter().map(|request| request.command))
}

/// A fork, a salvaged node, the rule on logins, and a running move with its longest pause.
#[test]
fn the_records_of_recoveries_are_written_as_they_were() {
    let (version, jobs) = (V5, QueueName::new("jobs").unwrap());
    let fork = quorate_core::fork::Fork {
        cluster: [7; 16],
        term: 3,
        index: 90,
        led_since: Timestamp(5),
    };
    let request = MoveRequest {
        vhost: VhostName::default(),
        selection: Selection::Named(vec![Destination::Queue(jobs.clone())]),
        to: crate::placements::name("one"),
        messages: 0,
    };
    let commands = [
        Command::ChangeSites(SiteChange::RecordFork(fork).into()),
        Command::ChangeSites(SiteChange::RecordSalvaged(NodeId(4)).into()),
        Command::ChangeAccess(AccessChange::SetLoginRule(quorate_core::access::LoginRule::Required).into()),
        Command::ChangePlacement(PlacementChange::Move(MoveStep::BeginWithin(request, Millis(9_000))).into()),
    ];
    let commands = check_kept_entry("batch-v5-recovery.bin", commands, version);

    let mut root = crate::log::Log::root_at(version);
    root.declare("jobs", patch!());
    for command in commands {
        root.run(command);
    }
    assert_eq!(root.broker.forks().of(fork.cluster), Some(&fork));
    assert_eq!(
        root.broker.moves().current.as_ref().unwrap().pause_max,
        Some(Millis(9_000))
    );
    check_kept_snapshot("snapshot-v5-recovery.bin", root.broker, version);
}

#[test]
fn issuers_of_version_5_keep_their_encoding() {
    use quorate_core::issuer::{Claim, Fetched, IssuerChange, IssuerSettings, KeyKind, SigningKey};
    let (version, name) = (V5, quorate_core::ids::IssuerName::new("corp").unwrap());
    let settings = IssuerSettings {
        url: "https://id.example".to_owned(),
        audience: "mq".to_owned(),
        scope_aliases: [("ops".to_owned(), vec!["mq.tag:monitoring".to_owned()])].into(),
        ..IssuerSettings::default()
    };
    let fetched = |id: &str| Fetched {
        keys: vec![SigningKey {
            id: id.to_owned(),
            kind: KeyKind::Ed25519,
            algorithm: Some("EdDSA".to_owned()),
            bytes: vec![3; 32],
        }],
        ..Fetched::default()
    };
    let claim = Claim {
        name: "sub".to_owned(),
        value: "pod".to_owned(),
    };
    let changes = [
        IssuerChange::Set {
            id: 7,
            secret: quorate_core::access::Secret([9; 32]),
            settings: settings.clone().into(),
            replace: false,
        },
        IssuerChange::SetFetched {
            source: settings.source(),
            fetched: fetched("current").into(),
        },
        IssuerChange::SetFetched {
            source: Default::default(),
            fetched: fetched("of an earlier address").into(),
        },
        IssuerChange::Map(claim, quorate_core::ids::UserName::new("guest").ok()),
    ];
    let commands =
        changes.map(|change| Command::ChangeAccess(AccessChange::ChangeIssuer(name.clone(), change).into()));
    let commands = check_kept_entry("batch-v5-issuers.bin", commands, version);

    let mut root = crate::log::Log::root_at(version);
    for command in commands {
        root.run(command);
    }
    let issuer = &root.broker.issuers()[&name];
    assert_eq!((&issuer.fetched, issuer.mappings.len()), (&fetched("current"), 1));
    check_kept_snapshot("snapshot-v5-issuers.bin", root.broker, version);
}

/// The commands, values and outcomes that the other samples lack.
#[test]
fn the_remaining_commands_of_version_5_stay_readable() {
    use quorate_core::access::LoginRule;
    use quorate_core::issuer::{Claim, Fetched, IssuerChange, IssuerSettings, KeyKind, SigningKey};
    let (queue, text) = (QueueName::new("events").unwrap(), str::to_owned);
    let key = |kind| SigningKey {
        id: text("kid"),
        kind,
        algorithm: None,
        bytes: vec![3, 4],
    };
    let settings = IssuerSettings {
        url: text("url"),
        jwks_url: text("jwks"),
        ca_file: text("ca"),
        bearer_file: text("bearer"),
        keys: [KeyKind::Rsa, KeyKind::P256].map(key).into(),
        default_key: text("default"),
        algorithms: vec![text("RS256")],
        audience: text("mq"),
        ignores_audience: true,
        scope_prefix: Some(text("prefix")),
        scope_claims: vec![text("roles")],
        scope_aliases: [(text("ops"), vec![text("scope")])].into(),
        name_claims: vec![text("login")],
        checks_at_login_only: false,
        excludes_stored_logins: true,
        dashboard_client_id: text("client"),
        dashboard_parameters: [(text("name"), text("value"))].into(),
    };
    let fetched = Fetched {
        keys: vec![key(KeyKind::P384)],
        authorization_endpoint: text("authorize"),
        token_endpoint: text("token"),
    };
    let claim = Claim {
        name: text("sub"),
        value: text("pod"),
    };
    let issuer = |change| {
        let name = quorate_core::ids::IssuerName::new("corp").unwrap();
        Command::ChangeAccess(AccessChange::ChangeIssuer(name, change).into())
    };
    let login_rule = |rule| Command::ChangeAccess(AccessChange::SetLoginRule(rule).into());
    let commands = [
        issuer(IssuerChange::Set {
            id: 7,
            secret: Secret([9; 32]),
            settings: settings.clone().into(),
            replace: true,
        }),
        issuer(IssuerChange::SetFetched {
            source: settings.source(),
            fetched: fetched.into(),
        }),
        issuer(IssuerChange::Map(claim, None)),
        issuer(IssuerChange::Remove),
        login_rule(LoginRule::Optional),
        login_rule(LoginRule::RequiredOnceGuestChanges),
        Command::UpdateQueue {
            name: queue.clone(),
            settings: Box::new(stream(patch!(offset_min: 1 << 40))),
        },
        Command::Publish(Publish {
            target: Target::Import(queue.clone()),
            messages: Vec::new(),
        }),
    ];
    check_kept_entry("batch-v5-more.bin", commands, V5);

    let problem = text("is a stream");
    let outcomes = [Err(Rejection::WrongQueueType { queue, problem })];
    let written = batch::encode_outcomes(&outcomes);
    let kept = kept("outcomes-v5.bin", &written);
    assert_eq!(batch::decode_outcomes(&kept).unwrap(), outcomes);
    assert_eq!(kept, written, "outcomes are written otherwise than they were");
}

#[test]
fn the_commands_of_streams_are_written_as_they_were() {
    let (version, name) = (V5, QueueName::new("events").unwrap());
    let info = VhostInfo {
        default_queue_type: Some(QueueType::Stream),
        ..VhostInfo::default()
    };
    let (queue, offset, count) = (QueueId(1 << 16), 1 << 40, 40);
    let commands = [
        Command::DeclareQueue {
            name: name.clone(),
            settings: Box::new(stream(patch!(max_age: Millis(60_000)))),
        },
        Command::UpdateQueue {
            name: name.clone(),
            settings: Box::new(with_history()),
        },
        Command::SetPolicy(crate::queue_rules::policies::policy("p", "^jobs$", with_history()).into()),
        Command::ChangeAccess(AccessChange::SetVhostInfo(VhostName::default(), info).into()),
        Command::TrimStream {
            name: name.clone(),
            before: offset,
        },
        Command::Pack(Pack { queue, offset, count }),
        Command::Publish(Publish {
            target: Target::Replay(name),
            messages: vec![NewMessage::default()],
        }),
    ];
    let requests = commands.map(|command| Request { id: None, command });
    let contents = [&b"block"[..], b"replayed"].map(Bytes::from_static);
    let written = encode(version, Timestamp(20_000), &requests, &contents);
    assert_eq!(kept("batch-v5-streams.bin", &written), written);
    assert_eq!(Batch::decode(written).unwrap().requests, requests);
}

/// A block with a dead letter, a trim within it, loose messages, a gap, a history, the pending delete of a deep stream, and a move.
#[test]
fn the_blocks_frames_and_pieces_of_streams_are_written_as_they_were() {
    let (version, mut root) = (V5, crate::log::Log::root_at(V5));
    let events = QueueName::new("events").unwrap();
    root.declare("events", stream(patch!()));
    let letters = patch!(dead_letter_queue: Some(events.clone()), dead_letter_history: true);
    root.declare(
        "jobs",
        SettingsPatch {
            keep_acked: Some(Millis(60_000)),
            keep_bytes: Some(900),
            ..letters
        },
    );
    root.append("events", 2, 0);
    root.append("jobs", 2, 0);
    root.now += 5;
    root.ack("jobs", 1);
    let (leased, reason) = (root.get("jobs").unwrap(), "no".to_owned());
    root.settle(&[leased], &Verdict::DeadLetter { reason });

    let run = root.short_run("events", 3).unwrap();
    let (block, messages) = (
        root.block_of(ShardId::ROOT, &run),
        root.read_from(ShardId::ROOT, "events", Start::First),
    );
    let sample = kept("block-v5.bin", &block);
    assert_eq!(sample, block);
    root.pack(ShardId::ROOT, &run);
    let chunk = root
        .broker
        .read_stream(run.pack.queue, Start::First, 1)
        .unwrap()
        .chunks
        .remove(0);
    assert_eq!(chunk.messages(ShardId::ROOT, sample.clone()), Ok(messages));
    assert!((0..sample.len()).all(|end| chunk.messages(ShardId::ROOT, sample.slice(..end)).is_err()));

    root.run(trim("events", 1));
    root.recover(RECOVERED_AT);
    root.append("events", 1, 0);
    root.declare("later", stream(patch!()));
    root.run(Command::ChangePlacement(
        PlacementChange::Move(MoveStep::Begin(MoveRequest {
            vhost: VhostName::default(),
            selection: Selection::Named(vec![Destination::Queue(events)]),
            to: crate::placements::name("one"),
            messages: 0,
        }))
        .into(),
    ));
    let (id, copy) = (root.broker.index(), 7);
    root.run(Command::ChangePlacement(
        PlacementChange::Move(MoveStep::Copy { id, copy }).into(),
    ));
    let items = root.broker.export(copy, ShardId::ROOT, Cursor::default()).items;
    assert_eq!(items.iter().map(Item::messages).sum::<u64>(), 4);
    let import = Import {
        copy,
        shard: ShardId(1),
        grants: 0,
        items,
    };
    let command = Command::ChangeShard(ShardChange::Import(import.into()));
    let contents = vec![Bytes::new(); command.contents()];
    let written = encode(
        version,
        Timestamp(20_000),
        &[Request { id: None, command }],
        &contents,
    );
    assert_eq!(kept("batch-v5-streams-move.bin", &written), written);

    // One entry drops all but the last of these.
    root.append("later", PENDING_DELETES_PER_ENTRY_MAX + 1, 0);
    let (name, if_empty, if_unused) = (QueueName::new("later").unwrap(), false, false);
    root.run(Command::DeleteQueue {
        name,
        if_empty,
        if_unused,
    });
    check_kept_snapshot("snapshot-v5-streams.bin", root.broker, version);
    let mut restored = support::restore(&read_sample("snapshot-v5-streams.bin"));
    assert_eq!(
        support::apply(&mut restored, root.now, Command::Tick)
            .effects
            .len(),
        1
    );
}

#[test]
fn link_credit_and_annotations_stay_readable() {
    let token = Token {
        queue: QueueId(1),
        position: 2,
        attempt: 3,
        grant: 4,
    };
    let verdicts = [annotate(&[("a", "1"), ("b", "")]), Verdict::Release];
    let settlements = Vec::from(verdicts.map(|verdict| Settlement { token, verdict }));
    let commands = [
        link_credit(ConsumerId(1), 300, 5),
        Command::Settle {
            settlements: settlements.clone(),
        },
        Command::Transact {
            settlements,
            publishes: Vec::new(),
        },
    ];
    check_kept_entry("batch-v6-amqp1.bin", commands, V6);
    let reply = Reply::LinkCredit {
        unreported: 2,
        is_empty: true,
    };
    let bytes = [14, 2, 1];
    assert_eq!(postcard::to_slice(&reply, &mut [0; 8]).unwrap(), bytes);
    assert_eq!(postcard::from_bytes(&bytes), Ok(reply));
}

#[test]
fn lease_details_without_annotations_keep_the_bytes_of_version_5() {
    let history = DeathRecords {
        last_exchange: Some(exchange("x")),
        ..DeathRecords::default()
    };
    let cases: [(_, &[_], &[u8]); 4] = [
        (None, &[], &[3, 1, 0]),
        (Some(&history), &[], &[3, 1, 1, 0, 0, 0, 0, 1, 1, b'x']),
        (None, &[("a", "1")], &[3, 1, 2, 0, 1, 1, b'a', 1, b'1']),
        (
            Some(&history),
            &[("a", "1")],
            &[3, 1, 2, 1, 0, 0, 0, 0, 1, 1, b'x', 1, 1, b'a', 1, b'1'],
        ),
    ];
    for (history, pairs, bytes) in cases {
        let details = LeaseDetails {
            deliveries: 3,
            is_durable: true,
            history: history.cloned(),
            annotations: annotations(pairs),
            ..LeaseDetails::default()
        };
        assert_eq!(postcard::to_slice(&details, &mut [0; 32]).unwrap(), bytes);
        assert_eq!(postcard::from_bytes(bytes), Ok(details));
    }
}

#[test]
fn the_blocks_frames_and_pieces_with_annotations_and_link_credit_stay_readable() {
    let mut root = Log::root_at(V6);
    root.declare("failed", stream(patch!()));
    root.declare(
        "jobs",
        patch!(dead_letter_queue: Some(queue("failed")), dead_letter_history: true),
    );
    root.append("jobs", 2, 0);
    root.run(subscribe(ConsumerId(1), "jobs", 0, false));
    let held = root.run(link_credit(ConsumerId(1), 0, 3));
    root.settle(&held, &annotate(&[("a", "1")]));
    root.settle(
        &held[..1],
        &Verdict::DeadLetter {
            reason: String::new(),
        },
    );
    check_kept_snapshot("snapshot-v6-amqp1.bin", support::restored(&root.broker), V6);
    let block = root.block_of(ShardId::ROOT, &root.short_run("failed", 1).unwrap());
    assert_eq!(kept("block-v6.bin", &block), block);

    let step = |step| Command::ChangePlacement(PlacementChange::Move(step).into());
    root.run(step(MoveStep::Begin(MoveRequest {
        vhost: VhostName::default(),
        selection: Selection::Named(vec![Destination::Queue(queue("jobs"))]),
        to: crate::placements::name("one"),
        messages: 0,
    })));
    let (id, copy) = (root.broker.index(), 7);
    root.run(step(MoveStep::Copy { id, copy }));
    let items = root.broker.export(copy, ShardId::ROOT, Cursor::default()).items;
    let request = |item| {
        let import = Import {
            copy,
            shard: ShardId(1),
            grants: 0,
            items: vec![item],
        };
        let command = Command::ChangeShard(ShardChange::Import(import.into()));

        Request { id: None, command }
    };
    let requests = Vec::from_iter(items.into_iter().filter(|item| item.messages() > 0).map(request));
    let written = batch::encode(V6, Timestamp(20_000), &requests, &[Bytes::new(), Bytes::new()]);
    assert_eq!(kept("batch-v6-amqp1-move.bin", &written), written);
    assert_eq!(Batch::decode(written).unwrap().requests, requests);
}

#[test]
fn an_upgrade_is_in_force_from_the_next_entry_and_never_undone() {
    assert_eq!(replay([]).machine_version(), V1);
    assert_eq!(replay([upgrade_entry(V2)]).machine_version(), V2);
    assert_eq!(
        replay([upgrade_entry(FLOOR), upgrade_entry(V2)]).machine_version(),
        FLOOR
    );

    // The two versions hash an entry differently, so the hash shows which one applied it.
    let hash_after = |command| {
        let meta = Batch::decode(upgrade_entry(V2)).unwrap().meta(1);
        let mut broker = StateMachine::before_log();
        broker.apply(meta, &[Request { id: None, command }], &[]);
        let first = broker.state_hash();
        broker.apply(quorate_core::Meta { index: 2, ..meta }, &[upgrade(V1)], &[]);
        (first, broker.state_hash())
    };
    let (upgraded, not_upgraded) = (hash_after(upgrade(V2).command), hash_after(Command::Tick));
    assert_eq!(upgraded.0, not_upgraded.0);
    assert_ne!(upgraded.1, not_upgraded.1);
}

#[test]
fn an_upgrade_to_an_unknown_version_is_refused_by_its_first_byte() {
    let next = MachineVersion(MachineVersion::NEWEST.0 + 1);
    let entry = upgrade_entry(next);
    assert_eq!(Batch::decode(entry.clone()), Err(UnsupportedVersion(next).into()));

    let mut mislabelled = entry.to_vec();
    mislabelled[0] = MachineVersion::NEWEST.0;
    assert_matches!(Batch::decode(mislabelled.into()), Err(BatchError::Malformed(_)));
}

/// A batch as the release of this version wrote it. From version 2 on, releases differ only in the first byte.
fn encode(version: MachineVersion, at: Timestamp, requests: &[Request], contents: &[Bytes]) -> Bytes {
    let mut bytes = batch::encode(version, at, requests, contents).to_vec();
    if version < FLOOR {
        bytes[0] = version.0;
    }
    bytes.into()
}

fn upgrade_entry(to: MachineVersion) -> Bytes {
    encode(to, Timestamp(1), &[upgrade(to)], &[])
}

/// Checks that the sample has the state of this broker and, from the floor on, that the broker writes its bytes.
pub(crate) fn check_kept_snapshot(name: &str, broker: StateMachine, version: MachineVersion) {
    assert_eq!(broker.machine_version(), version);
    if version < FLOOR {
        return support::check_old_snapshot(name, &read_sample(name), broker);
    }
    let written = support::image(&broker);
    let kept = kept(name, &written);
    let restored = support::restore(&kept);
    assert_eq!(restored.machine_version(), version);
    assert_eq!(restored.state_hash(), broker.state_hash());
    assert_eq!(support::image(&restored), kept);
    assert_eq!(
        kept, written,
        "version {version} is written otherwise than it was"
    );
}

fn upgrade(to: MachineVersion) -> Request {
    Request {
        id: None,
        command: Command::Upgrade { to },
    }
}

fn replay(log: impl IntoIterator<Item = Bytes>) -> StateMachine {
    let mut broker = StateMachine::before_log();
    for (entry, index) in log.into_iter().zip(1..) {
        let batch = Batch::decode(entry).unwrap();
        broker.apply_batch(index, &batch);
    }
    broker
}

#[test]
fn a_snapshot_that_cannot_be_restored_says_why() {
    let bytes = support::image(&StateMachine::new());
    let restore = |bytes: &[u8]| StateMachine::restore([Ok::<_, std::io::Error>(bytes.to_vec())].into_iter());
    assert!(restore(&bytes).is_ok());
    assert_matches!(restore(&[]), Err(RestoreError::Truncated));
    assert_matches!(restore(&bytes[..bytes.len() - 1]), Err(RestoreError::Truncated));
    assert_matches!(
        restore(&[9]),
        Err(RestoreError::Version(UnsupportedVersion(MachineVersion(9))))
    );
    let mut flipped = bytes.to_vec();
    flipped[8] ^= 1;
    assert_matches!(restore(&flipped), Err(RestoreError::Corrupt(_)));
    let failing = [Ok(bytes[..3].to_vec()), Err(std::io::Error::other("disk"))];
    assert_matches!(
        StateMachine::restore(failing.into_iter()),
        Err(RestoreError::Source(_))
    );
}

#[test]
#[should_panic = "no snapshot under machine version 1"]
fn no_snapshot_is_written_below_the_floor() {
    support::image(&StateMachine::before_log());
}

#[test]
fn a_sink_that_fails_ends_the_writing() {
    let mut pieces = 0;
    let mut sink = |_: &[u8]| {
        pieces += 1;
        Err("full")
    };
    assert_eq!(StateMachine::new().snapshot().write(&mut sink), Err("full"));
    assert_eq!(pieces, 1);
}

/// The kept sample of that name. `UPDATE_GOLDENFILES=1` writes a missing one, unless its version is released.
pub(crate) fn kept(name: &str, fresh: &[u8]) -> Bytes {
    let path = path_of(name);
    let version = name
        .split(['-', '.'])
        .find_map(|part| part.strip_prefix('v')?.parse().ok());
    let is_released = MachineVersion(version.expect("the name has a version")) <= RELEASED;
    if !is_released && !path.exists() && std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(&path, fresh).unwrap();
    }
    read_sample(name)
}

pub(crate) fn read_sample(name: &str) -> Bytes {
    std::fs::read(path_of(name)).expect(name).into()
}

pub(crate) fn path_of(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/samples")
        .join(name)
}

/// A batch of version 1 or of today.
fn any_sample() -> impl Strategy<Value = Bytes> {
    prop::sample::select(vec![read_sample("batch-v1.bin"), sample()])
}

proptest! {
    #[test]
    fn a_batch_that_is_cut_short_is_refused(encoded in any_sample(), end in any::<prop::sample::Index>()) {
        let cut = encoded.slice(..end.index(encoded.len()));
        prop_assert!(Batch::decode(cut).is_err());
    }

    /// A flipped bit may give another batch (its checksum is storage's), never
    /// a panic, and never a content from outside.
    #[test]
    fn a_flipped_bit_brings_nothing_down(encoded in any_sample(), at in any::<prop::sample::Index>(), bit in 0..8_u8) {
        let mut bytes = encoded.to_vec();
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        let bytes = Bytes::from(bytes);
        for number in 0..4 {
            let _ = batch::content(&bytes, number);
        }
        if let Ok(decoded) = Batch::decode(bytes) {
            let mut broker = StateMachine::before_log();
            broker.apply(decoded.meta(1), &decoded.requests, &decoded.content_lengths());
        }
    }

    #[test]
    fn noise_is_refused(
        version in 1..=MachineVersion::NEWEST.0,
        encoded in any_sample(),
        noise in prop::collection::vec(any::<u8>(), 1..200),
    ) {
        let after_version = Bytes::from([&[version][..], &noise].concat());
        prop_assert!(batch::content(&after_version, 0).is_err());
        prop_assert!(Batch::decode(after_version).is_err());
        prop_assert!(Batch::decode([&encoded[..], &noise].concat().into()).is_err());
    }
}
