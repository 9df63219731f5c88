//! A naive model of streams and histories: vectors of whole messages, written from `docs/streams.md`.
//!
//! Routing, deduplication and leases are left to the [other model](crate::properties::model). This one learns from the events which
//! messages enter a stream or are acked, and from the broker which settings are in force.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_core::command::{Command, Settings};
use quorate_core::event::{Change, Event};
use quorate_core::ids::{MessageId, QueueId, QueueName};
use quorate_core::outcome::{RemovalReason, Reply};
use quorate_core::recovery::RECOVERED_INDEX_MIN;
use quorate_core::stream::{KeptMessage, Pack};
use quorate_core::{Applied, StateMachine};

/// Messages expire at multiples of this.
const SWEEP_MS: u64 = 1_000;

#[derive(Default)]
pub(super) struct Model {
    pub(super) streams: BTreeMap<QueueId, Stream>,
    /// The content and the time of each publish.
    published: BTreeMap<MessageId, (Bytes, u64)>,
    /// Of each message in each queue: its leases, and the queue whose dead letter it is.
    copies: BTreeMap<(QueueId, MessageId), (u32, Option<QueueName>)>,
    /// No offset from before the last recovery reaches this.
    recovered_above: u64,
}

#[derive(Default)]
pub(super) struct Stream {
    pub(super) next_offset: u64,
    /// Retention removes each of these as a whole.
    units: Vec<Unit>,
    pub(super) appended: u64,
    pub(super) removed: BTreeMap<RemovalReason, u64>,
}

struct Unit {
    messages: Vec<Message>,
    /// Those of a block's trimmed messages count until it is removed.
    bytes: u64,
    is_block: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Message {
    pub(super) offset: u64,
    id: MessageId,
    content: Bytes,
    pub(super) entered_at: u64,
    published_at: u64,
    deliveries: u32,
    origin: Option<QueueName>,
}

impl Model {
    /// Follows an entry with one command, which `broker` has applied.
    pub(super) fn apply(
        &mut self,
        command: &Command,
        contents: &[Bytes],
        applied: &Applied,
        broker: &StateMachine,
    ) {
        let (index, now) = (broker.index(), broker.now().0);
        let ids = (0..).map(|number| MessageId { index, number });
        self.published
            .extend(ids.zip(contents.iter().map(|it| (it.clone(), now))));
        self.follow_queues(broker);
        applied.events.iter().for_each(|event| self.see(event, broker));
        let stream_of = |name| broker.queue_named(name).unwrap();
        match (command, &applied.outcomes[0]) {
            (Command::TrimStream { name, before }, Ok(reply)) => {
                let count = self.streams.get_mut(&stream_of(name)).unwrap().trim(*before);
                assert_eq!(*reply, Reply::Purged { count }, "I47: trimmed before {before}");
            }
            (Command::PurgeQueue { name, states }, Ok(_)) if states.ready && !is_version_7(broker) => {
                self.streams.get_mut(&stream_of(name)).unwrap().units.clear();
            }
            (Command::Pack(pack), Ok(_)) => self.streams.get_mut(&pack.queue).unwrap().pack(*pack),
            _ => {}
        }
        for (id, stream) in &mut self.streams {
            let settings = broker.settings(broker.name_of_queue(*id).unwrap()).unwrap();
            let has_grace =
                settings.is_stream() && broker.machine_version() >= quorate_core::MachineVersion::V6;
            stream.retain(settings, now, if has_grace { 1_000 } else { 0 });
        }
    }

    /// Takes over the next offsets of a recovered broker, which must be far above all earlier ones.
    pub(super) fn recover(&mut self, broker: &StateMachine) {
        for (id, stream) in &mut self.streams {
            let is_stream = broker
                .settings(broker.name_of_queue(*id).unwrap())
                .unwrap()
                .is_stream();
            let (before, next) = (stream.next_offset, next_offset(broker, *id));
            assert!(
                next > before + 100_000 || !is_stream && next == 0,
                "I49: from {before} to {next}"
            );
            (stream.next_offset, self.recovered_above) = (next, self.recovered_above.max(before + 100_000));
        }
    }

    fn follow_queues(&mut self, broker: &StateMachine) {
        self.streams.retain(|id, _| broker.name_of_queue(*id).is_some());
        for queue in broker.queues(None, usize::MAX) {
            self.streams.entry(queue.id).or_insert_with(|| {
                let next_offset = next_offset(broker, queue.id);
                let is_above = queue.settings.is_stream() && self.recovered_above > 0;
                assert!(
                    if is_above {
                        next_offset >= self.recovered_above
                    } else {
                        next_offset == 0
                    },
                    "I49: {} begins at {next_offset}",
                    queue.name
                );
                Stream {
                    next_offset,
                    ..Stream::default()
                }
            });
        }
    }

    fn see(&mut self, event: &Event, broker: &StateMachine) {
        let Some(stream) = self.streams.get_mut(&event.queue) else {
            return;
        };
        let settings = broker.settings(&event.queue_name).unwrap();
        let (deliveries, origin) = self.copies.entry((event.queue, event.message)).or_default();
        let enters = match &event.change {
            Change::Published { .. } => settings.is_stream(),
            Change::Arrived { from, removal } => {
                *origin = (*removal == RemovalReason::DeadLettered).then(|| from.clone());
                settings.is_stream()
            }
            Change::Leased { .. } => {
                *deliveries += 1;
                false
            }
            Change::Left { removal, .. } => *removal == RemovalReason::Acked && settings.keep_acked.0 > 0,
            _ => false,
        };
        if enters {
            // The first message of a history in a recovered log.
            if stream.next_offset == 0 && broker.index() >= RECOVERED_INDEX_MIN && is_version_7(broker) {
                stream.next_offset = broker.index() * 128;
            }
            let (content, published_at) = self.published[&event.message].clone();
            stream.append(Message {
                offset: stream.next_offset,
                id: event.message,
                content,
                entered_at: broker.now().0,
                published_at,
                deliveries: *deliveries,
                origin: origin.clone(),
            });
        }
    }
}

fn is_version_7(broker: &StateMachine) -> bool {
    broker.machine_version() >= quorate_core::MachineVersion::V7
}

fn next_offset(broker: &StateMachine, id: QueueId) -> u64 {
    broker
        .read_stream(id, quorate_core::stream::Start::Next, 0)
        .unwrap()
        .from
}

impl Stream {
    pub(super) fn messages(&self) -> impl Iterator<Item = &Message> {
        self.units.iter().flat_map(|unit| &unit.messages)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.units.iter().map(|unit| unit.bytes).sum()
    }

    fn append(&mut self, message: Message) {
        (self.next_offset, self.appended) = (self.next_offset + 1, self.appended + 1);
        self.units.push(Unit {
            bytes: message.content.len() as u64,
            messages: vec![message],
            is_block: false,
        });
    }

    fn trim(&mut self, before: u64) -> u64 {
        let count = self.messages().filter(|it| it.offset < before).count() as u64;
        (self.units.iter_mut()).for_each(|unit| unit.messages.retain(|it| it.offset >= before));
        self.units.retain(|unit| !unit.messages.is_empty());
        *self.removed.entry(RemovalReason::Deleted).or_default() += count;
        count
    }

    fn pack(&mut self, pack: Pack) {
        let offsets = pack.offset..pack.offset + u64::from(pack.count);
        let is_packed = |unit: &Unit| !unit.is_block && offsets.contains(&unit.messages[0].offset);
        let count = self.units.iter().filter(|unit| is_packed(unit)).count();
        assert_eq!(
            count, pack.count as usize,
            "I46: {pack:?} was taken for other messages"
        );
        let first = self.units.iter().position(is_packed).unwrap();
        let units = Vec::from_iter(self.units.drain(first..first + count));
        let block = Unit {
            bytes: units.iter().map(|unit| unit.bytes).sum(),
            messages: units.into_iter().flat_map(|unit| unit.messages).collect(),
            is_block: true,
        };
        self.units.insert(first, block);
    }

    fn retain(&mut self, settings: &Settings, now: u64, grace_ms: u64) {
        let (age_max, bytes_max) = match settings.is_stream() {
            true => (settings.max_age.0, settings.bytes_max),
            false if settings.keep_acked.0 == 0 => return self.units.clear(),
            false => (settings.keep_acked.0, settings.keep_bytes),
        };
        while let Some(oldest) = self.units.first() {
            let entered_at = oldest.messages.last().unwrap().entered_at;
            let expires_at = (entered_at + age_max).next_multiple_of(SWEEP_MS);
            let is_too_large = bytes_max > 0 && self.bytes() - oldest.bytes >= bytes_max;
            let reason = match () {
                () if is_too_large && grace_ms > 0 && now < entered_at + grace_ms => return,
                () if is_too_large => RemovalReason::Dropped,
                () if age_max > 0 && expires_at <= now => RemovalReason::Expired,
                () => return,
            };
            *self.removed.entry(reason).or_default() += self.units.remove(0).messages.len() as u64;
        }
    }
}

impl From<KeptMessage> for Message {
    fn from(kept: KeptMessage) -> Self {
        Self {
            offset: kept.offset,
            id: kept.id,
            content: kept.content,
            entered_at: kept.details.entered_at.0,
            published_at: kept.details.published_at.0,
            deliveries: kept.details.deliveries,
            origin: kept.details.letter.map(|letter| letter.dead_letter.origin),
        }
    }
}
