//! The samples of machine version 6 that need one group. `placements::moves::version_6` has those of a move.

use quorate_core::batch;
use quorate_core::command::{
    Command, DEDUP_CANCEL_HEADER, DedupMode, Destination, ExchangeKind, ExchangeSettingsPatch,
    LocatedLetters, NewMessage, Publish, SettingsPatch, StoredFields, Target, Verdict,
};
use quorate_core::ids::{ConsumerId, MessageId, Millis, QueueId, ShardId};

use quorate_core::outcome::{
    Duplicate, MessageState, Published, Rejection, RemovalReason, Replacement, Reply,
};
use quorate_core::placement::ShardChange;
use quorate_core::stream::{ReaderChange, Start};

use super::{V6, check_kept_entry, check_kept_snapshot, kept};
use crate::log::{Log, SESSION, annotate, exchange, message, patch, queue};
use crate::queue_rules::policies::policy;
use crate::streams::{stream, with_history};

fn keyed(dedup_id: &str) -> NewMessage {
    let mut message = message("", 0);
    message.routing_fields.get_or_insert_default().dedup_id = dedup_id.to_owned();
    message
}

fn cancel(dedup_id: &str) -> NewMessage {
    let mut message = keyed(dedup_id);
    let headers = &mut message.routing_fields.get_or_insert_default().headers;
    headers.insert(DEDUP_CANCEL_HEADER.to_owned(), "true".to_owned());
    message
}

/// The state has a successor, a message with the turn of another, and a cancel in a delay queue.
#[test]
fn replacements_and_cancels_stay_readable() {
    let replacing = patch!(dedup_mode: DedupMode::Replace, dedup_delay_max: Millis(60_000));
    let publish = |message| Command::Publish(Publish::to_queue(queue("jobs"), vec![message]));
    let commands = [
        Command::DeclareQueue {
            name: queue("jobs"),
            settings: Box::new(replacing.clone()),
        },
        Command::SetPolicy(policy("p", "^other$", replacing).into()),
        Command::DeclareExchange {
            name: exchange("later"),
            kind: ExchangeKind::Fanout,
            settings: ExchangeSettingsPatch {
                declared_arguments: Some(r#"{"x-delayed-type":"fanout"}"#.to_owned()),
                ..ExchangeSettingsPatch::default()
            },
        },
        publish(keyed("held")),
        crate::log::get("jobs"),
        publish(keyed("held")),
        publish(keyed("edit")),
        publish(keyed("edit")),
        publish(keyed("cancelled")),
        publish(cancel("cancelled")),
        Command::Publish(Publish {
            target: Target::Exchange {
                name: exchange("later"),
                mandatory: false,
            },
            messages: vec![NewMessage {
                delay: Millis(5_000),
                ..cancel("edit")
            }],
        }),
    ];
    let mut log = Log::at(V6);
    for command in check_kept_entry("batch-v6-replace.bin", commands, V6) {
        log.now += 1;
        log.run(command);
    }
    let counts = log.counts("jobs");
    assert_eq!((counts.ready, counts.leased, counts.replaced), (2, 1, 2));
    assert_eq!(log.counts("amq.delayed.later").delayed, 1);
    check_kept_snapshot("snapshot-v6-replace.bin", log.broker, V6);
}

/// The state has a name with an active reader, and one that was only reset.
#[test]
fn stored_offsets_stay_readable() {
    let mut log = Log::at(V6);
    log.declare("events", stream(patch!()));
    log.append("events", 3, 0);
    let (session, stream) = (SESSION, log.broker.queue_named(&queue("events")).unwrap());
    let start = 1;
    let changes = [
        (
            "billing",
            ReaderChange::Claim {
                session,
                stream,
                start,
            },
        ),
        ("billing", ReaderChange::Store { session, offset: 2 }),
        ("search", ReaderChange::Reset(3)),
        ("gone", ReaderChange::Reset(0)),
        ("gone", ReaderChange::Delete),
    ];
    let commands = changes.map(|(reader, change)| Command::ChangeReader {
        queue: queue("events"),
        reader: reader.to_owned(),
        change,
    });
    for command in check_kept_entry("batch-v6-readers.bin", commands, V6) {
        assert_eq!(log.outcome(command), Ok(Reply::Done));
    }
    let readers = log.broker.named_readers(stream);
    assert_eq!(
        Vec::from_iter(readers.map(|(name, reader)| (name, reader.offset, reader.session))),
        [("billing", 2, Some(SESSION)), ("search", 3, None)]
    );
    check_kept_snapshot("snapshot-v6-readers.bin", log.broker, V6);
}

/// The state has a replayed dead letter, a subscriber that pauses on expiry, and an exchange of the new kind.
#[test]
fn the_remaining_commands_and_frames_stay_readable() {
    let mut log = Log::at(V6);
    log.declare("failed", stream(patch!()));
    let letters = SettingsPatch {
        dead_letter_queue: Some(Some(queue("failed"))),
        dead_letter_history: Some(true),
        ..with_history()
    };
    log.declare("jobs", letters);
    log.append("jobs", 1, 0);
    let (held, reason) = ([log.get("jobs").unwrap()], "no".to_owned());
    log.settle(&held, &annotate(&[("a", "1")]));
    log.settle(&held, &Verdict::DeadLetter { reason });
    let dead = log.read_from(ShardId::ROOT, "failed", Start::First).remove(0);
    let source = log.broker.queue_named(&queue("jobs")).unwrap();

    let applied = [
        Command::Publish(Publish {
            target: Target::Replayed {
                queue: queue("jobs"),
                source,
                letters: [(0, *dead.details.letter.unwrap())].into(),
            },
            messages: vec![NewMessage::default()],
        }),
        Command::Subscribe {
            session: SESSION,
            consumer: ConsumerId(1),
            queue: queue("jobs"),
            credit: 1,
            lease: Some(Millis(2_000)),
            name: String::new(),
            priority: 0,
            exclusive: false,
        },
        Command::DeclareExchange {
            name: exchange("random"),
            kind: ExchangeKind::LocalRandom,
            settings: ExchangeSettingsPatch::default(),
        },
    ];
    let fields = StoredFields {
        exchange: Some(exchange("events")),
        routing_key: "key".to_owned(),
        extra_keys: Vec::new(),
        headers: None,
    };
    let in_a_shard = Command::ChangeShard(ShardChange::RouteLetters(
        LocatedLetters {
            queue: source,
            letters: [(1, Some(fields)), (2, None)].into(),
            locations: [
                (Destination::Queue(queue("elsewhere")), Some(QueueId(9))),
                (Destination::Exchange(exchange("missing")), None),
            ]
            .into(),
        }
        .into(),
    ));
    check_kept_entry("batch-v6-more.bin", [&applied[..], &[in_a_shard]].concat(), V6);
    for command in applied {
        log.run(command);
    }
    log.now += 2_000;
    assert_eq!(log.run(Command::Tick), [], "the subscriber is paused");
    check_kept_snapshot("snapshot-v6-more.bin", log.broker, V6);
}

#[test]
fn the_outcomes_stay_readable() {
    let id = |index| MessageId { index, number: 3 };
    let outcomes = [
        Ok(Reply::Published(Published {
            first: id(70),
            count: 2,
            unroutable: Vec::new(),
            duplicates: vec![Duplicate {
                place: 1,
                first: id(60),
                state: MessageState::Gone(RemovalReason::Replaced),
            }],
            replacements: vec![Replacement {
                place: 0,
                replaced: id(50),
            }],
        })),
        Ok(Reply::LinkCredit {
            unreported: 2,
            is_empty: true,
        }),
        Err(Rejection::ReaderNotFound(queue("events"), "gone".to_owned())),
        Err(Rejection::ReaderActive(queue("events"), "billing".to_owned())),
        Err(Rejection::StaleReader(queue("events"), "search".to_owned())),
        Err(Rejection::REROUTE),
    ];
    let written = batch::encode_outcomes(&outcomes);
    let kept = kept("outcomes-v6.bin", &written);
    assert_eq!(batch::decode_outcomes(&kept).unwrap(), outcomes);
    assert_eq!(kept, written, "outcomes are written otherwise than they were");
}
