//! The rules by which a queue needs attention. The dashboard, `cluster status` and the alerts all show their results.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::browse::Obstacle;
use quorate_core::command::DEFAULT_EXCHANGE;
use quorate_core::effect::DeadReason;
use quorate_core::ids::{ExchangeName, Millis, QueueId, QueueName, Timestamp};
use quorate_core::limits::SESSION_LEASE;
use quorate_core::stream;
use quorate_core::{QueueCounts, QueueProbe, StateMachine};

use serde::{Deserialize, Serialize};

use crate::common::words::{count, span};
use crate::shard::Shard;
use crate::shard::stats::rates::{PERIOD_MS, Rates};
use crate::shard::stats::usage::{has_had_workers, is_temporary, only_forwards};

/// The samples cannot tell a shorter stall from progress.
const STALL_MIN: Millis = Millis(2 * PERIOD_MS);

/// A stream without retention is a finding from this many bytes on. A smaller one may well be meant to keep everything.
const UNLIMITED_STREAM_BYTES: u64 = 1 << 30;

/// A named reader is a finding when its unread messages take this share of the stream's `max_age` or `max_bytes`.
const READER_BEHIND_PERCENT: u64 = 80;

/// Why a queue needs attention, the most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FindingKind {
    /// It is at a limit and refuses publishes.
    Full,
    /// A worker holds messages, and has not acked for longer than expected.
    StuckConsumer,
    /// It is paused, and messages are ready.
    Paused,
    /// Messages are ready, and no worker takes them.
    NoConsumer,
    /// It has a dead set, or it is a dead-letter queue whose messages no worker takes.
    DeadLetters,
    /// It is at a limit and drops its oldest messages, which a ring buffer does on purpose.
    Dropping,
    /// It is a large stream without a limit on age or size, so it will fill the disk.
    UnlimitedStream,
    /// Retention is about to remove messages that a named reader has not read, or has removed some.
    ReaderBehind,
}

/// A queue that needs attention.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct QueueFinding {
    /// The queue.
    pub queue: QueueName,
    /// Why.
    pub kind: FindingKind,
    /// The number of messages affected.
    pub messages: u64,
    /// Of a stuck consumer.
    stalled_for: Millis,
    /// A partition of the queue does not answer, so `messages` is not current. The node that joins the partitions sets it.
    #[serde(skip)]
    pub(crate) is_partial: bool,
    /// The named reader that is furthest behind. Each node finds it by itself.
    #[serde(skip)]
    reader: (String, stream::Backlog),
}

/// One pass over all queues.
struct Survey<'a> {
    shard: &'a Shard,
    now: Timestamp,
    findings: Vec<QueueFinding>,
    /// Queues with a backlog and no worker. Their finding depends on the other queues.
    unattended: Vec<(QueueName, QueueCounts, Backlog)>,
    /// The queues with workers and a dead-letter target. Their dead letters have failed.
    work_queues: BTreeSet<QueueId>,
    /// The targets of those.
    failure_targets: BTreeSet<Target>,
    /// The targets of the queues that [only forward](only_forwards).
    delay_targets: BTreeSet<Target>,
}

/// What the ready messages of a queue without a worker are.
enum Backlog {
    /// They go to this target when their TTL ends.
    Delayed(Target),
    /// Dead letters. Those that have expired did so in these queues, and are due work if one is a delay queue.
    Letters { expired_in: Vec<QueueId> },
    /// They were published to it.
    Published,
}

/// Where the dead letters of a queue go.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Queue(QueueName),
    /// With the routing key, if that is fixed.
    Exchange(ExchangeName, Option<String>),
}

impl Shard {
    /// The findings for the queues whose messages are in this group, in no order.
    pub(crate) async fn survey(&self) -> Vec<QueueFinding> {
        let mut survey = Survey::new(self);
        self.probe_queues(|queue| survey.visit(queue)).await;
        survey.finish()
    }

    /// [`survey`](Self::survey) for a caller that is no async task.
    pub(crate) fn survey_blocking(&self) -> Vec<QueueFinding> {
        let (mut survey, mut after) = (Survey::new(self), None);
        while self.probe_page(&mut after, &mut |queue| survey.visit(queue)) {}
        survey.finish()
    }
}

impl FindingKind {
    /// As the APIs and the metric spell it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Full => "full",
            Self::StuckConsumer => "stuck-consumer",
            Self::Paused => "paused",
            Self::NoConsumer => "no-consumer",
            Self::DeadLetters => "dead-letters",
            Self::Dropping => "dropping",
            Self::UnlimitedStream => "unlimited-stream",
            Self::ReaderBehind => "reader-behind",
        }
    }

    /// What to do about it.
    #[must_use]
    pub fn repair(self) -> &'static str {
        match self {
            Self::Full => "add consumers, or raise its limit",
            Self::StuckConsumer => {
                "if the work takes this long, raise the queue's lease; if the consumer hangs, close its connection"
            }
            Self::Paused => "resume it",
            Self::NoConsumer => "start a consumer",
            Self::DeadLetters => "fix the cause, then redrive them",
            Self::Dropping => "unless that is intended, add consumers or raise its limit",
            Self::UnlimitedStream => "set its max_age or max_bytes, or trim it",
            Self::ReaderBehind => {
                "start the reader or raise the stream's limits; delete a reader that is not used"
            }
        }
    }
}

impl QueueFinding {
    /// The findings of a placed queue, from the root's queue and from the findings, counts and rates of its partitions.
    /// A worker in one partition is a worker of all.
    pub(crate) fn joined(
        queue: QueueProbe<'_>,
        parts: Vec<Self>,
        counts: &QueueCounts,
        rates: &Rates,
    ) -> Vec<Self> {
        let mut kinds: BTreeMap<FindingKind, (u64, Millis)> = BTreeMap::new();
        kinds.extend(
            (!queue.settings().is_stream() && queue.is_dropping_with(counts))
                .then(|| (FindingKind::Dropping, Default::default())),
        );
        for part in parts {
            let (messages, stalled_for) = kinds.entry(part.kind).or_default();
            (*messages, *stalled_for) = (*messages + part.messages, part.stalled_for.max(*stalled_for));
        }
        let has_worker = counts.leased > 0 || rates.acked > 0.0;
        let whole = kinds.into_iter().filter_map(|(kind, (sum, stalled_for))| {
            let messages = match kind {
                FindingKind::Full | FindingKind::Dropping => counts.ready + counts.delayed + counts.leased,
                FindingKind::StuckConsumer => counts.ready + counts.leased,
                // Only the root knows the lifetime of a queue.
                FindingKind::NoConsumer if has_worker || is_temporary(queue.settings()) => 0,
                FindingKind::DeadLetters if has_worker => counts.dead,
                _ => sum,
            };
            Self::new(queue.name(), kind, messages, stalled_for)
        });
        whole.collect()
    }

    /// The finding for the named readers of a stream, if one is too far behind.
    pub(crate) fn of_readers<'a>(
        queue: &QueueName,
        readers: impl Iterator<Item = (&'a str, stream::Backlog)>,
    ) -> Option<Self> {
        let behind = readers.filter(|(_, backlog)| {
            backlog.is_overtaken || backlog.retention_percent >= READER_BEHIND_PERCENT
        });
        let (name, backlog) = behind.max_by_key(|(_, backlog)| (backlog.is_overtaken, backlog.lag))?;
        Some(Self {
            queue: queue.clone(),
            kind: FindingKind::ReaderBehind,
            messages: backlog.lag,
            stalled_for: Millis(0),
            is_partial: false,
            reader: (name.to_owned(), backlog),
        })
    }

    /// None if it affects no message. A queue with a limit of 0 drops messages while it is empty.
    fn new(queue: &QueueName, kind: FindingKind, messages: u64, stalled_for: Millis) -> Option<Self> {
        (messages > 0 || kind == FindingKind::Dropping).then(|| Self {
            queue: queue.clone(),
            kind,
            messages,
            stalled_for,
            is_partial: false,
            reader: Default::default(),
        })
    }

    /// What is wrong, as the words that follow the queue's name.
    #[must_use]
    pub fn problem(&self) -> String {
        let mark = if self.is_partial { " (a partial count)" } else { "" };
        let messages = |noun| count(self.messages, noun) + mark;
        match self.kind {
            FindingKind::Full => format!("is full with {} and refuses publishes", messages("message")),
            FindingKind::StuckConsumer => format!(
                "is held by a consumer that has not acked for {}",
                span(self.stalled_for)
            ),
            FindingKind::Paused => format!("is paused with {}", messages("waiting message")),
            FindingKind::NoConsumer => format!("has {} and no consumer", messages("waiting message")),
            FindingKind::DeadLetters => format!("has {}", messages("dead letter")),
            FindingKind::Dropping => format!(
                "is full with {} and drops its oldest messages",
                messages("message")
            ),
            FindingKind::UnlimitedStream => {
                format!("is a stream of {} that nothing removes", messages("message"))
            }
            FindingKind::ReaderBehind => match &self.reader {
                (name, backlog) if backlog.is_overtaken => {
                    format!("has removed messages that reader {name:?} has not read")
                }
                (name, backlog) => format!(
                    "has {} for reader {name:?}, which is {}% of what it keeps",
                    messages("unread message"),
                    backlog.retention_percent.min(100)
                ),
            },
        }
    }
}

impl<'a> Survey<'a> {
    fn new(shard: &'a Shard) -> Self {
        Self {
            shard,
            now: shard.observers.meter.now(),
            findings: Vec::new(),
            unattended: Vec::new(),
            work_queues: BTreeSet::new(),
            failure_targets: BTreeSet::new(),
            delay_targets: BTreeSet::new(),
        }
    }

    fn visit(&mut self, queue: QueueProbe<'_>) {
        let (name, settings, counts) = (queue.name(), queue.settings(), queue.counts());
        if settings.placement.is_some() {
            return;
        }
        // The messages of a stream are no backlog.
        if settings.is_stream() {
            let is_limited = settings.max_age != Millis(0) || settings.bytes_max != 0;
            if !is_limited && counts.bytes >= UNLIMITED_STREAM_BYTES {
                self.report(name, FindingKind::UnlimitedStream, counts.ready);
            }
            return;
        }
        let (target, is_forwarding) = (Target::of(queue), only_forwards(settings, &counts));
        if is_forwarding {
            self.delay_targets.extend(target.clone());
        } else if let Some(target) = &target {
            self.work_queues.insert(queue.id());
            self.failure_targets.insert(target.clone());
        }
        let live = counts.ready + counts.delayed + counts.leased;
        if queue.is_full() {
            self.report(name, FindingKind::Full, live);
        } else if queue.is_dropping() {
            self.report(name, FindingKind::Dropping, live);
        }
        if let Some(stalled_for) = self.stall(queue, &counts) {
            let held_up = counts.ready + counts.leased;
            self.findings.extend(QueueFinding::new(
                name,
                FindingKind::StuckConsumer,
                held_up,
                stalled_for,
            ));
        }
        if queue.is_paused() {
            self.report(name, FindingKind::Paused, counts.ready);
        }
        if is_temporary(settings) || !self.is_unattended(queue, &counts) {
            return self.report(name, FindingKind::DeadLetters, counts.dead);
        }
        let backlog = match (target, queue.dead_letters_at_ends()) {
            (Some(target), _) if is_forwarding && queue.starts_with_expiring() => Backlog::Delayed(target),
            (_, Some(letters)) => {
                let expired = letters.into_iter().filter(|it| it.reason == DeadReason::Expired);
                let expired_in = expired.map(|it| it.origin_id).collect();
                Backlog::Letters { expired_in }
            }
            (None, None) if !has_had_workers(&counts) => Backlog::Published,
            // In a retry cycle the work queue is a dead-letter target too.
            _ => return self.report_backlog(name, &counts, false),
        };
        self.unattended.push((name.clone(), counts, backlog));
    }

    /// A worker that pulls holds no lease between two requests, so a recent ack counts as a worker. Under a rate limit
    /// acks are rare, and a worker can show itself only when there is a token.
    fn is_unattended(&self, queue: QueueProbe<'_>, counts: &QueueCounts) -> bool {
        let has_worker = counts.consumers + counts.leased > 0 || queue.has_recipients();
        let observers = &self.shard.observers;
        let has_acks = || observers.meter.rates(queue.id()).acked > 0.0;
        let is_polled = || observers.progress.lock().is_polled(queue.id());
        !has_worker && !queue.is_paused() && waits_for_workers(queue, counts) && !has_acks() && !is_polled()
    }

    /// For how long a worker has been stuck, if one is.
    fn stall(&self, queue: QueueProbe<'_>, counts: &QueueCounts) -> Option<Millis> {
        let (lease, progress) = (queue.oldest_lease()?, &self.shard.observers.progress);
        let stall = progress.lock().stall(queue.id(), lease, counts.acked, self.now)?;
        let stalled_for = self.now.since(stall.since);
        // One long task under a lease that its worker keeps extending delays nothing.
        let is_long_task = !waits_for_workers(queue, counts)
            && counts.leased <= counts.consumers
            && lease.since <= stall.since
            && lease.until.since(lease.since) < SESSION_LEASE;
        let is_too_long = || stall.is_too_long(queue.settings(), || queue.oldest_holder());
        (stalled_for > STALL_MIN && !is_long_task && is_too_long()).then_some(stalled_for)
    }

    fn finish(mut self) -> Vec<QueueFinding> {
        let (mut dead_letter_queues, mut dead_ends) = (None, BTreeMap::new());
        for (name, counts, backlog) in std::mem::take(&mut self.unattended) {
            let has_failed = match backlog {
                Backlog::Delayed(target) => {
                    let is_dead_end = dead_ends.entry(target).or_insert_with_key(|target| {
                        self.shard.consensus.with_state(|state| target.is_dead_end(state))
                    });
                    if !*is_dead_end {
                        self.report(&name, FindingKind::DeadLetters, counts.dead);
                        continue;
                    }
                    false
                }
                Backlog::Letters { expired_in } => expired_in.iter().all(|it| self.work_queues.contains(it)),
                // Some frameworks publish a failed message to the dead-letter target themselves.
                Backlog::Published => dead_letter_queues
                    .get_or_insert_with(|| self.dead_letter_queues())
                    .contains(&name),
            };
            self.report_backlog(&name, &counts, has_failed);
        }
        self.findings
    }

    /// The queues to which work queues send their dead letters, and no delay queue its messages.
    fn dead_letter_queues(&self) -> BTreeSet<QueueName> {
        let behind = |targets: &BTreeSet<Target>| {
            let queues = |target: &Target| self.shard.consensus.with_state(|state| target.queues(state));
            BTreeSet::from_iter(targets.iter().flat_map(queues))
        };
        &behind(&self.failure_targets) - &behind(&self.delay_targets)
    }

    fn report_backlog(&mut self, queue: &QueueName, counts: &QueueCounts, is_dead_letter_queue: bool) {
        let letters = if is_dead_letter_queue { counts.ready } else { 0 };
        self.report(queue, FindingKind::NoConsumer, counts.ready - letters);
        self.report(queue, FindingKind::DeadLetters, counts.dead + letters);
    }

    fn report(&mut self, queue: &QueueName, kind: FindingKind, messages: u64) {
        self.findings
            .extend(QueueFinding::new(queue, kind, messages, Millis(0)));
    }
}

impl Target {
    fn of(queue: QueueProbe<'_>) -> Option<Self> {
        let settings = queue.settings();
        let exchange = |name| Self::Exchange(name, settings.dead_letter_routing_key.clone());
        let queue = settings.dead_letter_queue.clone().map(Self::Queue);
        queue.or_else(|| settings.dead_letter_exchange.clone().map(exchange))
    }

    fn queues(&self, state: &StateMachine) -> Vec<QueueName> {
        match self {
            Self::Queue(name) => Vec::from_iter(state.queue_named(name).map(|_| name.clone())),
            Self::Exchange(name, None) => state.queues_behind(name),
            Self::Exchange(name, Some(key)) => {
                let route = state.preview_route(name, key, &BTreeMap::new());
                route.unwrap_or_default().0
            }
        }
    }

    /// Whether no message can reach a queue, whatever its own routing key and headers.
    fn is_dead_end(&self, state: &StateMachine) -> bool {
        match self {
            Self::Exchange(name, None) if name.as_str() == DEFAULT_EXCHANGE => false,
            Self::Exchange(name, _) if name.as_str() != DEFAULT_EXCHANGE => {
                state.queues_behind(name).is_empty()
            }
            _ => self.queues(state).is_empty(),
        }
    }
}

/// Whether a message is ready that no rate limit holds back.
fn waits_for_workers(queue: QueueProbe<'_>, counts: &QueueCounts) -> bool {
    let holds_all = |limit| match limit {
        Obstacle::RateLimit { .. } => true,
        Obstacle::GroupRateLimit { messages, .. } => messages >= counts.ready,
        _ => false,
    };
    counts.ready > 0 && !queue.reached_limits().any(holds_all)
}
