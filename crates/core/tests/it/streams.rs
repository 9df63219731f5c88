//! Streams and histories: helpers that publish, pack and read as a node does, and the rules that need large logs, recoveries or
//! policies. The scripts in `scripts/streams` have the other rules.

use std::assert_matches;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_core::command::{
    Command, NewMessage, Operation, Publish, Selector, SettingsPatch, Target, Verdict,
};
use quorate_core::ids::{MessageId, Millis, ShardId, Timestamp};
use quorate_core::limits::{
    BLOCK_MESSAGES_MAX, CHUNKS_REMOVED_PER_ENTRY_MAX, PUBLISH_MESSAGES_MAX, RETENTION_GRACE,
    RETENTION_GRACE_BYTES,
};
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::placement::ShardChange;
use quorate_core::policy::{Policy, QueueType};
use quorate_core::recovery::index_after;
use quorate_core::stream::{Chunk, Extent, KeptMessage, Pack, Run, Start, encode_block};
use quorate_core::{Applied, MachineVersion};

use crate::log::{Log, attach, message, patch, queue};
use crate::queue_rules::policies::policy;
use crate::support;

const ROOT: ShardId = ShardId::ROOT;

/// 2027-01-15, in milliseconds.
pub(crate) const RECOVERED_AT: u64 = 1_800_000_000_000;

impl Log {
    /// Publishes messages of so many bytes, whose contents all differ.
    pub(crate) fn append(&mut self, name: &str, count: usize, bytes: usize) {
        let publish = Publish::to_queue(queue(name), vec![NewMessage::default(); count]);
        let contents = self.next_contents(count, bytes);
        let applied = self.apply_with(Command::Publish(publish), &contents);
        assert!(applied.outcomes[0].is_ok(), "{:?}", applied.outcomes);
    }

    fn pass_grace(&mut self) {
        self.now += RETENTION_GRACE.0;
        self.run(Command::Tick);
    }

    /// Contents for the next entry.
    pub(crate) fn next_contents(&self, count: usize, bytes: usize) -> Vec<Bytes> {
        let content = |number| {
            let mut content = format!("{} {number};", self.broker.index() + 1).into_bytes();
            content.resize(bytes.max(content.len()), b'.');
            content.into()
        };
        (0..count).map(content).collect()
    }

    pub(crate) fn extent(&self, name: &str) -> Extent {
        let id = self.broker.queue_named(&queue(name)).unwrap();
        self.broker.read_stream(id, Start::Next, 0).unwrap().extent
    }

    /// Reads to the end in small pages. `shard` is the group that this log stands for.
    pub(crate) fn read_from(&self, shard: ShardId, name: &str, mut start: Start) -> Vec<KeptMessage> {
        let (id, mut read) = (self.broker.queue_named(&queue(name)).unwrap(), Vec::new());
        loop {
            let slice = self.broker.read_stream(id, start, 200).unwrap();
            let Some(last) = slice.chunks.last() else {
                return read;
            };
            start = Start::Offset(last.end());
            for chunk in &slice.chunks {
                let messages = chunk.messages(shard, self.content_of(chunk)).unwrap();
                read.extend(messages.into_iter().filter(|it| it.offset >= slice.from));
            }
        }
    }

    pub(crate) fn content_of(&self, chunk: &Chunk) -> Bytes {
        let (id, bytes) = chunk.content();
        let content = self
            .broker
            .content_key(id)
            .and_then(|key| self.contents.get(&key));
        let content = content.unwrap_or_else(|| panic!("I46: the content of {chunk:?} is dropped"));
        assert_eq!(content.len(), bytes as usize, "I46: {chunk:?}");
        content.clone()
    }

    /// Up to `count` messages behind the last block, though they may be fewer than a leader would pack.
    pub(crate) fn short_run(&self, name: &str, count: usize) -> Option<Run> {
        let queue = self.broker.queue_named(&queue(name))?;
        let mut chunks = self.broker.read_stream(queue, Start::First, usize::MAX)?.chunks;
        chunks.drain(
            ..chunks
                .iter()
                .rposition(Chunk::is_block)
                .map_or(0, |last| last + 1),
        );
        chunks.truncate(count);
        let (offset, count) = (chunks.first()?.offset(), chunks.len() as u32);
        let pack = Pack { queue, offset, count };
        Some(Run { pack, chunks })
    }

    pub(crate) fn block_of(&self, shard: ShardId, run: &Run) -> Bytes {
        let contents = Vec::from_iter(run.chunks.iter().map(|chunk| self.content_of(chunk)));
        encode_block(run, shard, &contents)
    }

    pub(crate) fn pack(&mut self, shard: ShardId, run: &Run) {
        let applied = self.apply_with(Command::Pack(run.pack), &[self.block_of(shard, run)]);
        assert_eq!(applied.outcomes, [Ok(Reply::Done)]);
    }

    /// Continues the log as a recovery at this wall time does.
    pub(crate) fn recover(&mut self, at: u64) -> Applied {
        let index = index_after(self.broker.index(), Timestamp(at));
        self.broker.skip_fences(index);
        support::go_on_from_snapshot(&mut self.broker);
        self.apply_at(index + 1, Command::ChangeShard(ShardChange::Recovered), &[])
    }

    pub(crate) fn backup(&self) -> Self {
        Self {
            broker: support::restored(&self.broker),
            now: self.now,
            contents: self.contents.clone(),
        }
    }

    /// Leases and acks so many messages.
    pub(crate) fn ack(&mut self, name: &str, count: usize) {
        let leases = Vec::from_iter((0..count).map(|_| self.get(name).unwrap()));
        self.settle(&leases, &Verdict::Ack);
    }
}

pub(crate) fn stream(settings: SettingsPatch) -> SettingsPatch {
    SettingsPatch {
        queue_type: Some(QueueType::Stream),
        ..settings
    }
}

pub(crate) fn with_history() -> SettingsPatch {
    patch!(keep_acked: Millis(3_600_000), keep_bytes: 1 << 20)
}

pub(crate) fn trim(name: &str, before: u64) -> Command {
    let name = queue(name);
    Command::TrimStream { name, before }
}

fn offsets(log: &Log, name: &str) -> Vec<u64> {
    Vec::from_iter(log.read_from(ROOT, name, Start::First).iter().map(|it| it.offset))
}

#[test]
fn the_leader_packs_full_runs_of_small_messages_and_passes_over_large_ones() {
    let mut log = Log::new();
    log.declare("events", stream(patch!()));
    log.append("events", 3, 200_000);
    log.append("events", 31, 7_000);
    assert!(!log.broker.has_runs());
    log.append("events", 9, 7_000);
    for _ in 0..=BLOCK_MESSAGES_MAX / 500 {
        log.append("events", 500, 10);
    }
    let (before, runs) = (
        log.read_from(ROOT, "events", Start::First),
        log.broker.runs(None, 9, true),
    );
    let packs = Vec::from_iter(runs.iter().map(|run| (run.pack.offset, run.pack.count)));
    // The third large message shares a run with eight small ones.
    assert_eq!(packs, [(11, 2_048)]);
    runs.iter().for_each(|run| log.pack(ROOT, run));
    assert!(!log.broker.has_runs());
    assert_eq!(log.read_from(ROOT, "events", Start::First), before);
    assert_eq!(log.contents.len(), before.len() - 2_047);
}

#[test]
fn histories_can_be_left_out_of_the_packing() {
    let mut log = Log::new();
    log.declare("events", stream(patch!()));
    log.declare("jobs", with_history());
    for name in ["events", "jobs"] {
        log.append(name, 40, 7_000);
    }
    log.ack("jobs", 40);
    let runs = |with_histories| log.broker.runs(None, 9, with_histories).len();
    assert_eq!((runs(true), runs(false)), (2, 1));
}

#[test]
fn a_deep_trim_is_exact_at_once_and_drops_its_contents_over_several_entries() {
    let mut log = Log::new();
    log.declare("events", stream(patch!()));
    for _ in 0..=CHUNKS_REMOVED_PER_ENTRY_MAX / PUBLISH_MESSAGES_MAX + 1 {
        let publish = Publish::to_queue(queue("events"), vec![message("", 0); PUBLISH_MESSAGES_MAX]);
        support::apply(&mut log.broker, log.now, Command::Publish(publish));
    }
    let count = log.extent("events").next_offset - 1;
    let applied = log.apply_with(trim("events", count), &[]);
    assert_eq!(applied.outcomes, [Ok(Reply::Purged { count })]);
    assert_eq!(applied.effects.len(), CHUNKS_REMOVED_PER_ENTRY_MAX);
    let extent = log.extent("events");
    assert_eq!((extent.first_offset, extent.messages), (count, 1));
    assert!(log.broker.next_deadline() <= Some(log.broker.now()));
    log.run(Command::Tick);
    assert_eq!(
        (log.counts("events").ready, log.broker.next_deadline()),
        (1, None)
    );
}

#[test]
fn two_restores_of_one_backup_share_no_offset() {
    let mut log = Log::new();
    log.declare("events", stream(patch!()));
    log.append("events", 2, 0);
    let mut used = Vec::from([0, 1]);
    for at in [RECOVERED_AT, RECOVERED_AT + 1] {
        let mut restored = log.backup();
        restored.recover(at);
        restored.append("events", 1_000, 0);
        let offsets = offsets(&restored, "events");
        assert_eq!(offsets[..2], [0, 1]);
        assert!(offsets[2] > 1 << 40 && offsets[2] < 1 << 53, "{}", offsets[2]);
        used.extend(&offsets[2..]);

        let id = restored.broker.queue_named(&queue("events")).unwrap();
        let resumed = restored.broker.read_stream(id, Start::Offset(7), 1).unwrap();
        assert_eq!(resumed.from, offsets[2]);
        assert_eq!(restored.broker.stream_lag(id, 1), Some(1_001));
    }
    assert!(used.is_sorted_by(|one, next| one < next));
}

#[test]
fn a_stream_that_is_declared_again_after_a_restore_begins_above_the_lost_one() {
    let (backup, mut lost_end) = (Log::new(), 1 << 40);
    for at in [RECOVERED_AT, RECOVERED_AT + 1] {
        let mut restored = backup.backup();
        restored.recover(at);
        restored.declare("events", stream(patch!()));
        restored.append("events", 1_000, 0);
        let extent = restored.extent("events");
        assert!(extent.first_offset >= lost_end, "{extent:?}");
        lost_end = extent.next_offset;
    }
}

#[test]
fn a_history_that_was_empty_in_the_backup_begins_above_the_lost_one() {
    let mut log = Log::new();
    log.declare("jobs", with_history());
    log.recover(RECOVERED_AT);
    log.run(attach());
    log.append("jobs", 1, 0);
    log.ack("jobs", 1);
    assert!(log.extent("jobs").first_offset > 1 << 40);
}

#[test]
fn a_recovery_with_a_wrong_clock_still_skips_offsets() {
    let mut log = Log::new();
    log.declare("events", stream(patch!()));
    log.declare("jobs", with_history());
    log.append("jobs", 1, 0);
    log.ack("jobs", 1);
    for at in [0, RECOVERED_AT, 0] {
        let before = ["events", "jobs"].map(|it| log.extent(it).next_offset);
        log.recover(at);
        let after = ["events", "jobs"].map(|it| log.extent(it).next_offset);
        assert!(
            after
                .iter()
                .zip(before)
                .all(|(after, before)| *after > before + (1 << 32))
        );
    }
}

#[test]
fn a_policy_applies_to_a_stream_only_if_a_stream_has_all_its_keys() {
    let mut log = Log::new();
    log.declare("events", stream(patch!()));
    log.declare("jobs", patch!());
    log.append("events", 3, 100);
    log.set(Policy {
        priority: 1,
        ..policy("queues", "", patch!(length_max: 1))
    });
    log.set(Policy {
        definition: r#"{"max-age":"5s","max-length-bytes":200}"#.to_owned(),
        unsupported_by: vec![QueueType::Classic, QueueType::Quorum],
        ..policy("streams", "", patch!(ready_bytes_max: Some(200)))
    });
    log.pass_grace();
    assert_eq!(offsets(&log, "events"), [1, 2]);
    assert_eq!(["events", "jobs"].map(|it| log.settings(it).length_max), [0, 1]);
    log.now += 5_000;
    log.run(Command::Tick);
    assert_eq!((log.extent("events").first_offset, log.contents.len()), (3, 0));
}

#[test]
fn either_byte_limit_of_a_policy_becomes_the_one_limit_of_a_stream() {
    let mut log = Log::new();
    log.declare("events", stream(patch!(bytes_max: 500)));
    for (bytes_max, ready_bytes_max, expected) in [(0, 200, 200), (100, 200, 100), (0, 0, 1), (0, 900, 900)] {
        let limits = patch!(bytes_max: bytes_max, ready_bytes_max: Some(ready_bytes_max));
        log.set(policy("all", "", limits));
        let settings = log.settings("events");
        assert_eq!((settings.bytes_max, settings.ready_bytes_max), (expected, None));
    }
    let (name, settings) = (queue("events"), patch!(ready_bytes_max: Some(200)));
    let refused = log.outcome(Command::UpdateQueue {
        name,
        settings: Box::new(settings),
    });
    assert_matches!(refused, Err(Rejection::InvalidArgument { .. }));
}

#[test]
fn a_history_in_a_shared_policy_leaves_streams_their_retention() {
    let mut log = Log::new();
    log.declare("events", stream(patch!()));
    log.append("events", 3, 100);
    let shared = SettingsPatch {
        bytes_max: Some(200),
        ..with_history()
    };
    log.set(policy("all", "", shared));
    log.pass_grace();
    assert_eq!(offsets(&log, "events"), [1, 2]);
    assert!(!log.settings("events").keeps_history());

    let only_for_streams = SettingsPatch {
        max_age: Some(Millis(5_000)),
        ..with_history()
    };
    let refused = log.outcome(Command::SetPolicy(Box::new(policy("all", "", only_for_streams))));
    assert_matches!(refused, Err(Rejection::InvalidArgument { .. }));
}

#[test]
fn a_policy_raises_the_retention_of_a_stream_once_the_version_is_6() {
    let mut log = Log::at(MachineVersion(5));
    log.declare("events", stream(patch!(bytes_max: 500, max_age: Millis(1_000))));
    log.set(policy("all", "", patch!(bytes_max: 900, max_age: Millis(9_000))));
    let retention = |log: &Log| (log.settings("events").bytes_max, log.settings("events").max_age.0);
    assert_eq!(retention(&log), (500, 1_000));
    log.run(Command::Upgrade {
        to: MachineVersion::V6,
    });
    log.run(Command::Tick);
    assert_eq!(retention(&log), (900, 9_000));
}

#[test]
fn one_more_key_does_not_take_a_policy_from_the_queues_that_keep_messages_by_it() {
    for (settings, kept, unsupported_by) in [
        (
            patch!(queue_type: QueueType::Classic),
            with_history(),
            QueueType::Classic,
        ),
        (
            stream(patch!(bytes_max: 500)),
            patch!(bytes_max: 900),
            QueueType::Quorum,
        ),
    ] {
        let mut log = Log::new();
        log.declare("jobs", settings);
        log.set(policy("kept", "^jobs$", kept.clone()));
        let mut set = |pattern| {
            log.outcome(Command::SetPolicy(Box::new(Policy {
                unsupported_by: vec![unsupported_by],
                ..policy("kept", pattern, kept.clone())
            })))
        };
        let refused = set("^jobs$");
        assert_matches!(refused, Err(Rejection::InvalidArgument { .. }));
        set("^others$").expect("another pattern is a documented way to end it");
    }
}

#[test]
fn a_stream_keeps_only_so_many_bytes_for_its_waiting_readers() {
    let mut log = Log::new();
    log.declare("events", stream(patch!(bytes_max: 1)));
    log.append("events", 24, 1 << 20);
    assert_eq!(log.extent("events").bytes, RETENTION_GRACE_BYTES + (1 << 20));
    log.pass_grace();
    assert_eq!(log.extent("events").messages, 1);
}

#[test]
fn a_history_does_not_keep_the_replays_of_its_own_messages() {
    let mut log = Log::new();
    log.declare("jobs", with_history());
    log.declare("again", with_history());
    let source = log.broker.queue_named(&queue("jobs")).unwrap();
    for (name, kept) in [("jobs", 0), ("again", 1)] {
        let (queue, letters) = (queue(name), BTreeMap::new());
        let target = Target::Replayed {
            queue,
            source,
            letters,
        };
        let messages = vec![NewMessage::default()];
        log.run(Command::Publish(Publish { target, messages }));
        log.broker = support::restored(&log.broker);
        let leased = log.get(name).unwrap();
        log.settle(&[leased], &Verdict::Ack);
        assert_eq!(log.extent(name).messages, kept, "{name}");
    }
}

#[test]
fn a_policy_removes_a_history_only_if_it_says_so() {
    let mut log = Log::new();
    log.declare("jobs", patch!());
    log.declare("own", with_history());
    log.set(policy("history", "", with_history()));
    let mut set = |name, pattern, priority, patch| {
        let policy = Policy {
            priority,
            ..policy(name, pattern, patch)
        };
        let is_set = log.outcome(Command::SetPolicy(Box::new(policy))).is_ok();
        (is_set, log.settings("jobs").keeps_history())
    };
    let limit = || patch!(length_max: 5);
    assert_eq!(set("history", "", 0, limit()), (false, true));
    assert_eq!(set("limit", "^jobs", 1, limit()), (true, true));
    assert_eq!(set("earlier-name", "^jobs", 0, limit()), (true, true));
    assert_eq!(set("limit", "^jobs", 0, limit()), (true, true));
    assert_eq!(set("limit", "^own", 1, limit()), (true, true));
    assert_eq!(
        set("limit", "^jobs", 1, patch!(keep_acked: Millis(0))),
        (true, false)
    );
}

#[test]
fn a_redrive_is_not_undone_into_a_stream_that_has_taken_the_name_of_its_queue() {
    let mut log = Log::new();
    log.declare("failed", patch!());
    log.declare("jobs", patch!());
    log.publish("failed", &[0]);
    let (leased, reason) = (log.get("failed").unwrap(), String::new());
    let operate = |name, message: MessageId, operation| Command::Operate {
        queue: queue(name),
        messages: vec![Selector::Message(message)],
        operation,
    };
    log.settle(std::slice::from_ref(&leased), &Verdict::DeadLetter { reason });
    let (to, continues) = (Some(queue("jobs")), None);
    log.run(operate(
        "failed",
        leased.message,
        Operation::Redrive { to, continues },
    ));
    let redrive = log.broker.index();
    log.run(Command::DeleteQueueIgnoringLeases {
        name: queue("failed"),
        if_empty: false,
        if_unused: false,
    });
    log.declare("failed", stream(patch!()));
    let outcome = log.outcome(operate(
        "jobs",
        leased.message,
        Operation::UndoRedrive { redrive },
    ));
    let Ok(Reply::Operated { results, .. }) = outcome else {
        panic!("{outcome:?}")
    };
    assert_matches!(results[..], [Err(Rejection::WrongQueueType { .. })]);
    assert_eq!(log.counts("jobs").ready, 1);
}

#[test]
fn a_queue_stores_its_type() {
    let mut log = Log::new();
    log.declare("jobs", patch!());
    assert_eq!(log.settings("jobs").queue_type, Some(QueueType::Quorum));
}

#[test]
fn a_classic_queue_that_is_declared_as_a_quorum_queue_becomes_one_also_without_a_stored_type() {
    for version in [MachineVersion(4), MachineVersion::NEWEST] {
        let mut log = Log::at(version);
        let classic = SettingsPatch {
            dead_letter_history: Some(true),
            arguments: Some(BTreeMap::new()),
            ..SettingsPatch::default()
        };
        log.declare("jobs", classic.clone());
        assert_eq!(log.settings("jobs").type_of_queue(), QueueType::Classic);
        let quorum = SettingsPatch {
            two_priorities: Some(true),
            ..classic
        };
        log.declare("jobs", quorum);
        assert_eq!(log.settings("jobs").type_of_queue(), QueueType::Quorum);
    }
}
