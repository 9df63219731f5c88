//! Finds the contents of traced messages in histories and streams.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;

use super::{Trace, TraceEvent};
use crate::browse::MessageDetails;
use crate::client::Client;
use crate::error::Result;
use crate::filter::MessageFilter;
use crate::reason::Reason;
use crate::state::MessageState;

/// The search ends after this many calls, each of which reads up to 4 MiB on a node.
const CALLS_MAX: usize = 100;
/// The calls for one message. Only a large entry, or a history that a move has merged, needs more than one.
const PAGES_MAX: usize = 10;
/// The search also ends when it has found this many bytes.
const BYTES_MAX: u64 = 4 << 20;

impl Client {
    /// Returns the traced messages that a history or a stream still has, with their contents. It stops after about 100 messages or
    /// 4 MiB, and leaves out the queues that are deleted or exclusive, or that the user may not read.
    ///
    /// # Errors
    ///
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives. Unlike a trace, this needs a leader.
    pub async fn kept_messages(&self, trace: &Trace) -> Result<Vec<MessageDetails>> {
        self.find_kept(trace).await
    }

    #[inline(never)]
    fn find_kept<'a>(&'a self, trace: &'a Trace) -> BoxFuture<'a, Result<Vec<MessageDetails>>> {
        Box::pin(async move {
            let (mut found, mut calls, mut bytes) = (Vec::new(), 0, 0);
            // The state of the messages that each queue keeps.
            let mut states = BTreeMap::new();
            for event in &trace.events {
                let Some(state) = state_after(event) else { continue };
                if calls >= CALLS_MAX || bytes >= BYTES_MAX {
                    break;
                }
                if !states.contains_key(&event.queue) {
                    let details = if_visible(self.queue_details(&event.queue).await)?;
                    let kept = details.and_then(|it| match it.settings.is_stream() {
                        true => Some(MessageState::Ready),
                        false => it.settings.keeps_history().then_some(MessageState::Acked),
                    });
                    states.insert(&event.queue, kept);
                }
                let filter = (MessageFilter::new().state(state).message_id(&event.message_id))
                    .published_from_ms(event.at_ms);
                let browse = self
                    .browse(&event.queue)
                    .filter(filter)
                    .with_content()
                    .page_size(1);
                let mut from = (states[&event.queue] == Some(state)).then_some(0);
                for _ in 0..PAGES_MAX {
                    let Some(position) = from else { break };
                    calls += 1;
                    let page =
                        if_visible(browse.clone().from(position).detailed_page().await)?.unwrap_or_default();
                    from = page.next.filter(|_| page.messages.is_empty());
                    bytes += page.messages.iter().map(|it| it.info.content_bytes).sum::<u64>();
                    found.extend(page.messages);
                }
            }
            Ok(found)
        })
    }
}

/// The state in which a stream or a history would have the message of an event.
fn state_after(event: &TraceEvent) -> Option<MessageState> {
    match event.change.as_str() {
        "acked" => Some(MessageState::Acked),
        "published" | "arrived" if !event.queue.is_empty() => Some(MessageState::Ready),
        _ => None,
    }
}

fn if_visible<T>(result: Result<T>) -> Result<Option<T>> {
    let hides = |reason| {
        matches!(
            reason,
            Reason::QueueNotFound | Reason::QueueLocked | Reason::AccessRefused | Reason::WrongQueueType
        )
    };
    match result {
        Err(error) if error.reason().is_some_and(hides) => Ok(None),
        result => result.map(Some),
    }
}
