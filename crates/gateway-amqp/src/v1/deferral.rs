//! A consumer claims deferred messages by their tokens, in the properties of a flow. Its credit goes to those first.
//!
//! The tokens stay here until they have no message left, or the link uses them again. So a claim ends with its link, and the messages stay deferred.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use fe2o3_amqp_types::performatives::Flow;
use quorate_node::connection::Connection as Handle;
use quorate_rabbitmq::amqp1::{TOKEN_BYTES_MAX, deferral_token, text};
use serde_amqp::Value;
use serde_amqp::primitives::Symbol;

use super::connection::Connection;
use super::consume::Consumer;
use super::error::{INVALID_FIELD, refuse};
use super::link::{LinkId, Role};
use crate::error::{Fault, Result};

/// The capability of a link, and the property of its flows.
pub(super) const DEFERRAL_TOKENS: &str = "rabbitmq:deferral-tokens";
/// The open claims of a link, besides the first, which may be ending.
const CLAIMS_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Claims {
    /// Encoded, in the order in which they were claimed.
    tokens: VecDeque<Bytes>,
    is_fetching: bool,
    /// The first token ends if the running fetch leaves it no message.
    is_first_searched: bool,
}

impl Claims {
    /// Whether the link's credit is kept for deferred messages.
    pub(super) fn are_open(&self) -> bool {
        !self.tokens.is_empty()
    }

    /// A message that the link defers under a token must not come straight back by an earlier claim.
    pub(super) fn end(&mut self, token: &Bytes) {
        self.tokens.retain(|claimed| claimed != token);
        self.is_first_searched = false;
    }
}

impl Connection {
    pub(super) fn add_claims(&mut self, id: LinkId, flow: &Flow) -> Result<()> {
        let given =
            (flow.properties.as_ref()).and_then(|properties| properties.get(&Symbol::from(DEFERRAL_TOKENS)));
        let Some(given) = given else {
            return Ok(());
        };
        let invalid = || {
            let problem = format!(
                "{DEFERRAL_TOKENS} is an array of strings with at most {TOKEN_BYTES_MAX} bytes each, for a link of a queue that \
                 has at most {CLAIMS_MAX} claims open"
            );
            refuse(INVALID_FIELD, problem)
        };
        let tokens: &[Value] = match given {
            Value::Array(tokens) => tokens,
            Value::List(tokens) => tokens,
            // An empty array is decoded as this.
            Value::Null => &[],
            _ => return Err(invalid()),
        };
        let link = self.link(id);
        let claims = match &mut link.role {
            Role::Consumer(consumer) if !consumer.is_of_stream() => &mut consumer.claims,
            Role::None => &mut link.early_claims,
            _ => return Err(invalid()),
        };
        for token in tokens {
            let token = text(token)
                .filter(|token| token.len() <= TOKEN_BYTES_MAX && claims.tokens.len() <= CLAIMS_MAX);
            claims
                .tokens
                .push_back(deferral_token(token.ok_or_else(invalid)?));
        }
        Ok(())
    }

    /// Fetches the next claimed message, if the link can send it.
    pub(super) fn fetch_claimed(&mut self, id: LinkId) {
        let is_due = |it: &mut Consumer| it.claims.are_open() && !it.claims.is_fetching;
        if !self.consumer(id).is_some_and(is_due) || self.wanted(id) == 0 {
            return;
        }
        if !self.can_deliver() {
            self.changed.insert(id);
            return;
        }
        let consumer = self.consumer(id).expect("it was seen above");
        consumer.claims.is_fetching = true;
        let (queue, token, lease) = (
            consumer.queue.clone(),
            consumer.claims.tokens[0].clone(),
            consumer.lease,
        );
        consumer.claims.is_first_searched = true;
        let fetch = async move |handle: Arc<Handle>| {
            let Some(leased) = handle.get_deferred(&queue, &token, lease).await? else {
                return Ok::<_, Fault>((None, false));
            };
            // The link may get no more credit for long, and a claim that stayed open would take a later deferral.
            let has_more = handle.may_have_deferred(&queue, &token).await;
            Ok((Some((handle.content(&leased).await?, leased)), has_more))
        };
        self.wait_for(id, fetch, move |connection, fetched| {
            let (fetched, has_more) = fetched?;
            if let Some(Consumer { claims, .. }) = connection.consumer(id) {
                claims.is_fetching = false;
                if !has_more && claims.is_first_searched {
                    claims.tokens.pop_front();
                }
            }
            match fetched {
                Some((Some(content), leased)) => connection.send_lease(id, &leased, &content),
                _ => Ok(()),
            }
        });
    }
}
