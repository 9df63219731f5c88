//! Read-only access to messages and their contents.
//!
//! Message metadata is scanned in steps, so that entries can be applied in between; headers and bodies are
//! read from storage. Each call does a bounded amount of work and returns the position to resume from.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use quorate_core::browse::{Filter, MessageView};
use quorate_core::command::Selector;
use quorate_core::effect::Leased;
use quorate_core::history::LeaseDetails;
use quorate_core::ids::{MessageId, QueueName, ShardId, Timestamp};
use quorate_core::outcome::Rejection;
use quorate_raft::ContentError;
use serde::{Deserialize, Serialize};

use super::Requester;
use crate::common::content::Content;
use crate::common::error::BrokerError;
use crate::net::memory::{Charge, Use};

/// Messages scanned per step. No entry is applied during a step.
const STEP: usize = 4_096;

/// Maximum messages scanned per call.
const SCAN_MAX: usize = 64 * 1_024;

/// Maximum contents read per call.
const READS_MAX: usize = 4_096;

/// Maximum bytes of contents read per call, unless a single content is larger.
const READ_BYTES_MAX: usize = 4 * 1024 * 1024;

impl Requester {
    /// Reads in the group of its member. The origin of a request has no state of a shard, so a replica adds the lease's details.
    pub(crate) async fn read_leased(&self, leased: &Leased) -> Option<Content> {
        match self
            .find_content(leased.message, leased.content_bytes, None)
            .await
        {
            Ok(mut content)
                if self.member.is_replica() && (leased.redelivered || leased.dead_letter.is_some()) =>
            {
                content.lease_details = self.member.lease_details(leased.token, &content).map(Box::new);
                Some(content)
            }
            Ok(content) => Some(content),
            // The group to which its queue has moved has the lease and the content.
            Err(FindError::Gone)
                if self.groups().has_moved_messages() || self.groups().current_move().is_some() =>
            {
                None
            }
            Err(error) => {
                warn_unreadable(leased, &error);
                None
            }
        }
    }

    /// A page of the messages that its member holds of a queue, from this node's state.
    pub(crate) async fn browse_in_group(&self, browse: &Browse) -> Result<Page, BrokerError> {
        let mut page = self.scan(browse).await?;
        self.consensus().with_state(|state| {
            page.messages
                .iter_mut()
                .for_each(|message| message.complete(state));
        });
        Ok(page)
    }

    /// One of those messages.
    pub(crate) async fn find_in_group(
        &self,
        queue: &QueueName,
        selector: &Selector,
        with_content: bool,
    ) -> Result<BrowsedMessage, BrokerError> {
        self.login.rights()?.read(queue)?;
        let find = |state: &quorate_core::StateMachine| {
            state
                .settings(queue)
                .map(|_| state.find(queue, selector))
                .ok_or_else(|| Rejection::QueueNotFound(queue.clone()))
        };
        let found = self.consensus().with_state(find);
        let not_found = || Rejection::MessageNotFound {
            queue: queue.clone(),
            message: selector.clone(),
        };
        let view = found?.ok_or_else(not_found)?;
        let mut message = BrowsedMessage::new(view, None);
        if with_content {
            // The message may have been removed since the lookup.
            message.content = Some(self.content_of(&message.view).await?.ok_or_else(not_found)?);
        }
        self.consensus().with_state(|state| message.complete(state));
        Ok(message)
    }

    /// Reads a page from this node's state.
    pub(crate) async fn scan(&self, browse: &Browse) -> Result<Page, BrokerError> {
        let has_headers = |content: &Content| {
            let mut asked = browse.headers.iter();
            asked.all(|(name, value)| content.headers.get(name) == Some(value))
        };
        let filter: ContentFilter<'_> = &has_headers;
        self.scan_with(browse, (!browse.headers.is_empty()).then_some(filter))
            .await
    }

    /// [`scan`](Self::scan) with a filter in place of the headers.
    #[inline(never)]
    pub(crate) fn scan_with<'a>(
        &'a self,
        browse: &'a Browse,
        filter: Option<ContentFilter<'a>>,
    ) -> BoxFuture<'a, Result<Page, BrokerError>> {
        Box::pin(async move {
            self.login.rights()?.read(&browse.queue)?;
            let reads = browse.with_content || filter.is_some();
            let mut page = Page::default();
            let mut budget = Budget::default();
            let mut from = browse.from;
            loop {
                let missing = browse.count_max - page.messages.len();
                // A content filter may reject most messages, so take a whole step.
                let wanted = if filter.is_none() { missing } else { STEP };
                let step = |state: &quorate_core::StateMachine| {
                    state.browse(&browse.queue, from, wanted, STEP, &browse.filter)
                };
                let browsed = self
                    .consensus()
                    .with_state(step)
                    .ok_or_else(|| Rejection::QueueNotFound(browse.queue.clone()))?;
                budget.scan(browsed.messages.len(), wanted);
                for view in browsed.messages {
                    let full = page.messages.len() >= browse.count_max;
                    if full || (reads && !budget.read(&view)) {
                        page.next = Some(view.position);
                        return Ok(page);
                    }
                    if !reads {
                        page.messages.push(BrowsedMessage::new(view, None));
                    } else if let Some(content) = self.content_of(&view).await?
                        && filter.is_none_or(|matches| matches(&content))
                    {
                        page.messages
                            .push(BrowsedMessage::new(view, browse.with_content.then_some(content)));
                    }
                }
                page.next = browsed.next;
                match browsed.next {
                    Some(next) if page.messages.len() < browse.count_max && budget.scans_left > 0 => {
                        from = next;
                    }
                    _ => return Ok(page),
                }
                tokio::task::yield_now().await;
            }
        })
    }

    /// None if the message has been removed since it was scanned.
    async fn content_of(&self, view: &MessageView) -> Result<Option<Content>, BrokerError> {
        let charge = self
            .login
            .account()
            .reserve(Use::Output, view.content_bytes as usize)
            .await;
        match self.find_content(view.id, view.content_bytes, Some(charge)).await {
            Ok(content) => Ok(Some(content)),
            Err(FindError::Gone) => Ok(None),
            Err(FindError::Failed(error)) => Err(error),
        }
    }

    /// The content keeps `charge` for as long as its body lives.
    pub(super) async fn find_content(
        &self,
        id: MessageId,
        bytes: u32,
        charge: Option<Charge>,
    ) -> Result<Content, FindError> {
        let content = self.consensus().content(id.split().1, bytes).await;
        let bytes = content.map_err(|error| match error {
            ContentError::Gone(_) => FindError::Gone,
            failed => FindError::Failed(BrokerError::Internal(failed.to_string())),
        })?;
        let bytes = match charge {
            Some(charge) => charge.attached_to(bytes),
            None => bytes,
        };
        Content::decode(&bytes).map_err(FindError::Failed)
    }
}

pub(crate) fn warn_unreadable(leased: &Leased, error: &dyn std::fmt::Display) {
    let Leased { message, queue, .. } = leased;
    tracing::warn!(%message, %queue, %error, "cannot read the content of a leased message; not delivered");
}

/// A browse request: which messages to list.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Browse {
    /// The queue.
    pub queue: QueueName,
    /// Filter on message metadata.
    pub filter: Filter,
    /// Required headers. Matching them reads each message's content.
    pub headers: BTreeMap<String, String>,
    /// The queue position to start at.
    pub from: u64,
    /// Maximum messages in the page.
    pub count_max: usize,
    /// Whether to include contents.
    pub with_content: bool,
    /// Whether to read this node's own state, which may lag behind the leader's.
    pub local: bool,
    /// Whether to leave out the partitions that do not answer, rather than fail. Only the origin needs it.
    #[serde(skip)]
    pub skip_unavailable: bool,
}

/// Messages in the order of their positions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Page {
    /// May be fewer than requested, or none, if the call reached its scan limit.
    pub messages: Vec<BrowsedMessage>,
    /// The position to resume from, or None at the end of the queue.
    pub next: Option<u64>,
    /// The shards of the partitions that were left out before these messages.
    #[serde(skip)]
    pub skipped: Vec<ShardId>,
}

/// A browsed message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BrowsedMessage {
    /// Its metadata.
    pub view: MessageView,
    /// Its content, if requested.
    pub content: Option<Content>,
    /// Its dead-letter history and deliveries, if its content was requested.
    pub details: LeaseDetails,
    /// Whether the queue holds another copy of the message.
    pub has_copies: bool,
    /// Of a message of a history: when it was acked. Only the origin sets it.
    #[serde(skip)]
    pub acked_at: Option<Timestamp>,
}

/// A condition on contents, which may interpret a protocol's properties.
pub type ContentFilter<'a> = &'a (dyn Fn(&Content) -> bool + Sync);

impl BrowsedMessage {
    fn new(view: MessageView, content: Option<Content>) -> Self {
        Self {
            view,
            content,
            details: LeaseDetails::default(),
            has_copies: false,
            acked_at: None,
        }
    }

    /// Looks up the fields that only a reader needs, and a scan therefore leaves out.
    fn complete(&mut self, state: &quorate_core::StateMachine) {
        let view = &self.view;
        self.has_copies = state
            .copies(&view.queue, view.id)
            .any(|copy| copy.position != view.position);
        if self.content.is_some() {
            self.details = state
                .message_details(&view.queue, view.copy_id())
                .unwrap_or_default();
        }
    }
}

/// Why a content could not be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum FindError {
    /// No message refers to it any more.
    #[error("the content is gone")]
    Gone,
    /// Storage failed or returned corrupt data.
    #[error(transparent)]
    Failed(BrokerError),
}

/// The remaining scan and read limits of a call.
struct Budget {
    scans_left: usize,
    reads_left: usize,
    bytes_left: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            scans_left: SCAN_MAX,
            reads_left: READS_MAX,
            bytes_left: READ_BYTES_MAX,
        }
    }
}

impl Budget {
    /// Charges one step. A step that found all wanted messages is charged only for those; any other is
    /// charged in full.
    fn scan(&mut self, found: usize, wanted: usize) {
        let scanned = if found == wanted { found } else { STEP };
        self.scans_left = self.scans_left.saturating_sub(scanned);
    }

    /// Charges one read, or returns false if it exceeds the limits. The first read is always allowed.
    fn read(&mut self, view: &MessageView) -> bool {
        let bytes = view.content_bytes as usize;
        let first = self.reads_left == READS_MAX;
        if !first && (self.reads_left == 0 || self.bytes_left < bytes) {
            return false;
        }
        self.reads_left -= 1;
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        true
    }
}
