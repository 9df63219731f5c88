//! The rules by which a queue needs attention. The dashboard, `cluster status` and the alerts all show their results.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::browse::Obstacle;
use quorate_core::ids::{ExchangeName, Millis, QueueName, Timestamp};
use quorate_core::limits::SESSION_LEASE;
use quorate_core::{QueueCounts, QueueProbe};

use serde::{Deserialize, Serialize};

use crate::shard::Shard;
use crate::shard::stats::rates::{PERIOD_MS, Rates};
use crate::words::{count, span};

/// The samples cannot tell a shorter stall from progress.
const STALL_MIN: Millis = Millis(2 * PERIOD_MS);

/// Why a queue needs attention, the most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FindingKind {
    /// It is at a limit and refuses publishes.
    Full,
    /// A worker holds messages, and has not acked for longer than the queue's lease.
    StuckConsumer,
    /// It is paused, and messages are ready.
    Paused,
    /// Messages are ready, and no worker takes them.
    NoConsumer,
    /// It has a dead set, or it is a dead-letter queue whose messages no worker takes.
    DeadLetters,
    /// It is at a limit and drops its oldest messages, which a ring buffer does on purpose.
    Dropping,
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
}

/// One pass over all queues.
struct Survey<'a> {
    shard: &'a Shard,
    now: Timestamp,
    findings: Vec<QueueFinding>,
    /// Queues with a backlog and no worker. Their finding depends on whether they are dead-letter targets.
    unattended: Vec<(QueueName, QueueCounts)>,
    dead_letter_queues: BTreeSet<QueueName>,
    /// Each with the routing key, if that is fixed.
    dead_letter_exchanges: BTreeSet<(ExchangeName, Option<String>)>,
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
        }
    }

    /// What to do about it.
    #[must_use]
    pub fn repair(self) -> &'static str {
        match self {
            Self::Full => "drain it, or raise its limit",
            Self::StuckConsumer => {
                "close that consumer's connection, or raise the queue's lease if the work takes this long"
            }
            Self::Paused => "resume it",
            Self::NoConsumer => "start a consumer",
            Self::DeadLetters => "fix the cause, then redrive or delete them",
            Self::Dropping => "unless that is intended, drain it or raise its limit",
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
            queue
                .is_dropping_with(counts)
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
                FindingKind::NoConsumer if has_worker => 0,
                FindingKind::DeadLetters if has_worker => counts.dead,
                _ => sum,
            };
            Self::new(queue.name(), kind, messages, stalled_for)
        });
        whole.collect()
    }

    /// None if it affects no message. A queue with a limit of 0 drops messages while it is empty.
    fn new(queue: &QueueName, kind: FindingKind, messages: u64, stalled_for: Millis) -> Option<Self> {
        (messages > 0 || kind == FindingKind::Dropping).then(|| Self {
            queue: queue.clone(),
            kind,
            messages,
            stalled_for,
        })
    }

    /// What is wrong, as the words that follow the queue's name.
    #[must_use]
    pub fn problem(&self) -> String {
        let messages = |noun| count(self.messages, noun);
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
            dead_letter_queues: BTreeSet::new(),
            dead_letter_exchanges: BTreeSet::new(),
        }
    }

    fn visit(&mut self, queue: QueueProbe<'_>) {
        let (name, settings, counts) = (queue.name(), queue.settings(), queue.counts());
        self.dead_letter_queues.extend(settings.dead_letter_queue.clone());
        if let Some(exchange) = &settings.dead_letter_exchange
            && !settings.is_delay_queue()
        {
            self.dead_letter_exchanges
                .insert((exchange.clone(), settings.dead_letter_routing_key.clone()));
        }
        if settings.placement.is_some() {
            return;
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
        let has_letters = queue.starts_with_dead_letter();
        let has_target = settings.has_dead_letter_target();
        // Such messages leave by themselves.
        let awaits_retry = has_letters && has_target && settings.message_ttl > Millis(0);
        if awaits_retry || !self.is_unattended(queue, &counts) {
            self.report(name, FindingKind::DeadLetters, counts.dead);
        } else if has_letters || has_target {
            // In a retry cycle the work queue is a dead-letter target too, so only its messages can tell.
            self.report_backlog(name, &counts, has_letters);
        } else {
            self.unattended.push((name.clone(), counts));
        }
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
        let lease = queue.oldest_lease()?;
        let progress = &self.shard.observers.progress;
        let since = progress
            .lock()
            .stalled_since(queue.id(), lease.grant, counts.acked)?;
        let (stalled_for, granted) = (self.now.since(since), lease.until.since(lease.since));
        // A worker that pulls states with each lease and extension how long it needs.
        let expected = if lease.is_pulled {
            granted
        } else {
            queue.settings().lease
        };
        // One long task under a lease that its worker keeps extending delays nothing.
        let is_long_task = !waits_for_workers(queue, counts)
            && counts.leased <= counts.consumers
            && lease.since <= since
            && granted < SESSION_LEASE;
        (stalled_for > expected.max(STALL_MIN) && !is_long_task).then_some(stalled_for)
    }

    fn finish(mut self) -> Vec<QueueFinding> {
        if !self.unattended.is_empty() {
            self.follow_dead_letter_exchanges();
        }
        for (name, counts) in std::mem::take(&mut self.unattended) {
            self.report_backlog(&name, &counts, self.dead_letter_queues.contains(&name));
        }
        self.findings
    }

    fn follow_dead_letter_exchanges(&mut self) {
        for (exchange, key) in &self.dead_letter_exchanges {
            let queues = self.shard.consensus.with_state(|state| match key {
                Some(key) => {
                    state
                        .preview_route(exchange, key, &BTreeMap::new())
                        .unwrap_or_default()
                        .0
                }
                None => state.queues_behind(exchange),
            });
            self.dead_letter_queues.extend(queues);
        }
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

/// Whether a message is ready that no rate limit holds back.
fn waits_for_workers(queue: QueueProbe<'_>, counts: &QueueCounts) -> bool {
    let holds_all = |limit| match limit {
        Obstacle::RateLimit { .. } => true,
        Obstacle::GroupRateLimit { messages, .. } => messages >= counts.ready,
        _ => false,
    };
    counts.ready > 0 && !queue.reached_limits().any(holds_all)
}
