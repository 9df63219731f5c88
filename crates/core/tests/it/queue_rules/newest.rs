//! The newest message wins: beside other queues, after a delay, and against a retry or a repeated request.

use std::assert_matches;

use quorate_core::MachineVersion;
use quorate_core::command::{
    Binding, Command, DEDUP_CANCEL_HEADER, DedupMarks, DedupMode, Destination, ExchangeSettingsPatch,
    NewMessage, Origin, Overflow, Publish, PurgeStates, SettingsPatch, Target, Verdict,
};
use quorate_core::effect::Leased;
use quorate_core::ids::{MessageId, Millis, Timestamp};
use quorate_core::limits::{LOOK_AHEAD_STEPS_MAX, REPLACED_AT_ONCE_MAX};
use quorate_core::outcome::{Outcome, Rejection};

use crate::log::{Log, binding, declare_exchange, exchange, message, patch, queue};
use crate::streams::stream;

const KEY: &str = "article-7";

pub(crate) fn keyed(dedup_id: &str, marks: DedupMarks) -> NewMessage {
    let mut keyed = message("", 0);
    let fields = keyed.routing_fields.get_or_insert_default();
    dedup_id.clone_into(&mut fields.dedup_id);
    marks.append_to(&mut fields.dedup_id);
    keyed
}

pub(crate) fn edit() -> NewMessage {
    keyed(KEY, DedupMarks::default())
}

pub(crate) fn cancel() -> NewMessage {
    let mut cancel = edit();
    let headers = &mut cancel.routing_fields.get_or_insert_default().headers;
    headers.insert(DEDUP_CANCEL_HEADER.to_owned(), "true".to_owned());
    cancel
}

fn retry_of(leased: &Leased) -> NewMessage {
    let origin = Some(Origin::of(leased, None));
    keyed(
        KEY,
        DedupMarks {
            origin,
            ..DedupMarks::default()
        },
    )
}

fn replacing() -> SettingsPatch {
    patch!(dedup_mode: DedupMode::Replace)
}

pub(crate) fn delaying(ttl: u64, target: &str) -> SettingsPatch {
    patch!(message_ttl: Millis(ttl), dead_letter_queue: Some(queue(target)))
}

impl Log {
    fn put(&mut self, name: &str, message: NewMessage) -> MessageId {
        self.put_to(Target::Queue(queue(name)), message)
    }

    fn put_to(&mut self, target: Target, message: NewMessage) -> MessageId {
        let messages = vec![message];
        self.run(Command::Publish(Publish { target, messages }));
        let index = self.broker.index();
        MessageId { index, number: 0 }
    }

    fn drain(&mut self, name: &str) -> Vec<MessageId> {
        let leases = Vec::from_iter(std::iter::from_fn(|| self.get(name)));
        self.settle(&leases, &Verdict::Ack);
        leases.iter().map(|leased| leased.message).collect()
    }

    /// Declares an exchange with a window, and binds these queues.
    fn fan_out(&mut self, queues: &[&str]) -> Target {
        let settings = ExchangeSettingsPatch {
            dedup_window: Some(Millis(60_000)),
            ..ExchangeSettingsPatch::default()
        };
        self.run(declare_exchange("shop", settings));
        for name in queues {
            self.run(Command::Bind(binding("shop", name, "")));
        }
        Target::Exchange {
            name: exchange("shop"),
            mandatory: true,
        }
    }
}

#[test]
fn a_key_is_no_duplicate_for_the_exchange_or_the_other_queues() {
    for (version, beside, published) in [
        (6, "reindex", 1),
        (7, "reindex", 3),
        (7, "wait", 3),
        (7, "plain", 1),
    ] {
        let mut log = Log::at(MachineVersion(version));
        log.declare("events", stream(patch!()));
        log.declare("reindex", replacing());
        log.declare("wait", delaying(100, "reindex"));
        log.declare("plain", patch!());
        let shop = log.fan_out(&["events", beside]);
        for _ in 0..3 {
            log.put_to(shop.clone(), edit());
        }
        assert_eq!(
            log.counts("events").published,
            published,
            "{version}, beside {beside}"
        );
    }
}

#[test]
fn a_message_replaces_when_it_arrives_and_an_older_one_does_not() {
    let mut log = Log::new();
    log.declare("reindex", replacing());
    log.declare("short", delaying(100, "reindex"));
    log.declare("long", delaying(500, "short"));
    log.put("long", edit());
    log.put("short", edit());
    let newest = log.put("short", edit());
    log.pass(100);
    assert_eq!(log.drain("reindex"), [newest]);
    log.pass(400);
    log.pass(100);
    assert_eq!(
        (log.drain("reindex"), log.counts("reindex").replaced),
        (vec![], 2)
    );
}

#[test]
fn a_cancel_removes_older_messages_whichever_of_them_is_delayed() {
    for (of_edit, of_cancel) in [("wait", "reindex"), ("reindex", "wait"), ("wait", "wait")] {
        let mut log = Log::new();
        log.declare("reindex", replacing());
        log.declare("wait", delaying(100, "reindex"));
        log.put(of_edit, edit());
        log.put(of_cancel, cancel());
        log.pass(100);
        assert_eq!(log.drain("reindex"), [], "{of_edit}, {of_cancel}");
    }
}

#[test]
fn a_delayed_cancel_leaves_a_newer_message() {
    let mut log = Log::new();
    log.declare("reindex", replacing());
    log.declare("wait", delaying(100, "reindex"));
    log.put("wait", cancel());
    let newer = log.put("reindex", edit());
    log.pass(100);
    assert_eq!(log.drain("reindex"), [newer]);
}

#[test]
fn a_key_is_remembered_beyond_its_limit_while_an_older_message_is_on_its_way() {
    let mut log = Log::new();
    log.declare(
        "reindex",
        patch!(dedup_mode: DedupMode::Replace, dedup_count_max: 2),
    );
    log.declare("wait", delaying(1_000_000, "reindex"));
    log.put("wait", edit());
    log.put("reindex", cancel());
    for number in 0..10 {
        log.put("reindex", keyed(&number.to_string(), DedupMarks::default()));
        log.drain("reindex");
    }
    log.pass(1_000_000);
    assert_eq!(log.drain("reindex"), []);
}

#[test]
fn a_message_that_has_waited_for_room_does_not_replace_a_newer_one() {
    let mut log = Log::new();
    log.declare(
        "reindex",
        patch!(dedup_mode: DedupMode::Replace, length_max: 1, overflow: Overflow::Reject),
    );
    log.declare("wait", delaying(100, "reindex"));
    log.publish("reindex", &[0]);
    log.put("wait", edit());
    log.pass(100);
    assert_eq!(log.counts("wait").dead, 1);
    log.drain("reindex");
    let newer = log.put("reindex", edit());
    log.pass(1_000);
    assert_eq!((log.counts("wait").dead, log.drain("reindex")), (0, vec![newer]));
}

#[test]
fn a_ttl_queue_leaves_deduplication_to_the_queues_behind_it() {
    let mut log = Log::new();
    log.share_ttl_queue();
    let sent = ["mail", "billing", "mail"].map(|name| log.put("wait", edit_for(name, "")));
    log.pass(100);
    assert_eq!([log.drain("mail"), log.drain("billing")], [[sent[0]], [sent[1]]]);
    assert_eq!((log.counts("wait").dropped, log.counts("wait").dead), (1, 0));
}

#[test]
fn a_work_queue_with_a_ttl_delivers_no_duplicate() {
    let mut log = Log::new();
    log.declare("failed", patch!());
    log.declare("jobs", delaying(60_000, "failed"));
    let first = log.put("jobs", edit());
    log.put("jobs", edit());
    assert_eq!(log.drain("jobs"), [first]);
    log.put("jobs", edit());
    assert_eq!(
        (log.counts("jobs").published, log.counts("jobs").duplicates),
        (1, 2)
    );
}

#[test]
fn a_retry_is_no_duplicate_but_its_repeat_is() {
    for settings in [patch!(), replacing()] {
        let mut log = Log::new();
        log.declare("jobs", settings);
        log.put("jobs", edit());
        let leased = log.get("jobs").unwrap();
        let retry = log.put("jobs", retry_of(&leased));
        log.put("jobs", retry_of(&leased));
        log.settle(&[leased], &Verdict::Ack);
        assert_eq!(log.drain("jobs"), [retry]);
    }
}

#[test]
fn a_retry_neither_replaces_nor_outlives_a_newer_message() {
    for (newer_is_done, retry_is_first) in [(false, false), (true, false), (false, true)] {
        let mut log = Log::new();
        log.declare("prices", replacing());
        log.put("prices", edit());
        let leased = log.get("prices").unwrap();
        log.settle(std::slice::from_ref(&leased), &Verdict::Ack);
        if retry_is_first {
            log.put("prices", retry_of(&leased));
        }
        let newer = log.put("prices", edit());
        let mut delivered = if newer_is_done {
            log.drain("prices")
        } else {
            Vec::new()
        };
        if !retry_is_first {
            log.put("prices", retry_of(&leased));
        }
        delivered.extend(log.drain("prices"));
        assert_eq!(delivered, [newer], "{newer_is_done}, {retry_is_first}");
    }
}

#[test]
fn a_repeated_request_neither_replaces_nor_cancels_a_newer_message() {
    for mut repeated in [edit(), cancel()] {
        let mut log = Log::new();
        log.declare("prices", replacing());
        let dedup_id = &mut repeated.routing_fields.get_or_insert_default().dedup_id;
        DedupMarks::default().with_request(Some("1")).append_to(dedup_id);
        log.put("prices", repeated.clone());
        let newer = log.put(
            "prices",
            keyed(KEY, DedupMarks::default().with_request(Some("2"))),
        );
        log.put("prices", repeated);
        assert_eq!(log.drain("prices"), [newer]);
    }
}

#[test]
fn the_key_of_the_plugin_acts_only_in_a_queue_that_was_declared_for_it() {
    let of_plugin = patch!(dedup_header: Some("x-deduplication-header".to_owned()));
    for (settings, ready) in [(of_plugin, 1), (patch!(), 2), (replacing(), 2)] {
        let mut log = Log::new();
        log.declare("jobs", settings);
        for _ in 0..2 {
            log.put(
                "jobs",
                keyed(
                    KEY,
                    DedupMarks {
                        is_of_plugin: true,
                        ..DedupMarks::default()
                    },
                ),
            );
        }
        assert_eq!(log.counts("jobs").ready, ready);
    }
}

#[test]
fn a_backlog_is_replaced_over_several_entries_and_not_delivered_meanwhile() {
    const BACKLOG: u64 = 12_000;
    for (version, is_at_once) in [(6, true), (7, false)] {
        let mut log = Log::at(MachineVersion(version));
        log.declare("reindex", patch!(dedup_window: Millis(0)));
        for _ in 0..3 {
            let backlog = vec![edit(); BACKLOG as usize / 3];
            log.run(Command::Publish(Publish::to_queue(queue("reindex"), backlog)));
        }
        log.run(Command::UpdateQueue {
            name: queue("reindex"),
            settings: Box::new(replacing()),
        });
        let newest = log.put("reindex", edit());
        let replaced = log.counts("reindex").replaced;
        assert!(
            replaced > REPLACED_AT_ONCE_MAX as u64 && (replaced == BACKLOG) == is_at_once,
            "{replaced}"
        );
        if !is_at_once {
            assert_eq!(log.broker.next_deadline(), Some(log.broker.now()));
            assert_eq!(log.get("reindex"), None);
        }
        assert_eq!(log.drain("reindex"), [newest]);
    }
}

#[test]
fn letters_of_two_queues_that_share_an_id_are_both_kept() {
    let mut log = Log::new();
    log.declare("failed", patch!());
    for name in ["mail", "billing"] {
        log.declare(name, delaying(100, "failed"));
        log.put(name, edit());
    }
    log.pass(100);
    assert_eq!((log.drain("failed").len(), log.counts("billing").dead), (1, 1));
}

#[test]
fn a_look_at_a_ttl_queue_drops_nothing_and_a_worker_gets_no_duplicate() {
    for (verdict, arrived) in [(Verdict::Release, 1), (Verdict::Ack, 0)] {
        let mut log = Log::new();
        log.share_ttl_queue();
        for name in ["mail", "billing"] {
            log.put("wait", edit_for(name, ""));
        }
        let leases = Vec::from_iter(std::iter::from_fn(|| log.get("wait")));
        assert_eq!(leases.len(), 1);
        log.settle(&leases, &verdict);
        log.pass(100);
        assert_eq!(log.drain("billing").len(), arrived);
    }
}

#[test]
fn an_ack_in_a_ttl_queue_does_not_make_keys_duplicates() {
    let mut log = Log::new();
    log.declare("reindex", replacing());
    log.declare("wait", delaying(100, "reindex"));
    log.publish("wait", &[0]);
    log.drain("wait");
    log.put("wait", edit());
    let newest = log.put("wait", edit());
    log.pass(100);
    assert_eq!(log.drain("reindex"), [newest]);
}

#[test]
fn a_key_is_forgotten_after_the_dedup_window() {
    for (waited, delivered) in [(290_000, 0), (320_000, 1)] {
        let mut log = Log::new();
        log.declare("reindex", replacing());
        log.put("reindex", cancel());
        log.pass(waited);
        let origin = Some(Origin::of_age(Timestamp(1), MessageId { index: 0, number: 0 }));
        log.put(
            "reindex",
            keyed(
                KEY,
                DedupMarks {
                    origin,
                    ..DedupMarks::default()
                },
            ),
        );
        assert_eq!(log.drain("reindex").len(), delivered);
    }
}

fn edit_for(routing_key: &str, group: &str) -> NewMessage {
    let mut message = edit();
    let fields = message.routing_fields.get_or_insert_default();
    (fields.routing_key, fields.group) = (routing_key.to_owned(), group.to_owned());
    message
}

impl Log {
    /// Declares the TTL queue `wait`, which routes to `mail` and `billing` by their names.
    fn share_ttl_queue(&mut self) {
        self.run(declare_exchange("out", ExchangeSettingsPatch::default()));
        let settings = patch!(message_ttl: Millis(100), dead_letter_exchange: Some(exchange("out")));
        self.declare("wait", settings);
        for name in ["mail", "billing"] {
            self.declare(name, patch!());
            self.run(Command::Bind(binding("out", name, name)));
        }
    }
}

#[test]
fn a_ttl_queue_drops_nothing_after_an_ack_or_during_a_look() {
    let mut log = Log::new();
    log.share_ttl_queue();
    log.publish("wait", &[0]);
    log.drain("wait");
    log.put("wait", edit_for("mail", ""));
    let _look = log.get("wait").unwrap();
    let second = log.put("wait", edit_for("billing", ""));
    log.pass(100);
    assert_eq!(log.drain("billing"), [second]);
}

#[test]
fn a_look_at_a_ttl_queue_keeps_a_duplicate_that_has_a_group() {
    let mut log = Log::new();
    log.share_ttl_queue();
    for name in ["mail", "billing"] {
        log.put("wait", edit_for(name, name));
    }
    assert_eq!(std::iter::from_fn(|| log.get("wait")).count(), 1);
    assert_eq!((log.counts("wait").dropped, log.counts("wait").dead), (0, 1));
}

#[test]
fn a_ttl_queue_before_a_shared_one_passes_a_duplicate_on() {
    let mut log = Log::new();
    log.share_ttl_queue();
    log.declare("first", delaying(100, "wait"));
    log.put("first", edit());
    log.put("first", edit());
    assert_eq!(log.counts("first").ready, 2);
}

#[test]
fn a_message_arrives_although_one_with_its_id_was_purged_on_its_way() {
    let mut log = Log::new();
    log.declare("mail", patch!());
    log.declare("wait", delaying(100, "mail"));
    log.put("wait", edit());
    log.run(Command::PurgeQueue {
        name: queue("wait"),
        states: PurgeStates::WAITING,
    });
    let again = log.put("wait", edit());
    log.pass(100);
    assert_eq!(log.drain("mail"), [again]);
}

#[test]
fn a_route_that_is_too_long_to_follow_is_decided_at_its_end() {
    for (settings, arrives) in [(patch!(), 0), (replacing(), 1)] {
        let mut log = Log::new();
        let names = Vec::from_iter((0..LOOK_AHEAD_STEPS_MAX / 4).map(|number| format!("x{number}")));
        for name in &names {
            log.run(declare_exchange(name, ExchangeSettingsPatch::default()));
        }
        for [from, to] in names.array_windows() {
            let destination = Destination::Exchange(exchange(to));
            log.run(Command::Bind(Binding {
                destination,
                ..binding(from, "unused", "mail")
            }));
        }
        log.declare("mail", settings);
        log.run(Command::Bind(binding(names.last().unwrap(), "mail", "mail")));
        log.declare(
            "wait",
            patch!(message_ttl: Millis(100), dead_letter_exchange: Some(exchange("x0"))),
        );
        let sent = [(); 2].map(|()| log.put("wait", edit_for("mail", "")));
        log.pass(100);
        assert_eq!(
            (log.drain("mail"), log.counts("wait").dead),
            (vec![sent[arrives]], 0)
        );
    }
}

#[test]
fn of_two_messages_with_one_origin_the_later_one_wins() {
    for is_cancel in [false, true] {
        let mut log = Log::new();
        log.declare("reindex", replacing());
        log.declare("wait", delaying(100, "reindex"));
        log.put("reindex", edit());
        let leased = log.get("reindex").unwrap();
        log.put("wait", retry_of(&leased));
        let mut later = if is_cancel { cancel() } else { edit() };
        let marks = DedupMarks {
            origin: Some(Origin::of(&leased, None)),
            body: Some(1),
            ..DedupMarks::default()
        };
        marks.append_to(&mut later.routing_fields.get_or_insert_default().dedup_id);
        let later = log.put("reindex", later);
        log.settle(&[leased], &Verdict::Ack);
        log.pass(100);
        assert_eq!(
            log.drain("reindex"),
            Vec::from_iter((!is_cancel).then_some(later))
        );
    }
}

#[test]
fn an_outdated_cancel_makes_no_room() {
    let mut log = Log::new();
    log.declare("reindex", patch!(dedup_mode: DedupMode::Replace, length_max: 1));
    log.put("reindex", edit());
    let mut outdated = cancel();
    let marks = DedupMarks {
        origin: Some(crate::support::origin(1)),
        ..DedupMarks::default()
    };
    marks.append_to(&mut outdated.routing_fields.get_or_insert_default().dedup_id);
    let batch = Publish::to_queue(queue("reindex"), vec![outdated, message("", 0)]);
    assert_matches!(
        log.outcome(Command::Publish(batch)),
        Err(Rejection::QueueFull { .. })
    );
}

#[test]
fn a_queue_of_the_plugin_exempts_a_retry_only_from_a_leased_message() {
    let mut log = Log::new();
    log.declare(
        "jobs",
        patch!(dedup_header: Some("x-deduplication-header".to_owned())),
    );
    let forwarded = |published_at| {
        let marks = DedupMarks {
            is_of_plugin: true,
            origin: Some(crate::support::origin(published_at)),
            ..DedupMarks::default()
        };
        keyed(KEY, marks)
    };
    log.put("jobs", forwarded(1));
    log.put("jobs", forwarded(2));
    assert_eq!(std::iter::from_fn(|| log.get("jobs")).count(), 1);
    log.put("jobs", forwarded(3));
    assert_eq!(log.counts("jobs").ready, 1);
}

/// A publish to an exchange of type `x-delayed-message`, which routes the key `reindex` to a queue that replaces.
fn delayed(log: &mut Log, routing_key: &str, request: &str) -> Outcome {
    let declared_arguments = Some(r#"{"x-delayed-type":"direct"}"#.to_owned());
    let settings = ExchangeSettingsPatch {
        declared_arguments,
        ..ExchangeSettingsPatch::default()
    };
    log.run(declare_exchange("later", settings));
    log.declare("reindex", replacing());
    log.run(Command::Bind(binding("later", "reindex", "reindex")));
    let mut message = edit_for(routing_key, "");
    message.delay = Millis(100);
    let dedup_id = &mut message.routing_fields.get_or_insert_default().dedup_id;
    DedupMarks::default()
        .with_request(Some(request))
        .append_to(dedup_id);
    let target = Target::Exchange {
        name: exchange("later"),
        mandatory: true,
    };
    let messages = vec![message];
    log.outcome(Command::Publish(Publish { target, messages }))
}

#[test]
fn a_repeated_request_through_a_delayed_exchange_does_not_replace_a_newer_message() {
    let mut log = Log::new();
    let indexes = ["1", "2", "1"].map(|request| {
        delayed(&mut log, "reindex", request).unwrap();
        log.broker.index()
    });
    log.pass(100);
    assert_matches!(log.drain("reindex")[..], [arrived] if arrived.index == indexes[1]);
}

#[test]
fn a_delay_does_not_hide_that_a_mandatory_message_has_no_route() {
    assert_matches!(
        delayed(&mut Log::new(), "typo", "1"),
        Err(Rejection::Unroutable { .. })
    );
    assert_matches!(delayed(&mut Log::at(MachineVersion(6)), "typo", "1"), Ok(_));
}

#[test]
fn the_keys_of_a_deleted_queue_leave_no_deadline() {
    let mut log = Log::new();
    log.declare("reindex", replacing());
    log.put("reindex", cancel());
    log.run(Command::DeleteQueue {
        name: queue("reindex"),
        if_empty: false,
        if_unused: false,
    });
    assert_eq!(log.broker.next_deadline(), None);
    log.pass(400_000);
}

#[test]
fn a_queue_of_the_plugin_does_not_drop_a_key_of_its_neighbour() {
    let mut log = Log::new();
    log.declare("reindex", replacing());
    log.declare("audit", patch!(dedup_header: Some("event".to_owned())));
    let shop = log.fan_out(&["reindex", "audit"]);
    for event in ["1", "2"] {
        let mut message = edit();
        let headers = &mut message.routing_fields.get_or_insert_default().headers;
        headers.insert("event".to_owned(), event.to_owned());
        log.put_to(shop.clone(), message);
    }
    assert_eq!(log.counts("audit").ready, 2);
}

#[test]
fn a_queue_of_the_plugin_drops_a_delayed_duplicate() {
    let mut log = Log::new();
    log.declare(
        "jobs",
        patch!(dedup_header: Some("x-deduplication-header".to_owned())),
    );
    log.declare("wait", delaying(100, "jobs"));
    let marks = DedupMarks {
        is_of_plugin: true,
        ..DedupMarks::default()
    };
    log.put("wait", keyed(KEY, marks));
    log.put("wait", keyed(KEY, marks));
    log.pass(100);
    assert_eq!((log.counts("jobs").ready, log.counts("wait").dead), (1, 0));
}
