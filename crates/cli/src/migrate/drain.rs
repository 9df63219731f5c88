//! Moves the messages of one queue, in order: reads a batch, stores it here, and acks it on RabbitMQ.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_amqp_client::Closed;
use quorate_amqp_client::v1::Refusal;
use quorate_client::{Client, ImportedMessage, Overflow, PUBLISH_MESSAGES_MAX, QueueInfo, Reason};
use tokio::time::Instant;

use super::channel::Counts;
use super::delays::{self, Delays};
use super::pace::Pace;
use super::reader::{BATCH_BYTES, Reader};
use super::selection::Queue;
use super::source::{Source, describe};
use super::stream::StreamCopy;
use super::taken::{Fidelity, Form, Taken};
use super::{obstacles, session};
use crate::values::{bytes, messages};

/// The protocol's limit. A node may have a lower one.
pub(super) const BODY_BYTES_MAX: u64 = 16 << 20;
/// A queue is given up once so many of its messages are refused.
const REFUSED_MAX: u64 = 10_000;
/// A quorum queue is given up once so many of its rounds in a row have broken.
const BROKEN_ROUNDS_MAX: u32 = 3;
/// The refused messages of a queue that are named.
const NAMED_MAX: usize = 100;

pub(super) struct Drain {
    pub(super) queue: Queue,
    /// The ready messages on RabbitMQ at the first look, and at the last one together with those that this drain held.
    pub(super) before: Option<u64>,
    pub(super) left: Option<u64>,
    pub(super) moved: u64,
    /// The moved messages whose version of AMQP is not known.
    pub(super) unsure_count: u64,
    /// The moved messages, and the copies on RabbitMQ, that had no attempt left for a second read.
    pub(super) unreturnable_count: u64,
    /// Of the messages that were ready at the start of this pass, those that are neither stored nor refused.
    goal: Option<u64>,
    /// A sentence for each refused message.
    pub(super) refused: BTreeSet<String>,
    /// See [`Reader::copies`].
    pub(super) copies: BTreeMap<String, u64>,
    pub(super) problem: Option<Problem>,
    /// Since when RabbitMQ may have more than a declare counts: it is a quorum queue, it has consumers, a connection broke, or it is
    /// empty too soon.
    pub(super) in_doubt_since: Option<Instant>,
    /// Some for a stream. Its counts leave out the messages that are copied already.
    pub(super) stream: Option<StreamCopy>,
    pub(super) delays: Delays,
    /// Some while it holds messages, or knows how to read the next ones.
    reader: Option<Reader>,
    was_empty: bool,
    pace: Pace,
    /// The last batch had a message that would not have survived a return, so the next ones may be at the delivery limit too.
    is_at_limit: bool,
    /// A connection broke while such messages were under way.
    pub(super) may_have_lost: bool,
    /// RabbitMQ has failed in a delivery of a quorum queue, and has taken back messages that may have been at the delivery limit.
    pub(super) has_failed_to_deliver: bool,
    /// The rounds in a row in which the connection broke. Each has used an attempt of its messages.
    broken_rounds: u32,
    /// When this drain last postponed the queue's expiry here.
    renewed_at: Option<Instant>,
    /// Halved when a batch is refused, to find the message at fault.
    batch_max: usize,
}

/// Why a drain does not advance.
#[derive(Clone, Debug)]
pub(super) struct Problem {
    pub(super) kind: ProblemKind,
    pub(super) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProblemKind {
    /// RabbitMQ has deleted the queue.
    Deleted,
    /// An operator must act.
    Refused,
    /// RabbitMQ fails when it delivers the next message. Each further try would use an attempt of that message.
    Unreadable,
    /// Consumers can end it.
    Blocked,
    /// A broker does not answer.
    Failed,
}

/// What a queue here takes without dropping a message.
pub(super) struct Room {
    pub(super) count: u64,
    /// A larger body never fits.
    body_bytes_max: u64,
    /// Only of a placed queue that drops messages, where a partition does not know the bytes of the others.
    bytes: u64,
}

impl Drain {
    pub(super) fn new(queue: Queue) -> Self {
        Self {
            in_doubt_since: (queue.is_quorum() || queue.messages_unacknowledged > Some(0)).then(Instant::now),
            delays: Delays::of(&queue),
            stream: queue.is_stream().then(StreamCopy::default),
            queue,
            before: None,
            left: None,
            moved: 0,
            unsure_count: 0,
            unreturnable_count: 0,
            broken_rounds: 0,
            goal: None,
            refused: BTreeSet::new(),
            copies: BTreeMap::new(),
            problem: None,
            reader: None,
            was_empty: false,
            pace: Pace::new(),
            is_at_limit: false,
            may_have_lost: false,
            has_failed_to_deliver: false,
            renewed_at: None,
            batch_max: PUBLISH_MESSAGES_MAX,
        }
    }

    /// Moves the next batch. Returns false if RabbitMQ has none. After a failure here, the messages stay held for the next step.
    pub(super) async fn step(&mut self, source: &Source, client: &Client) -> Result<bool, Problem> {
        self.postpone_expiry(client).await;
        let outcome = match self.stream {
            Some(_) => self.try_stream_step(source, client).await,
            None => self.try_step(source, client).await,
        };
        self.after(source, outcome)
    }

    /// Whether another pass can help. It would return the messages that stay once more.
    pub(super) fn is_unhindered(&self) -> bool {
        self.problem.is_none() && self.refused.is_empty()
    }

    pub(super) fn holds_messages(&self) -> bool {
        self.reader.is_some()
    }

    /// Whether it has taken as many messages as the queue had at the start of this pass. Publishers may have added more.
    pub(super) fn is_at_goal(&self) -> bool {
        let is_caught_up = self.stream.as_ref().is_some_and(|it| it.is_caught_up);
        (self.goal == Some(0) || is_caught_up) && self.reader.as_ref().is_none_or(Reader::is_between_rounds)
    }

    /// Awaits a future while the connection that holds messages stays open.
    pub(super) async fn with_keepalive<T>(&mut self, future: impl Future<Output = T>) -> T {
        match &mut self.reader {
            Some(reader) => reader.connections.with_keepalive(future).await,
            None => future.await,
        }
    }

    /// Ends a pass: returns the held messages to RabbitMQ, and counts what is left there. It goes on holding them
    /// if RabbitMQ would drop one.
    pub(super) async fn finish(&mut self, source: &Source) {
        self.goal = None;
        if let Some(copy) = &self.stream {
            self.left = copy.is_complete.then_some(0);
            (self.before, self.reader) = (self.left.map(|_| self.moved), None);
            return;
        }
        // A dead letter may have begun to wait for its target at any time.
        if self.queue.is_quorum() && self.queue.has_dead_letter_exchange() {
            self.in_doubt_since = Some(Instant::now());
        }
        let outcome = async {
            let reader = open(&mut self.reader, source, &self.queue).await?;
            reader.release(source, &self.queue).await?;
            let left = reader.counts().await?.ready + reader.held_count();
            self.before.get_or_insert(left);
            self.left = Some(left);
            Ok(())
        };
        let outcome = outcome.await;
        if let Err(problem) = self.after(source, outcome) {
            self.problem = Some(problem);
        }
        if let Some(reader) = self.reader.take_if(|reader| !reader.has_refused_at_limit()) {
            reader.connections.close().await;
        }
    }

    /// The offset of the oldest message that RabbitMQ delivers from a stream.
    pub(super) async fn oldest_offset(&mut self, source: &Source) -> Result<Option<u64>, Problem> {
        let outcome = async {
            let reader = open(&mut self.reader, source, &self.queue).await?;
            Ok(reader
                .look_at_stream(source, &self.queue, None)
                .await?
                .map(|(offset, _)| offset))
        };
        let outcome = outcome.await;
        self.after(source, outcome)
    }

    /// A queue with `x-expires` would be deleted here with its moved messages, while its consumers are still on RabbitMQ.
    async fn postpone_expiry(&mut self, client: &Client) {
        let every = self
            .queue
            .limit("expires")
            .map(|millis| Duration::from_millis(millis / 4));
        if every.is_some_and(|every| self.renewed_at.is_none_or(|at| at.elapsed() >= every)) {
            self.renewed_at = Some(Instant::now());
            // A failure shows in the step that follows.
            let _ = self
                .with_keepalive(client.update_queue(&self.queue.name).send())
                .await;
        }
    }

    async fn try_step(&mut self, source: &Source, client: &Client) -> anyhow::Result<bool> {
        let reader = open(&mut self.reader, source, &self.queue).await?;
        let (mut counted, began) = (None, Instant::now());
        if reader.is_between_rounds() {
            let counts = reader.counts().await?;
            self.observe(counts);
            if counts.ready == 0 {
                return Ok(false);
            }
            // It is typically a client's queue for replies or events, which nobody would read here.
            if self.queue.auto_delete && counts.consumers > 0 {
                let text = "it is an auto-delete queue, and is left to its consumers there".to_owned();
                return Err(Problem::new(ProblemKind::Blocked, text).into());
            }
            counted = Some(counts);
        }
        let reader = self.reader.as_mut().expect("it was opened");
        let details = reader
            .connections
            .with_keepalive(client.queue_details(&self.queue.name))
            .await;
        let details = details.map_err(Problem::here)?;
        let (room, here) = (Room::of(&details), &details.counts);
        if here.consumers + here.leased + here.acked > 0 {
            self.delays.mark_consumed();
        }
        if let Some(counts) = counted {
            if self.delays.is_waiting() {
                return Err(delays::waiting(&self.queue).into());
            }
            if room.count == 0 {
                return Err(Problem::full("its length limit is reached").into());
            }
            if let Some(problem) = obstacles::of_round(&self.queue, source, reader, counts, room.count) {
                return Err(problem.into());
            }
            if reader.held_count() >= REFUSED_MAX {
                let text =
                    format!("{REFUSED_MAX} of its messages were refused, and the others were not tried");
                return Err(Problem::new(ProblemKind::Refused, text).into());
            }
            let round_max = if self.is_at_limit { 1 } else { self.pace.round_max };
            let count = counts.ready.min(room.count).min(round_max.into()).try_into()?;
            reader.begin_round(source, &self.queue, count, None).await?;
        }
        reader.receive(source, &self.queue, self.delays.may_delay).await?;
        if let Some(Counts { ready, .. }) = counted.filter(|_| reader.received.is_empty()) {
            reader.settle(source, &self.queue).await?;
            if reader.is_short_of_attempts() {
                // The next step says so.
                return Ok(true);
            }
            let text = format!(
                "RabbitMQ delivers none of its {}; stop its consumers there",
                messages(ready)
            );
            return Err(Problem::new(ProblemKind::Blocked, text).into());
        }
        let (count, largest_bytes) = (
            reader.received.len(),
            reader.received.iter().map(Taken::bytes).max(),
        );
        self.is_at_limit = reader.has_received_at_limit();
        let stored = self.store(client, room).await;
        let reader = self.reader.as_mut().expect("it was opened");
        reader.settle(source, &self.queue).await?;
        stored?;
        if let Some(first) = reader.received.front() {
            let expiration = first.expiration().unwrap_or_default();
            self.return_waiting(source, expiration).await?;
            return Err(delays::waiting(&self.queue).into());
        }
        // A round of several batches is judged by its first.
        if counted.is_some() {
            self.pace
                .observe(count, largest_bytes.unwrap_or(0), began.elapsed());
        }
        Ok(true)
    }

    /// Takes in the count at the beginning of a round.
    fn observe(&mut self, counts: Counts) {
        // Later counts of a quorum queue may include the consumer of the last round.
        if self.before.is_none() && counts.consumers > 0 {
            self.in_doubt_since.get_or_insert_with(Instant::now);
            self.delays.mark_consumed();
        }
        // A quorum queue without a leader reports no messages.
        let expected = if self.before.is_none() {
            self.queue.messages
        } else {
            self.goal.or(self.left)
        };
        if counts.ready == 0 && expected != Some(0) && !self.was_empty {
            self.in_doubt_since = Some(Instant::now());
        }
        self.was_empty = counts.ready == 0;
        self.delays.observe_ready(counts.ready);
        self.before.get_or_insert(counts.ready);
        self.goal.get_or_insert(counts.ready);
    }

    /// Returns the rest of the round, whose first message waits for its expiration. RabbitMQ expires no message that a client holds,
    /// and keeps the place and the deadline of one that returns.
    async fn return_waiting(&mut self, source: &Source, expiration: Duration) -> anyhow::Result<()> {
        let reader = self.reader.as_mut().expect("it was opened");
        reader.release(source, &self.queue).await?;
        let ready = reader.counts().await?.ready + reader.held_count();
        self.delays.mark_returned(expiration, ready);
        (self.pace, self.in_doubt_since) = (Pace::new(), Some(Instant::now()));
        if let Some(mut reader) = self.reader.take_if(|reader| !reader.has_refused_at_limit()) {
            self.take_copies(&mut reader);
            reader.connections.close().await;
        }
        Ok(())
    }

    /// Copies the next batch of a stream. After a failure it holds nothing, and the next step finds out how far the copy has come.
    async fn try_stream_step(&mut self, source: &Source, client: &Client) -> anyhow::Result<bool> {
        let copy = self.stream.as_mut().expect("the queue is a stream");
        (copy.is_caught_up, copy.is_complete) = (false, false);
        if !std::mem::take(&mut copy.is_current) {
            copy.scan(client, &self.queue).await.map_err(Problem::here)?;
        }
        let reader = open(&mut self.reader, source, &self.queue).await?;
        if copy.is_presumed {
            let oldest = reader
                .look_at_stream(source, &self.queue, None)
                .await?
                .map(|(offset, _)| offset);
            copy.check_presumed(
                oldest,
                reader
                    .look_at_stream(source, &self.queue, copy.last_offset())
                    .await?
                    .as_ref(),
            );
        }
        let (is_first_batch, began) = (reader.is_between_rounds(), Instant::now());
        let asked = self.pace.round_max + 1;
        if is_first_batch {
            reader
                .begin_round(source, &self.queue, asked, copy.last_offset())
                .await?;
        }
        reader.receive(source, &self.queue, false).await?;
        let (count, largest_bytes) = (
            reader.received.len(),
            reader.received.iter().map(Taken::bytes).max(),
        );
        let blocked = |text| Problem::new(ProblemKind::Blocked, text);
        if is_first_batch && copy.is_repeated(reader.received.front()).map_err(blocked)? {
            reader.mark_stored(1);
        }
        let is_short = is_first_batch && count < asked.into() && reader.has_round_ended();
        let taken = (reader.received.iter()).map(|it| Ok((it.stream_offset()?, it.body.clone())));
        let taken = taken.collect::<anyhow::Result<Vec<_>>>()?;
        self.store(client, Room::OF_STREAM).await?;
        let copy = self.stream.as_mut().expect("the queue is a stream");
        (copy.is_caught_up, copy.is_complete) = (is_short, is_short && taken.is_empty());
        for (offset, body) in taken {
            copy.reach(offset, body);
        }
        copy.is_current = true;
        let reader = self.reader.as_mut().expect("it was opened");
        reader.settle(source, &self.queue).await?;
        if is_first_batch && !is_short {
            self.pace
                .observe(count, largest_bytes.unwrap_or(0), began.elapsed());
        }
        Ok(!copy.is_complete)
    }

    /// Stores or refuses each received message, up to the first that waits for its expiration.
    async fn store(&mut self, client: &Client, mut room: Room) -> Result<(), Problem> {
        let reader = self.reader.as_mut().expect("it was opened");
        while let Some(first) = reader.received.front() {
            let count_max = self.delays.movable_count(reader, self.batch_max);
            if count_max == 0 {
                break;
            }
            let why_refused = match imported(first, &self.queue, &room) {
                Err(why) => why,
                Ok(_) => {
                    let (batch, bytes) = batch(reader, &self.queue, &room, count_max);
                    let count = batch.len();
                    if count == 0 {
                        return Err(Problem::full("its byte limit is reached"));
                    }
                    let Err(error) = reader
                        .connections
                        .with_keepalive(client.import_messages(&self.queue.name, batch))
                        .await
                    else {
                        self.delays.count_moved(reader.received.range(..count));
                        for taken in reader.received.range(..count) {
                            self.unsure_count += u64::from(taken.fidelity == Fidelity::Unsure);
                            self.unreturnable_count += u64::from(taken.fidelity == Fidelity::Unreturnable);
                        }
                        self.broken_rounds = 0;
                        reader.mark_stored(count);
                        room.bytes -= bytes;
                        self.moved += count as u64;
                        self.goal = self.goal.map(|goal| goal.saturating_sub(count as u64));
                        self.batch_max = PUBLISH_MESSAGES_MAX.min(2 * self.batch_max);
                        continue;
                    };
                    match error.refusal() {
                        Some(refusal) if count > 1 && depends_on_batch(refusal.reason) => {
                            self.batch_max = count / 2;
                            continue;
                        }
                        Some(refusal) if is_about_message(refusal.reason) => refusal.message.clone(),
                        _ => return Err(Problem::here(error)),
                    }
                }
            };
            if self.refused.len() < NAMED_MAX {
                self.refused
                    .insert(format!("{}: {why_refused}", name(&reader.received[0])));
            }
            reader.mark_refused();
            self.goal = self.goal.map(|goal| goal.saturating_sub(1));
        }
        Ok(())
    }

    fn take_copies(&mut self, reader: &mut Reader) {
        self.unreturnable_count += std::mem::take(&mut reader.converted_copies);
        for (queue, count) in std::mem::take(&mut reader.copies) {
            *self.copies.entry(queue).or_default() += count;
        }
    }

    /// Gives up the connection if it has failed or holds nothing.
    fn after<T>(&mut self, source: &Source, outcome: anyhow::Result<T>) -> Result<T, Problem> {
        let is_broken = outcome.as_ref().is_err_and(|error| !error.is::<Problem>());
        if let Some(mut reader) = self.reader.take() {
            self.take_copies(&mut reader);
            match reader.is_idle() {
                true if is_broken => {}
                true => source.keep(&self.queue.vhost, reader.connections),
                false if is_broken => {
                    self.in_doubt_since = Some(Instant::now());
                    self.broken_rounds += u32::from(self.queue.is_quorum() && !reader.has_round_ended());
                    self.may_have_lost |=
                        reader.has_received_at_limit() || self.is_at_limit && !reader.is_between_rounds();
                }
                false => self.reader = Some(reader),
            }
        }
        outcome.map_err(|error| {
            // Such a read meets a message of 1.0 only if the queue's head has changed, which the next survey sees.
            let is_second_read = error.is::<Closed>() && self.queue.version(source).is_none();
            // A stream has no delivery limit, and RabbitMQ 3 fails in the same way at a compressed batch.
            let unreadable = Problem::unreadable(&error).filter(|_| self.stream.is_none());
            let mut problem = (error.downcast())
                .unwrap_or_else(|error| unreadable.unwrap_or_else(|| Problem::there(&error)));
            if is_broken && problem.kind == ProblemKind::Unreadable {
                self.has_failed_to_deliver = self.queue.is_quorum();
                if is_second_read && !self.queue.is_quorum() {
                    problem.kind = ProblemKind::Blocked;
                }
            } else if problem.kind == ProblemKind::Failed && self.broken_rounds >= BROKEN_ROUNDS_MAX {
                self.has_failed_to_deliver = true;
                let text = format!(
                    "{problem}; it keeps failing, and each try counts toward the delivery limit of a message"
                );
                problem = Problem::new(ProblemKind::Unreadable, text);
            }
            if self.stream.as_ref().is_some_and(|it| !it.is_current) {
                self.reader = None;
            }
            if is_broken {
                self.left = (problem.kind == ProblemKind::Deleted).then_some(0);
                self.pace = Pace::new();
            }
            if is_broken && problem.kind == ProblemKind::Failed {
                source.drop_idle();
            }
            problem
        })
    }
}

async fn open<'a>(
    slot: &'a mut Option<Reader>,
    source: &Source,
    queue: &Queue,
) -> anyhow::Result<&'a mut Reader> {
    Ok(match slot {
        Some(reader) => reader,
        None => slot.insert(Reader::open(source, queue).await?),
    })
}

/// The first received messages that fit one request and the room, and their bytes.
fn batch(reader: &Reader, queue: &Queue, room: &Room, count_max: usize) -> (Vec<ImportedMessage>, u64) {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for delivery in reader.received.iter().take(count_max) {
        let more = bytes + delivery.bytes() as u64;
        match imported(delivery, queue, room) {
            Ok(message) if more <= room.bytes && (batch.is_empty() || more <= BATCH_BYTES as u64) => {
                batch.push(message);
            }
            _ => break,
        }
        bytes = more;
    }
    (batch, bytes)
}

/// The error says why the message cannot be taken.
fn imported(delivery: &Taken, queue: &Queue, room: &Room) -> Result<ImportedMessage, String> {
    if delivery.body.len() as u64 > room.body_bytes_max {
        return Err(format!("the limit for a body is {}", bytes(room.body_bytes_max)));
    }
    if delivery.fidelity == Fidelity::Unclear {
        return Err(obstacles::of_unclear_message());
    }
    let text = |name: &[u8]| {
        String::from_utf8(name.to_vec()).map_err(|_| "its exchange or routing key is not UTF-8")
    };
    let mut message = ImportedMessage::default();
    message.exchange = text(&delivery.exchange)?;
    message.routing_key = text(&delivery.routing_key)?;
    match &delivery.form {
        Form::Basic(it) => (message.amqp_properties, message.body) = (it.properties.clone(), it.body.clone()),
        Form::Amqp1(it) => message.amqp1_sections = it.sections.clone(),
    }
    message.has_delivery_count = queue.is_quorum() && delivery.is_redelivered();
    Ok(message)
}

fn name(delivery: &Taken) -> String {
    let id = delivery.id().map(String::from_utf8_lossy);
    format!(
        "the message {}of {} bytes with the routing key '{}'",
        id.map_or_default(|id| format!("'{id}' ")),
        delivery.body.len(),
        String::from_utf8_lossy(&delivery.routing_key)
    )
}

/// Whether RabbitMQ refuses a link of AMQP 1.0 for a permission or for an exclusive consumer.
fn is_lasting(Refusal { condition, text }: &Refusal) -> bool {
    condition == "amqp:unauthorized-access" || text.contains("exclusive")
}

fn is_about_message(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::MessageTooLarge | Reason::HeadersTooLarge | Reason::InvalidArgument
    )
}

/// Whether a part of a refused batch may be accepted.
fn depends_on_batch(reason: Reason) -> bool {
    is_about_message(reason)
        || matches!(
            reason,
            Reason::QueueFull | Reason::LimitExceeded | Reason::CrossPlacement
        )
}

impl Room {
    /// Retention makes room in a stream.
    const OF_STREAM: Self = Self {
        count: u64::MAX,
        body_bytes_max: BODY_BYTES_MAX,
        bytes: u64::MAX,
    };

    pub(super) fn of(QueueInfo { counts, settings, .. }: &QueueInfo) -> Self {
        let nonzero = |limit: Option<u64>| limit.filter(|limit| *limit > 0);
        let free = |limit: Option<u64>, used| limit.map_or(u64::MAX, |limit| limit.saturating_sub(used));
        let byte_limits = [nonzero(settings.max_bytes), settings.max_ready_bytes.flatten()];
        let bytes_max = byte_limits.into_iter().flatten().min();
        let is_placed = settings
            .placement
            .as_ref()
            .is_some_and(|name| !matches!(name.as_str(), "" | "root"));
        let drops_by_partition = is_placed && settings.overflow == Some(Overflow::DropHead);
        Self {
            count: free(
                nonzero(settings.max_length),
                counts.ready + counts.delayed + counts.leased,
            )
            .min(free(settings.max_ready.flatten(), counts.ready)),
            body_bytes_max: BODY_BYTES_MAX.min(bytes_max.unwrap_or(u64::MAX)),
            bytes: free(bytes_max.filter(|_| drops_by_partition), counts.bytes),
        }
    }
}

impl Problem {
    pub(super) fn new(kind: ProblemKind, text: String) -> Self {
        Self { kind, text }
    }

    fn full(limit: &str) -> Self {
        let text = format!("it is full here: {limit}; consume from it, or raise the limit");
        Self::new(ProblemKind::Blocked, text)
    }

    /// Some if RabbitMQ has failed to convert a message for the version of a read.
    fn unreadable(error: &anyhow::Error) -> Option<Self> {
        let (version, other, example) = match error.downcast_ref() {
            // Its other internal errors, such as those of an outage, have an explanation.
            Some(Closed { code: 541, text }) if text == "INTERNAL_ERROR" => {
                ("0-9-1", "1.0", "a UUID among its properties")
            }
            _ if session::has_crashed(error) => ("1.0", "0-9-1", "a decimal header"),
            _ => return None,
        };
        let text = format!(
            "RabbitMQ fails to deliver a message over AMQP {version}, as it does for one of {other} with {example}, and each try counts \
             toward its delivery limit; if all its messages are of {other}, name it with --queue, and add --published-over {other}"
        );
        Some(Self::new(ProblemKind::Unreadable, text))
    }

    /// A failure of this cluster.
    fn here(error: quorate_client::Error) -> Self {
        match error.refusal() {
            Some(refusal) if refusal.reason == Reason::QueueFull => Self::full(&refusal.message),
            Some(refusal) if !refusal.retryable => {
                Self::new(ProblemKind::Refused, format!("Quorate says: {}", refusal.message))
            }
            _ => Self::new(ProblemKind::Failed, format!("Quorate: {error}")),
        }
    }

    /// A failure of RabbitMQ.
    fn there(error: &anyhow::Error) -> Self {
        let kind = match error.downcast_ref() {
            // A queue whose node is down has another text.
            Some(Closed { code: 404, text }) if text.contains("no queue '") => ProblemKind::Deleted,
            Some(Closed {
                code: 403 | 405 | 530,
                ..
            }) => ProblemKind::Refused,
            _ if error.downcast_ref().is_some_and(is_lasting) => ProblemKind::Refused,
            _ => ProblemKind::Failed,
        };
        Self::new(kind, format!("RabbitMQ: {}", describe(error)))
    }
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Problem {}
