//! Read-only inspection of queued messages.

mod groups;

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::Stream;
use quorate_proto::v1;
use quorate_proto::v1::message_selector::Selector as WireSelector;

pub use self::groups::{DeadLetterGroup, DeadLetterGroups};
use crate::client::Client;
use crate::config::bare;
use crate::delivery::DeadLetterInfo;
use crate::error::Result;
use crate::filter::MessageFilter;
use crate::message::{given, nonzero};
use crate::method::Call;
use crate::pages::pages;
use crate::state::MessageState;

/// Builder for a browse request; see [`Client::browse`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens until `page` or `messages` is called"]
pub struct Browse {
    client: Client,
    request: v1::BrowseRequest,
    view: View,
}

/// Builder for a request that reads one message; see [`Client::get_message`].
#[derive(Debug)]
#[must_use = "nothing happens until `send` is called"]
pub struct GetMessage {
    client: Client,
    request: v1::GetMessageRequest,
    view: View,
}

/// The node that serves the read.
#[derive(Clone, Debug)]
enum View {
    /// The leader, with a linearizable read.
    Leader,
    /// Any node, from its local state.
    Local,
    /// The node at this address, from its local state.
    Node(String),
}

/// One page of a queue's messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page {
    /// The messages, in queue order. A page can be short, or even empty, although more pages follow.
    pub messages: Vec<MessageInfo>,
    /// The start position of the next page. `None` on the last page.
    pub next: Option<u64>,
    /// The queue that `next` is a position in; see [`Browse::queue_id`].
    pub queue_id: u64,
    /// The response reflects all log entries up to this index.
    pub read_index: u64,
}

/// A [`Page`] with the details of each message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DetailedPage {
    /// See [`Page::messages`].
    pub messages: Vec<MessageDetails>,
    /// See [`Page::next`].
    pub next: Option<u64>,
    /// See [`Page::queue_id`].
    pub queue_id: u64,
    /// See [`Page::read_index`].
    pub read_index: u64,
    /// The shards that this page has passed without reading them; see [`Browse::skip_unavailable`].
    pub skipped_shards: Vec<u32>,
}

/// A [`MessageInfo`] and the fields that were added in later releases.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MessageDetails {
    /// The message's state and content.
    pub info: MessageInfo,
    /// The properties that an AMQP consumer would get, as the JSON object of RabbitMQ's management API. Its `headers`
    /// include `x-death`. Set only if content was requested, and the message is a dead letter from another queue or was
    /// published with properties.
    pub properties_json: Option<String>,
    /// Whether the queue holds another message with this id; see [`MessageInfo::copy_id`].
    pub has_copies: bool,
    /// For a message of a history: when it was acked, in cluster time (milliseconds since the Unix epoch).
    pub acked_at_ms: Option<u64>,
    /// Of a message of AMQP 1.0, if content was requested: the properties that `properties_json` has no place for, such as `subject`.
    pub amqp1_properties: BTreeMap<String, String>,
    /// Its body as text, if that is one encoded value of at most 1 MiB.
    pub amqp1_text: Option<String>,
}

/// A message in a queue, as returned by a browse.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct MessageInfo {
    /// The message id.
    pub message_id: String,
    /// The name of the queue.
    pub queue: String,
    /// The message's position in the queue. In a stream, it is the offset.
    pub position: u64,
    /// `ready`, `delayed`, `leased` or `dead`, and in a history `acked`.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::state"), schema(value_type = String))]
    pub state: MessageState,
    /// When a delayed message becomes ready, in cluster time (milliseconds since the Unix epoch).
    pub ready_at_ms: Option<u64>,
    /// The current lease, if the message is leased.
    pub lease: Option<LeaseInfo>,
    /// The priority, 0 to 9.
    pub priority: u32,
    /// The message group, if any.
    pub group: Option<String>,
    /// The dedup id that the message was published with.
    pub dedup_id: Option<String>,
    /// The number of failed delivery attempts in this queue.
    pub attempts: u32,
    /// The total number of leases granted in this queue.
    pub grants: u32,
    /// The publish time, in cluster time (milliseconds since the Unix epoch).
    pub published_at_ms: u64,
    /// The expiry time, in cluster time (milliseconds since the Unix epoch). `None` if the message never
    /// expires.
    pub expires_at_ms: Option<u64>,
    /// The size of the body and headers in bytes.
    pub content_bytes: u64,
    /// The error that the consumer reported for the first failed attempt, if any.
    pub first_error: Option<String>,
    /// The error that the consumer reported for the last failed attempt, if any.
    pub last_error: Option<String>,
    /// Set if the message is in the dead set.
    pub dead: Option<DeadInfo>,
    /// Set if the message was dead-lettered into this queue from another.
    pub dead_letter: Option<DeadLetterInfo>,
    /// The id of the redrive that requeued the message, if any.
    pub redrive: Option<u64>,
    /// The body. `None` unless content was requested.
    #[cfg_attr(feature = "json", serde(skip))]
    pub body: Option<Bytes>,
    /// The headers. Empty unless content was requested.
    #[cfg_attr(feature = "json", serde(skip))]
    pub headers: BTreeMap<String, String>,
    /// The exchange that the message was published to, if any.
    #[cfg_attr(feature = "json", serde(skip))]
    pub exchange: Option<String>,
    /// The routing key that the message was published with, if any.
    #[cfg_attr(feature = "json", serde(skip))]
    pub routing_key: Option<String>,
}

/// The current lease on a message. A lease from `Client::lease` has no session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = MessageLease))]
pub struct LeaseInfo {
    /// The session of the consumer that holds the lease.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::optional_id"), schema(value_type = Option<String>))]
    pub session: Option<u64>,
    /// The consumer's number within its session.
    pub consumer: Option<u32>,
    /// The node that the consumer is connected to.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::optional_id"), schema(value_type = Option<String>))]
    pub node_id: Option<u64>,
    /// The start of the lease, in cluster time (milliseconds since the Unix epoch).
    pub since_ms: u64,
    /// The end of the lease, in cluster time (milliseconds since the Unix epoch).
    pub until_ms: u64,
    /// See `Delivery::fence`.
    pub fence: u64,
}

/// Why and since when a message is in the dead set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = Dead))]
pub struct DeadInfo {
    /// `rejected`, `max-deliveries`, `expired` or `dropped-by-limit`.
    pub reason: String,
    /// When the message entered the dead set, in cluster time (milliseconds since the Unix epoch).
    pub since_ms: u64,
    /// Whether the message is waiting for capacity in the queue's dead-letter target. It moves there
    /// automatically.
    pub backlog: bool,
}

/// Identifies a message in a queue. A string converts to a message id.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Selector {
    /// Selects by message id or [copy id](MessageInfo::copy_id). If the queue holds several copies, a message id selects
    /// the one enqueued last.
    MessageId(String),
    /// Selects by the dedup id that the message was published with.
    DedupId(String),
}

impl Client {
    /// Lists a queue's messages in queue order, without leasing or changing them. Lists all messages unless a
    /// filter is set.
    ///
    /// ```no_run
    /// use futures_util::StreamExt as _;
    /// use quorate_client::{MessageFilter, MessageState};
    ///
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let dead = MessageFilter::new().state(MessageState::Dead);
    /// let mut messages = client.browse("jobs").filter(dead).messages();
    /// while let Some(message) = messages.next().await {
    ///     let message = message?;
    ///     println!("{}: {:?}", message.message_id, message.last_error);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn browse(&self, queue: impl Into<String>) -> Browse {
        let request = v1::BrowseRequest {
            queue: queue.into(),
            ..Default::default()
        };
        Browse {
            client: self.clone(),
            request,
            view: View::Leader,
        }
    }

    /// Reads one message of a queue by message id or [dedup id](Selector::dedup_id), without leasing it.
    pub fn get_message(&self, queue: impl Into<String>, message: impl Into<Selector>) -> GetMessage {
        let request = v1::GetMessageRequest {
            queue: queue.into(),
            message: Some(message.into().into()),
            ..Default::default()
        };
        GetMessage {
            client: self.clone(),
            request,
            view: View::Leader,
        }
    }

    async fn look<C: Call>(&self, view: &View, call: C) -> Result<C::Answer> {
        match view {
            View::Leader => self.call(call).await,
            View::Local => self.caller.call_any(call).await,
            View::Node(address) => self.caller.call_node_within(address, call, self.limits()).await,
        }
    }
}

macro_rules! whose_state {
    ($builder:ident) => {
        impl $builder {
            /// Reads from any node's local state, which may be stale. Works without a leader.
            pub fn local(mut self) -> Self {
                self.request.local = true;
                self.view = View::Local;
                self
            }

            /// Reads from the local state of the node at `endpoint` (`host:port`), which may be stale.
            pub fn at(mut self, endpoint: &str) -> Self {
                self.request.local = true;
                self.view = View::Node(bare(endpoint).to_owned());
                self
            }
        }
    };
}

whose_state!(Browse);
whose_state!(GetMessage);

impl Browse {
    /// Returns only the messages that match `filter`.
    pub fn filter(mut self, filter: MessageFilter) -> Self {
        self.request.filter = Some(filter.into_wire());
        self
    }

    /// Includes bodies and headers. A page is then limited to 4 MiB.
    pub fn with_content(mut self) -> Self {
        self.request.with_content = true;
        self
    }

    /// Leaves out the partitions that do not answer, rather than fail. [`DetailedPage`] and [`DeadLetterGroups`] name
    /// their shards.
    pub fn skip_unavailable(mut self) -> Self {
        self.request.skip_unavailable = true;
        self
    }

    /// Sets the maximum number of messages per page: 1 to 1,000; default 100.
    pub fn page_size(mut self, messages: u32) -> Self {
        self.request.page_size = messages;
        self
    }

    /// Starts at `position`, the previous page's [`next`](Page::next), instead of at the head of the queue.
    pub fn from(mut self, position: u64) -> Self {
        self.request.from = position;
        self
    }

    /// Refuses the call with `QUEUE_NOT_FOUND` if the queue was deleted and declared again since the page that had this
    /// [id](Page::queue_id).
    pub fn queue_id(mut self, id: u64) -> Self {
        self.request.queue_id = id;
        self
    }

    /// Fetches one page.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND` or `INVALID_ARGUMENT`.
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives.
    pub async fn page(self) -> Result<Page> {
        let page = self.detailed_page().await?;
        Ok(Page {
            messages: page.messages.into_iter().map(|message| message.info).collect(),
            next: page.next,
            queue_id: page.queue_id,
            read_index: page.read_index,
        })
    }

    /// Fetches one page with the details of each message.
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page).
    pub async fn detailed_page(self) -> Result<DetailedPage> {
        let with_content = self.request.with_content;
        let answer = self.client.look(&self.view, self.request).await?;
        let messages = answer.messages.into_iter();
        Ok(DetailedPage {
            messages: messages
                .map(|message| MessageDetails::new(message, with_content))
                .collect(),
            next: nonzero(answer.next),
            queue_id: answer.queue_id,
            read_index: answer.read_index,
            skipped_shards: answer.skipped_shards,
        })
    }

    /// Streams the messages of all pages, fetching each page on demand. A message that moves within the queue
    /// meanwhile may appear twice or not at all. The stream ends after the first error; see
    /// [`page`](Self::page) for the errors.
    pub fn messages(self) -> impl Stream<Item = Result<MessageInfo>> + Send + Unpin + 'static {
        pages(
            (self.request.from, self.request.queue_id),
            move |(from, queue_id)| {
                let page = self.clone().from(from).queue_id(queue_id).page();
                async move {
                    let page = page.await?;
                    Ok((page.messages, page.next.map(|next| (next, page.queue_id))))
                }
            },
        )
    }
}

impl GetMessage {
    /// Includes the body and headers.
    pub fn with_content(mut self) -> Self {
        self.request.with_content = true;
        self
    }

    /// Sends the request.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND` or `MESSAGE_NOT_FOUND`.
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives.
    pub async fn send(self) -> Result<MessageInfo> {
        Ok(self.details().await?.info)
    }

    /// Sends the request, and returns the message with its details.
    ///
    /// # Errors
    ///
    /// Same as [`send`](Self::send).
    pub async fn details(self) -> Result<MessageDetails> {
        let with_content = self.request.with_content;
        let answer = self.client.look(&self.view, self.request).await?;
        Ok(MessageDetails::new(
            answer.message.unwrap_or_default(),
            with_content,
        ))
    }
}

impl Selector {
    /// Selects by message id.
    pub fn message_id(id: impl Into<String>) -> Self {
        Self::MessageId(id.into())
    }

    /// Selects by the dedup id that the message was published with.
    pub fn dedup_id(id: impl Into<String>) -> Self {
        Self::DedupId(id.into())
    }
}

impl From<String> for Selector {
    fn from(message_id: String) -> Self {
        Self::MessageId(message_id)
    }
}

impl From<&str> for Selector {
    fn from(message_id: &str) -> Self {
        Self::message_id(message_id)
    }
}

impl From<&String> for Selector {
    fn from(message_id: &String) -> Self {
        Self::message_id(message_id)
    }
}

impl From<Selector> for v1::MessageSelector {
    fn from(selector: Selector) -> Self {
        let selector = match selector {
            Selector::MessageId(id) => WireSelector::MessageId(id),
            Selector::DedupId(id) => WireSelector::DedupId(id),
        };
        Self {
            selector: Some(selector),
        }
    }
}

impl MessageDetails {
    fn new(mut wire: v1::MessageInfo, with_content: bool) -> Self {
        Self {
            properties_json: given(std::mem::take(&mut wire.properties_json)),
            has_copies: wire.has_copies,
            acked_at_ms: nonzero(wire.acked_at_ms),
            amqp1_properties: std::mem::take(&mut wire.amqp1_properties),
            amqp1_text: wire.amqp1_text.take(),
            info: MessageInfo::new(wire, with_content),
        }
    }
}

impl From<MessageInfo> for MessageDetails {
    fn from(info: MessageInfo) -> Self {
        Self {
            info,
            properties_json: None,
            has_copies: false,
            acked_at_ms: None,
            amqp1_properties: BTreeMap::new(),
            amqp1_text: None,
        }
    }
}

impl MessageInfo {
    /// The message id with the position, such as `17-0@5`. In place of a message id it selects exactly this copy, also
    /// in a dead-letter queue that has received the message from several queues.
    #[must_use]
    pub fn copy_id(&self) -> String {
        format!("{}@{}", self.message_id, self.position)
    }

    fn new(wire: v1::MessageInfo, with_content: bool) -> Self {
        let dead = given(wire.dead_reason).map(|reason| DeadInfo {
            reason,
            since_ms: wire.dead_since_ms,
            backlog: wire.dead_letter_backlog,
        });
        Self {
            message_id: wire.message_id,
            queue: wire.queue,
            position: wire.position,
            state: MessageState::from_wire(wire.state),
            ready_at_ms: nonzero(wire.ready_at_ms),
            lease: wire.lease.map(LeaseInfo::from),
            priority: wire.priority,
            group: given(wire.group),
            dedup_id: given(wire.dedup_id),
            attempts: wire.attempts,
            grants: wire.grants,
            published_at_ms: wire.published_at_ms,
            expires_at_ms: nonzero(wire.expires_at_ms),
            content_bytes: wire.content_bytes,
            first_error: given(wire.first_error),
            last_error: given(wire.last_error),
            dead,
            dead_letter: wire.dead_letter.map(DeadLetterInfo::from),
            redrive: nonzero(wire.redrive),
            body: with_content.then_some(wire.body),
            headers: wire.headers,
            exchange: given(wire.exchange),
            routing_key: given(wire.routing_key),
        }
    }
}

impl From<v1::LeaseInfo> for LeaseInfo {
    fn from(wire: v1::LeaseInfo) -> Self {
        let pushed = wire.session != 0;
        Self {
            session: nonzero(wire.session),
            consumer: pushed.then_some(wire.consumer),
            node_id: nonzero(wire.node_id),
            since_ms: wire.since_ms,
            until_ms: wire.until_ms,
            fence: wire.fence,
        }
    }
}
