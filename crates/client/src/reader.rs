//! Reads a stream, and continues at its next offset on any node when its own fails or falls silent.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use quorate_proto::rpc::{self, Rpc};
use quorate_proto::v1;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tonic::{Status, Streaming};

use crate::backoff::Backoff;
use crate::client::Client;
use crate::config::ANSWER_MAX;
use crate::error::{CallTarget, Error, Refusal, Result};
use crate::failure::Failure;
use crate::method::{self, AnyAnswer, Call, Method};
use crate::offsets::{OffsetStore, Progress};
use crate::pool::Link;
use crate::reason::Reason;
use crate::stream::{StreamMessage, StreamStart};
use crate::watchdog::{Needs, Watchdog};

/// A node sends a response about once a second. After this time without one, the reader checks its node.
const RESPONSE_LATE: Duration = Duration::from_secs(2);

/// Builder for a reader; see [`Client::read_stream`].
#[derive(Debug)]
#[must_use = "nothing happens until `open` is called"]
pub struct ReadStream {
    client: Client,
    request: v1::ReadStreamRequest,
    reader: Option<String>,
    stops_at_end: bool,
}

/// Returns the messages of a stream in order, each once, and reports the offsets that it has missed. A [named](ReadStream::reader)
/// one goes back to its stored offset whenever it has to take its name again.
pub struct StreamReader {
    responses: BoxStream<'static, Result<v1::ReadStreamResponse>>,
    stream_id: u64,
    /// The offset at which it stops.
    end: u64,
    /// The rest of the latest response, and the offset after that.
    missed: Option<Range<u64>>,
    messages: std::vec::IntoIter<v1::StreamMessage>,
    next_offset: u64,
    named: Option<Named>,
}

/// The acks of a named reader.
struct Named {
    store: OffsetStore,
    sender: watch::Sender<Progress>,
    progress: Progress,
    /// The offset after the last message that was returned under the current token.
    returned_to: u64,
}

/// What a [`StreamReader`] returns.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "nearly every item is a message")]
pub enum StreamItem {
    /// The next message that passes the filter.
    Message(StreamMessage),
    /// The stream does not have these offsets: retention or a trim has removed them before they were read, or a recovery has
    /// skipped them. The reader continues after them.
    Missed(Range<u64>),
}

/// The calls of one reader.
struct Source {
    client: Client,
    /// Once a node has answered, it has the id of the stream. Its start is then the next offset, unless the reader is named.
    request: v1::ReadStreamRequest,
    store: Option<OffsetStore>,
    call: Option<OpenCall>,
    /// Selects the node of the next call.
    turn: usize,
    backoff: Backoff,
}

pub(crate) struct OpenCall {
    responses: Streaming<v1::ReadStreamResponse>,
    link: Link,
}

impl Client {
    /// Reads a stream, by default from the next message on. Any node serves a reader, and the first endpoint is tried first.
    /// To continue later, give it a [name](ReadStream::reader), or keep its [offset](StreamReader::offset) and its
    /// [stream id](StreamReader::stream_id) for [`resume`](ReadStream::resume).
    ///
    /// ```no_run
    /// use quorate_client::{StreamItem, StreamStart};
    ///
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let mut reader = client.read_stream("events").from(StreamStart::First).open().await?;
    /// while let Some(item) = reader.next().await {
    ///     match item? {
    ///         StreamItem::Message(message) => println!("{}: {:?}", message.offset, message.body),
    ///         StreamItem::Missed(offsets) => eprintln!("retention has removed {offsets:?}"),
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub fn read_stream(&self, queue: impl Into<String>) -> ReadStream {
        ReadStream {
            client: self.clone(),
            request: v1::ReadStreamRequest {
                queue: queue.into(),
                ..Default::default()
            },
            reader: None,
            stops_at_end: false,
        }
    }
}

impl ReadStream {
    /// Sets where the reader begins.
    pub fn from(mut self, start: StreamStart) -> Self {
        self.request.start = Some(start.into_wire());
        self
    }

    /// Continues where an earlier reader with this [stream id](StreamReader::stream_id) and [offset](StreamReader::offset) has
    /// stopped. It is refused with `QUEUE_NOT_FOUND` if the stream was deleted and declared again since.
    pub fn resume(mut self, stream_id: u64, offset: u64) -> Self {
        self.request.stream_id = stream_id;
        self.from(StreamStart::Offset(offset))
    }

    /// Returns only the messages whose header `x-stream-filter-value` is one of these values: up to 1,024, of up to 255 bytes.
    pub fn filter<I>(mut self, values: I) -> Self
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        self.request.filter_values = values.into_iter().map(Into::into).collect();
        self
    }

    /// With a [filter](Self::filter), also returns the messages without that header.
    pub fn match_unfiltered(mut self) -> Self {
        self.request.match_unfiltered = true;
        self
    }

    /// Sets the name that [`Client::stream_info`] shows; up to 255 bytes.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.request.name = name.into();
        self
    }

    /// Begins at the offset that the broker stores under this name, of up to 255 bytes. [`from`](Self::from) then applies only if the
    /// name is new. One reader of a name is active, and any other [waits](StreamReader::is_waiting).
    ///
    /// ```no_run
    /// use quorate_client::{StreamItem, StreamStart};
    ///
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let read = client.read_stream("events").reader("billing").from(StreamStart::First);
    /// let mut reader = read.until_end().open().await?;
    /// while let Some(item) = reader.next().await {
    ///     if let StreamItem::Message(message) = item? {
    ///         println!("{:?}", message.body);
    ///         reader.ack(message.offset);
    ///     }
    /// }
    /// reader.close().await
    /// # }
    /// ```
    pub fn reader(mut self, name: impl Into<String>) -> Self {
        self.reader = Some(name.into());
        self
    }

    /// Includes [`StreamMessage::properties_json`].
    pub fn with_properties(mut self) -> Self {
        self.request.with_properties = true;
        self
    }

    /// Ends after the messages that the stream has when the reader is opened, instead of waiting for more.
    pub fn until_end(mut self) -> Self {
        self.stops_at_end = true;
        self
    }

    /// Opens the reader. Its start accounts for every publish that was confirmed before this call.
    ///
    /// # Errors
    ///
    /// [`Refused`](Error::Refused) with `QUEUE_NOT_FOUND`, `WRONG_QUEUE_TYPE` if the queue is no stream, or `INVALID_ARGUMENT`.
    /// [`Unreachable`](Error::Unreachable) if no node serves it in time.
    pub async fn open(self) -> Result<StreamReader> {
        self.open_boxed().await
    }

    #[inline(never)]
    fn open_boxed(mut self) -> BoxFuture<'static, Result<StreamReader>> {
        Box::pin(async move {
            // A discovery learns the other members, which the reader needs when its node fails.
            drop(self.client.caller.pool.leader().await);
            if self.reader.as_ref().is_some_and(String::is_empty) {
                return Err(
                    Refusal::of(Reason::InvalidArgument, "reader: the name is empty".to_owned()).into(),
                );
            }
            let named = self.reader.map(|name| {
                self.request.reader.clone_from(&name);
                let (sender, store) =
                    OffsetStore::start(self.client.clone(), self.request.queue.clone(), name);
                Named {
                    store,
                    sender,
                    progress: Progress::default(),
                    returned_to: 0,
                }
            });
            let mut source = Source {
                backoff: Backoff::new(&self.client.caller.config),
                client: self.client,
                request: self.request,
                store: named.as_ref().map(|named| named.store.clone()),
                call: None,
                turn: 0,
            };
            let first = source.next().await?;
            let responses = stream::unfold(Some(source), |source| async {
                let mut source = source?;
                let response = source.next().await;
                let goes_on = matches!(response, Ok(_) | Err(Error::Unreachable { .. }));
                Some((response, goes_on.then_some(source)))
            });
            let mut reader = StreamReader {
                responses: responses.fuse().boxed(),
                stream_id: first.stream_id,
                end: (first.stream.filter(|_| self.stops_at_end)).map_or(u64::MAX, |it| it.next_offset),
                missed: None,
                messages: Vec::new().into_iter(),
                next_offset: 0,
                named,
            };
            reader.take(first);
            Ok(reader)
        })
    }
}

impl StreamReader {
    /// Returns the next item, and waits for one at the end of the stream. Cancel-safe.
    ///
    /// It returns [`Unreachable`](Error::Unreachable) if no node has served it for the client's timeout; another call then tries
    /// again. Any other error is final, and `None` follows: `QUEUE_NOT_FOUND` if the stream was deleted, also if it has been
    /// declared again, or a refusal of the user.
    pub async fn next(&mut self) -> Option<Result<StreamItem>> {
        if (self.named.as_ref()).is_some_and(|named| named.store.is_stale(named.progress.token)) {
            self.drop_messages();
        }
        while self.offset() < self.end || self.is_waiting() {
            if let Some(missed) = self.missed.take() {
                return Some(Ok(StreamItem::Missed(missed)));
            }
            if let Some(message) = self.messages.next() {
                if let Some(named) = &mut self.named {
                    named.returned_to = message.offset + 1;
                }
                return Some(Ok(StreamItem::Message(message.into())));
            }
            self.advance(0);
            match self.responses.next().await? {
                Ok(response) => self.take(response),
                Err(error) => return Some(Err(error)),
            }
        }
        self.advance(0);
        None
    }

    /// Acks the message at this offset and all earlier ones. A task stores the offset after them within a moment. It has no effect
    /// on a reader without a name, or for a message that this reader has not returned since it last took its name.
    pub fn ack(&mut self, offset: u64) {
        if self
            .named
            .as_ref()
            .is_some_and(|named| offset < named.returned_to)
        {
            self.advance(offset + 1);
        }
    }

    /// Whether it is a named reader, and another reader has the name.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        (self.named.as_ref())
            .is_some_and(|named| named.progress.token == 0 || named.store.is_stale(named.progress.token))
    }

    /// Ends the reader. A named one first stores its offset, so that the next reader repeats no acked message.
    ///
    /// # Errors
    ///
    /// Those of [`Client::store_offset`].
    pub async fn close(self) -> Result<()> {
        match &self.named {
            Some(named) => named.store.store().await,
            None => Ok(()),
        }
    }

    /// The offset at which another reader would continue after the items that this one has returned.
    #[must_use]
    pub fn offset(&self) -> u64 {
        let message = self.messages.as_slice().first().map(|it| it.offset);
        let offset = (self.missed.as_ref().map(|it| it.start)).or(message);
        offset.unwrap_or(self.next_offset)
    }

    /// The [id](crate::QueueInfo::id) of the stream. An offset is meaningless in a stream with another id.
    #[must_use]
    pub fn stream_id(&self) -> u64 {
        self.stream_id
    }

    fn take(&mut self, response: v1::ReadStreamResponse) {
        self.missed = response.missed.map(|it| it.first_offset..it.next_offset);
        (self.messages, self.next_offset) = (response.messages.into_iter(), response.next_offset);
        let Some((named, token)) = self.named.as_mut().zip(response.reader_token) else {
            return;
        };
        if token != named.progress.token {
            let start = response.next_offset;
            (named.progress, named.returned_to) = (
                Progress {
                    token,
                    start,
                    offset: start,
                },
                start,
            );
            named.sender.send_replace(named.progress);
        }
        if self.is_waiting() {
            self.drop_messages();
        }
    }

    /// For a reader that has lost its name.
    fn drop_messages(&mut self) {
        (self.missed, self.messages) = (None, Vec::new().into_iter());
    }

    /// Raises the offset to store. Once all returned messages are acked, it passes those that were filtered out or missed.
    fn advance(&mut self, acked_to: u64) {
        let (read_to, is_waiting) = (self.offset(), self.is_waiting());
        let Some(named) = self.named.as_mut().filter(|_| !is_waiting) else {
            return;
        };
        let offset = match named.progress.offset.max(acked_to) {
            acked_to if acked_to >= named.returned_to => read_to,
            acked_to => acked_to,
        };
        if offset > named.progress.offset {
            named.progress.offset = offset;
            named.sender.send_replace(named.progress);
        }
    }
}

impl fmt::Debug for StreamReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StreamReader")
            .field("stream_id", &self.stream_id)
            .field("offset", &self.offset())
            .finish_non_exhaustive()
    }
}

impl Source {
    /// The next response, from whichever node serves it.
    async fn next(&mut self) -> Result<v1::ReadStreamResponse> {
        let (mut deadline, mut patience) = (None, self.client.caller.config.attempt_timeout() * 2);
        loop {
            let response = match self.call.take() {
                Some(call) => self.receive(call).await,
                None => self.begin_call(patience).await,
            };
            if let (Ok(response), 0) = (&response, self.request.stream_id) {
                self.request.stream_id = response.stream_id;
            }
            let cause = match response {
                // A node of release 0.6.0 ignores the id in the request.
                Ok(response) if response.stream_id != self.request.stream_id => {
                    let problem = format!(
                        "stream {} was deleted and declared again, so its offsets are those of other messages",
                        self.request.queue
                    );
                    return Err(Refusal::of(Reason::QueueNotFound, problem).into());
                }
                Ok(response) if self.store.is_some() && response.reader_token.is_none() => {
                    let problem =
                        "reader: this node does not store offsets; upgrade all nodes to release 0.6.0";
                    return Err(Refusal::of(Reason::InvalidArgument, problem.to_owned()).into());
                }
                Ok(response) if self.store.is_some() => return Ok(response),
                Ok(response) => {
                    self.request.start = Some(StreamStart::Offset(response.next_offset).into_wire());
                    return Ok(response);
                }
                Err(Error::Unreachable { cause, .. }) => cause,
                Err(error) => return Err(error),
            };
            self.turn += 1;
            if self
                .turn
                .is_multiple_of(self.client.caller.pool.addresses().len())
            {
                patience = patience.max((patience * 2).min(ANSWER_MAX));
            }
            let (now, pause) = (Instant::now(), self.backoff.pause());
            if now + pause >= *deadline.get_or_insert(now + self.client.timeout()) {
                return Err(unreachable(cause));
            }
            sleep(pause).await;
        }
    }

    async fn begin_call(&mut self, patience: Duration) -> Result<v1::ReadStreamResponse> {
        if let Some(store) = &self.store {
            // If this fails, the next call repeats the last messages.
            drop(store.store().await);
        }
        let (caller, request) = (&self.client.caller, self.request.clone());
        let addresses = caller.pool.addresses();
        let address = &addresses[self.turn % addresses.len()];
        let (first, call) = caller
            .call_node(address, request, patience)
            .await
            .inspect_err(|error| {
                if matches!(error, Error::Unreachable { .. }) {
                    caller.pool.lost(address);
                }
            })?;
        caller.pool.count_stream(&call.link);
        self.call = Some(call);
        Ok(first)
    }

    async fn receive(&mut self, mut call: OpenCall) -> Result<v1::ReadStreamResponse> {
        let pool = &self.client.caller.pool;
        let watchdog = Watchdog::new(pool, &call.link, Needs::ReadyNode);
        watchdog.expect_within(RESPONSE_LATE);
        let deadline = Instant::now() + ANSWER_MAX;
        let cause = match watchdog.guard(call.responses.message(), deadline, true).await {
            Ok(Ok(Some(response))) => {
                self.backoff.reset();
                self.call = Some(call);
                return Ok(response);
            }
            Ok(Ok(None)) => format!("{} has ended the call", call.link.address),
            Ok(Err(status)) => match call
                .link
                .credentials
                .retry_if_renewed(Failure::from_status(&status))
            {
                Failure::Retryable(hint) => hint.cause,
                Failure::Final(refusal) | Failure::Forgotten(refusal) | Failure::SessionLost(refusal) => {
                    return Err(refusal.into());
                }
            },
            Err(cause) => cause,
        };
        pool.retire(&call.link);
        Err(unreachable(cause))
    }
}

fn unreachable(cause: String) -> Error {
    Error::Unreachable {
        who: CallTarget::Any,
        cause,
        request_id: None,
    }
}

impl Call for v1::ReadStreamRequest {
    type Answer = (v1::ReadStreamResponse, OpenCall);
}

impl Method for v1::ReadStreamRequest {
    fn rpc(&self) -> &'static Rpc {
        &rpc::READ_STREAM
    }

    #[inline(never)]
    fn send<'a>(&self, link: &'a Link, _: Option<v1::RequestId>) -> BoxFuture<'a, Result<AnyAnswer, Status>> {
        let request = link.request(self.clone());
        Box::pin(async move {
            let mut responses = method::broker(link).read_stream(request).await?.into_inner();
            let first = responses.message().await?;
            let first =
                first.ok_or_else(|| Status::unavailable("the call ended before its first response"))?;
            link.credentials.note_accepted();
            let link = link.clone();
            Ok(Box::new((first, OpenCall { responses, link })) as AnyAnswer)
        })
    }
}
