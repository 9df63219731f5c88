//! A message is routed when it leaves its queue, by what the bindings are then, and its copies are bounded.

use std::collections::BTreeMap;

use quorate_core::MachineVersion;
use quorate_core::access::AccessChange;
use quorate_core::command::{
    Binding, Command, CopyLimits, ExchangeKind, ExchangeSettingsPatch, HeaderMatch, NewMessage, Overflow,
    Publish, SettingsPatch, StoredFields, Target, Verdict,
};
use quorate_core::ids::{ConsumerId, MessageId, Millis, VhostName};
use quorate_core::limits::{DISTINCT_FIELDS_MAX, ROUTE_WAIT, ROUTE_WAITERS_MAX};
use quorate_core::quota::{Quota, QuotaOwner};

use crate::log::{
    Log, SESSION, annotations, attach, binding, declare_exchange, exchange, message, patch, queue, subscribe,
};

const DELAY_QUEUE: &str = "amq.delayed.later";

/// A log, and the contents that its leader would read. One that is missing here cannot be decoded.
struct Stored {
    log: Log,
    contents: BTreeMap<MessageId, StoredFields>,
}

impl Stored {
    /// Queue `work` gets all of exchange `in`. Exchange `out` has this kind.
    fn new(version: MachineVersion, out: ExchangeKind, work: &SettingsPatch) -> Self {
        let mut log = Log::at(version);
        for (name, kind) in [("in", ExchangeKind::Fanout), ("out", out)] {
            let (name, settings) = (exchange(name), ExchangeSettingsPatch::default());
            log.run(Command::DeclareExchange { name, kind, settings });
        }
        for name in ["work", "a", "b"] {
            log.declare(name, SettingsPatch::amqp_defaults());
        }
        log.update("work", work.clone());
        log.run(Command::Bind(binding("in", "work", "")));
        let contents = BTreeMap::new();
        Self { log, contents }
    }

    fn publish(&mut self, keys: &[&str], headers: &[(&str, &str)]) -> Vec<MessageId> {
        let headers = BTreeMap::from_iter(
            headers
                .iter()
                .map(|(name, value)| ((*name).into(), (*value).into())),
        );
        let new = |key: &&str| {
            let mut message = message(key, 0);
            (message.routing_fields.as_mut().unwrap().headers).clone_from(&headers);
            message
        };
        self.log.send_to("in", keys.iter().map(new).collect());
        let index = self.log.broker.index();
        let ids = Vec::from_iter((0..).zip(keys).map(|(number, _)| MessageId { index, number }));
        for (id, key) in ids.iter().zip(keys) {
            let fields = StoredFields {
                exchange: Some(exchange("in")),
                routing_key: (*key).to_owned(),
                extra_keys: Vec::new(),
                headers: Some(headers.clone()),
            };
            self.contents.insert(*id, fields);
        }
        ids
    }

    /// Does what the leader does, and returns the number of contents that it has read.
    fn read(&mut self) -> usize {
        let mut count = 0;
        while let Some((queue, unread)) = self.log.broker.unread_letters(None) {
            count += unread.len();
            let letters = unread
                .iter()
                .map(|it| (it.position, self.contents.get(&it.id).cloned()));
            let letters = letters.collect();
            self.log.run(Command::RouteLetters { queue, letters });
        }
        count
    }
}

impl Log {
    fn update(&mut self, name: &str, settings: SettingsPatch) {
        let name = queue(name);
        self.run(Command::UpdateQueue {
            name,
            settings: Box::new(settings),
        });
    }

    fn send_to(&mut self, name: &str, messages: Vec<NewMessage>) {
        let (name, mandatory) = (exchange(name), false);
        let target = Target::Exchange { name, mandatory };
        self.run(Command::Publish(Publish { target, messages }));
    }

    fn reject_all(&mut self, name: &str, is_reversed: bool) {
        let mut leases = Vec::from_iter(std::iter::from_fn(|| self.get(name)));
        if is_reversed {
            leases.reverse();
        }
        self.settle(
            &leases,
            &Verdict::DeadLetter {
                reason: String::new(),
            },
        );
    }

    fn ids_in(&mut self, name: &str) -> Vec<MessageId> {
        std::iter::from_fn(|| self.get(name))
            .map(|it| it.message)
            .collect()
    }

    pub(crate) fn pass(&mut self, ms: u64) {
        self.now += ms;
        self.run(Command::Tick);
    }

    fn declare_delaying(&mut self) {
        let settings = ExchangeSettingsPatch {
            declared_arguments: Some(r#"{"x-delayed-type":"direct"}"#.to_owned()),
            ..ExchangeSettingsPatch::default()
        };
        self.run(declare_exchange("later", settings));
    }
}

fn to_out() -> SettingsPatch {
    patch!(dead_letter_exchange: Some(exchange("out")))
}

fn by_header(to: &str, name: &str, value: &str) -> Command {
    let headers = BTreeMap::from([(name.to_owned(), Some(value.to_owned()))]);
    Command::Bind(Binding {
        headers: Some(HeaderMatch { any: false, headers }),
        ..binding("out", to, "")
    })
}

fn delayed(key: &str, ms: u64) -> NewMessage {
    NewMessage {
        delay: Millis(ms),
        ..message(key, 0)
    }
}

#[test]
fn a_message_without_a_key_comes_back_from_a_retry_queue_from_version_7_on() {
    for (version, has_history, rounds) in [
        (MachineVersion(6), true, 0),
        (MachineVersion::NEWEST, true, 3),
        (MachineVersion::NEWEST, false, 3),
    ] {
        let Stored { mut log, .. } = Stored::new(version, ExchangeKind::Direct, &patch!());
        log.run(Command::Bind(binding("out", "a", "a")));
        log.update(
            "a",
            patch!(dead_letter_exchange: Some(exchange("in")), dead_letter_history: has_history),
        );
        log.update("work", to_out());
        log.publish("a", &[0]);
        let goes_round = |_: &u32| {
            log.reject_all("a", false);
            log.reject_all("work", false);
            log.counts("a").ready == 1
        };
        assert_eq!(
            (0..3).take_while(goes_round).count(),
            rounds,
            "{version}, {has_history}"
        );
    }
}

#[test]
fn an_expired_message_that_only_lacks_a_key_is_not_dropped_as_a_cycle() {
    for (key, dead) in [("work", 0), ("", 1)] {
        let settings = SettingsPatch {
            message_ttl: Some(Millis(100)),
            ..to_out()
        };
        let Stored { mut log, .. } = Stored::new(MachineVersion::NEWEST, ExchangeKind::Direct, &settings);
        log.run(Command::Bind(binding("out", "work", "work")));
        log.run(Command::Publish(Publish::to_queue(
            queue("work"),
            vec![message(key, 0)],
        )));
        log.pass(200);
        let counts = log.counts("work");
        assert_eq!((counts.ready, counts.dead), (0, dead), "key {key:?}");
    }
}

#[test]
fn a_batch_of_unread_letters_has_room_for_their_annotations_as_text() {
    let mut stored = Stored::new(MachineVersion::NEWEST, ExchangeKind::Headers, &to_out());
    stored.log.run(by_header("a", "kind", "paid"));
    stored.publish(&[""; 100], &[("kind", "paid")]);
    let leases = Vec::from_iter(std::iter::from_fn(|| stored.log.get("work")));
    let trace = annotations(&[("x-trace", &"x".repeat(16_000))]);
    stored.log.settle(&leases, &Verdict::Annotate(trace));
    let reason = String::new();
    stored.log.settle(&leases, &Verdict::DeadLetter { reason });

    let (_, first) = stored.log.broker.unread_letters(None).unwrap();
    assert_eq!(first.len(), 9);
    assert_eq!(stored.read(), 100);
    assert_eq!(stored.log.ids_in("a").len(), 100);
}

#[test]
fn messages_from_before_the_exchange_or_the_upgrade_are_routed_by_their_keys_in_the_order_of_their_deaths() {
    for (version, first) in [
        (MachineVersion::NEWEST, patch!()),
        (MachineVersion(3), patch!()),
        (MachineVersion(3), to_out()),
    ] {
        let mut stored = Stored::new(version, ExchangeKind::Direct, &first);
        stored.log.run(Command::Bind(binding("out", "a", "paid")));
        let mut ids = stored.publish(&["paid", "paid", "other"], &[]);
        stored.log.run(Command::Upgrade {
            to: MachineVersion::NEWEST,
        });
        stored.log.update("work", to_out());
        ids.pop();
        ids.extend(stored.publish(&["paid"], &[]));

        // The newest has its key and dies first. The others wait.
        stored.log.reject_all("work", true);
        assert_eq!((stored.log.counts("a").ready, stored.read()), (1, 3));
        ids.reverse();
        assert_eq!(stored.log.ids_in("a"), ids);
        let work = stored.log.counts("work");
        assert_eq!((work.dead_letter_backlog, work.dropped), (1, 0));
    }
}

#[test]
fn a_dead_letter_with_its_fields_waits_behind_one_without() {
    let mut stored = Stored::new(MachineVersion::NEWEST, ExchangeKind::Direct, &patch!());
    stored.log.run(Command::Bind(binding("out", "a", "key")));
    let old = stored.publish(&["key"], &[]);
    stored.log.update("work", to_out());
    let new = stored.publish(&["key"], &[]);
    stored.log.reject_all("work", false);
    stored.read();
    assert_eq!(stored.log.ids_in("a"), [old, new].concat());
}

#[test]
fn a_header_is_read_only_if_its_binding_came_after_the_message() {
    let (mut stored, long) = (
        Stored::new(MachineVersion::NEWEST, ExchangeKind::Headers, &to_out()),
        "x".repeat(9_000),
    );
    stored.log.run(by_header("a", "zone", "eu"));
    let headers = [("zone", "eu"), ("text", &long)];
    stored.publish(&[""], &headers);
    stored.log.reject_all("work", false);
    assert_eq!((stored.read(), stored.log.counts("a").ready), (0, 1));

    stored.publish(&[""], &headers);
    stored.log.run(by_header("b", "text", &long));
    stored.log.reject_all("work", false);
    assert_eq!(stored.read(), 1);
    assert_eq!(
        [stored.log.counts("a").ready, stored.log.counts("b").ready],
        [2, 1]
    );
}

#[test]
fn a_queue_keeps_a_limited_number_of_different_keys() {
    let work = SettingsPatch {
        message_ttl: Some(Millis(10)),
        ..to_out()
    };
    let mut stored = Stored::new(MachineVersion::NEWEST, ExchangeKind::Topic, &work);
    stored.log.run(Command::Bind(binding("out", "a", "order.*")));
    let keys = Vec::from_iter((0..2 * DISTINCT_FIELDS_MAX + 7).map(|number| format!("order.{number}")));
    stored.publish(&Vec::from_iter(keys.iter().map(String::as_str)), &[]);
    stored.log.pass(10);
    assert_eq!(
        (stored.read(), stored.log.counts("a").ready),
        (7, keys.len() as u64)
    );
}

#[test]
fn a_backlog_without_keys_is_read_once_and_kept_until_it_has_a_route() {
    let mut stored = Stored::new(MachineVersion(3), ExchangeKind::Direct, &patch!());
    stored.publish(&["key"; 3], &[]);
    stored.log.update("work", to_out());
    stored.log.run(Command::Bind(binding("out", "b", "other")));
    stored.log.reject_all("work", false);
    stored.log.run(Command::Upgrade {
        to: MachineVersion::NEWEST,
    });
    for read in [3, 0, 0] {
        stored.log.pass(1_000);
        assert_eq!((stored.read(), stored.log.counts("work").dead), (read, 3));
    }
    stored.log.run(Command::Bind(binding("out", "a", "key")));
    stored.log.pass(1_000);
    assert_eq!(stored.log.counts("a").ready, 3);
}

#[test]
fn waiting_dead_letters_outlive_their_queue_however_it_ends() {
    let delete = Command::DeleteQueueIgnoringLeases {
        name: queue("own"),
        if_empty: false,
        if_unused: false,
    };
    let (session, epoch) = (SESSION, 1);
    let cancel = Command::CancelConsumer {
        session,
        consumer: ConsumerId(1),
    };
    for (lifetime, end) in [
        (
            patch!(owner: Some(SESSION)),
            Command::AbortSession { session, epoch },
        ),
        (patch!(auto_delete: true), cancel.clone()),
        (patch!(idle_ttl: Millis(10), dead_letter_history: true), cancel),
        (patch!(), delete),
    ] {
        let mut stored = Stored::new(MachineVersion::NEWEST, ExchangeKind::Direct, &patch!());
        stored.log.declare("own", lifetime);
        stored
            .log
            .update("a", patch!(length_max: 1, overflow: Overflow::Reject));
        for (from, to) in [("in", "own"), ("out", "a")] {
            stored.log.run(Command::Bind(binding(from, to, "key")));
        }
        let ids = stored.publish(&["key", "key", "unroutable"], &[]);
        stored.log.update("own", to_out());
        stored.log.reject_all("own", false);
        stored.publish(&["key"; 2], &[]);
        stored.log.run(subscribe(ConsumerId(1), "own", 1, false));
        stored.log.run(end);
        stored.log.pass(10);
        stored.log.run(attach());
        assert_eq!(stored.log.broker.counts(&queue("own")), None);
        stored.log.declare("own", patch!());

        assert_eq!(stored.read(), 3);
        for id in &ids[..2] {
            let letter = stored.log.get("a").unwrap();
            assert_eq!(
                (letter.message, &letter.dead_letter.as_ref().unwrap().origin),
                (*id, &queue("own"))
            );
            stored.log.settle(&[letter], &Verdict::Ack);
            stored.log.pass(1_000);
        }
        assert_eq!(
            stored.log.broker.probes(None).count(),
            5,
            "the unroutable one waits"
        );
        stored.log.pass(ROUTE_WAIT.0);
        stored.log.pass(1_000);
        assert_eq!(stored.log.broker.probes(None).count(), 4, "work, a, b and own");
    }
}

#[test]
fn a_few_ended_queues_keep_dead_letters_for_a_missing_target() {
    for (version, quota, kept) in [
        (MachineVersion::NEWEST, None, ROUTE_WAITERS_MAX),
        (MachineVersion::NEWEST, Some(100), 10),
        (MachineVersion::FLOOR, None, 0),
    ] {
        let mut log = Log::at(version);
        let quota = Quota {
            queues: quota,
            ..Quota::default()
        };
        let owner = QuotaOwner::Vhost(VhostName::default());
        log.run(Command::ChangeAccess(AccessChange::SetQuota(owner, quota).into()));
        for _ in 0..=ROUTE_WAITERS_MAX {
            log.declare(
                "own",
                patch!(dead_letter_queue: Some(queue("late")), idle_ttl: Millis(10)),
            );
            log.publish("own", &[0]);
            log.reject_all("own", false);
            log.pass(1_000);
        }
        log.pass(1_000);
        log.declare("late", patch!());
        log.pass(1_000);
        log.pass(1);
        assert_eq!(log.counts("late").ready, kept);
        assert_eq!(log.broker.probes(None).count(), 1);
    }
}

#[test]
fn a_dead_letter_that_cannot_be_decoded_stays_and_holds_up_no_other() {
    let mut stored = Stored::new(MachineVersion::NEWEST, ExchangeKind::Direct, &patch!());
    stored.log.run(Command::Bind(binding("out", "a", "key")));
    let ids = stored.publish(&["key"; 2], &[]);
    stored.contents.remove(&ids[0]);
    stored.log.update("work", to_out());
    stored.log.reject_all("work", false);
    stored.read();
    let work = stored.log.counts("work");
    assert_eq!((work.dead, work.dead_letter_backlog, work.dropped), (1, 0, 0));
    assert_eq!(stored.log.ids_in("a"), ids[1..]);
}

#[test]
fn a_backlog_with_more_keys_than_its_queue_keeps_is_read_again() {
    let (count, limited) = (3 * DISTINCT_FIELDS_MAX + 5, |max| patch!(length_max: max));
    let mut stored = Stored::new(
        MachineVersion::NEWEST,
        ExchangeKind::Topic,
        &patch!(message_ttl: Millis(10)),
    );
    stored.log.run(Command::Bind(binding("out", "a", "order.*")));
    (stored.log).update("a", patch!(overflow: Overflow::Reject));
    stored.log.update("a", limited(1));
    let keys = Vec::from_iter((0..=count).map(|number| format!("order.{number}")));
    stored.publish(&Vec::from_iter(keys.iter().map(String::as_str)), &[]);
    stored.log.update("work", to_out());
    stored.log.pass(10);
    assert_eq!(
        (stored.read(), stored.log.counts("work").dead),
        (count + 1, count as u64)
    );
    stored.log.update("a", limited(0));
    stored.log.pass(1_000);
    assert_eq!((stored.read(), stored.log.counts("work").dead), (5, 0));
}

/// Commands that set and lift a limit which 100 messages fill: a quota at and below their bytes, an alarm, and a quota
/// that all Raft groups together have reached.
fn copy_limits() -> [(Command, Command); 4] {
    let owner = QuotaOwner::Vhost(VhostName::default());
    let quota = |bytes| {
        let quota = Quota {
            bytes,
            ..Quota::default()
        };
        Command::ChangeAccess(Box::new(AccessChange::SetQuota(owner.clone(), quota)))
    };
    let limits = |is_alarm, bytes: &[u64]| {
        let bytes = bytes.iter().map(|max| (owner.clone(), *max)).collect();
        Command::SetCopyLimits(CopyLimits { is_alarm, bytes })
    };
    [
        (quota(Some(100)), quota(None)),
        (quota(Some(5)), quota(Some(200))),
        (limits(true, &[]), limits(false, &[])),
        (limits(false, &[0]), limits(false, &[200])),
    ]
}

/// Queue `work` has 100 messages, and key `two` leads from its dead-letter exchange to these queues.
fn fan_out(targets: [&str; 2]) -> Log {
    let mut stored = Stored::new(MachineVersion::NEWEST, ExchangeKind::Direct, &to_out());
    for to in targets {
        stored.log.run(Command::Bind(binding("out", to, "two")));
    }
    stored.log.run(Command::Bind(binding("out", "a", "one")));
    stored.publish(&["two"; 99], &[]);
    stored.publish(&["one"], &[]);
    stored.log
}

#[test]
fn copies_wait_at_a_quota_or_an_alarm_and_a_single_dead_letter_does_not() {
    for (hold, lift) in copy_limits() {
        let mut log = fan_out(["a", "b"]);
        log.run(hold);
        log.reject_all("work", false);
        log.pass(1_000);
        assert_eq!([log.counts("a").ready, log.counts("b").ready], [2, 1]);
        log.run(lift);
        log.pass(1_000);
        assert_eq!([log.counts("a").ready, log.counts("b").ready], [100, 99]);
    }
}

#[test]
fn a_backlog_that_fills_a_limit_drains_ever_faster_as_its_copies_are_consumed() {
    for (hold, _) in copy_limits() {
        let mut log = fan_out(["a", "b"]);
        log.run(hold);
        log.reject_all("work", false);
        for _ in 0..7 {
            for name in ["a", "b"] {
                let leases = Vec::from_iter(std::iter::from_fn(|| log.get(name)));
                log.settle(&leases, &Verdict::Ack);
            }
            log.pass(1_000);
        }
        assert_eq!(log.counts("work").dead, 0);
    }
}

#[test]
fn a_cycle_passes_a_limit_by_the_copies_of_one_dead_letter() {
    for (hold, _) in copy_limits() {
        let mut log = fan_out(["work", "b"]);
        log.update("b", to_out());
        log.run(hold);
        for name in ["work", "b"].repeat(5) {
            log.reject_all(name, false);
            log.pass(1_000);
        }
        let bytes = ["work", "a", "b"]
            .map(|name| log.counts(name))
            .map(|it| it.ready + it.dead);
        assert_eq!(bytes.iter().sum::<u64>(), 101);
    }
}

#[test]
fn a_dead_letter_whose_route_takes_too_many_steps_waits() {
    let mut stored = Stored::new(MachineVersion::NEWEST, ExchangeKind::Topic, &to_out());
    stored.publish(&[&["w"; 128].join(".")], &[]);
    // Each of these patterns has about a hundred nodes of its own, and each node compares every word.
    let pattern = |number: u32| {
        let first = (0..10).map(|bit| if number >> bit & 1 == 0 { "w" } else { "*" });
        binding("out", "a", &Vec::from_iter(first.chain(["#"; 100])).join("."))
    };
    let log = &mut stored.log;
    for number in 0..700 {
        crate::support::apply(&mut log.broker, log.now, Command::Bind(pattern(number)));
    }
    log.reject_all("work", false);
    assert_eq!([log.counts("work").dead, log.counts("a").ready], [1, 0]);
    for number in 1..700 {
        crate::support::apply(&mut log.broker, log.now, Command::Unbind(pattern(number)));
    }
    log.pass(1_000);
    assert_eq!(log.counts("a").ready, 1);
}

#[test]
fn a_delayed_message_is_routed_when_its_delay_ends() {
    for version in [MachineVersion(3), MachineVersion::NEWEST] {
        let mut log = Log::at(version);
        log.declare_delaying();
        log.run(Command::Upgrade {
            to: MachineVersion::NEWEST,
        });
        let mortal = NewMessage {
            ttl: Millis(50),
            ..delayed("job", 200)
        };
        log.send_to("later", vec![mortal, delayed("job", 100), delayed("none", 100)]);
        let index = log.broker.index();
        log.declare("jobs", patch!());
        log.run(Command::Bind(binding("later", "jobs", "job")));
        log.pass(99);
        assert_eq!(
            [log.counts(DELAY_QUEUE).delayed, log.counts("jobs").published],
            [3, 0]
        );

        log.pass(101);
        let first = log.get("jobs").unwrap();
        assert_eq!(
            (first.message, first.dead_letter),
            (MessageId { index, number: 1 }, None)
        );
        assert_eq!(
            [log.counts("jobs").ready, log.counts(DELAY_QUEUE).dropped],
            [1, 1]
        );
        log.pass(50);
        assert_eq!(log.counts("jobs").expired, 1);
    }
}

#[test]
fn delayed_messages_outlive_their_exchange_and_its_queue_does_not_outlive_them() {
    let mut log = Log::new();
    let delete = || Command::DeleteExchange {
        name: exchange("later"),
        if_unused: false,
    };
    log.declare("jobs", patch!());
    log.declare_delaying();
    log.send_to("later", vec![delayed("job", 100), delayed("job", 200)]);
    log.run(delete());
    log.pass(50);
    log.declare_delaying();
    log.run(Command::Bind(binding("later", "jobs", "job")));
    log.pass(50);
    assert_eq!(log.counts("jobs").ready, 1);

    log.run(delete());
    log.pass(100);
    assert_eq!(log.counts(DELAY_QUEUE).dead_letter_backlog, 1);
    log.declare_delaying();
    log.run(Command::Bind(binding("later", "jobs", "job")));
    log.pass(1_000);
    assert_eq!(log.counts("jobs").ready, 2);

    log.run(delete());
    log.pass(1);
    log.pass(1);
    assert_eq!(log.broker.counts(&queue(DELAY_QUEUE)), None);
}

#[test]
fn a_queue_drops_the_duplicates_among_delayed_messages() {
    let mut log = Log::new();
    log.declare_delaying();
    for name in ["a", "b"] {
        log.declare(name, patch!());
        log.run(Command::Bind(binding("later", name, name)));
    }
    let with_id = |key| {
        let mut message = delayed(key, 10);
        "same".clone_into(&mut message.routing_fields.as_mut().unwrap().dedup_id);
        message
    };
    log.send_to("later", ["a", "a", "b"].map(with_id).into());
    log.pass(10);
    assert_eq!([log.counts("a").ready, log.counts("b").ready], [1, 1]);
}
