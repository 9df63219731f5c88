//! RPCs that read, describe and trim a stream, that change its stored offsets, and that replay a history.
//!
//! A reader has no task: the next page is read when the connection has taken the previous one.

use std::mem::take;

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, future};
use quorate_node::broker::{ReadOptions, Replay, StreamFilter, StreamPage, StreamReader};
use quorate_node::types::{Extent, QueueId, QueueName, VhostName};
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;

use crate::error::invalid;
use crate::{answer_size, convert};

type Answer<T> = Result<T, BrokerError>;

/// An open `ReadStream` call.
struct Read {
    broker: Broker,
    vhost: VhostName,
    queue: QueueName,
    with_properties: bool,
    reader: StreamReader,
    /// The latest page, without its messages. It holds their memory.
    page: StreamPage,
    /// Those of its messages that did not fit into its first response.
    unsent: Vec<v1::StreamMessage>,
}

pub(crate) async fn read(
    broker: Broker,
    vhost: VhostName,
    request: v1::ReadStreamRequest,
) -> Answer<BoxStream<'static, Answer<v1::ReadStreamResponse>>> {
    let queue = convert::queue_name(&vhost, &request.queue)?;
    let options = ReadOptions {
        queue: queue.clone(),
        start: convert::start("start", request.start)?.unwrap_or_default(),
        stream_id: (request.stream_id != 0).then_some(QueueId(request.stream_id)),
        filter: StreamFilter {
            values: request.filter_values.into_iter().collect(),
            match_unfiltered: request.match_unfiltered,
        },
        name: request.name,
        reader: Some(request.reader).filter(|name| !name.is_empty()),
    };
    let reader = broker.read_stream(options).await?;
    let first = progress(&reader, reader.offset(), reader.extent());
    let read = Read {
        broker,
        vhost,
        queue,
        with_properties: request.with_properties,
        reader,
        page: StreamPage::default(),
        unsent: Vec::new(),
    };
    let later = stream::try_unfold(read, |mut read| async move {
        let response = read.next_response().await?;
        Answer::Ok(Some((response, read)))
    });
    Ok(stream::once(future::ok(first)).chain(later).boxed())
}

impl Read {
    async fn next_response(&mut self) -> Answer<v1::ReadStreamResponse> {
        if self.unsent.is_empty() {
            self.page = StreamPage::default();
            self.page = tokio::select! {
                biased;
                stopped = self.broker.stopped() => return Err(stopped),
                page = self.reader.next_page() => page?,
                refused = self.broker.revoked(&self.vhost, Some(&self.queue)) => return Err(refused),
            };
            let (messages, with_properties) = (take(&mut self.page.messages), self.with_properties);
            self.unsent = Vec::from_iter(
                (messages.into_iter()).map(|it| convert::stream_message(&self.queue, it, with_properties)),
            );
        }
        let mut messages = take(&mut self.unsent);
        self.unsent = answer_size::split_off(&mut messages);
        let next_offset = self.unsent.first().map_or(self.page.next_offset, |it| it.offset);
        Ok(v1::ReadStreamResponse {
            messages,
            missed: (self.page.missed.take()).map(|it| convert::offsets((it.start, it.end))),
            ..progress(&self.reader, next_offset, self.page.extent)
        })
    }
}

/// A response without messages.
fn progress(reader: &StreamReader, next_offset: u64, extent: Extent) -> v1::ReadStreamResponse {
    v1::ReadStreamResponse {
        next_offset,
        stream_id: reader.stream_id().0,
        reader_token: reader.token(),
        stream: Some(convert::offsets((extent.first_offset, extent.next_offset))),
        ..Default::default()
    }
}

pub(crate) async fn get_stream(
    broker: Broker,
    vhost: VhostName,
    request: v1::GetStreamRequest,
) -> Answer<v1::GetStreamResponse> {
    let queue = convert::queue_name(&vhost, &request.queue)?;
    let (read_index, info) = broker.stream_info(&queue).await?;
    Ok(convert::stream_info(read_index, info))
}

pub(crate) async fn trim_stream(
    broker: Broker,
    vhost: VhostName,
    request: v1::TrimStreamRequest,
) -> Answer<v1::TrimStreamResponse> {
    let id = convert::request_id(request.request_id)?;
    let queue = convert::queue_name(&vhost, &request.queue)?;
    let before = convert::start("before", request.before)?.ok_or_else(|| invalid("before", "is missing"))?;
    let (position, trimmed) = broker.trim_stream(id, queue, before).await?;
    Ok(v1::TrimStreamResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
        trimmed,
    })
}

pub(crate) async fn store_offset(
    broker: Broker,
    vhost: VhostName,
    request: v1::StoreOffsetRequest,
) -> Answer<v1::StoreOffsetResponse> {
    let queue = convert::queue_name(&vhost, &request.queue)?;
    let stored = broker.store_offset(queue, request.reader, request.reader_token, request.offset);
    let (position, ()) = stored.await?;
    let commit = Some(convert::commit(position, broker.wall_offset()));
    Ok(v1::StoreOffsetResponse { commit })
}

pub(crate) async fn reset_reader(
    broker: Broker,
    vhost: VhostName,
    request: v1::ResetReaderRequest,
) -> Answer<v1::ResetReaderResponse> {
    let id = convert::request_id(request.request_id)?;
    let queue = convert::queue_name(&vhost, &request.queue)?;
    let to = convert::start("to", request.to)?.ok_or_else(|| invalid("to", "is missing"))?;
    let (position, offset) = broker.reset_reader(id, queue, request.reader, to).await?;
    let commit = Some(convert::commit(position, broker.wall_offset()));
    Ok(v1::ResetReaderResponse { commit, offset })
}

pub(crate) async fn delete_reader(
    broker: Broker,
    vhost: VhostName,
    request: v1::DeleteReaderRequest,
) -> Answer<v1::DeleteReaderResponse> {
    let id = convert::request_id(request.request_id)?;
    let queue = convert::queue_name(&vhost, &request.queue)?;
    let (position, ()) = broker.delete_reader(id, queue, request.reader).await?;
    let commit = Some(convert::commit(position, broker.wall_offset()));
    Ok(v1::DeleteReaderResponse { commit })
}

pub(crate) async fn replay(
    broker: Broker,
    vhost: VhostName,
    request: v1::ReplayRequest,
) -> Answer<v1::ReplayResponse> {
    let id = convert::request_id(request.request_id)?;
    let mut wanted = request.filter.unwrap_or_default();
    let replay = Replay {
        queue: convert::queue_name(&vhost, &request.queue)?,
        to: convert::optional(&request.to, |name| convert::target_queue(&vhost, name))?,
        headers: take(&mut wanted.headers),
        filter: convert::filter(&vhost, wanted, broker.wall_offset())?,
        cursor: convert::optional(&request.cursor, str::parse)?,
        count_max: convert::batch_size(request.max_messages),
        is_dry_run: request.dry_run,
    };
    let replayed = broker.replay(id, replay).await?;
    Ok(v1::ReplayResponse {
        replayed: replayed.messages,
        bytes: replayed.bytes,
        has_missed: replayed.has_missed,
        remaining: replayed.remaining,
        next: replayed.next.map_or_else(String::new, |it| it.to_string()),
    })
}
