//! Takes the messages of one queue from RabbitMQ, and settles them there.
//!
//! RabbitMQ counts the returns of a message to a quorum queue, and drops the message at the queue's delivery limit. So a reader
//! returns as little as it can:
//!
//! - It takes messages in *rounds*, of a size that the queue has ready. No delivery is under way at the end of a round.
//! - Only a [survey](Survey) returns messages, and never one that would not survive. A message that cannot be moved stays
//!   unsettled until the connections close.
//! - It replaces a message that would not survive that by a copy at the end of the queue.
//!
//! A stream is read in rounds too, each from an offset.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use amq_protocol::types::ShortString;
use anyhow::Result;
use bytes::Bytes;
use quorate_amqp_client::v1::Origin;

use super::channel::Counts;
use super::connections::Connections;
use super::copy;
use super::selection::Queue;
use super::source::Source;
use super::survey::{Facts, Survey};
use super::taken::{Fidelity, Form, Tag, Taken, Version};

/// The reader stops reading once it has this many bytes of messages, so a round of any size takes little memory.
pub(super) const BATCH_BYTES: usize = 2 << 20;
/// The attempts that a message needs for a survey that uses one: that, one for a failure of its second read, and one to be left.
const SURVEY_RESERVE: u64 = 3;
/// Takes the copies that their own queue refuses, because it is full.
const SPARE_QUEUE: &str = "quorate-migrate.unmoved";

pub(super) struct Reader {
    pub(super) connections: Connections,
    name: ShortString,
    /// None if a survey finds it for each message.
    version: Option<Version>,
    survey: Survey,
    /// Only quorum queues have one.
    delivery_limit: Option<u64>,
    counts_all_returns: bool,
    /// The attempts that a message needs for a survey.
    survey_attempts: u64,
    round: Option<Round>,
    /// In order. They are neither stored nor refused yet.
    pub(super) received: VecDeque<Taken>,
    /// The stored messages that are not acked yet.
    stored: Vec<Tag>,
    /// The refused messages that will survive their return, and the others.
    refused: Vec<Tag>,
    endangered: Vec<Taken>,
    round_count: u64,
    /// The round of each refused message of 0-9-1 that is held, by its tag. A quorum queue still counts the consumers of those rounds.
    refused_in: BTreeMap<u64, u64>,
    /// How many messages were replaced by copies, by the queue that has those.
    pub(super) copies: BTreeMap<String, u64>,
    /// Those of them that RabbitMQ may have converted.
    pub(super) converted_copies: u64,
}

#[derive(Clone, Copy)]
struct Round {
    version: Version,
    /// The most messages that the caller wants, and those that were asked for.
    count_max: u16,
    asked: usize,
    /// The last delivery since it was last extended had been returned before.
    is_among_returns: bool,
}

impl Reader {
    pub(super) async fn open(source: &Source, queue: &Queue) -> Result<Self> {
        let version = queue.version(source);
        Ok(Self {
            name: ShortString::try_new(queue.name.as_str())?,
            connections: source.connections(&queue.vhost).await?,
            version,
            survey: Survey::default(),
            delivery_limit: queue.delivery_limit(source),
            counts_all_returns: source.counts_all_returns(),
            survey_attempts: if version.is_none() && source.counts_all_returns() {
                SURVEY_RESERVE
            } else {
                0
            },
            round: None,
            received: VecDeque::new(),
            stored: Vec::new(),
            refused: Vec::new(),
            endangered: Vec::new(),
            round_count: 0,
            refused_in: BTreeMap::new(),
            copies: BTreeMap::new(),
            converted_copies: 0,
        })
    }

    /// Whether the last round has ended, and each of its messages is stored or refused.
    pub(super) fn is_between_rounds(&self) -> bool {
        self.has_round_ended() && self.received.is_empty()
    }

    pub(super) fn has_round_ended(&self) -> bool {
        self.round.is_none()
    }

    /// Whether a new reader could take its place.
    pub(super) fn is_idle(&self) -> bool {
        self.is_between_rounds() && self.held_count() == 0 && self.survey.is_idle()
    }

    /// The messages that return to the queue when the connections close, without those that have not arrived.
    pub(super) fn held_count(&self) -> u64 {
        (self.received.len() + self.stored.len() + self.refused.len() + self.endangered.len()) as u64
    }

    pub(super) async fn counts(&mut self) -> Result<Counts> {
        let counts = self.connections.channel.counts(&self.name).await?;
        if counts.ready == 0 {
            self.survey.mark_empty();
        }
        Ok(counts)
    }

    /// Asks for at most the next `count_max` messages, which is at least one. A stream has them from `offset` on.
    pub(super) async fn begin_round(
        &mut self,
        source: &Source,
        queue: &Queue,
        count_max: u16,
        offset: Option<u64>,
    ) -> Result<()> {
        let given = self.version.map(|version| (version, count_max));
        let (version, count) = given.unwrap_or_else(|| self.survey.begin_round(count_max));
        let offset = queue.is_stream().then_some(offset.unwrap_or(0));
        match version {
            Version::Basic if queue.auto_delete => self.connections.channel.get(&self.name, count),
            Version::Basic => self.connections.channel.consume(&self.name, count, offset),
            Version::Amqp1 => {
                let session = self.connections.session(source, &queue.vhost).await?;
                session.consume(&queue.name, count, offset);
            }
        }
        self.round_count += 1;
        self.round = Some(Round {
            version,
            count_max,
            asked: count.into(),
            is_among_returns: false,
        });
        Ok(())
    }

    /// The offset and the body of a stream's first message from an offset on. It is a round of its own.
    pub(super) async fn look_at_stream(
        &mut self,
        source: &Source,
        queue: &Queue,
        offset: Option<u64>,
    ) -> Result<Option<(u64, Bytes)>> {
        self.begin_round(source, queue, 1, offset).await?;
        while !self.has_round_ended() {
            self.receive(source, queue, false).await?;
        }
        let found = |it: &Taken| Ok((it.stream_offset()?, it.body.clone()));
        let found = self.received.front().map(found).transpose();
        self.mark_stored(self.received.len());
        self.settle(source, queue).await?;
        found
    }

    /// Reads until [`BATCH_BYTES`] are received or the round ends. A round whose messages were all returned goes on with their second read.
    /// `may_delay` says that a message with a TTL will stay on RabbitMQ. Cancel safe.
    pub(super) async fn receive(&mut self, source: &Source, queue: &Queue, may_delay: bool) -> Result<()> {
        while let Some(Round {
            version, count_max, ..
        }) = self.round
        {
            self.receive_round(source, queue, may_delay).await?;
            if version == Version::Basic
                || !self.is_between_rounds()
                || !self.survey.has_plan()
                || self.is_short_of_attempts()
            {
                break;
            }
            self.settle(source, queue).await?;
            self.begin_round(source, queue, count_max, None).await?;
        }
        Ok(())
    }

    async fn receive_round(&mut self, source: &Source, queue: &Queue, may_delay: bool) -> Result<()> {
        let mut bytes: usize = self.received.iter().map(Taken::bytes).sum();
        while bytes < BATCH_BYTES
            && let Some(round) = &mut self.round
        {
            let next = match (round.version, &mut self.connections.session) {
                (Version::Amqp1, Some(session)) => session.next().await?.map(Taken::from),
                _ => (self.connections.channel.next(&self.name).await?).map(Taken::from),
            };
            let Some(mut taken) = next else {
                self.end_round(queue).await?;
                continue;
            };
            round.is_among_returns = queue.is_quorum() && taken.is_of_returns();
            if queue.is_stream() && matches!(&taken.form, Form::Amqp1(it) if it.has_invalid_text()) {
                taken = self.read_again(taken).await?;
            }
            if let Some(taken) = self.sort(source, taken, may_delay) {
                bytes += taken.bytes();
                self.received.push_back(taken);
            }
        }
        Ok(())
    }

    /// Reads a stream's message over 0-9-1, unless retention has removed it.
    async fn read_again(&mut self, mut taken: Taken) -> Result<Taken> {
        let (channel, offset) = (&mut self.connections.channel, taken.stream_offset()?);
        channel.consume(&self.name, 1, Some(offset));
        while let Some(delivery) = channel.next(&self.name).await? {
            if delivery.stream_offset() == Some(offset) {
                taken = delivery.into();
            }
        }
        Ok(taken)
    }

    fn sort(&mut self, source: &Source, taken: Taken, may_delay: bool) -> Option<Taken> {
        if self.version.is_some() {
            return Some(taken);
        }
        let facts = Facts {
            origin: match &taken.form {
                Form::Basic(_) => Origin::FitsBasic,
                Form::Amqp1(delivery) => delivery.origin(source.has_reply_addresses()),
            },
            // RabbitMQ drops a message that is past the limit also at a return that does not count.
            survives_return: self.has_attempts(&taken, self.counts_all_returns.into()),
            has_reserve: self.has_attempts(&taken, self.survey_attempts),
            // Otherwise its second read needs the attempts that are left.
            waits: may_delay
                && taken.expiration().is_some()
                && self.has_attempts(&taken, 1 + self.survey_attempts),
        };
        self.survey.sort(taken, facts)
    }

    /// A quorum queue puts a returned message behind those that were returned before it. So a round that returns some goes on until
    /// it has taken all of those.
    async fn end_round(&mut self, queue: &Queue) -> Result<()> {
        let (basic, amqp1) = by_version(&self.survey.returning);
        if let (Some(round), Some(session)) = (&mut self.round, &mut self.connections.session)
            && !amqp1.is_empty()
            && !self.survey.is_short_of_attempts
            && std::mem::take(&mut round.is_among_returns)
        {
            let count = u16::try_from(round.asked).unwrap_or(u16::MAX);
            round.asked += usize::from(count);
            session.consume(&queue.name, count, None);
            return Ok(());
        }
        self.survey.returning.clear();
        self.connections.channel.give_back(&basic).await?;
        if let Some(session) = &mut self.connections.session {
            session.give_back(&amqp1).await?;
        }
        self.round = None;
        Ok(())
    }

    /// The first `count` received messages are stored here.
    pub(super) fn mark_stored(&mut self, count: usize) {
        self.stored
            .extend(self.received.drain(..count).map(|it| it.tag()));
    }

    /// The first received message stays on RabbitMQ.
    pub(super) fn mark_refused(&mut self) {
        if let Some(Tag::Basic(tag)) = self.received.front().map(Taken::tag) {
            self.refused_in.insert(tag, self.round_count);
        }
        match self.received.pop_front() {
            Some(taken) if self.can_stay(&taken) => self.refused.push(taken.tag()),
            taken => self.endangered.extend(taken),
        }
    }

    /// Acks the stored messages, once their round has ended.
    pub(super) async fn settle(&mut self, source: &Source, queue: &Queue) -> Result<()> {
        if !self.has_round_ended() {
            return Ok(());
        }
        let stored = std::mem::take(&mut self.stored);
        let is_all = self.refused.is_empty() && self.endangered.is_empty();
        self.ack(&stored, is_all).await?;
        // A kill of this command returns them too. With a limit of 0, a copy would be no safer.
        if self.delivery_limit.is_some_and(|limit| limit > 0) {
            self.replace_endangered(source, queue, None).await?;
        }
        if !self.holds_over_link()
            && let Some(session) = &mut self.connections.session
        {
            session.detach().await?;
        }
        Ok(())
    }

    /// Whether its link of AMQP 1.0 has messages that are not stored.
    pub(super) fn holds_over_link(&self) -> bool {
        let unmoved = self.received.iter().chain(&self.endangered).map(Taken::tag);
        (unmoved.chain(self.refused.iter().copied())).any(|tag| matches!(tag, Tag::Amqp1(_)))
    }

    /// Whether it reads each message over both versions if necessary.
    pub(super) fn surveys(&self) -> bool {
        self.version.is_none()
    }

    /// Whether that uses attempts.
    pub(super) fn uses_attempts(&self) -> bool {
        self.survey_attempts > 0 && self.delivery_limit.is_some_and(|limit| limit < u64::MAX)
    }

    /// Whether the queue has consumers besides its own.
    pub(super) fn has_rivals(&self, queue: &Queue, counts: Counts) -> bool {
        let rounds = self.refused_in.values().filter(|_| queue.is_quorum());
        let cancelled = BTreeSet::from_iter(rounds).len() as u64;
        counts.consumers > cancelled + u64::from(self.holds_over_link())
    }

    pub(super) fn is_short_of_attempts(&self) -> bool {
        self.survey.is_short_of_attempts
    }

    pub(super) fn keeps_missing(&self) -> bool {
        self.survey.keeps_missing()
    }

    /// Prepares the close of the connections: the round ends, and each message is acked or will survive its return, unless
    /// RabbitMQ takes no copies.
    pub(super) async fn release(&mut self, source: &Source, queue: &Queue) -> Result<()> {
        while !self.is_between_rounds() {
            self.receive_round(source, queue, false).await?;
            (0..self.received.len()).for_each(|_| self.mark_refused());
        }
        self.settle(source, queue).await?;
        self.replace_endangered(source, queue, Some(SPARE_QUEUE)).await
    }

    /// Whether RabbitMQ would drop a message that stays, if the connections closed now.
    pub(super) fn has_refused_at_limit(&self) -> bool {
        self.endangered.iter().any(|taken| !self.has_attempts(taken, 1))
    }

    /// Whether one of the received messages would not survive its return.
    pub(super) fn has_received_at_limit(&self) -> bool {
        self.received.iter().any(|taken| !self.has_attempts(taken, 1))
    }

    /// Whether a message survives its return, and the next survey if that has to return it too.
    pub(super) fn can_stay(&self, taken: &Taken) -> bool {
        match taken.form {
            Form::Basic(_) => self.has_attempts(taken, 1 + self.survey_attempts),
            Form::Amqp1(_) => self.has_attempts(taken, 1),
        }
    }

    fn has_attempts(&self, taken: &Taken, count: u64) -> bool {
        (self.delivery_limit)
            .is_none_or(|limit| taken.used_attempts(self.counts_all_returns).saturating_add(count) <= limit)
    }

    /// Stops at the first copy that fails. `spare` takes the copies that a full queue refuses.
    async fn replace_endangered(
        &mut self,
        source: &Source,
        queue: &Queue,
        spare: Option<&str>,
    ) -> Result<()> {
        while let Some(original) = self.endangered.first() {
            let copy = async |to| copy::publish(source, queue, to, original).await;
            let copied = async {
                match (copy(&queue.name).await, spare) {
                    (Ok(true), _) => Some(queue.name.as_str()),
                    (Ok(false), Some(spare)) if matches!(copy(spare).await, Ok(true)) => Some(spare),
                    _ => None,
                }
            };
            let Some(to) = self.connections.with_keepalive(copied).await else {
                break;
            };
            let original = self.endangered.remove(0);
            self.converted_copies += u64::from(original.fidelity != Fidelity::Exact);
            *self.copies.entry(to.to_owned()).or_default() += 1;
            self.ack(&[original.tag()], false).await?;
        }
        Ok(())
    }

    async fn ack(&mut self, tags: &[Tag], is_all: bool) -> Result<()> {
        let (basic, amqp1) = by_version(tags);
        self.connections.channel.ack(&basic, is_all).await?;
        for tag in &basic {
            self.refused_in.remove(tag);
        }
        match &mut self.connections.session {
            Some(session) => session.accept(&amqp1).await,
            None => Ok(()),
        }
    }
}

fn by_version(tags: &[Tag]) -> (Vec<u64>, Vec<u32>) {
    let (mut basic, mut amqp1) = (Vec::new(), Vec::new());
    for tag in tags {
        match *tag {
            Tag::Basic(tag) => basic.push(tag),
            Tag::Amqp1(id) => amqp1.push(id),
        }
    }
    (basic, amqp1)
}
