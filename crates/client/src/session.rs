//! The task behind a [`Consumer`](crate::Consumer). It owns the stream, resumes the session, forwards
//! deliveries and settlements, and extends leases.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_proto::v1;
use quorate_proto::v1::consume_request::Request;
use quorate_proto::v1::consume_response::Response;
use quorate_proto::v1::settled::Outcome;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::client::Client;
use crate::delivery::{ConsumerOrigin, Delivery, Notice};
use crate::error::{Error, Result};
use crate::failure::Failure;
use crate::lease_timer::LeaseTimer;
use crate::login::Credentials;
use crate::method::broker;
use crate::pipeline::{Pipeline, RetryDecision};
use crate::prefetch::Writer;
use crate::reason::Reason;
use crate::retry_policy::RetryPolicy;
use crate::route::Route;
use crate::settle::{QueuedSettlement, Verdict, results, wire};
use crate::traffic::Traffic;
use crate::watchdog::Watchdog;

/// Maximum settlements per frame.
const FRAME_SETTLEMENTS: usize = 1_024;
/// Maximum settle requests in flight. A low limit produces larger batches under load.
const SETTLES_UNDER_WAY: usize = 16;
/// Maximum frames queued for the connection. More would only add latency.
const FRAMES_WAITING: usize = 2;
/// The interval between checks for expired deadlines and space in the buffer.
const TICK: Duration = Duration::from_millis(100);
/// How long a closing consumer waits for the broker to end the stream, which confirms that it saw an orderly
/// close.
const GOODBYE: Duration = Duration::from_secs(5);
/// The minimum interval between scans for leases to extend.
const EXTENSION_GAP: Duration = Duration::from_millis(5);
/// The number of settled leases to remember, so that a late duplicate delivery is skipped.
const SETTLED_REMEMBERED: usize = 4_096;

/// A command from the consumer handle to the task. Dropping the sender closes the consumer.
#[derive(Debug)]
pub(crate) enum Command {
    Credit(u64),
}

pub(crate) struct Session {
    client: Client,
    /// The request that opens the stream, with the session id and the application's credit.
    open: v1::ConsumeOpen,
    opened_before: bool,
    route: Route,
    origin: Arc<ConsumerOrigin>,
    leases: Leases,
    /// How long after arrival a delivery's lease keeps being extended. `None` disables extension.
    hold_max: Option<Duration>,
    /// The earliest time at which an extension is due, if any.
    extend_at: Option<Instant>,
    settles: Pipeline<Vec<QueuedSettlement>>,
    deliveries: Writer,
    retry_policy: RetryPolicy,
}

/// The session's stream.
pub(crate) struct Link {
    address: String,
    frames: mpsc::Sender<v1::ConsumeRequest>,
    answers: Streaming<v1::ConsumeResponse>,
    watchdog: Watchdog,
    traffic: Arc<Traffic>,
    credentials: Arc<Credentials>,
}

/// Why a stream ended.
enum End {
    /// Closed from this side.
    Closed,
    Failed(Failure),
}

/// The leases forwarded to the application, keyed by their unique fence.
#[derive(Debug, Default)]
struct Leases {
    held: BTreeMap<u64, HeldLease>,
    settled: BTreeSet<u64>,
    settled_in_order: VecDeque<u64>,
}

#[derive(Debug, Default)]
struct HeldLease {
    /// Empty unless leases are extended.
    token: String,
    /// Lives as long as the delivery.
    timer: Weak<LeaseTimer>,
}

impl Session {
    pub(crate) fn new(
        client: Client,
        open: v1::ConsumeOpen,
        hold_max: Option<Duration>,
        origin: Arc<ConsumerOrigin>,
        deliveries: Writer,
    ) -> Self {
        Self {
            // Settle requests use the session id as their client id.
            settles: Pipeline::new("settle", open.session, client.random().clone()),
            retry_policy: RetryPolicy::new(&client.caller.config),
            route: Route::new(open.queue.clone(), String::new()),
            client,
            open,
            opened_before: false,
            origin,
            leases: Leases::default(),
            hold_max,
            extend_at: None,
            deliveries,
        }
    }

    /// Opens or resumes the session.
    pub(crate) async fn connect(&mut self, deadline: Instant) -> Result<Link> {
        let mut last_cause = "no leader was found in time".to_owned();
        loop {
            let link = timeout_at(deadline, self.route.link(&self.client.caller.pool)).await;
            let (pause, cause) = match link {
                Ok(Ok(link)) => {
                    let address = link.address.clone();
                    match self.open_on(link, deadline).await {
                        Ok(link) => return Ok(link),
                        Err(Failure::Final(refusal) | Failure::Forgotten(refusal)) => {
                            return Err(refusal.into());
                        }
                        Err(Failure::SessionLost(refusal)) => {
                            self.start_over();
                            (self.retry_policy.pause(), refusal.to_string())
                        }
                        Err(Failure::Retryable(hint)) => {
                            let pause = self.retry_policy.turn(&self.client.caller.pool, &address, &hint);
                            (pause, hint.cause)
                        }
                    }
                }
                Ok(Err(cause)) => (self.retry_policy.pause(), cause),
                Err(_) => (Duration::ZERO, last_cause),
            };
            if Instant::now() + pause >= deadline {
                return Err(Error::no_leader(cause));
            }
            last_cause = cause;
            sleep(pause).await;
        }
    }

    /// Runs the session until it is closed or fails permanently.
    pub(crate) async fn run(
        mut self,
        first: Link,
        mut notices: mpsc::UnboundedReceiver<Notice>,
        mut commands: mpsc::Receiver<Command>,
    ) {
        let mut link = first;
        let mut closing = false;
        loop {
            let failure = match self
                .serve(&mut link, &mut notices, &mut commands, &mut closing)
                .await
            {
                End::Closed => {
                    say_goodbye(link).await;
                    break;
                }
                End::Failed(failure) => failure,
            };
            if closing && self.settles.is_empty() {
                break;
            }
            match self
                .reconnect(&link.address, failure, &mut notices, &mut commands, &mut closing)
                .await
            {
                Ok(next) => link = next,
                Err(error) => {
                    let cause = error.to_string();
                    let has_login_ended = error.reason() == Some(Reason::LoginRefused);
                    if has_login_ended {
                        self.deliveries.release_all();
                    }
                    self.deliveries.fail(error);
                    self.give_up(&cause);
                    if has_login_ended {
                        let credentials = link.credentials.clone();
                        drop(link);
                        Box::pin(self.settle_by_calls(&credentials, &mut notices, &mut commands)).await;
                    }
                    break;
                }
            }
        }
        // Send the remaining settlements as unary calls.
        notices.close();
        while let Some(notice) = notices.recv().await {
            if let Notice::Settle(queued) = notice {
                self.client.place(queued);
            }
        }
    }

    /// Keeps the leases that the application works on, after its token has ended. The broker takes an expired token in single calls
    /// for some minutes, and a late successor is picked up.
    async fn settle_by_calls(
        &mut self,
        credentials: &Credentials,
        notices: &mut mpsc::UnboundedReceiver<Notice>,
        commands: &mut mpsc::Receiver<Command>,
    ) {
        let mut taken = Vec::new();
        while self.has_lease_in_use() || !notices.is_empty() {
            tokio::select! {
                biased;
                _ = notices.recv_many(&mut taken, FRAME_SETTLEMENTS) => self.hear(taken.drain(..)),
                command = commands.recv() => if command.is_none() { return },
                () = reached(self.extend_at) => self.extend_due(),
            }
            while let Some(request) = self.next_settle() {
                let sequence = request.request_id.map_or(0, |id| id.sequence);
                match self.client.call(request).await {
                    Ok(answer) => {
                        let outcome = Some(Outcome::Response(answer));
                        self.settled(v1::Settled { sequence, outcome }, credentials);
                    }
                    Err(error) => {
                        let batch = self.settles.answer(sequence);
                        self.tell_all(batch.map(|batch| (batch, error.clone())));
                        if error.reason() == Some(Reason::LoginRefused) {
                            return self.give_up(&error.to_string());
                        }
                    }
                }
            }
        }
    }

    /// Opens a stream on `link`, and opens or resumes the session on it.
    #[allow(clippy::result_large_err)] // once for each stream
    async fn open_on(&mut self, link: crate::pool::Link, deadline: Instant) -> Result<Link, Failure> {
        let (frames, receiver) = mpsc::channel(FRAMES_WAITING);
        // A session cannot be opened paused: `serve` pauses it right after.
        let open = v1::ConsumeOpen {
            credit: self.credit().max(1),
            ..self.open.clone()
        };
        let _ = frames.try_send(request(Request::Open(open)));
        let mut broker = broker(&link);
        let request = self
            .route
            .request(&link, self.open.session, ReceiverStream::new(receiver));
        let opening = async {
            let mut answers = broker.consume(request).await?.into_inner();
            let first = answers.message().await?;
            Ok::<_, tonic::Status>((answers, first))
        };
        let caller = &self.client.caller;
        let watchdog = self.route.watchdog(&caller.pool, &link);
        watchdog.expect_within(caller.config.attempt_timeout());
        let opened = watchdog
            .guard(opening, caller.config.open_deadline(deadline), false)
            .await;
        let (answers, first) = match opened {
            Ok(Ok(opened)) => opened,
            Ok(Err(status)) if self.route.follow(&status) => {
                let link = self.route.link(&self.client.caller.pool).await;
                let link = link.map_err(|cause| Failure::lost(cause, false))?;
                return Box::pin(self.open_on(link, deadline)).await;
            }
            Ok(Err(status)) => return Err(link.credentials.retry_if_renewed(Failure::from_status(&status))),
            Err(cause) => return Err(Failure::lost(cause, true)),
        };
        match first.and_then(|answer| answer.response) {
            Some(Response::Opened(opened)) => {
                if self.opened_before && !opened.resumed {
                    // The broker created a new session with this id, so the old leases are gone.
                    self.forget_leases();
                }
                self.opened_before = true;
                self.settles.rewind();
                link.credentials.note_accepted();
                Ok(Link {
                    address: link.address,
                    frames,
                    answers,
                    watchdog,
                    traffic: link.traffic,
                    credentials: link.credentials,
                })
            }
            Some(Response::Ended(detail)) => {
                Err(link.credentials.retry_if_renewed(Failure::from_detail(detail)))
            }
            _ => Err(Failure::lost(
                format!("{} did not open the session", link.address),
                true,
            )),
        }
    }

    async fn serve(
        &mut self,
        link: &mut Link,
        notices: &mut mpsc::UnboundedReceiver<Notice>,
        commands: &mut mpsc::Receiver<Command>,
        closing: &mut bool,
    ) -> End {
        let mut taken = Vec::new();
        let mut credit_sent = self.credit().max(1);
        let watchdog = &link.watchdog;
        let mut fired = pin!(watchdog.fired());
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if self.settles.is_empty() {
                if *closing && notices.is_empty() {
                    return End::Closed;
                }
                watchdog.expect_none();
            } else {
                watchdog.expect_within(self.client.caller.config.attempt_timeout());
            }
            let credit = self.credit();
            let to_send = credit != credit_sent || self.settles.has_unsent();
            let extend_at = self.extend_at.filter(|_| !*closing);
            tokio::select! {
                biased;
                () = reached(extend_at) => self.extend_due(),
                answer = link.answers.message() => {
                    watchdog.expect_none();
                    let failed = match answer {
                        Ok(Some(answer)) => self.take(answer, &link.credentials),
                        Ok(None) => Some(Failure::lost("the broker ended the stream", true)),
                        Err(status) => Some(Failure::from_status(&status)),
                    };
                    if let Some(failure) = failed {
                        return End::Failed(link.credentials.retry_if_renewed(failure));
                    }
                    self.retry_policy.reset();
                }
                // An error means that the stream has ended; the response branch reports why.
                Ok(permit) = link.frames.reserve(), if to_send => {
                    if credit != credit_sent {
                        credit_sent = credit;
                        permit.send(request(Request::Credit(v1::ConsumeCredit { credit })));
                    } else if let Some(settle) = self.next_settle() {
                        permit.send(request(Request::Settle(settle)));
                    }
                }
                count = notices.recv_many(&mut taken, FRAME_SETTLEMENTS),
                    if !self.settles.has_unsent() && self.settles.len() < SETTLES_UNDER_WAY =>
                {
                    debug_assert!(count > 0, "this task holds a sender");
                    // A credit that was set before these settlements is sent before them.
                    while let Ok(Command::Credit(set)) = commands.try_recv() {
                        self.open.credit = set;
                    }
                    self.hear(taken.drain(..));
                }
                command = commands.recv(), if !*closing => {
                    match command {
                        Some(Command::Credit(set)) => self.open.credit = set,
                        None => *closing = true,
                    }
                }
                _ = ticks.tick(), if !self.settles.is_empty() || self.deliveries.credit_max().is_some() => {
                    if self.deliveries.credit_max().is_some() {
                        let has_settlements = !self.settles.is_empty() || !notices.is_empty();
                        self.deliveries.remove_expired(Instant::now());
                        self.deliveries.relax(self.leases.held.len(), has_settlements);
                    }
                    // A response may wait behind a large delivery.
                    if !self.client.is_timeout_extended || link.traffic.busy_until() <= Instant::now() {
                        let overdue = self.settles.expire(Instant::now(), "no answer came in time");
                        self.tell_all(overdue);
                    }
                }
                cause = &mut fired => return End::Failed(Failure::lost(cause, true)),
            }
        }
    }

    /// The application's credit, lowered while the buffer is short of space.
    fn credit(&self) -> u64 {
        self.open
            .credit
            .min(self.deliveries.credit_max().unwrap_or(u64::MAX))
    }

    /// Reconnects after a stream failure, and resumes or replaces the session.
    async fn reconnect(
        &mut self,
        address: &str,
        failure: Failure,
        notices: &mut mpsc::UnboundedReceiver<Notice>,
        commands: &mut mpsc::Receiver<Command>,
        closing: &mut bool,
    ) -> Result<Link> {
        let pause = match failure {
            Failure::Final(refusal) | Failure::Forgotten(refusal) => return Err(refusal.into()),
            Failure::SessionLost(_) => {
                self.start_over();
                Duration::ZERO
            }
            Failure::Retryable(hint) => {
                tracing::debug!(address, cause = hint.cause, "consumer stream over");
                self.retry_policy.turn(&self.client.caller.pool, address, &hint)
            }
        };
        let mut deadline = Instant::now() + self.client.timeout();
        sleep(pause).await;
        loop {
            tokio::select! {
                connected = self.connect(deadline) => match connected {
                    // The lease may outlast the outage, and only this session can keep it.
                    Err(error @ Error::Unreachable { .. }) if !*closing && self.has_lease_in_use() => {
                        self.fail_overdue(notices, &error.to_string());
                        sleep(self.retry_policy.pause()).await;
                        deadline = Instant::now() + self.client.timeout();
                    }
                    connected => return connected,
                },
                command = commands.recv(), if !*closing => match command {
                    Some(Command::Credit(credit)) => self.open.credit = credit,
                    None => *closing = true,
                },
            }
        }
    }

    fn has_lease_in_use(&self) -> bool {
        let Some(hold_max) = self.hold_max else {
            return false;
        };
        let now = Instant::now();
        let mut timers = self.leases.held.values().filter_map(|held| held.timer.upgrade());
        timers.any(|timer| timer.is_in_use(now, hold_max))
    }

    /// Fails the settlements whose deadline passes while there is no stream.
    fn fail_overdue(&mut self, notices: &mut mpsc::UnboundedReceiver<Notice>, cause: &str) {
        let mut taken = Vec::new();
        while let Ok(notice) = notices.try_recv() {
            taken.push(notice);
            if taken.len() == FRAME_SETTLEMENTS {
                self.hear(taken.drain(..));
            }
        }
        self.hear(taken.into_iter());
        let overdue = self.settles.expire(Instant::now(), cause);
        self.tell_all(overdue);
    }

    /// Handles a response. Returns a failure if the stream has ended.
    fn take(&mut self, answer: v1::ConsumeResponse, credentials: &Credentials) -> Option<Failure> {
        match answer.response {
            Some(Response::Deliveries(deliveries)) => {
                self.pass_on(deliveries.deliveries);
                None
            }
            Some(Response::Settled(settled)) => self.settled(settled, credentials),
            Some(Response::Ended(detail)) => Some(Failure::from_detail(detail)),
            Some(Response::Opened(_)) | None => None,
        }
    }

    fn pass_on(&mut self, deliveries: Vec<v1::Delivery>) {
        let now = Instant::now();
        self.deliveries.remove_superseded(&deliveries);
        for wire in deliveries {
            let fence = wire.fence;
            if !self.leases.is_new(fence) {
                if let Some(timer) = self.leases.timer(fence) {
                    timer.resumed(&wire, now);
                    self.schedule_extension(&timer);
                }
                continue;
            }
            let timer = Arc::new(LeaseTimer::new(&wire, now));
            let held = HeldLease {
                token: self.hold_max.map_or_default(|_| wire.token.clone()),
                timer: Arc::downgrade(&timer),
            };
            self.leases.held.insert(fence, held);
            self.schedule_extension(&timer);
            self.deliveries
                .push(Delivery::consumed(wire, Arc::clone(&self.origin), timer));
        }
        // Last, because a resent delivery may have moved the end of its lease.
        self.deliveries.remove_expired(now);
    }

    fn schedule_extension(&mut self, timer: &LeaseTimer) {
        if self.hold_max.is_some() {
            self.extend_at = self.extend_at.into_iter().chain(timer.due()).min();
        }
    }

    /// Queues all extensions that are due. Each lease has at most one in flight, so the credit bounds their
    /// number.
    fn extend_due(&mut self) {
        let Some(hold_max) = self.hold_max else { return };
        let now = Instant::now();
        let lease = (self.open.lease_ms != 0).then(|| Duration::from_millis(self.open.lease_ms));
        let deadline = now + self.client.timeout();
        let (mut batch, mut next) = (Vec::new(), None);
        for (&fence, held) in &self.leases.held {
            let Some(timer) = held.timer.upgrade() else {
                continue;
            };
            if timer.begin_extension(now, hold_max) {
                batch.push(QueuedSettlement {
                    settlement: wire(held.token.clone(), Verdict::Extend { lease }),
                    fence,
                    reply: None,
                });
            }
            next = timer.due().into_iter().chain(next).min();
            if batch.len() == FRAME_SETTLEMENTS {
                self.settles.push(std::mem::take(&mut batch), deadline);
            }
        }
        if !batch.is_empty() {
            self.settles.push(batch, deadline);
        }
        self.extend_at = next.map(|due| due.max(now + EXTENSION_GAP));
    }

    fn settled(&mut self, settled: v1::Settled, credentials: &Credentials) -> Option<Failure> {
        match settled.outcome? {
            Outcome::Response(answer) => {
                let id = self.settles.id(settled.sequence);
                if let Some(batch) = self.settles.answer(settled.sequence) {
                    let count = batch.len();
                    for (queued, result) in batch.into_iter().zip(results(answer, count, Some(id))) {
                        self.tell(queued, result);
                    }
                }
                None
            }
            Outcome::Error(detail) => {
                let failure = credentials.retry_if_renewed(Failure::from_detail(detail));
                match self.settles.fail(settled.sequence, failure)? {
                    RetryDecision::Tell(batch, error) => {
                        self.tell_all([(batch, error)]);
                        None
                    }
                    RetryDecision::Keep => None,
                    RetryDecision::Reopen(hint) => Some(Failure::Retryable(hint)),
                    RetryDecision::SessionLost(refusal) => Some(Failure::SessionLost(refusal)),
                }
            }
        }
    }

    fn hear(&mut self, notices: impl Iterator<Item = Notice>) {
        let mut batch = Vec::new();
        for notice in notices {
            match notice {
                Notice::Settle(queued) => batch.push(queued),
                Notice::Settled(fence) => self.leases.end(fence, true),
                Notice::Dropped(fence) => self.leases.drop_held(fence),
                Notice::Extended(fence) => {
                    if let Some(timer) = self.leases.timer(fence) {
                        self.schedule_extension(&timer);
                    }
                }
            }
        }
        if !batch.is_empty() {
            self.settles.push(batch, Instant::now() + self.client.timeout());
        }
    }

    fn next_settle(&mut self) -> Option<v1::SettleRequest> {
        let (id, batch) = self.settles.next_unsent()?;
        let settlements = batch.iter().map(|queued| queued.settlement.clone()).collect();
        Some(v1::SettleRequest {
            request_id: Some(id),
            settlements,
        })
    }

    fn tell(&mut self, queued: QueuedSettlement, result: Result<crate::settle::Settled>) {
        let certain = !matches!(&result, Err(error) if error.may_have_applied());
        if !queued.is_extend() {
            self.leases.end(queued.fence, certain);
        } else if queued.reply.is_none()
            && let Some(timer) = self.leases.timer(queued.fence)
        {
            timer.end_extension(&result, Instant::now());
            self.schedule_extension(&timer);
        }
        queued.answer(result);
    }

    fn tell_all(&mut self, failed: impl IntoIterator<Item = (Vec<QueuedSettlement>, Error)>) {
        for (batch, error) in failed {
            for queued in batch {
                self.tell(queued, Err(error.clone()));
            }
        }
    }

    fn give_up(&mut self, cause: &str) {
        let failed = self.settles.give_up(cause);
        self.tell_all(failed);
    }

    /// Replaces a lost session. In-flight settlements keep their request ids, which do not depend on the
    /// session.
    fn start_over(&mut self) {
        tracing::debug!(session = self.open.session, "session lost; opening another");
        self.open.session = self.client.random().id();
        self.opened_before = false;
        self.forget_leases();
    }

    fn forget_leases(&mut self) {
        self.deliveries.clear();
        self.leases = Leases::default();
    }
}

/// Ends the stream from this side, which ends the session.
async fn say_goodbye(link: Link) {
    let Link {
        frames,
        mut answers,
        watchdog,
        ..
    } = link;
    drop(frames);
    let ended = async { while let Ok(Some(_)) = answers.message().await {} };
    drop(watchdog.guard(ended, Instant::now() + GOODBYE, false).await);
}

/// Sleeps until `instant`, or forever if it is `None`.
async fn reached(instant: Option<Instant>) {
    match instant {
        Some(instant) => sleep_until(instant).await,
        None => std::future::pending().await,
    }
}

impl Leases {
    /// Records the lease, and returns whether it was new.
    fn is_new(&mut self, fence: u64) -> bool {
        let is_new = !self.settled.contains(&fence) && !self.held.contains_key(&fence);
        if is_new {
            self.held.insert(fence, HeldLease::default());
        }
        is_new
    }

    /// The timer of a lease whose delivery still exists.
    fn timer(&self, fence: u64) -> Option<Arc<LeaseTimer>> {
        self.held.get(&fence)?.timer.upgrade()
    }

    /// Forgets a lease that was dropped unsettled, so that a resent delivery reaches the application.
    fn drop_held(&mut self, fence: u64) {
        self.held.remove(&fence);
    }

    /// Records a settlement. If its outcome is not `certain`, a resent delivery still reaches the application.
    fn end(&mut self, fence: u64, certain: bool) {
        self.held.remove(&fence);
        if !certain || !self.settled.insert(fence) {
            return;
        }
        self.settled_in_order.push_back(fence);
        if self.settled_in_order.len() > SETTLED_REMEMBERED
            && let Some(oldest) = self.settled_in_order.pop_front()
        {
            self.settled.remove(&oldest);
        }
    }
}

fn request(request: Request) -> v1::ConsumeRequest {
    v1::ConsumeRequest {
        request: Some(request),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_passed_on_once_unless_it_was_dropped() {
        let mut leases = Leases::default();
        assert!(leases.is_new(5));
        assert!(!leases.is_new(5));
        leases.drop_held(5);
        assert!(leases.is_new(5));
        leases.end(5, true);
        assert!(!leases.is_new(5), "settled");
        assert!(leases.is_new(6));
        leases.end(6, false);
        assert!(leases.is_new(6), "perhaps not settled");
    }

    #[test]
    fn settled_leases_are_remembered_in_bounds() {
        let mut leases = Leases::default();
        for fence in 1..=SETTLED_REMEMBERED as u64 + 10 {
            leases.end(fence, true);
        }
        assert_eq!(leases.settled.len(), SETTLED_REMEMBERED);
        assert!(leases.is_new(1) && !leases.is_new(11));
    }
}
