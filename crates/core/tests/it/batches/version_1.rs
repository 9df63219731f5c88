//! The samples of machine version 1, and those of version 2, which have the same commands and state.

use bytes::Bytes;
use quorate_core::batch::{self, Batch};
use quorate_core::command::{
    Binding, Command, Destination, ExchangeKind, ExchangeSettingsPatch, HeaderMatch, NewMessage, Operation,
    Overflow, Publish, PurgeStates, Request, RoutingFields, Selector, SettingsPatch, Settlement, Target,
    Verdict,
};
use quorate_core::ids::{
    ClientId, ConsumerId, Incarnation, MessageId, Millis, NodeId, QueueId, QueueName, RequestId, SessionId,
    Timestamp, Token,
};

use super::{V1, V2, check_kept_snapshot, encode, kept, read_sample, replay, upgrade};
use crate::log::exchange;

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

/// One of each command of version 1, with every field set.
pub(super) fn requests() -> Vec<Request> {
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
            is_lowest: false,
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

pub(super) fn contents() -> Vec<Bytes> {
    vec![
        Bytes::from_static(b""),
        Bytes::from_static(b"properties and body"),
        Bytes::from_static(b"another"),
    ]
}
