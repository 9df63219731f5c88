//! The link pairs at `/management`. Two links of a session with one name carry requests and their replies, one request at a time.

use std::collections::VecDeque;
use std::mem::discriminant;

use bytes::Bytes;
use fe2o3_amqp_types::definitions::{self, Fields, SenderSettleMode};
use fe2o3_amqp_types::messaging::{Accepted, DeliveryState, TargetArchetype};
use fe2o3_amqp_types::performatives::Attach;
use quorate_rabbitmq::amqp1::{Encoded, Sections};
use serde_amqp::Value;
use serde_amqp::primitives::Symbol;

use super::connection::Connection;
use super::consume::{Delivery, Held};
use super::error::{DECODE_ERROR, INVALID_FIELD, MESSAGE_SIZE_EXCEEDED, RESOURCE_LIMIT_EXCEEDED, refuse};
use super::link::{LinkId, Role};
use super::publish::{Publisher, Route};
use super::resources;
use super::terminus::Terminus;
use crate::error::{Code, Result};
use crate::topology::Scope;

const ADDRESS: &str = "/management";
const PAIRED: &str = "paired";
/// The most requests of a pair that are not answered, and the credit for them.
const REQUESTS_MAX: usize = 8;
/// A request has a definition or a token.
const REQUEST_BYTES_MAX: usize = 64 * 1024;
const NAME_BYTES_MAX: usize = 1024;
/// The most pairs of a connection, which bounds its requests and replies that wait.
const PAIRS_MAX: usize = 16;

/// The state of a pair, which its link for the replies keeps.
pub(super) struct Replies {
    name: String,
    requests: VecDeque<Bytes>,
    is_running: bool,
    /// The reply that waits for credit.
    reply: Option<Encoded>,
}

impl Replies {
    /// The size of its requests that wait.
    pub(super) fn bytes(&self) -> usize {
        self.requests.iter().map(Bytes::len).sum()
    }
}

/// Whether the node's terminus of an attach is the management node.
pub(super) fn is_meant(attach: &Attach) -> bool {
    let address = match (&attach.role, attach.source.as_deref(), attach.target.as_deref()) {
        (definitions::Role::Sender, _, Some(TargetArchetype::Target(target))) => &target.address,
        (definitions::Role::Receiver, Some(source), _) => &source.address,
        _ => return false,
    };
    address.as_deref() == Some(ADDRESS)
}

pub(super) fn attach(attach: &Attach, answer: &mut Attach) -> Result<Terminus> {
    let paired = attach
        .properties
        .as_ref()
        .and_then(|properties| properties.get(&Symbol::from(PAIRED)));
    if paired != Some(&Value::Bool(true)) || attach.name.len() > NAME_BYTES_MAX {
        let problem = format!(
            "a link of {ADDRESS} needs the property {PAIRED}, and a name of at most {NAME_BYTES_MAX} bytes"
        );
        return Err(refuse(INVALID_FIELD, problem));
    }
    answer.properties = Some(Fields::from_iter([(PAIRED.into(), Value::Bool(true))]));
    let name = attach.name.clone();
    let role = if attach.role == definitions::Role::Sender {
        answer.max_message_size = Some(REQUEST_BYTES_MAX as u64);
        Role::Publisher(Publisher::new(Route::Management(name)))
    } else {
        answer.snd_settle_mode = SenderSettleMode::Settled;
        Role::Replies(Replies {
            name,
            requests: VecDeque::new(),
            is_running: false,
            reply: None,
        })
    };
    Ok(Terminus {
        role,
        temporary: None,
    })
}

impl Connection {
    /// Refuses a link of one pair too many.
    pub(super) fn check_pairs(&self, new: Terminus) -> Result<Terminus> {
        let is_of_pair = |role: &Role| {
            matches!(
                role,
                Role::Replies(_)
                    | Role::Publisher(Publisher {
                        route: Route::Management(_),
                        ..
                    })
            )
        };
        let is_alike = |role: &Role| is_of_pair(role) && discriminant(role) == discriminant(&new.role);
        if is_of_pair(&new.role)
            && self.links.values().filter(|link| is_alike(&link.role)).count() >= PAIRS_MAX
        {
            return Err(refuse(
                RESOURCE_LIMIT_EXCEEDED,
                format_args!("a connection has at most {PAIRS_MAX} link pairs at {ADDRESS}"),
            ));
        }
        Ok(new)
    }

    pub(super) fn on_request(
        &mut self,
        id: LinkId,
        name: &str,
        delivery_id: Option<u32>,
        request: &[u8],
    ) -> Result<()> {
        let Some((pair, replies)) = self
            .pair(id, name)
            .and_then(|pair| Some((pair, self.replies(pair)?)))
        else {
            let problem = format!("attach a receiver of the same name to {ADDRESS} before the first request");
            return self.fail_link(id, Code::PreconditionFailed.because(problem));
        };
        if request.len() > REQUEST_BYTES_MAX {
            return self.fail_link(
                id,
                refuse(
                    MESSAGE_SIZE_EXCEEDED,
                    format_args!("a request has at most {REQUEST_BYTES_MAX} bytes"),
                ),
            );
        }
        if replies.requests.len() >= REQUESTS_MAX {
            return self.fail_link(
                id,
                refuse(RESOURCE_LIMIT_EXCEEDED, "a request was sent without credit"),
            );
        }
        // A slice would keep its whole read buffer.
        replies.requests.push_back(Bytes::copy_from_slice(request));
        self.waiting_bytes += request.len();
        self.changed.insert(pair);
        self.send_outcome(id, delivery_id, DeliveryState::Accepted(Accepted {}));
        Ok(())
    }

    /// The credit that a link of requests should have.
    pub(super) fn request_credit(&mut self, id: LinkId) -> u32 {
        let pair = match self.route(id) {
            Some(Route::Management(name)) => self.pair(id, name),
            _ => None,
        };
        let waiting = pair
            .and_then(|pair| self.replies(pair))
            .map_or(0, |replies| replies.requests.len());
        (REQUESTS_MAX - waiting) as u32
    }

    /// Sends a pair's reply if that has credit, and then starts its next request.
    pub(super) fn send_replies(&mut self, id: LinkId) -> Result<()> {
        let has_credit = self.wanted(id) > 0;
        if let Some(reply) = self
            .replies(id)
            .and_then(|replies| replies.reply.take_if(|_| has_credit))
        {
            self.send(Delivery::new(id, reply, Held::Reply))?;
        }
        let Some(replies) = self
            .replies(id)
            .filter(|replies| !replies.is_running && replies.reply.is_none())
        else {
            return Ok(());
        };
        let Some(request) = replies.requests.pop_front() else {
            return Ok(());
        };
        replies.is_running = true;
        self.waiting_bytes -= request.len();
        // Its link of requests gets credit again.
        let channel = self.link(id).session;
        self.changed.extend(self.sessions[&channel].links.values());
        let account = self.wire.socket.control().account().clone();
        let serve = async move |handle| {
            let malformed = |problem| refuse(DECODE_ERROR, problem);
            let sections = Sections::scan(request).map_err(malformed)?;
            let _decoded = account
                .reserve_decoded(sections.decoding_with_body().map_err(malformed)?)
                .await?;
            resources::serve(Scope::new(handle), &sections.decode().map_err(malformed)?).await
        };
        self.wait_for(id, serve, move |connection, reply| {
            let reply = reply?;
            if let Some(replies) = connection.replies(id) {
                (replies.is_running, replies.reply) = (false, Some(reply));
            }
            Ok(())
        });
        Ok(())
    }

    /// The link for the replies to a link of requests.
    fn pair(&self, id: LinkId, name: &str) -> Option<LinkId> {
        let mut links = self.sessions[&self.links[&id].session].attached.values().copied();
        links.find(|other| matches!(&self.links[other].role, Role::Replies(replies) if replies.name == name))
    }

    fn replies(&mut self, id: LinkId) -> Option<&mut Replies> {
        match &mut self.links.get_mut(&id).filter(|link| link.ending.is_none())?.role {
            Role::Replies(replies) => Some(replies),
            _ => None,
        }
    }
}
