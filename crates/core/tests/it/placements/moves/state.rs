//! What a move carries besides messages, between any numbers of partitions.

use std::assert_matches;

use quorate_core::QueueCounts;
use quorate_core::limits::MOVED_CONSUMERS_WAIT;
use quorate_core::rate_limit::Rate;
use quorate_core::stream::Start;

use super::*;
use crate::log::{annotations, link_credit};
use crate::placements::create;

/// No run publishes more dedup ids, so a window loses one only if it holds another twice.
const DEDUP_IDS_MAX: u32 = 16;

impl Cluster {
    /// Adds the placement `two`.
    fn with_two_partitions(mut self) -> Self {
        self.root().run(create("two", 2));
        for id in [ShardId(5), ShardId(6)] {
            self.root().settle_shard(id);
            let shard = self.root().shard(id);
            self.groups.insert(id, shard);
        }
        self
    }

    /// The counts of `jobs`, and those of the exchange `x` in all groups.
    fn counters(&mut self) -> (QueueCounts, [u64; 3]) {
        let mut counts = QueueCounts::default();
        for group in self.groups_of("jobs") {
            counts.add(&self.group(group).counts("jobs"));
        }
        let exchanges = self
            .groups
            .values()
            .filter_map(|log| log.broker.exchange(&exchange("x")));
        let of_exchange = exchanges.fold([0; 3], |[received, unroutable, duplicates], view| {
            [
                received + view.received,
                unroutable + view.unroutable,
                duplicates + view.duplicates,
            ]
        });
        (counts, of_exchange)
    }

    /// A copy of the partition of a dedup id, in which a test can publish without changing the cluster.
    fn partition_of(&mut self, dedup_id: &str) -> (ShardId, Log) {
        let placement = self.root().broker.placement_of_queue(&queue("jobs"));
        let shard = placement.map_or(ROOT, |placement| placement.shard_of_key(dedup_id.as_bytes()));
        let log = self.group(shard);
        let (broker, now, contents) = (support::restored(&log.broker), log.now, BTreeMap::new());
        (
            shard,
            Log {
                broker,
                now,
                contents,
            },
        )
    }
}

fn through_exchange(message: NewMessage) -> Command {
    let (name, mandatory) = (exchange("x"), false);
    let (target, messages) = (Target::Exchange { name, mandatory }, vec![message]);
    Command::Publish(Publish { target, messages })
}

fn dedup_exchange() -> Command {
    let settings = ExchangeSettingsPatch {
        dedup_window: Some(Millis(300_000)),
        dedup_count_max: Some(DEDUP_IDS_MAX),
        ..ExchangeSettingsPatch::default()
    };
    declare_exchange("x", settings)
}

/// Whether the queue, and whether the exchange, takes the id for a duplicate.
fn knows(mut log: Log, dedup_id: &str) -> [bool; 2] {
    let duplicates = |log: &Log| {
        [
            log.counts("jobs").duplicates,
            log.broker.exchange(&exchange("x")).unwrap().duplicates,
        ]
    };
    let before = duplicates(&log);
    let to_queue = Command::Publish(Publish::to_queue(queue("jobs"), vec![keyed("", dedup_id)]));
    for command in [to_queue, through_exchange(keyed("", dedup_id))] {
        support::apply(&mut log.broker, log.now, command);
    }
    [0, 1].map(|place| duplicates(&log)[place] > before[place])
}

#[test]
fn random_moves_carry_messages_counters_and_dedup_ids_exactly_once() {
    let mut between_partitions = 0;
    for seed in 0..8 {
        eprintln!("seed {seed}");
        let mut random = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
        let mut cluster = Cluster::new().with_two_partitions();
        let settings =
            patch!(dedup_count_max: DEDUP_IDS_MAX, keep_acked: Millis(300_000), keep_bytes: 1 << 20);
        let missing_target = (seed % 2 == 0).then(|| Some(queue("missing")));
        cluster.root().declare(
            "jobs",
            SettingsPatch {
                dead_letter_queue: missing_target,
                ..settings
            },
        );
        cluster.root().run(dedup_exchange());
        cluster.root().run(Command::Bind(binding("x", "jobs", "")));
        let (mut dedup_ids, mut held) = (Vec::<String>::new(), Vec::<Leased>::new());
        for step in 0..70 {
            match random.random_range(0..10) {
                0..=2 if dedup_ids.len() < DEDUP_IDS_MAX as usize => {
                    let (dedup_id, delay) = (step.to_string(), Millis(random.random_range(0..2) * 700));
                    let (shard, _) = cluster.partition_of(&dedup_id);
                    for _ in 0..random.random_range(1..3) {
                        cluster.group(shard).run(through_exchange(NewMessage {
                            delay,
                            ..keyed("", &dedup_id)
                        }));
                    }
                    dedup_ids.push(dedup_id);
                }
                0..=2 => drop(cluster.publish("jobs", keyed(&step.to_string(), ""))),
                3..=4 => held.extend(cluster.get("jobs")),
                5..=6 if !held.is_empty() => {
                    let verdicts = [
                        Verdict::Ack,
                        Verdict::Release,
                        Verdict::DeadLetter {
                            reason: String::new(),
                        },
                    ];
                    cluster.settle(&held.remove(0), verdicts[random.random_range(0..3)].clone());
                }
                7 => cluster.pass(300),
                _ => {
                    let to = ["root", "one", "two", "three"][random.random_range(0..4)];
                    let (from, before) = (
                        cluster.groups_of("jobs"),
                        (cluster.messages("jobs"), cluster.counters()),
                    );
                    cluster.root().run(begin("jobs", to));
                    let Some(id) = cluster
                        .root()
                        .broker
                        .moves()
                        .current
                        .as_ref()
                        .map(|running| running.id)
                    else {
                        continue;
                    };
                    let switch = (0..random.random_range(1..3)).map(|_| cluster.copy(id)).last();
                    match random.random_bool(0.8) {
                        true => cluster.step(switch.unwrap()),
                        false => cluster.cancel(id),
                    }
                    assert_eq!(
                        (cluster.messages("jobs"), cluster.counters()),
                        before,
                        "step {step}"
                    );
                    for dedup_id in &dedup_ids {
                        let (_, partition) = cluster.partition_of(dedup_id);
                        assert_eq!(
                            knows(partition, dedup_id),
                            [true; 2],
                            "id {dedup_id} at step {step}"
                        );
                    }
                    let to = cluster.groups_of("jobs");
                    between_partitions += usize::from(from != to && from.len() > 1 && to.len() > 1);
                }
            }
        }
    }
    assert!(
        between_partitions >= 3,
        "{between_partitions} moves between partitioned placements"
    );
}

#[test]
fn an_exchange_without_queues_keeps_its_dedup_ids() {
    let mut cluster = Cluster::new();
    cluster.root().declare("jobs", patch!());
    cluster.root().run(dedup_exchange());
    cluster.root().run(Command::Bind(binding("x", "jobs", "")));
    cluster.root().run(through_exchange(keyed("", "order-1")));
    cluster.root().run(delete("jobs"));
    for to in ["one", "root"] {
        cluster.move_exchange(to);
        cluster.end_in_root(true);
        cluster.follow();
    }
    cluster.root().declare("jobs", patch!());
    cluster.root().run(Command::Bind(binding("x", "jobs", "")));
    assert_eq!(knows(cluster.partition_of("order-1").1, "order-1"), [false, true]);
}

#[test]
fn an_exchange_without_queues_keeps_its_counts() {
    let mut cluster = Cluster::new();
    cluster.root().declare("jobs", patch!());
    cluster.root().run(declare_exchange("x", placed_exchange("one")));
    cluster.follow();
    cluster.group(ONE).run(through_exchange(NewMessage::default()));
    for to in ["three", "root"] {
        cluster.move_exchange(to);
        cluster.end_in_root(true);
        cluster.follow();
        assert_eq!(cluster.counters().1, [1, 1, 0], "in {to}");
    }
}

#[test]
fn a_bind_waits_for_a_move_that_has_only_exchanges() {
    let mut cluster = Cluster::new();
    cluster.root().declare("jobs", placed("one", patch!()));
    cluster.root().run(declare_exchange("x", placed_exchange("one")));
    cluster.move_exchange("three");
    let outcome = cluster.root().outcome(Command::Bind(binding("x", "jobs", "")));
    assert_matches!(outcome, Err(Rejection::Moving(_)));
}

#[test]
fn groups_keep_their_turns() {
    let order_of_deliveries = |moves: bool| {
        let mut cluster = with_jobs(patch!());
        let groups = ["a", "b", "c"].iter().cycle().take(9);
        let sent = BTreeMap::from_iter(
            groups.map(|group| (cluster.publish("jobs", keyed(group, "")).0.to_string(), *group)),
        );
        let mut order = Vec::new();
        for to in ["one", "root", "one", "root", "one"] {
            let leased = cluster.get("jobs").unwrap();
            cluster.settle(&leased, Verdict::Ack);
            order.push(sent[&leased.message.to_string()]);
            if moves {
                cluster.move_to("jobs", to);
            }
        }
        order
    };
    assert_eq!(order_of_deliveries(true), order_of_deliveries(false));
}

#[test]
fn a_message_that_breaks_connections_stays_isolated() {
    let mut cluster = with_jobs(patch!(deliveries_max: 2));
    cluster.publish("jobs", NewMessage::default());
    cluster.root().run(subscribe(ConsumerId(1), "jobs", 5, false));
    (cluster.root()).end_session(|session, epoch| Command::AbortSession { session, epoch });
    cluster.publish("jobs", NewMessage::default());
    for to in ["three", "one", "root"] {
        cluster.move_to("jobs", to);
    }
    cluster.root().run(attach());
    cluster.root().run(subscribe(ConsumerId(1), "jobs", 5, false));
    let counts = cluster.root().counts("jobs");
    assert_eq!(
        (counts.leased, counts.ready),
        (1, 1),
        "a suspect is delivered alone"
    );
}

#[test]
fn a_redrive_can_be_undone_after_a_move() {
    let mut cluster = with_jobs(patch!());
    let (id, _) = cluster.publish("jobs", NewMessage::default());
    let (leased, reason) = (cluster.get("jobs").unwrap(), "broken".to_owned());
    cluster.settle(&leased, Verdict::DeadLetter { reason });
    let operate = |name, message, operation| Command::Operate {
        queue: queue(name),
        messages: vec![Selector::Message(message)],
        operation,
    };
    let (to, continues) = (None, None);
    (cluster.root()).run(operate("failed", id, Operation::Redrive { to, continues }));
    let redrive = cluster.root().broker.index();
    cluster.move_to("jobs", "one");
    let target = cluster.group(ONE);
    target.run(operate(
        "jobs",
        id.seen_from(ONE),
        Operation::UndoRedrive { redrive },
    ));
    assert_eq!(
        (target.counts("jobs").ready, target.counts("failed").ready),
        (0, 1)
    );
}

#[test]
fn a_move_gives_no_new_burst() {
    let hourly = Some(Rate {
        count: 3,
        per: Millis(3_600_000),
    });
    let of_queue = patch!(rate_limit: hourly, rate_burst: 6);
    let of_group = patch!(group_rate_limit: hourly, group_rate_burst: 6);
    for (settings, groups) in [
        (of_queue, &["a", "b", "c", "d", "e", "f", "g", "h"][..]),
        (of_group, &["a"]),
    ] {
        let mut cluster = with_jobs(settings);
        let take = |cluster: &mut Cluster, count_max| {
            let ack = |_: &usize| {
                cluster
                    .get("jobs")
                    .map(|leased| cluster.settle(&leased, Verdict::Ack))
                    .is_some()
            };
            (0..count_max).take_while(ack).count()
        };
        for group in groups.iter().cycle().take(3) {
            cluster.publish("jobs", keyed(group, ""));
        }
        assert_eq!(take(&mut cluster, 9), 3);
        for to in ["three", "one", "three", "root"] {
            cluster.move_to("jobs", to);
        }
        for group in groups.iter().cycle().take(9) {
            cluster.publish("jobs", keyed(group, ""));
        }
        assert_eq!(take(&mut cluster, 9), 3);
    }
}

/// Three consumers, of which the first has let its lease expire. So the second is active, and the third comes next.
fn with_displaced_consumer(in_group: ShardId) -> Cluster {
    let mut cluster = Cluster::new();
    let placement = if in_group == ROOT { "root" } else { "one" };
    cluster
        .root()
        .declare("jobs", placed(placement, patch!(single_active_consumer: true)));
    cluster.follow();
    cluster.group(in_group).run(attach());
    for id in 1..=3 {
        cluster.root().run(consume(id));
        cluster.group(in_group).run(consume(id));
    }
    cluster.publish("jobs", NewMessage::default());
    cluster.pass(1_000);
    assert_eq!(active(cluster.group(in_group)).as_deref(), Some("2"));
    cluster
}

fn consume(id: u32) -> Command {
    Command::Consume {
        session: SESSION,
        consumer: ConsumerId(id),
        queue: queue("jobs"),
        credit: 5,
        lease: Some(Millis(if id == 1 { 1_000 } else { 60_000 })),
        name: id.to_string(),
        priority: 0,
    }
}

fn cancel_consumer(id: u32) -> Command {
    let (session, consumer) = (SESSION, ConsumerId(id));
    Command::CancelConsumer { session, consumer }
}

fn active(log: &Log) -> Option<String> {
    log.broker.queue(&queue("jobs")).unwrap().active_consumer
}

#[test]
fn consumers_keep_their_order_and_their_timeouts_in_whatever_order_they_arrive() {
    for (from, to, target) in [(ROOT, "one", ONE), (ONE, "root", ROOT)] {
        let mut cluster = with_displaced_consumer(from);
        cluster.move_to("jobs", to);
        let target = cluster.group(target);
        target.run(attach());
        for id in [1, 3] {
            target.run(consume(id));
            assert_ne!(active(target), Some(id.to_string()));
        }
        for delivery in target.run(consume(2)).into_iter().chain(
            target
                .broker
                .outstanding(SESSION)
                .into_iter()
                .map(|(_, leased)| leased),
        ) {
            target.outcome(settle(&delivery, Verdict::Ack)).unwrap();
        }
        for (leaving, next) in [(2, "3"), (3, "1")] {
            assert_eq!(active(target), Some(leaving.to_string()));
            target.run(cancel_consumer(leaving));
            assert_eq!(active(target).as_deref(), Some(next));
        }
        target.publish("jobs", &[0; 4]);
        assert_eq!(
            target.counts("jobs").leased,
            1,
            "a timed-out consumer holds one message"
        );
    }
}

#[test]
fn a_standby_takes_over_if_the_active_consumer_does_not_arrive() {
    let mut cluster = with_displaced_consumer(ROOT);
    cluster.move_to("jobs", "one");
    cluster.group(ONE).run(attach());
    cluster.group(ONE).run(consume(3));
    assert_eq!(active(cluster.group(ONE)), None);
    cluster.pass(MOVED_CONSUMERS_WAIT.0);
    assert_eq!(active(cluster.group(ONE)).as_deref(), Some("3"));
}

#[test]
fn a_paused_queue_stays_paused() {
    let mut cluster = with_jobs(patch!());
    cluster.publish("jobs", NewMessage::default());
    let (name, paused) = (queue("jobs"), true);
    cluster.root().run(Command::PauseQueue { name, paused });
    for to in ["three", "one", "root"] {
        cluster.move_to("jobs", to);
        assert!(cluster.get("jobs").is_none());
    }
}

#[test]
fn annotations_stay_with_a_leased_message_and_with_a_dead_letter_in_a_stream() {
    let mut cluster = Cluster::new();
    cluster.root().declare("failed", crate::streams::stream(patch!()));
    cluster
        .root()
        .declare("jobs", patch!(dead_letter_queue: Some(queue("failed"))));
    cluster.publish("jobs", NewMessage::default());
    let (leased, expected) = (cluster.get("jobs").unwrap(), annotations(&[("a", "1")]));
    cluster.settle(&leased, Verdict::Annotate(expected.clone()));
    for (to, group) in [("one", ONE), ("root", ROOT)] {
        cluster.move_to("jobs", to);
        let details = cluster.group(group).broker.lease_details(leased.token);
        assert_eq!(details.unwrap().annotations, expected, "in {to}");
    }
    cluster.settle(
        &leased,
        Verdict::DeadLetter {
            reason: String::new(),
        },
    );
    cluster.move_to("jobs", "one");
    let mut kept = cluster.group(ONE).read_from(ONE, "failed", Start::First);
    assert_eq!(kept.remove(0).details.letter.unwrap().annotations, expected);
}

#[test]
fn link_credit_ends_with_a_move_and_moved_leases_use_none() {
    let reply = |unreported, is_empty| Ok(Reply::LinkCredit { unreported, is_empty });
    let (mut cluster, link) = (with_jobs(patch!()), ConsumerId(1));
    cluster.root().run(subscribe(link, "jobs", 0, false));
    cluster.publish("jobs", NewMessage::default());
    assert_eq!(cluster.root().outcome(link_credit(link, 0, 3)), reply(1, true));

    let id = cluster.begin("jobs", "one");
    assert_eq!(cluster.root().outcome(link_credit(link, 0, 3)), reply(1, false));
    let switch = cluster.copy(id);
    cluster.step(switch);
    assert_eq!(cluster.root().outcome(link_credit(link, 0, 3)), reply(0, false));

    cluster.group(ONE).run(attach());
    cluster.group(ONE).run(subscribe(link, "jobs", 0, false));
    assert_eq!(
        cluster.group(ONE).outcome(link_credit(link, 0, 1)),
        reply(0, true)
    );
    cluster.group(ONE).publish("jobs", &[0; 3]);
    let held = cluster.group(ONE).broker.outstanding(SESSION);
    let passed = held[1].1.token.grant;
    assert_eq!(
        cluster.group(ONE).outcome(link_credit(link, passed - 1, 1)),
        reply(1, false)
    );
    assert_eq!(
        cluster.group(ONE).outcome(link_credit(link, passed, 0)),
        reply(0, false)
    );

    cluster.move_to("jobs", "root");
    assert_eq!(
        cluster.root().counts("jobs").ready,
        2,
        "the root's old credit is not used"
    );
    assert_eq!(cluster.root().outcome(link_credit(link, 0, 3)), reply(2, true));
}
