//! Describes and trims the stream or the history of a queue, and changes the stored offsets of a stream.

use futures_util::future::BoxFuture;
use quorate_core::command::{Command, Settings};
use quorate_core::ids::{QueueId, QueueName, RequestId, SessionId, Timestamp};
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::stream::{Extent, ReaderChange, Start};

use super::Broker;
use super::reader::{check_within, seek};
use crate::access::Action;
use crate::common::error::{BrokerError, unexpected};
use crate::common::position::Answered;
use crate::groups::{RaftGroups, wire};
use crate::requests::{NamedReaderInfo, StreamRead};
use crate::services::readers::ReaderInfo;

/// What the stream or the history of a queue holds, in all partitions.
#[derive(Clone, Debug, Default)]
pub struct StreamInfo {
    /// Of a stream: the offset of its oldest message, or the next one if it is empty, and the offset that the next message gets.
    /// None for a history.
    pub offsets: Option<(u64, u64)>,
    /// Its messages.
    pub messages: u64,
    /// Of their contents.
    pub bytes: u64,
    /// When the oldest message entered, in wall time.
    pub oldest_at: Option<Timestamp>,
    /// The same of the newest.
    pub newest_at: Option<Timestamp>,
    /// The readers of a stream, by node.
    pub readers: Vec<ReaderInfo>,
    /// Whether a node has not answered, so that readers may be missing.
    pub lacks_readers: bool,
    /// The stored offsets of a stream, by name.
    pub named_readers: Vec<NamedReaderInfo>,
}

impl Broker {
    /// Returns the read index, and what a stream or a history holds. Any node serves it.
    #[inline(never)]
    pub fn stream_info<'a>(
        &'a self,
        name: &'a QueueName,
    ) -> BoxFuture<'a, Result<(u64, StreamInfo), BrokerError>> {
        Box::pin(async move {
            let requester = self.requester.on_any_node();
            let (index, rights) = requester.begin_read(false).await?;
            rights.check(Action::Inspect, name)?;
            let (id, settings) = self.id_and_settings(name)?;
            check_keeps(name, &settings)?;
            let partitions = 0..self.groups().known_groups_of(name).len();
            let first = |it| requester.read_kept(name, it, StreamRead::page(id, Start::First));
            let mut info = StreamInfo::default();
            for partition in partitions {
                let page = first(partition).await?;
                let (extent, oldest_at) =
                    (page.extent, page.messages.first().map(|it| it.details.entered_at));
                info.offsets = settings
                    .is_stream()
                    .then_some((extent.first_offset, extent.next_offset));
                (info.messages, info.bytes) = (info.messages + extent.messages, info.bytes + extent.bytes);
                info.oldest_at = info.oldest_at.into_iter().chain(oldest_at).min();
                info.newest_at = info.newest_at.max(extent.newest_at);
            }
            if settings.is_stream() {
                (info.readers, info.lacks_readers) =
                    readers_of(self.groups(), self.services.readers.of(id, self.node_id()), id).await;
                let offsets = Vec::from_iter(info.readers.iter().map(|it| it.offset));
                let lags = requester.stream_lags((name, id), 0, offsets).await?;
                (info.readers.iter_mut().zip(lags)).for_each(|(reader, lag)| reader.lag = lag);
                info.named_readers = requester.named_readers(name, id).await?;
            }
            Ok((index, info))
        })
    }

    /// Removes the messages of a stream that a reader from `before` would not get, and returns their number. A history can only be
    /// emptied, with [`Start::Next`].
    pub async fn trim_stream(&self, id: Option<RequestId>, name: QueueName, before: Start) -> Answered<u64> {
        self.requester.begin_read(false).await?.1.trim(&name)?;
        let (queue, settings) = self.id_and_settings(&name)?;
        check_keeps(&name, &settings)?;
        let before = match before {
            Start::Next => u64::MAX,
            _ if settings.is_stream() => {
                let (
                    offset,
                    Extent {
                        next_offset,
                        messages,
                        ..
                    },
                ) = seek(&self.requester, (&name, queue), 0, before).await?;
                if offset > next_offset && offset != u64::MAX {
                    let problem = format!(
                        "offset {offset} is beyond the end of stream {name}, whose next offset is {next_offset}; to remove all \
                         {messages} messages, trim before `next`, or with --all"
                    );
                    return Err(BrokerError::Invalid {
                        field: "before",
                        problem,
                    });
                }
                offset
            }
            _ => {
                let problem =
                    "is no stream, so its history can only be trimmed as a whole, or by lower limits"
                        .to_owned();
                return Err(Rejection::WrongQueueType { queue: name, problem }.into());
            }
        };
        match self.propose(id, Command::TrimStream { name, before }).await? {
            (position, Reply::Purged { count }) => Ok((position, count)),
            (_, other) => Err(unexpected(&other)),
        }
    }

    /// Raises the stored offset of a named reader. `token` is [that of its claim](super::Claim::token).
    pub async fn store_offset(
        &self,
        queue: QueueName,
        reader: String,
        token: u64,
        offset: u64,
    ) -> Answered<()> {
        let offset = self.offset_of(&queue, "offset", Start::Offset(offset)).await?;
        let change = ReaderChange::Store {
            session: SessionId(token),
            offset,
        };
        let (position, _) = self.change_reader(None, &queue, &reader, change).await?;
        Ok((position, ()))
    }

    /// Sets the stored offset of a named reader, and returns it. An active reader continues there.
    pub async fn reset_reader(
        &self,
        id: Option<RequestId>,
        queue: QueueName,
        reader: String,
        to: Start,
    ) -> Answered<u64> {
        let offset = self.offset_of(&queue, "to", to).await?;
        let (position, ()) = self.override_offset(id, &queue, &reader, Some(offset)).await?;
        Ok((position, offset))
    }

    /// Deletes the stored offset of a named reader that is not active.
    pub async fn delete_reader(
        &self,
        id: Option<RequestId>,
        queue: QueueName,
        reader: String,
    ) -> Answered<()> {
        self.requester.read_barrier().await?;
        self.override_offset(id, &queue, &reader, None).await
    }

    /// Resets a name to an offset, or deletes it. Its audit line has the former offset, with which an operator can undo it.
    async fn override_offset(
        &self,
        id: Option<RequestId>,
        queue: &QueueName,
        reader: &str,
        to: Option<u64>,
    ) -> Answered<()> {
        let seen = self
            .groups()
            .look_at_root(|state| Some(state.named_reader(state.queue_named(queue)?, reader)?.offset));
        let change = to.map_or(ReaderChange::Delete, ReaderChange::Reset);
        let result = self.change_reader(id, queue, reader, change).await;
        let former = match result {
            Ok((_, Reply::FormerOffset(former))) => former,
            // A refusal has none, and neither has a reply of machine version 6.
            _ => seen,
        };
        let former = former.map_or_else(|| "none".to_owned(), |offset| offset.to_string());
        let name = format!(
            "reader '{reader}' of stream '{}' in vhost '{}'",
            queue.as_str(),
            queue.vhost()
        );
        let what = match to {
            Some(offset) => format!("reset {name} to offset {offset} (former offset: {former})"),
            None => format!("delete {name} (former offset: {former})"),
        };
        let (position, _) = self.audited(&what, std::future::ready(result)).await?;
        Ok((position, ()))
    }

    async fn change_reader(
        &self,
        id: Option<RequestId>,
        queue: &QueueName,
        reader: &str,
        change: ReaderChange,
    ) -> Answered<Reply> {
        let login = self.requester.login();
        let caller = login.rights()?.reader_caller(queue);
        self.propose(
            id,
            login.reader_command(queue.clone(), reader.to_owned(), change, caller),
        )
        .await
    }

    /// The offset of a place in a stream. One beyond the end is refused.
    async fn offset_of(
        &self,
        name: &QueueName,
        field: &'static str,
        place: Start,
    ) -> Result<u64, BrokerError> {
        self.requester.begin_read(false).await?.1.read(name)?;
        let (id, settings) = self.id_and_settings(name)?;
        settings.check_has_offsets(name)?;
        let (offset, extent) = seek(&self.requester, (name, id), 0, place).await?;
        check_within(name, field, offset, extent)?;
        Ok(offset)
    }
}

/// Adds the readers on the other nodes, and says whether a node has not answered.
async fn readers_of(
    groups: &RaftGroups,
    mut readers: Vec<ReaderInfo>,
    id: QueueId,
) -> (Vec<ReaderInfo>, bool) {
    let call = async |mut client: wire::Client, message| client.stream_readers(message).await;
    let mut is_partial = false;
    for answer in groups.ask_other_nodes::<Vec<ReaderInfo>, _>(&id, call).await {
        match answer {
            Some(more) => readers.extend(more),
            None => is_partial = true,
        }
    }
    readers.sort_by_key(|it| it.node);
    (readers, is_partial)
}

/// Refuses a queue that is no stream and has no history.
pub(super) fn check_keeps(name: &QueueName, settings: &Settings) -> Result<(), Rejection> {
    match settings.is_stream_or_keeps_history() {
        true => Ok(()),
        false => Err(Rejection::WrongQueueType {
            queue: name.clone(),
            problem: "is no stream, and keeps no acked messages; set keep_acked and keep_bytes to keep them from now on".to_owned(),
        }),
    }
}
