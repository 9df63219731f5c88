//! Replays: publishes the messages of a history or a stream again, to one queue.
//!
//! A replay is a loop of its client, and a [`ReplayCursor`] is all of its state. The first call fixes where it ends, so it never
//! replays what it has published itself. Each later call is at most one publish, whose messages follow from the cursor alone. A
//! retry under its request id therefore gets the first result. A call that is repeated without a request id publishes again.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use futures_util::future::BoxFuture;
use quorate_core::WallOffset;
use quorate_core::browse::Filter;
use quorate_core::command::{DEDUP_ORIGIN_HEADER, Origin, Target};
use quorate_core::ids::{QueueId, QueueName, RequestId, ShardId, Timestamp};
use quorate_core::outcome::Rejection;
use quorate_core::placement::partition_of_key;
use quorate_core::stream::Start;

use super::Broker;
use super::reader::seek;
use super::stream_reads::SCAN_BYTES_MAX;
use super::streams::check_keeps;
use crate::common::config::check_count;
use crate::common::error::BrokerError;
use crate::common::publication::{Publication, Publish};
use crate::groups::{Partition, wire};
use crate::requests::{StreamMessage, StreamRead};

/// The header of a replayed message that has the id of the original.
pub const REPLAY_HEADER: &str = "x-replay-of";

/// A publish of a replay ends with the message that brings it to this many bytes, and a larger message goes alone.
const PUBLISH_BYTES_MAX: usize = 1 << 20;

/// One call of a replay.
#[derive(Clone, Debug)]
pub struct Replay {
    /// A queue with a history, or a stream.
    pub queue: QueueName,
    /// The queue that gets the messages. None is `queue` itself, which a stream must not be.
    pub to: Option<QueueName>,
    /// As in a browse of acked messages. Its states are ignored, and after the first call its times too.
    pub filter: Filter,
    /// Required headers.
    pub headers: BTreeMap<String, String>,
    /// None in the first call, which publishes nothing.
    pub cursor: Option<ReplayCursor>,
    /// Most messages that this call publishes: 1 to 4,096.
    pub count_max: usize,
    /// Only counts.
    pub is_dry_run: bool,
}

/// The result of one call.
#[derive(Clone, Debug, Default)]
pub struct Replayed {
    /// The messages that it has published, or would have.
    pub messages: u64,
    /// Of their bodies.
    pub bytes: u64,
    /// Whether messages were removed, or lost by a restore or a recovery, before the replay reached them.
    pub has_missed: bool,
    /// About how many kept messages are still to be looked at, matching or not.
    pub remaining: u64,
    /// None at the end.
    pub next: Option<ReplayCursor>,
}

/// How far a replay has come. Clients treat its text as opaque.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplayCursor {
    /// See [`Replay::selection`].
    selection: u64,
    queue: QueueId,
    /// The index of the queue's last move, which gives a history other offsets. 0 for a stream.
    arrival: u64,
    /// The wall times of its filter, or 0. They are here so that a relative time does not move with a continued replay.
    times: [u64; 2],
    /// The next offset and the end in each partition. A target with several partitions repeats that list for each of them: such a *pass*
    /// selects only the messages of one, so that each publish is a full batch.
    partitions: Vec<[u64; 2]>,
}

impl Replay {
    /// An FNV-1a hash of its target and its filters, so that a continued replay cannot lack one of them by mistake.
    fn selection(&self) -> u64 {
        let filter = Filter {
            states: Vec::new(),
            published_from: None,
            published_before: None,
            ..self.filter.clone()
        };
        let encoded = wire::encode(&(self.to.as_ref().unwrap_or(&self.queue), filter, &self.headers));
        let add = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        encoded.iter().fold(0x811c_9dc5, add).into()
    }
}

impl Broker {
    /// Takes the next step of a replay. It needs the permissions to read the queue and to write to the target.
    #[inline(never)]
    pub fn replay(
        &self,
        id: Option<RequestId>,
        replay: Replay,
    ) -> BoxFuture<'_, Result<Replayed, BrokerError>> {
        Box::pin(async move {
            check_count("max_messages", replay.count_max)?;
            let (name, to) = (&replay.queue, replay.to.as_ref().unwrap_or(&replay.queue));
            let (_, rights) = self.requester.begin_read(false).await?;
            rights.read(name)?;
            rights.write_to_queue(to.vhost(), to.as_str())?;
            let (queue, settings) = self.id_and_settings(name)?;
            check_keeps(name, &settings)?;
            self.id_and_settings(to)?;
            if settings.is_stream() && to == name {
                let problem =
                    "is a stream, which still has its messages; name a queue to replay them to".to_owned();
                return Err(Rejection::WrongQueueType {
                    queue: name.clone(),
                    problem,
                }
                .into());
            }
            let arrival = || {
                let of_move = |state: &quorate_core::StateMachine| Some(state.moves().arrival(queue)?.index);
                self.groups()
                    .look_at_root(of_move)
                    .filter(|_| !settings.is_stream())
                    .unwrap_or(0)
            };
            let Some(mut cursor) = replay.cursor.clone() else {
                let cursor = self.begin_replay(&replay, queue, arrival()).await?;
                return self.with_cursor(name, cursor, Replayed::default()).await;
            };
            let mut times = self.wall_times(&replay.filter).into_iter().zip(cursor.times);
            let adds_time = times.any(|(given, first)| given != 0 && first == 0);
            if cursor.selection != replay.selection() || adds_time {
                return Err(invalid_cursor(
                    "it is of a replay with another target or other filters; give the same ones",
                ));
            }
            let (shards, known) = (
                self.groups().known_groups_of(name),
                (cursor.queue, cursor.arrival),
            );
            let check = |partitions: usize| match known == (queue, arrival())
                && partitions.is_multiple_of(shards.len())
            {
                true => Ok(()),
                false => Err(invalid_cursor(
                    "its queue is another one, or has moved since; start the replay again",
                )),
            };
            check(cursor.partitions.len())?;
            let (messages, has_missed) = self.next_messages(&replay, &shards, &mut cursor).await?;
            check(cursor.partitions.len())?;
            let replayed = Replayed {
                messages: messages.len() as u64,
                bytes: messages.iter().map(|it| it.content.body.len() as u64).sum(),
                has_missed,
                ..Replayed::default()
            };
            // Nothing may fail after the publish, or the call would count as refused.
            let replayed = self.with_cursor(name, cursor, replayed).await?;
            if !replay.is_dry_run && !messages.is_empty() {
                let target = self.replay_target(to, queue, &messages);
                let offset = self.wall_offset();
                let messages = messages.into_iter().map(|it| republication(it, offset)).collect();
                let (_, published) = self.publish(Publish { id, target, messages }).await?;
                // This is a retry, and its first attempt had other messages, because the target had other partitions.
                if published.ids.len() as u64 != replayed.messages {
                    let counted = Replay {
                        count_max: published.ids.len(),
                        is_dry_run: true,
                        ..replay.clone()
                    };
                    let unknown = |error: BrokerError| BrokerError::Unknown(error.to_string());
                    return self.replay(None, counted).await.map_err(unknown);
                }
            }
            Ok(replayed)
        })
    }
}

impl Broker {
    fn replay_target(&self, to: &QueueName, source: QueueId, messages: &[StreamMessage]) -> Target {
        let letters = (0..).zip(messages);
        let letters = letters.filter_map(|(place, message)| Some((place, *message.details.letter.clone()?)));
        Target::Replayed {
            queue: to.clone(),
            source,
            letters: letters.collect(),
        }
    }

    /// The times of a filter, as a cursor has them.
    fn wall_times(&self, filter: &Filter) -> [u64; 2] {
        [filter.published_from, filter.published_before].map(|at| self.groups().wall_offset().show(at))
    }

    async fn begin_replay(
        &self,
        replay: &Replay,
        queue: QueueId,
        arrival: u64,
    ) -> Result<ReplayCursor, BrokerError> {
        let times = self.wall_times(&replay.filter);
        let (start, mut partitions) = (Start::At(Timestamp(times[0])), Vec::new());
        for partition in 0..self.groups().known_groups_of(&replay.queue).len() {
            let (offset, extent) = seek(&self.requester, (&replay.queue, queue), partition, start).await?;
            // The next offset may lie behind a gap. An end right after a message shows whether a later gap has taken any.
            let (last, now) = seek(&self.requester, (&replay.queue, queue), partition, Start::Last).await?;
            let end = if now.messages == 0 {
                extent.next_offset
            } else {
                last + 1
            };
            partitions.push([offset, end]);
        }
        // The groups of a queue in the same placement are in their partitions already.
        let targets = self
            .groups()
            .known_groups_of(replay.to.as_ref().unwrap_or(&replay.queue));
        if targets != self.groups().known_groups_of(&replay.queue) && !replay.is_dry_run {
            partitions = partitions.repeat(targets.len());
        }
        Ok(ReplayCursor {
            selection: replay.selection(),
            queue,
            arrival,
            times,
            partitions,
        })
    }

    /// Selects the messages of one publish, and moves the cursor behind them. A call that finds a gap only passes it, and says if
    /// messages were removed there.
    async fn next_messages(
        &self,
        replay: &Replay,
        shards: &[ShardId],
        cursor: &mut ReplayCursor,
    ) -> Result<(Vec<StreamMessage>, bool), BrokerError> {
        let [published_from, published_before] =
            (cursor.times).map(|at| (at != 0).then(|| self.groups().wall_offset().to_cluster(Timestamp(at))));
        let filter = Filter {
            published_from,
            published_before,
            ..replay.filter.clone()
        };
        // The pass that is furthest behind goes next, so that retention does not overtake the later ones.
        let passes = cursor.partitions.len() / shards.len();
        let sources = Vec::from_iter(Partition::all(shards));
        let unfinished = (cursor.partitions.iter_mut().enumerate()).filter(|(_, [next, end])| next < end);
        let Some((place, [next, end])) =
            unfinished.min_by_key(|(place, [next, _])| (place % shards.len(), *next))
        else {
            return Ok((Vec::new(), false));
        };
        let (partition, pass) = (sources[place % shards.len()], place / shards.len());
        // It does not depend on the target, which may move between two calls.
        let is_of_pass = |message: &StreamMessage| match message.content.group.as_bytes() {
            [] => pass == 0,
            group => partition_of_key(group, passes) == pass,
        };
        let to = replay.to.as_ref().unwrap_or(&replay.queue);
        let placement = self
            .groups()
            .look_at_root(|state| state.placement_of_queue(to).cloned());
        let (mut selected, mut scanned, mut bytes, mut target) = (Vec::new(), 0, 0, None);
        loop {
            let read = StreamRead::page(cursor.queue, Start::Offset(*next));
            let page = self
                .requester
                .read_kept(&replay.queue, partition.number as usize, read)
                .await?;
            if page.from > *next || page.messages.is_empty() {
                // A gap behind the oldest message is one that a recovery has left. If that came before the replay began, the gap ends
                // within the replay. A later one skips past the end, or leaves a history that ends too soon.
                let is_lost = page.from > *end || (page.messages.is_empty() && page.from < *end);
                let has_missed = scanned == 0 && (*next < page.extent.first_offset || is_lost);
                if scanned == 0 {
                    *next = if page.messages.is_empty() { *end } else { page.from };
                }
                return Ok((selected, has_missed));
            }
            for message in page.messages {
                if is_of_pass(&message) && self.selects(&filter, &replay.headers, partition, &message) {
                    // No publish spans two partitions.
                    let group = Some(message.content.group.as_bytes()).filter(|it| !it.is_empty());
                    let shard = placement
                        .as_ref()
                        .zip(group)
                        .map(|(it, key)| it.shard_of_key(key));
                    let letter = message.details.letter.as_ref();
                    bytes += message.content_bytes as usize
                        + letter.map_or(0, |letter| wire::encode(letter).len());
                    let fits =
                        bytes <= PUBLISH_BYTES_MAX && shard.is_none_or(|it| *target.get_or_insert(it) == it);
                    if !fits && !selected.is_empty() && !replay.is_dry_run {
                        return Ok((selected, false));
                    }
                    selected.push(message.clone());
                }
                (*next, scanned) = (message.offset + 1, scanned + message.content_bytes as usize);
                if *next >= *end || selected.len() >= replay.count_max || scanned >= SCAN_BYTES_MAX {
                    return Ok((selected, false));
                }
            }
        }
    }

    /// Adds the cursor and what is left behind it to a result.
    async fn with_cursor(
        &self,
        name: &QueueName,
        cursor: ReplayCursor,
        mut replayed: Replayed,
    ) -> Result<Replayed, BrokerError> {
        let (sources, mut has_more) = (self.groups().known_groups_of(name).len(), false);
        let passes = (cursor.partitions.len() / sources).max(1) as u64;
        for partition in 0..sources {
            let of_passes = cursor.partitions.iter().skip(partition).step_by(sources);
            let offsets = Vec::from_iter(of_passes.filter(|[next, end]| next < end).flatten().copied());
            if !offsets.is_empty() {
                let lags = self
                    .requester
                    .stream_lags((name, cursor.queue), partition, offsets)
                    .await?;
                let unread = lags
                    .as_chunks()
                    .0
                    .iter()
                    .map(|[from_next, from_end]| from_next.saturating_sub(*from_end));
                replayed.remaining += unread.sum::<u64>().div_ceil(passes);
                has_more = true;
            }
        }
        replayed.next = has_more.then_some(cursor);
        Ok(replayed)
    }
}

/// A dedup id would drop the message, and further routing keys belong to its first publish.
fn republication(message: StreamMessage, offset: WallOffset) -> Publication {
    let StreamMessage {
        id,
        details,
        mut content,
        ..
    } = message;
    (content.dedup_id, content.extra_keys) = (String::new(), Vec::new());
    content.headers.insert(REPLAY_HEADER.to_owned(), id.to_string());
    content.keep_age(Origin::of_age(offset.to_cluster(details.published_at), id));
    if content.check_headers().is_err() {
        content.headers.remove(DEDUP_ORIGIN_HEADER);
        content.headers.remove(REPLAY_HEADER);
    }
    Publication {
        content,
        ..Publication::default()
    }
}

fn invalid_cursor(problem: &str) -> BrokerError {
    BrokerError::Invalid {
        field: "cursor",
        problem: problem.to_owned(),
    }
}

impl fmt::Display for ReplayCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}.{:x}.{:x}", self.selection, self.queue.0, self.arrival)?;
        let pairs = std::iter::once(&self.times).chain(&self.partitions);
        pairs.flatten().try_for_each(|number| write!(f, ".{number:x}"))
    }
}

impl FromStr for ReplayCursor {
    type Err = BrokerError;

    fn from_str(text: &str) -> Result<Self, BrokerError> {
        let numbers = text.trim().split('.').map(|it| u64::from_str_radix(it, 16).ok());
        let numbers = numbers.collect::<Option<Vec<_>>>().unwrap_or_default();
        let (selection, pairs) = numbers.split_first().unwrap_or((&0, &[]));
        match pairs.as_chunks() {
            ([[queue, arrival], times, partitions @ ..], []) if !partitions.is_empty() => Ok(Self {
                selection: *selection,
                queue: QueueId(*queue),
                arrival: *arrival,
                times: *times,
                partitions: partitions.to_vec(),
            }),
            _ => Err(invalid_cursor(
                "it is not one that a replay has returned; copy all of it",
            )),
        }
    }
}
