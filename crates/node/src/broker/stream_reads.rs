//! Browses a stream or a history. A filter's times apply to when a message entered it, which for a history is its ack.

use std::collections::BTreeMap;

use quorate_core::StateMachine;
use quorate_core::browse::{ErrorPattern, Filter, MessageView};
use quorate_core::command::{CopyId, Selector, Settings};
use quorate_core::history::LeaseDetails;
use quorate_core::ids::{QueueId, QueueName, ShardId};
use quorate_core::outcome::{MessageState, Rejection, RemovalReason};
use quorate_core::stream::Start;

use super::Broker;
use super::messages::{from_cursor, local_filter, next_cursor};
use super::streams::check_keeps;
use crate::common::error::BrokerError;
use crate::groups::Partition;
use crate::requests::{Browse, BrowsedMessage, Page, StreamMessage, StreamRead};

/// The state of the messages of a history.
const ACKED: MessageState = MessageState::Gone(RemovalReason::Acked);

/// One call of a browse or a replay ends when it has read this many bytes, or returned them.
pub(super) const SCAN_BYTES_MAX: usize = 4 << 20;

impl Broker {
    /// The id and the settings of a queue in this node's state.
    pub(super) fn id_and_settings(&self, name: &QueueName) -> Result<(QueueId, Settings), Rejection> {
        let found =
            (self.groups()).look_at_root(|state| state.queue_named(name).zip(state.settings(name).cloned()));
        found.ok_or_else(|| Rejection::QueueNotFound(name.clone()))
    }

    /// Whether a browse is of a stream or a history.
    pub(super) fn is_stream_browse(&self, browse: &Browse) -> bool {
        let is_stream = |state: &StateMachine| state.settings(&browse.queue).is_some_and(Settings::is_stream);
        browse.filter.states.contains(&ACKED) || self.groups().look_at_root(is_stream)
    }

    /// The next page of such a browse. The position of a message of a stream is its offset.
    pub(super) async fn browse_stream(&self, browse: &Browse) -> Result<Page, BrokerError> {
        let (Browse { queue, filter, .. }, (id, settings)) = (browse, self.id_and_settings(&browse.queue)?);
        check_keeps(queue, &settings)?;
        let (state, shards) = match settings.is_stream() {
            true => (MessageState::Ready, vec![ShardId::ROOT]),
            false if filter.states.iter().any(|it| *it != ACKED) => {
                let problem =
                    "acked messages are listed by themselves; ask for the other states separately".to_owned();
                return Err(BrokerError::Invalid {
                    field: "states",
                    problem,
                });
            }
            false => (ACKED, self.groups().known_groups_of(queue)),
        };
        let (mut page, mut bytes) = (Page::default(), 0);
        if !filter.states.is_empty() && !filter.states.contains(&state) {
            return Ok(page);
        }
        let wall_from = filter
            .published_from
            .map(|at| self.groups().wall_offset().to_wall(at));
        for (partition, from) in from_cursor(&shards, browse.from) {
            // A search for an id would otherwise read the other partitions to their ends.
            if shards.len() > 1
                && local_filter(partition, filter, self.groups().has_moved_messages()).is_none()
            {
                continue;
            }
            let copies = filter.copies.iter().filter(|_| filter.messages.is_empty());
            let offsets = Vec::from_iter(copies.clone().filter_map(|it| partition.local(it.position)));
            let (first, last) = match (offsets.iter().min().zip(offsets.iter().max()), copies.count()) {
                (Some((first, last)), _) => (from.max(*first), *last),
                (None, 0) => (from, u64::MAX),
                (None, _) => continue,
            };
            let mut start = wall_from
                .filter(|_| first == 0)
                .map_or(Start::Offset(first), Start::At);
            'partition: loop {
                let read = StreamRead::page(id, start);
                let kept = match self
                    .requester
                    .read_kept(queue, partition.number as usize, read)
                    .await
                {
                    Err(BrokerError::ShardUnavailable(shard)) if browse.skip_unavailable => {
                        page.skipped.push(shard);
                        break;
                    }
                    kept => kept?,
                };
                let Some(end) = kept.messages.last().map(|it| it.offset + 1) else {
                    break;
                };
                for message in kept.messages {
                    if message.offset > last {
                        break 'partition;
                    }
                    if page.messages.len() >= browse.count_max || bytes >= SCAN_BYTES_MAX {
                        page.next = next_cursor(&shards, partition, Some(message.offset));
                        return Ok(page);
                    }
                    bytes += message.content_bytes as usize;
                    if self.selects(filter, &browse.headers, partition, &message) {
                        page.messages
                            .push(self.browsed(browse, state, partition, message));
                    }
                }
                start = Start::Offset(end);
            }
        }
        Ok(page)
    }

    /// A message of a stream or a history. Those have no index of ids, so the selector must name its position.
    pub(super) async fn find_in_stream(
        &self,
        queue: &QueueName,
        selector: &Selector,
        with_content: bool,
    ) -> Result<Option<BrowsedMessage>, BrokerError> {
        let (_, settings) = self.id_and_settings(queue)?;
        let copy = match selector {
            Selector::Copy(copy) if check_keeps(queue, &settings).is_ok() => *copy,
            _ if settings.is_stream() => {
                let problem =
                    "is a stream, which finds a message by its offset; write ID@OFFSET, or browse it"
                        .to_owned();
                return Err(Rejection::WrongQueueType {
                    queue: queue.clone(),
                    problem,
                }
                .into());
            }
            _ => return Ok(None),
        };
        let browse = Browse {
            queue: queue.clone(),
            filter: Filter {
                copies: vec![copy],
                ..Filter::default()
            },
            headers: BTreeMap::new(),
            from: 0,
            count_max: 1,
            with_content,
            local: false,
            skip_unavailable: false,
        };
        Ok(self.browse_stream(&browse).await?.messages.pop())
    }

    /// Whether a message passes a filter, apart from its states, and has these headers.
    pub(super) fn selects(
        &self,
        filter: &Filter,
        headers: &BTreeMap<String, String>,
        partition: Partition,
        StreamMessage {
            offset,
            id,
            details,
            content,
            ..
        }: &StreamMessage,
    ) -> bool {
        let (at, letter) = (
            self.groups().wall_offset().to_cluster(details.entered_at),
            details.letter.as_ref().map(|it| &it.dead_letter),
        );
        let copy = CopyId {
            message: *id,
            position: partition.qualify(*offset),
        };
        let names_none = filter.messages.is_empty() && filter.copies.is_empty();
        (names_none || filter.messages.contains(id) || filter.copies.contains(&copy))
            && filter.published_from.is_none_or(|from| at >= from)
            && filter.published_before.is_none_or(|before| at < before)
            && filter.group.as_ref().is_none_or(|it| *it == content.group)
            && filter.dedup_id.as_ref().is_none_or(|it| *it == content.dedup_id)
            && headers
                .iter()
                .all(|(name, value)| content.headers.get(name) == Some(value))
            && filter.redrive.is_none()
            && (!filter.dead_letters_only || letter.is_some())
            && (filter.reason.is_none() || filter.reason == letter.map(|it| it.reason))
            && (filter.origin.is_none() || filter.origin.as_ref() == letter.map(|it| &it.origin))
            && (filter.error.is_none() || filter.error == letter.map(|it| ErrorPattern::of(&it.last_error)))
    }

    /// A browsed message has cluster times, except in its history of deaths, whose offset is zero.
    fn browsed(
        &self,
        browse: &Browse,
        state: MessageState,
        partition: Partition,
        message: StreamMessage,
    ) -> BrowsedMessage {
        let (StreamMessage { details, content, .. }, offset) = (&message, self.groups().wall_offset());
        let (dead_letter, history) = details
            .letter
            .clone()
            .map(|it| (it.dead_letter, it.history))
            .unzip();
        let view = MessageView {
            queue: browse.queue.clone(),
            position: partition.qualify(message.offset),
            id: message.id,
            state,
            ready_at: None,
            lease: None,
            priority: content.priority,
            group: content.group.clone(),
            dedup_id: content.dedup_id.clone(),
            failures: 0,
            grants: details.deliveries,
            published_at: offset.to_cluster(details.published_at),
            expires_at: None,
            content_bytes: message.content_bytes,
            first_error: String::new(),
            last_error: String::new(),
            dead: None,
            backlog: false,
            dead_letter: dead_letter.map(|mut letter| {
                letter.at = offset.to_cluster(letter.at);
                letter
            }),
            redrive: None,
        };
        BrowsedMessage {
            view,
            details: LeaseDetails {
                deliveries: details.deliveries,
                is_durable: true,
                history: history.flatten(),
                annotations: (details.letter.as_ref())
                    .map_or_else(Default::default, |letter| letter.annotations.clone()),
                ..LeaseDetails::default()
            },
            // A message can be acked several times, and only its position finds it without a search.
            has_copies: true,
            acked_at: (state == ACKED).then(|| offset.to_cluster(details.entered_at)),
            content: browse.with_content.then_some(message.content),
        }
    }
}
