//! Random logs with streams and histories. After each entry, every read must return what the [model] has, with the contents that a
//! node would still store. A broker that is restored after each entry must stay equal to one that never is.
//!
//! The exchange `all` leads to both streams and to the queue `audit`, so they share contents. It also takes the dead letters of `jobs`.

mod model;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::RngExt as _;
use proptest::test_runner::{RngAlgorithm, TestRng};
use quorate_core::command::{
    Command, ExchangeSettingsPatch, Operation, Publish, PurgeStates, Request, Selector, SettingsPatch,
    Settlement, Target, Verdict,
};
use quorate_core::effect::{Effect, Leased};
use quorate_core::event::Change;
use quorate_core::ids::{MessageId, Millis, NodeId, ShardId, Timestamp};
use quorate_core::outcome::{RemovalReason, Reply};
use quorate_core::stream::{Extent, Pack, Start};
use quorate_core::{Applied, MachineVersion, Meta, StateMachine};

use self::model::{Message, Model};
use crate::log::{Log, binding, declare_exchange, exchange, message, patch, queue};
use crate::queue_rules::policies::policy;
use crate::streams::{RECOVERED_AT, stream, trim};
use crate::support;

const SEEDS: u8 = 12;
const STEPS: usize = 300;
/// The same of release 0.6.0.
const HASHES_OF_VERSION_6: u128 = 204_927_982_602_966_360_091_102_302_795_642_070_344;
/// The routing key of all messages and bindings.
const KEY: &str = "key";
const ROOT: ShardId = ShardId::ROOT;
const STREAMS: [&str; 2] = ["s", "t"];
const QUEUES: [&str; 2] = ["jobs", "audit"];
const ALL: [&str; 4] = ["s", "t", "jobs", "audit"];

#[test]
fn streams_and_histories_hold_what_the_model_holds() {
    let mut seen = BTreeMap::new();
    for seed in 0..SEEDS {
        eprintln!("seed {seed}");
        let mut run = RandomLog::new(seed, MachineVersion::NEWEST, &mut seen);
        (0..STEPS).for_each(|_| run.step());
        run.delete_all();
    }
    let wanted = [
        "block",
        "full block",
        "stale block",
        "history",
        "dead letter",
        "duplicate",
        "trim",
        "recovery",
    ];
    for name in wanted.into_iter().chain(["Dropped", "Expired"]) {
        assert!(seen.get(name) >= Some(&5), "too few of {name}: {seen:?}");
    }
}

#[test]
fn streams_and_histories_of_machine_version_6_give_the_released_state_hashes() {
    assert_eq!(state_hashes(MachineVersion::V6), HASHES_OF_VERSION_6);
}

fn state_hashes(version: MachineVersion) -> u128 {
    let (mut seen, mut hashes) = (BTreeMap::new(), 0);
    for seed in 0..3 {
        let mut run = RandomLog::new(seed, version, &mut seen);
        (0..STEPS).for_each(|_| run.step());
        hashes ^= run.log.broker.state_hash();
    }
    hashes
}

struct RandomLog<'a> {
    random: TestRng,
    log: Log,
    never_restored: StateMachine,
    model: Model,
    held: Vec<Leased>,
    /// Blocks that were read, and are not yet proposed.
    blocks: Vec<(Pack, Bytes)>,
    /// The contents that have entered a queue, and have not been dropped.
    stored: BTreeSet<MessageId>,
    /// How often each case has occurred.
    seen: &'a mut BTreeMap<String, u64>,
}

impl<'a> RandomLog<'a> {
    fn new(seed: u8, version: MachineVersion, seen: &'a mut BTreeMap<String, u64>) -> Self {
        let mut run = Self {
            random: TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]),
            log: Log::at(version),
            never_restored: Log::at(version).broker,
            model: Model::default(),
            held: Vec::new(),
            blocks: Vec::new(),
            stored: BTreeSet::new(),
            seen,
        };
        run.apply(declare_exchange("all", ExchangeSettingsPatch::default()), &[]);
        ALL.into_iter().for_each(|name| run.declare(name));
        run
    }

    fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.random.random_range(0..of.len())].clone()
    }

    fn count(&mut self, case: &str, count: u64) {
        *self.seen.entry(case.to_owned()).or_default() += count;
    }

    fn step(&mut self) {
        let name = self.pick(&ALL);
        let command = match self.random.random_range(0..100) {
            0..=24 => return self.publish(name, false),
            25..=29 => return self.publish(name, true),
            30..=44 => Command::Lease {
                queue: queue(self.pick(&QUEUES)),
                count_max: 4,
                lease: Some(Millis(2_000)),
                wait: Millis(0),
                node: NodeId(1),
            },
            45..=57 => Command::Settle {
                settlements: self.settlements(),
            },
            58..=66 => return self.read_block(name),
            67..=74 if !self.blocks.is_empty() => {
                let (pack, block) = self
                    .blocks
                    .swap_remove(self.random.random_range(0..self.blocks.len()));
                let is_taken = self.apply(Command::Pack(pack), &[block]).outcomes[0].is_ok();
                return self.count(if is_taken { "block" } else { "stale block" }, 1);
            }
            75..=77 => return self.pack_full_blocks(),
            78..=81 => {
                let Extent {
                    first_offset,
                    next_offset,
                    ..
                } = self.log.extent(name);
                trim(
                    name,
                    self.pick(&[0, first_offset + 1, first_offset + 3, next_offset, u64::MAX]),
                )
            }
            82..=84 => Command::UpdateQueue {
                name: queue(name),
                settings: Box::new(self.limits(name)),
            },
            85..=86 => {
                let policy = policy(name, &format!("^{name}$"), self.limits(name));
                self.pick(&[
                    Command::ClearPolicy(policy.id.clone()),
                    Command::SetPolicy(policy.into()),
                ])
            }
            87 => Command::PurgeQueue {
                name: queue(name),
                states: PurgeStates::WAITING,
            },
            88 => {
                self.delete(name);
                return self.declare(name);
            }
            89 => return self.recover(),
            90..=91 => Command::Operate {
                queue: queue("jobs"),
                messages: vec![Selector::DedupId(self.pick(&["a", "b", "c"]).to_owned())],
                operation: Operation::Move { to: queue("s") },
            },
            // Time passes in entries of its own, so that a command meets the state that the model has.
            _ => {
                self.log.now += self.pick(&[1, 300, 999, 1_000, 2_500]);
                Command::Tick
            }
        };
        self.apply(command, &[]);
    }

    fn declare(&mut self, name: &str) {
        let limits = self.limits(name);
        let settings = match name {
            "jobs" => SettingsPatch {
                dead_letter_exchange: Some(Some(exchange("all"))),
                deliveries_max: Some(2),
                ..limits
            },
            "audit" => limits,
            _ => stream(limits),
        };
        let applied = self.apply(
            Command::DeclareQueue {
                name: queue(name),
                settings: Box::new(settings),
            },
            &[],
        );
        assert_eq!(applied.outcomes, [Ok(Reply::Declared { created: true })]);
        if name != "jobs" {
            self.apply(Command::Bind(binding("all", name, KEY)), &[]);
        }
    }

    fn limits(&mut self, name: &str) -> SettingsPatch {
        let (age, bytes) = (
            Millis(self.pick(&[0, 1_500, 4_000, 60_000, 60_000])),
            self.pick(&[150, 900, 400_000]),
        );
        match STREAMS.contains(&name) {
            true => patch!(max_age: age, bytes_max: self.pick(&[0, bytes])),
            false => patch!(keep_acked: age, keep_bytes: bytes),
        }
    }

    fn delete(&mut self, name: &str) {
        let removed = self
            .log
            .broker
            .queue_named(&queue(name))
            .map(|id| &self.model.streams[&id].removed);
        for (reason, count) in removed.cloned().unwrap() {
            self.count(&format!("{reason:?}"), count);
        }
        let (name, if_empty, if_unused) = (queue(name), false, false);
        self.apply(
            Command::DeleteQueue {
                name,
                if_empty,
                if_unused,
            },
            &[],
        );
    }

    fn delete_all(&mut self) {
        ALL.into_iter().for_each(|name| self.delete(name));
        assert_eq!(
            self.stored,
            BTreeSet::new(),
            "I13: these contents are never dropped"
        );
    }

    fn publish(&mut self, name: &str, is_transaction: bool) {
        let is_bulk = STREAMS.contains(&name) && self.random.random_ratio(1, 8);
        let (count, bytes) = match is_bulk {
            true => self.pick(&[(40, 7_000), (40, 7_000), (2, 150_000)]),
            false => (self.random.random_range(1..5), self.random.random_range(0..60)),
        };
        let all = Target::Exchange {
            name: exchange("all"),
            mandatory: false,
        };
        let target = self.pick(&[Target::Queue(queue(name)), Target::Queue(queue(name)), all]);
        let mut messages = vec![message(KEY, 0); count];
        messages[0].routing_fields.as_mut().unwrap().dedup_id =
            self.pick(&["", "", "a", "b", "c"]).to_owned();
        messages[0].ttl = Millis(self.pick(&[0, 0, 500]));
        let publish = Publish { target, messages };
        let command = match is_transaction {
            true => Command::Transact {
                settlements: self.settlements(),
                publishes: vec![publish],
            },
            false => Command::Publish(publish),
        };
        self.apply(command, &self.log.next_contents(count, bytes));
    }

    fn settlements(&mut self) -> Vec<Settlement> {
        let leases = self.held.split_off(self.held.len().saturating_sub(4));
        let reason = "failed".to_owned();
        let verdicts = [
            Verdict::Ack,
            Verdict::Ack,
            Verdict::Ack,
            Verdict::Release,
            Verdict::DeadLetter { reason },
        ];
        Vec::from_iter(leases.iter().map(|it| Settlement {
            token: it.token,
            verdict: self.pick(&verdicts),
        }))
    }

    /// Half of the blocks are proposed twice.
    fn read_block(&mut self, name: &str) {
        if let Some(run) = self.log.short_run(name, self.random.random_range(1..7)) {
            let block = (run.pack, self.log.block_of(ROOT, &run));
            self.blocks.extend(vec![block; self.random.random_range(1..3)]);
            self.blocks.drain(..self.blocks.len().saturating_sub(4));
        }
    }

    /// As the leader does.
    fn pack_full_blocks(&mut self) {
        let runs = self.log.broker.runs(None, 1, true);
        assert_eq!(self.log.broker.has_runs(), !runs.is_empty());
        for run in runs {
            let applied = self.apply(Command::Pack(run.pack), &[self.log.block_of(ROOT, &run)]);
            assert_eq!(applied.outcomes, [Ok(Reply::Done)], "{:?}", run.pack);
            self.count("full block", 1);
        }
    }

    fn recover(&mut self) {
        self.log.now += 1_000;
        self.apply(Command::Tick, &[]);
        self.log.recover(RECOVERED_AT + self.log.now);
        self.never_restored = support::restored(&self.log.broker);
        self.model.recover(&self.log.broker);
        self.count("recovery", 1);
        self.compare();
    }

    fn apply(&mut self, command: Command, contents: &[Bytes]) -> Applied {
        let applied = self.log.apply_with(command.clone(), contents);
        let (index, at) = (self.log.broker.index(), Timestamp(self.log.now));
        let lengths = Vec::from_iter(contents.iter().map(|it| it.len() as u32));
        let requests = [Request { id: None, command }];
        let other = self
            .never_restored
            .apply(Meta { index, at, digest: 0 }, &requests, &lengths);
        assert_eq!(other, applied, "I22: at {index}");
        assert!(
            support::image(&self.never_restored) == support::image(&self.log.broker),
            "I22: at {index}"
        );
        let [Request { command, .. }] = requests;
        self.model.apply(&command, contents, &applied, &self.log.broker);
        self.note(&command, &applied);
        self.compare();
        applied
    }

    fn note(&mut self, command: &Command, applied: &Applied) {
        let index = self.log.broker.index();
        match (command, &applied.outcomes[0]) {
            (_, Ok(Reply::Leased(leased))) => self.held.extend(leased.iter().cloned()),
            (Command::Pack(_), Ok(_)) => drop(self.stored.insert(MessageId { index, number: 0 })),
            (Command::TrimStream { .. }, Ok(Reply::Purged { count: 1.. })) => self.count("trim", 1),
            _ => {}
        }
        for event in &applied.events {
            match event.change {
                Change::Published { .. } => drop(self.stored.insert(event.message)),
                Change::Duplicate { .. } => self.count("duplicate", 1),
                Change::Arrived {
                    removal: RemovalReason::DeadLettered,
                    ..
                } => self.count("dead letter", 1),
                _ => {}
            }
        }
        for effect in &applied.effects {
            if let Effect::ContentDropped { id } = effect {
                assert!(self.stored.remove(id), "I13: content {id} is dropped twice");
            }
        }
        let needed = BTreeSet::from_iter(self.log.broker.snapshot().contents().map(|(key, _)| key));
        assert_eq!(needed, self.stored, "I22: the contents of a snapshot at {index}");
    }

    fn compare(&mut self) {
        for name in ALL {
            let (log, at) = (&self.log, self.log.broker.index());
            let Some(id) = log.broker.queue_named(&queue(name)) else {
                continue;
            };
            let stream = &self.model.streams[&id];
            let messages = Vec::from_iter(stream.messages().cloned());
            let read =
                |start| Vec::from_iter(log.read_from(ROOT, name, start).into_iter().map(Message::from));
            assert_eq!(read(Start::First), messages, "I46: {name} at {at}");
            let extent = Extent {
                first_offset: messages.first().map_or(stream.next_offset, |it| it.offset),
                next_offset: stream.next_offset,
                messages: messages.len() as u64,
                bytes: stream.bytes(),
                newest_at: messages.last().map(|it| Timestamp(it.entered_at)),
            };
            assert_eq!(log.extent(name), extent, "I46: {name} at {at}");

            // A reader can tell what it has missed from where its read begins.
            let begin = |start| log.broker.read_stream(id, start, 0).unwrap().from;
            let some = messages.get(self.random.random_range(0..=messages.len()));
            let offset = some.map_or(extent.next_offset + 2, |it| it.offset.saturating_sub(1));
            let later = &messages[messages.partition_point(|it| it.offset < offset)..];
            let first = later
                .first()
                .map_or(offset.max(extent.next_offset), |it| it.offset);
            assert_eq!(
                begin(Start::Offset(offset)),
                first,
                "I47: {name} from {offset} at {at}"
            );
            assert_eq!(log.broker.stream_lag(id, offset), Some(later.len() as u64));
            assert_eq!(
                begin(Start::Last),
                messages.last().map_or(extent.next_offset, |it| it.offset)
            );
            if let Some(time) = some.map(|it| it.entered_at) {
                let wanted = messages.iter().find(|it| it.entered_at >= time).unwrap().offset;
                let slice = log.broker.read_stream(id, Start::At(Timestamp(time)), 1).unwrap();
                assert!(
                    (slice.from..slice.chunks[0].end()).contains(&wanted),
                    "{name} at time {time}"
                );
            }

            if STREAMS.contains(&name) {
                let (it, removed) = (log.counts(name), |reason| {
                    stream.removed.get(&reason).copied().unwrap_or(0)
                });
                let counted = [
                    it.published,
                    it.ready,
                    it.bytes,
                    it.expired,
                    it.dropped,
                    it.deleted,
                ];
                let [expired, dropped, deleted] = [
                    RemovalReason::Expired,
                    RemovalReason::Dropped,
                    RemovalReason::Deleted,
                ]
                .map(removed);
                let expected = [
                    stream.appended,
                    extent.messages,
                    extent.bytes,
                    expired,
                    dropped,
                    deleted,
                ];
                assert_eq!(counted, expected, "I13: {name} at {at}");
            } else {
                self.count("history", extent.messages.min(1));
            }
        }
    }
}
