//! Runs publishers and consumers on one queue.
//!
//! Each publisher keeps up to `window` publishes unconfirmed. Each consumer leases up to `prefetch` messages and acks
//! every one. This file has the pacing and the bookkeeping, and `native`, `amqp` and `amqp1` speak the protocols.

mod amqp;
mod amqp1;
mod native;

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use hdrhistogram::Histogram;
use quorate_amqp_client::{REPLY_WITHIN, Url};
use quorate_client::Client;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;

use crate::BoxFuture;
use crate::ledger::{AckOutcome, Ledger, Verdict};
use crate::series::{Second, Series};
use crate::stamp::{Stamp, filler};
use crate::timer::Timer;

pub(crate) use amqp::durable_queue;

/// Upper bound of the histograms, in microseconds.
const LATENCY_MAX_US: u64 = 600_000_000;
/// The largest publish window that the client supports, in messages.
pub(crate) const WINDOW_MAX: usize = 1_000;
/// Polling interval of the queue while it is drained.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// An AMQP broker may take this long to redeliver the messages of a lost consumer.
const REDELIVERY_WITHIN: Duration = Duration::from_secs(15);
/// Delay before a failed consumer or publisher retries.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The parameters of a load.
#[derive(Clone, Debug, Serialize)]
pub struct Shape {
    /// Number of publishers, each with its own stream.
    pub publishers: usize,
    /// Number of consumers, each with its own stream.
    pub consumers: usize,
    /// Maximum unconfirmed publishes per publisher: 1 to 1,000.
    pub window: usize,
    /// Maximum unacked messages per consumer.
    pub prefetch: u32,
    /// Bytes of a body, at least 32.
    pub body_bytes: usize,
    /// Total messages per second; `None` = as fast as the window allows. With a rate, latency is measured from the
    /// scheduled send time, which avoids coordinated omission when the broker stalls.
    pub rate: Option<f64>,
    /// Total messages to publish; `None` = until stopped.
    pub count: Option<u64>,
}

/// The broker under load. Publishers and consumers are spread over the clients or URLs, of which there is at least one.
#[derive(Clone, Debug)]
pub(crate) enum Target {
    Native(Vec<Client>),
    Amqp(Vec<Url>, AmqpVersion),
}

/// The protocol of the publishers and consumers. Queues are always managed over 0-9-1.
#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
pub(crate) enum AmqpVersion {
    #[default]
    #[value(name = "0-9-1")]
    V091,
    #[value(name = "1.0")]
    V1,
}

/// A running workload. Dropping it aborts all its tasks.
#[derive(Debug)]
pub struct Workload {
    shared: Arc<Shared>,
    publishers: JoinSet<()>,
    consumers: JoinSet<()>,
    stop: watch::Sender<Stop>,
}

/// The live counters of a workload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    /// Publishes that were confirmed.
    pub confirmed: u64,
    /// Publishes that were refused or whose outcome is unknown.
    pub not_confirmed: u64,
    /// Deliveries, redeliveries included.
    pub delivered: u64,
    /// Deliveries of a message that had been delivered before.
    pub redelivered: u64,
    /// Messages whose ack succeeded.
    pub acked: u64,
    /// Deliveries of messages that another run published; acked as well.
    pub foreign: u64,
}

/// The result of a finished workload.
#[derive(Debug)]
pub struct Outcome {
    /// Message counts by outcome.
    pub verdict: Verdict,
    /// From due (or sent) to confirmed, in microseconds.
    pub confirm_latency: Histogram<u64>,
    /// From due (or sent) to delivered, in microseconds.
    pub end_to_end: Histogram<u64>,
}

/// Which tasks must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stop {
    Nothing,
    Publishing,
    All,
}

#[derive(Debug)]
struct Shared {
    target: Target,
    queue: String,
    shape: Shape,
    /// Distinguishes this run's messages from others in the queue.
    run: u64,
    began: Instant,
    timer: Timer,
    ledger: Ledger,
    /// Latencies and gaps are recorded now.
    measuring: AtomicBool,
    taken: AtomicU64,
    confirmed: AtomicU64,
    not_confirmed: AtomicU64,
    delivered: AtomicU64,
    redelivered: AtomicU64,
    acked: AtomicU64,
    foreign: AtomicU64,
    gaps: Gaps,
    terms: Terms,
    confirm_latency: Mutex<Histogram<u64>>,
    end_to_end: Mutex<Histogram<u64>>,
    series: Series,
    /// The first error.
    problem: Mutex<Option<String>>,
}

impl Workload {
    /// Prepares a load for a queue that exists. Nothing happens yet.
    #[must_use]
    pub fn new(client: Client, queue: impl Into<String>, shape: Shape) -> Self {
        Self::spread(vec![client], queue, shape)
    }

    /// Like [`Self::new`], but assigns the publishers and then the consumers to `clients` round-robin.
    ///
    /// # Panics
    ///
    /// Without a client.
    #[must_use]
    pub fn spread(clients: Vec<Client>, queue: impl Into<String>, shape: Shape) -> Self {
        assert!(!clients.is_empty(), "a workload needs a client");
        Self::on(Target::Native(clients), queue, shape)
    }

    pub(crate) fn on(target: Target, queue: impl Into<String>, shape: Shape) -> Self {
        let shared = Shared {
            target,
            queue: queue.into(),
            run: rand::random(),
            began: Instant::now(),
            timer: Timer::new(),
            ledger: Ledger::new(shape.publishers),
            shape,
            measuring: AtomicBool::new(false),
            taken: AtomicU64::new(0),
            confirmed: AtomicU64::new(0),
            not_confirmed: AtomicU64::new(0),
            delivered: AtomicU64::new(0),
            redelivered: AtomicU64::new(0),
            acked: AtomicU64::new(0),
            foreign: AtomicU64::new(0),
            gaps: Gaps::default(),
            terms: Terms::default(),
            confirm_latency: Mutex::new(latencies()),
            end_to_end: Mutex::new(latencies()),
            series: Series::default(),
            problem: Mutex::default(),
        };
        Self {
            shared: Arc::new(shared),
            publishers: JoinSet::new(),
            consumers: JoinSet::new(),
            stop: watch::Sender::new(Stop::Nothing),
        }
    }

    /// Starts the publishers.
    pub fn publish(&mut self) {
        for index in 0..self.shared.shape.publishers {
            let source = Source::new(Arc::clone(&self.shared), index, self.stop.subscribe());
            match &self.shared.target {
                Target::Native(clients) => {
                    let client = clients[index % clients.len()].clone();
                    self.publishers.spawn(native::publish(client, source))
                }
                Target::Amqp(urls, version) => {
                    self.publishers
                        .spawn(amqp::publish(urls.clone(), *version, source))
                }
            };
        }
    }

    /// Starts the consumers.
    pub fn consume(&mut self) {
        for index in 0..self.shared.shape.consumers {
            let (shared, stop) = (Arc::clone(&self.shared), self.stop.subscribe());
            match &self.shared.target {
                Target::Native(clients) => {
                    let client = clients[(shared.shape.publishers + index) % clients.len()].clone();
                    self.consumers.spawn(native::consume(client, shared, index, stop))
                }
                Target::Amqp(urls, version) => {
                    self.consumers
                        .spawn(amqp::consume(urls.clone(), *version, shared, index, stop))
                }
            };
        }
    }

    /// Starts recording latencies, confirm gaps and per-second statistics.
    pub fn begin_measuring(&self) {
        let now_ns = self.shared.now_ns();
        self.shared.gaps.restart(now_ns);
        self.shared.series.begin(now_ns);
        self.shared.measuring.store(true, Relaxed);
    }

    /// Stops recording and returns the per-second statistics.
    pub(crate) fn end_measuring(&self) -> Vec<Second> {
        self.shared.measuring.store(false, Relaxed);
        self.shared.series.end(self.shared.now_ns())
    }

    /// The current counters.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.shared.counts()
    }

    /// Time since the workload was created.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.shared.began.elapsed()
    }

    /// Longest time between two confirms while it was measured.
    #[must_use]
    pub fn longest_gap(&self) -> Duration {
        Duration::from_nanos(self.shared.gaps.longest.load(Relaxed))
    }

    /// Each Raft term in which a confirm arrived, with the time of the first one.
    #[must_use]
    pub fn terms(&self) -> Vec<(u64, Duration)> {
        lock(&self.shared.terms.firsts).clone()
    }

    /// The first error, if any.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        lock(&self.shared.problem).clone()
    }

    /// Whether all publishers have finished: `count` messages are sent, and each has its response.
    #[must_use]
    pub fn has_published(&mut self) -> bool {
        while self.publishers.try_join_next().is_some() {}
        self.publishers.is_empty()
    }

    /// Stops publishing and waits for the response to every message sent.
    pub async fn stop_publishing(&mut self) {
        self.stop.send_replace(Stop::Publishing);
        while self.publishers.join_next().await.is_some() {}
    }

    /// Waits until every confirmed message is acked, or else until the queue is
    /// empty.
    ///
    /// # Errors
    ///
    /// If neither happens within `limit`, or if nothing is acked for 45 s and the queue cannot be described.
    #[inline(never)]
    pub fn drain(&self, limit: Duration) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let give_up = Instant::now() + limit;
            let mut progress = (0, Instant::now());
            loop {
                let Counts {
                    confirmed,
                    acked,
                    foreign,
                    ..
                } = self.counts();
                // Check the local counters before querying the broker.
                if confirmed > 0
                    && foreign == 0
                    && acked >= confirmed
                    && self.shared.ledger.outstanding() == 0
                {
                    return Ok(());
                }
                if acked != progress.0 {
                    progress = (acked, Instant::now());
                }
                match self.left(progress.1.elapsed()).await {
                    Ok(0) => return Ok(()),
                    // The queue is gone, or the broker is.
                    Err(error) if progress.1.elapsed() > REDELIVERY_WITHIN + REPLY_WITHIN => {
                        return Err(error).context("describe the queue");
                    }
                    _ if Instant::now() < give_up => tokio::time::sleep(LOOK_EVERY).await,
                    Ok(left) => bail!("{left} messages are still in the queue after {limit:?}"),
                    Err(error) => return Err(error).context("describe the queue"),
                }
            }
        })
    }

    /// Messages that the broker still has for the consumers, the last of which acked `idle` ago.
    async fn left(&self, idle: Duration) -> Result<u64> {
        let Shared {
            target,
            queue,
            ledger,
            ..
        } = &*self.shared;
        match target {
            Target::Native(clients) => {
                let counts = clients[0].describe_queue(queue.as_str()).await?.counts;
                Ok(counts.ready + counts.delayed + counts.leased)
            }
            // AMQP does not tell how many messages are unacked.
            Target::Amqp(..) if idle < REDELIVERY_WITHIN => {
                Ok(target.ready(queue).await?.max(ledger.outstanding()))
            }
            Target::Amqp(..) => target.ready(queue).await,
        }
    }

    /// Stops all tasks and counts the outcomes; see [`Ledger::verdict`].
    #[inline(never)]
    pub fn finish(mut self) -> BoxFuture<'static, Outcome> {
        Box::pin(async move {
            self.stop.send_replace(Stop::All);
            while self.publishers.join_next().await.is_some() {}
            while self.consumers.join_next().await.is_some() {}
            Outcome {
                verdict: self.shared.ledger.verdict(),
                confirm_latency: lock(&self.shared.confirm_latency).clone(),
                end_to_end: lock(&self.shared.end_to_end).clone(),
            }
        })
    }
}

impl Target {
    /// Declares a queue without an attempt limit, so that no redelivered message is dead-lettered and counted as lost.
    /// `queue_type` applies over AMQP.
    pub(crate) async fn declare(&self, queue: &str, queue_type: &str) -> Result<()> {
        match self {
            Self::Native(clients) => drop(clients[0].declare_queue(queue).max_deliveries(0).send().await?),
            Self::Amqp(urls, _) => amqp::declare(urls, queue, queue_type).await?,
        }
        Ok(())
    }

    pub(crate) async fn ready(&self, queue: &str) -> Result<u64> {
        match self {
            Self::Native(clients) => Ok(clients[0].describe_queue(queue).await?.counts.ready),
            Self::Amqp(urls, _) => amqp::ready(urls, queue).await,
        }
    }

    pub(crate) async fn delete(&self, queue: &str) -> Result<()> {
        match self {
            Self::Native(clients) => drop(clients[0].delete_queue(queue).send().await?),
            Self::Amqp(urls, _) => amqp::delete(urls, queue).await?,
        }
        Ok(())
    }
}

impl Shared {
    fn now_ns(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).expect("a run is shorter than 500 years")
    }

    fn counts(&self) -> Counts {
        Counts {
            confirmed: self.confirmed.load(Relaxed),
            not_confirmed: self.not_confirmed.load(Relaxed),
            delivered: self.delivered.load(Relaxed),
            redelivered: self.redelivered.load(Relaxed),
            acked: self.acked.load(Relaxed),
            foreign: self.foreign.load(Relaxed),
        }
    }

    /// Whether there is one more message to publish.
    fn take(&self) -> bool {
        self.shape
            .count
            .is_none_or(|count| self.taken.fetch_add(1, Relaxed) < count)
    }

    fn failed(&self, what: &str, error: &dyn Display) {
        lock(&self.problem).get_or_insert_with(|| format!("{what}: {error:#}"));
    }

    fn on_confirmed(&self, sent: &Sent, message_id: &str) {
        let now_ns = self.now_ns();
        self.ledger.confirmed(sent.publisher, sent.number, message_id);
        self.confirmed.fetch_add(1, Relaxed);
        let latency_us = now_ns.saturating_sub(sent.due_ns) / 1_000;
        self.series.confirmed(now_ns, latency_us);
        if self.measuring.load(Relaxed) {
            self.gaps.confirm(now_ns);
            lock(&self.confirm_latency).saturating_record(latency_us);
        }
    }

    fn on_not_confirmed(&self, sent: &Sent, may_have_applied: bool, error: &dyn Display) {
        self.ledger
            .not_confirmed(sent.publisher, sent.number, may_have_applied);
        self.not_confirmed.fetch_add(1, Relaxed);
        self.failed("publish", error);
    }

    /// Returns the message's stamp and the number of its earlier deliveries, or `None` for another run's message.
    fn on_delivered(&self, body: &[u8], message_id: &str) -> Option<(Stamp, u32)> {
        self.delivered.fetch_add(1, Relaxed);
        let stamp = Stamp::of(body).filter(|stamp| stamp.run == self.run);
        let before = stamp.and_then(|stamp| self.ledger.delivered(stamp.publisher, stamp.number, message_id));
        let Some((stamp, before)) = stamp.zip(before) else {
            self.foreign.fetch_add(1, Relaxed);
            return None;
        };
        self.redelivered.fetch_add(u64::from(before > 0), Relaxed);
        let now_ns = self.now_ns();
        let latency_us = now_ns.saturating_sub(stamp.due_ns) / 1_000;
        self.series.delivered(now_ns, latency_us);
        if self.measuring.load(Relaxed) {
            lock(&self.end_to_end).saturating_record(latency_us);
        }
        Some((stamp, before))
    }

    fn on_acked(&self, stamp: Option<Stamp>, outcome: AckOutcome) {
        let counts = match stamp {
            Some(stamp) => self.ledger.acked(stamp.publisher, stamp.number, outcome),
            None => outcome == AckOutcome::Done,
        };
        if counts {
            self.acked.fetch_add(1, Relaxed);
            self.series.acked(self.now_ns());
        }
    }
}

/// A publish in flight.
struct Sent {
    publisher: usize,
    number: u64,
    due_ns: u64,
    /// Its slot in the window.
    _place: OwnedSemaphorePermit,
}

/// The messages of one publisher. It enforces the window, so that latency excludes the wait for a slot.
struct Source {
    shared: Arc<Shared>,
    index: usize,
    stop: watch::Receiver<Stop>,
    places: Arc<Semaphore>,
    filler: Vec<u8>,
    /// With a rate: the time between two messages, and when the next is due.
    pace_ns: Option<(u64, u64)>,
}

impl Source {
    fn new(shared: Arc<Shared>, index: usize, stop: watch::Receiver<Stop>) -> Self {
        let Shape { publishers, rate, .. } = shared.shape;
        let pause_ns = rate.map(|rate| (publishers as f64 * 1e9 / rate) as u64);
        // Paced publishers are staggered evenly.
        let first_ns = |pause_ns| shared.now_ns() + pause_ns * index as u64 / publishers as u64;
        Self {
            index,
            stop,
            places: Arc::new(Semaphore::new(shared.shape.window)),
            filler: filler(shared.shape.body_bytes),
            pace_ns: pause_ns.map(|pause_ns| (pause_ns, first_ns(pause_ns))),
            shared,
        }
    }

    fn is_stopped(&self) -> bool {
        *self.stop.borrow() > Stop::Nothing
    }

    /// Waits until the next message is due and the window has space. `None` at the end. Cancel safe.
    async fn next(&mut self) -> Option<(Sent, Bytes)> {
        let shared = &self.shared;
        // Overdue messages are sent immediately, in a burst.
        if let Some((_, next_ns)) = self.pace_ns.filter(|(_, next_ns)| *next_ns > shared.now_ns()) {
            let due = shared.began + Duration::from_nanos(next_ns);
            shared.timer.wait_until(due).await;
        }
        let place = Arc::clone(&self.places).acquire_owned().await.ok()?;
        if self.is_stopped() || !shared.take() {
            return None;
        }
        let due_ns = match &mut self.pace_ns {
            Some((pause_ns, next_ns)) => {
                *next_ns += *pause_ns;
                *next_ns - *pause_ns
            }
            None => shared.now_ns(),
        };
        let number = shared.ledger.sent(self.index);
        let stamp = Stamp {
            run: shared.run,
            publisher: self.index as u64,
            number,
            due_ns,
        };
        let sent = Sent {
            publisher: self.index,
            number,
            due_ns,
            _place: place,
        };
        Some((sent, stamp.body(&self.filler)))
    }
}

/// Resolves when the consumers must stop.
async fn stopped(stop: &mut watch::Receiver<Stop>) {
    // An error means that the workload was dropped.
    let _ = stop.wait_for(|stop| *stop == Stop::All).await;
}

/// The longest time between two confirms of any publishers.
#[derive(Debug, Default)]
struct Gaps {
    last_ns: AtomicU64,
    longest: AtomicU64,
}

impl Gaps {
    fn restart(&self, now_ns: u64) {
        self.last_ns.store(now_ns, Relaxed);
        self.longest.store(0, Relaxed);
    }

    fn confirm(&self, now_ns: u64) {
        let last_ns = self.last_ns.fetch_max(now_ns, Relaxed);
        self.longest.fetch_max(now_ns.saturating_sub(last_ns), Relaxed);
    }
}

/// The time of the first confirm in each Raft term.
#[derive(Debug, Default)]
struct Terms {
    highest: AtomicU64,
    firsts: Mutex<Vec<(u64, Duration)>>,
}

impl Terms {
    fn confirm(&self, term: u64, now_ns: u64) {
        if self.highest.fetch_max(term, Relaxed) < term {
            lock(&self.firsts).push((term, Duration::from_nanos(now_ns)));
        }
    }
}

pub(crate) fn latencies() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_MAX_US, 3).expect("constant bounds are valid")
}

fn lock<T>(value: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    value.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_gap_is_between_confirms_of_any_publishers() {
        let gaps = Gaps::default();
        gaps.restart(100);
        for now in [150, 140, 400, 390, 410] {
            gaps.confirm(now);
        }
        assert_eq!(gaps.longest.load(Relaxed), 250);
    }

    #[test]
    fn each_term_is_told_once() {
        let terms = Terms::default();
        for (term, now) in [(1, 10), (1, 20), (3, 30), (2, 40), (3, 50)] {
            terms.confirm(term, now);
        }
        let expected = vec![(1, Duration::from_nanos(10)), (3, Duration::from_nanos(30))];
        assert_eq!(*lock(&terms.firsts), expected);
    }
}
