//! The samples of machine version 3.

use bytes::Bytes;
use quorate_core::StateMachine;
use quorate_core::access::{AccessChange, Secret, TopicPermissions};
use quorate_core::batch::{self, Batch};
use quorate_core::command::{
    Binding, Command, CopyId, DelayedRetry, DelayedReturns, Destination, ExchangeKind, ExchangeSettingsPatch,
    NewMessage, Operation, Publish, Request, RoutingFields, Selector, SettingsPatch, Settlement, Target,
    Verdict,
};
use quorate_core::ids::{
    ClientId, ConsumerId, Incarnation, MessageId, Millis, NodeId, PlacementName, PolicyName, QueueId,
    QueueName, RequestId, ScheduleName, SessionId, ShardId, Timestamp, Token, UserName, VhostName,
};
use quorate_core::outcome::{Published, Rejection, Reply};
use quorate_core::placement::PlacementChange;
use quorate_core::policy::{ApplyTo, Policy, PolicyId, PolicyKind, QueueType};
use quorate_core::rate_limit::Rate;
use quorate_core::schedule::{
    Advance, Attempt, Definition, Occurrence, OccurrenceResult, Owner, Refusal, ScheduleChange, Timing,
};
use quorate_core::vhost::VhostInfo;

use super::{V3, check_kept_snapshot, encode, kept, replay, upgrade_entry};
use crate::log::exchange;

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
