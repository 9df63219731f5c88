//! The transfers of publishers, their credit, and their outcomes.

use bytes::Bytes;
use fe2o3_amqp_types::definitions;
use fe2o3_amqp_types::messaging::{Accepted, DeliveryState, Rejected, Released};
use fe2o3_amqp_types::performatives::Transfer;
use quorate_node::activity::Count;
use quorate_node::broker::Publication;
use quorate_node::config::BODY_BYTES_MAX;
use quorate_node::types::Target;
use quorate_rabbitmq::amqp1::address::Address;
use quorate_rabbitmq::amqp1::{Message, SECTIONS_BYTES_MAX, Sections};
use quorate_rabbitmq::arguments::PROPERTY_PREFIX;
use quorate_rabbitmq::message::{self, Inbound};
use serde_amqp::Value;

use super::connection::Connection;
use super::error::{
    self, DECODE_ERROR, INVALID_FIELD, MESSAGE_SIZE_EXCEEDED, NOT_IMPLEMENTED, RESOURCE_DELETED,
    RESOURCE_LIMIT_EXCEEDED, UNAUTHORIZED_ACCESS, refuse, violation,
};
use super::link::{Ending, LinkId, Role};
use crate::error::{Code, Fault, Result};
use crate::in_flight::{Outcome, Receipt, Refused};
use crate::publish::{buffered_bytes_max, target};
use crate::topology::REPLY_TO;

/// The max-message-size of a publisher's link.
pub(super) const MESSAGE_BYTES_MAX: usize = BODY_BYTES_MAX + SECTIONS_BYTES_MAX;
/// A publisher's credit and its unanswered messages together. The credit is raised when a quarter of this can be added.
const CREDIT: u32 = 1024;
/// What a message that waits counts for besides its bytes.
const RECEIVED_BYTES: usize = 128;

pub(super) struct Publisher {
    pub(super) route: Route,
    /// A message of which further transfers follow.
    partial: Option<Box<Partial>>,
}

pub(super) enum Route {
    Fixed(Address),
    /// Each message has its address in `to`.
    ByMessage,
    /// Its messages are management requests. The link for the replies has this name too.
    Management(String),
}

struct Partial {
    delivery_id: u32,
    is_settled: bool,
    bytes: Vec<u8>,
}

/// A whole message, which its link [waits](super::link::Link::waits) for.
pub(super) struct Received {
    link: LinkId,
    /// None if it is settled.
    delivery_id: Option<u32>,
    encoded: Bytes,
}

/// Accepted deliveries of one session whose ids follow one another, and go in one disposition.
struct Accepts {
    session: u16,
    first: u32,
    last: u32,
}

impl Publisher {
    pub(super) fn new(route: Route) -> Self {
        Self { route, partial: None }
    }

    pub(super) fn partial_bytes(&self) -> usize {
        self.partial.as_ref().map_or(0, |partial| partial.bytes.len())
    }
}

impl Connection {
    pub(super) async fn on_transfer(
        &mut self,
        channel: u16,
        transfer: &Transfer,
        payload: Bytes,
    ) -> Result<()> {
        let session = self.session(channel);
        session.incoming.use_one();
        let id = session.link(&transfer.handle)?;
        let received = match self.assemble(id, transfer, payload) {
            Ok(Some(received)) => received,
            Ok(None) => return Ok(()),
            Err(fault) => return self.fail_link(id, fault),
        };
        let link = self.link(id);
        if let Role::Publisher(Publisher {
            route: Route::Management(name),
            ..
        }) = &link.role
        {
            let name = name.clone();
            self.submit_run().await?;
            return self.on_request(id, &name, received.delivery_id, &received.encoded);
        }
        link.waits += 1;
        if self.blocked.is_empty() && !self.wire.is_blocked(false)? {
            return self.publish(received).await;
        }
        // A slice would keep its whole read buffer.
        let encoded = Bytes::copy_from_slice(&received.encoded);
        self.waiting_bytes += RECEIVED_BYTES + encoded.len();
        self.session(channel).incoming.blocked += 1;
        self.blocked.push_back(Received { encoded, ..received });
        Ok(())
    }

    /// Publishes the messages that have waited, unless the connection is still blocked.
    pub(super) async fn publish_blocked(&mut self) -> Result<()> {
        while !self.blocked.is_empty()
            && !self.wire.is_blocked(false)?
            && let Some(received) = self.blocked.pop_front()
        {
            self.waiting_bytes -= RECEIVED_BYTES + received.encoded.len();
            let channel = self.link(received.link).session;
            self.session(channel).incoming.blocked -= 1;
            Box::pin(self.publish(received)).await?;
        }
        Ok(())
    }

    /// Raises a publisher's credit, unless the connection is blocked.
    pub(super) fn grant_credit(&mut self, id: LinkId) -> Result<()> {
        let is_blocked = self.wire.is_blocked(false)?;
        let link = self.link(id);
        let is_management = matches!(
            &link.role,
            Role::Publisher(Publisher {
                route: Route::Management(_),
                ..
            })
        );
        let (credit, step) = match is_management {
            true => (self.request_credit(id), 1),
            false if is_blocked => (0, 1),
            false => (CREDIT.saturating_sub(link.waits as u32), CREDIT / 4),
        };
        let link = self.link(id);
        link.credit.raise(credit, step);
        if link.credit.wants_flow {
            self.send_flow(id);
        }
        Ok(())
    }

    /// Returns a message when its last transfer has come. Those of a link that ends are dropped.
    fn assemble(&mut self, id: LinkId, transfer: &Transfer, payload: Bytes) -> Result<Option<Received>> {
        let link = self.links.get_mut(&id).expect("a handle leads to a link");
        let publisher = match &mut link.role {
            _ if link.ending.is_some() => return Ok(None),
            Role::Publisher(publisher) => publisher,
            _ => {
                return Err(violation(
                    INVALID_FIELD,
                    "a transfer on a link that has no credit for one",
                ));
            }
        };
        self.partial_bytes -= publisher.partial_bytes();
        let earlier = publisher.partial.take();
        if transfer.message_format.unwrap_or(0) != 0
            || matches!(transfer.state, Some(DeliveryState::TransactionalState(_)))
        {
            return Err(refuse(
                NOT_IMPLEMENTED,
                "only the message format 0 is supported, and no transactions",
            ));
        }
        let delivery_id = match (&earlier, transfer.delivery_id) {
            (None, Some(delivery_id)) => delivery_id,
            (Some(earlier), given) if given.is_none_or(|given| given == earlier.delivery_id) => {
                earlier.delivery_id
            }
            _ => {
                return Err(refuse(
                    INVALID_FIELD,
                    "the transfers of a message must have one delivery id",
                ));
            }
        };
        if earlier.is_none() {
            link.credit.use_one();
            self.changed.insert(id);
        }
        let is_settled =
            transfer.settled == Some(true) || earlier.as_ref().is_some_and(|earlier| earlier.is_settled);
        let encoded = match earlier {
            _ if transfer.aborted => return Ok(None),
            None if !transfer.more => payload,
            earlier => {
                let mut bytes = earlier.map_or_default(|earlier| earlier.bytes);
                bytes.extend_from_slice(&payload);
                if bytes.len() > MESSAGE_BYTES_MAX {
                    return Err(refuse(
                        MESSAGE_SIZE_EXCEEDED,
                        format_args!("a message has at most {MESSAGE_BYTES_MAX} bytes"),
                    ));
                }
                let limit = buffered_bytes_max(&self.handle);
                if self.partial_bytes + bytes.len() > limit {
                    let problem =
                        format!("the unfinished messages of a connection have at most {limit} bytes");
                    return Err(refuse(RESOURCE_LIMIT_EXCEEDED, problem));
                }
                if transfer.more {
                    self.partial_bytes += bytes.len();
                    publisher.partial = Some(Box::new(Partial {
                        delivery_id,
                        is_settled,
                        bytes,
                    }));
                    return Ok(None);
                }
                bytes.into()
            }
        };
        Ok(Some(Received {
            link: id,
            delivery_id: (!is_settled).then_some(delivery_id),
            encoded,
        }))
    }

    async fn publish(
        &mut self,
        Received {
            link: id,
            delivery_id,
            encoded,
        }: Received,
    ) -> Result<()> {
        if self.is_refused(id) {
            self.end_wait(id);
            return Ok(());
        }
        let read = self.read_message(id, delivery_id, encoded).await;
        if !matches!(&read, Ok((target, message, _)) if self.in_flight.takes(id.0, target, message)) {
            self.submit_run().await?;
        }
        match read {
            _ if self.is_refused(id) => {}
            Ok((target, message, receipt)) => {
                if !self.in_flight.add(&self.handle, target, message, receipt) {
                    self.submit_run().await?;
                }
                return Ok(());
            }
            Err(fault) => self.refuse_publish(id, delivery_id, fault)?,
        }
        self.end_wait(id);
        Ok(())
    }

    /// Submits the [run](crate::in_flight) of publishes, if there is one.
    pub(super) async fn submit_run(&mut self) -> Result<()> {
        if !self.in_flight.has_run() {
            return Ok(());
        }
        // Boxed, because many steps of the connection call this.
        let submitted = Box::pin(self.in_flight.submit(&mut self.wire, &self.handle)).await?;
        let Err(Refused { receipts, error }) = submitted else {
            return Ok(());
        };
        for (id, delivery_id) in receipts.iter().map(delivery_of) {
            if !self.is_refused(id) {
                self.refuse_publish(id, delivery_id, error.clone().into())?;
            }
            self.end_wait(id);
        }
        Ok(())
    }

    /// No message overtakes one that was refused.
    fn is_refused(&mut self, id: LinkId) -> bool {
        matches!(self.link(id).ending, Some(Ending::Refused(_)))
    }

    async fn read_message(
        &mut self,
        id: LinkId,
        delivery_id: Option<u32>,
        encoded: Bytes,
    ) -> Result<(Target, Publication, Receipt)> {
        // Acks free the room that a publish may wait for.
        self.settlements.flush(&self.handle);
        let malformed = |problem| refuse(DECODE_ERROR, problem);
        let sections = Sections::scan(encoded)
            .and_then(Sections::publishable)
            .map_err(malformed)?;
        let decoded = self.reserve(sections.decoding()).await?;
        let message = sections.decode().map_err(malformed)?;
        let (handle, link) = (&self.handle, &self.links[&id]);
        self.sessions[&link.session].status.note_publish();
        handle.counter().add(Count::Received, 1);
        handle
            .counter()
            .add(Count::ReceivedForConfirm, delivery_id.is_some().into());
        let named;
        let address = match &link.role {
            Role::Publisher(Publisher {
                route: Route::Fixed(address),
                ..
            }) => address,
            _ => {
                named = address_in(&message)?;
                &named
            }
        };
        let (exchange, key) = match address {
            Address::Queue(queue) | Address::DeclaredQueue(queue) => ("", queue.as_str()),
            Address::Exchange { name, routing_key } => (
                name.as_str(),
                routing_key.as_deref().or(message.subject()).unwrap_or_default(),
            ),
        };
        let is_reply = exchange.is_empty() && key.starts_with(REPLY_TO);
        let is_hashed = || handle.routes_by_header(PROPERTY_PREFIX);
        let inbound = message.inbound(
            key.to_owned(),
            &handle.client().user,
            || handle.identity(),
            is_hashed,
        );
        let Inbound {
            publication,
            extra_keys,
        } = inbound.map_err(|error| match error {
            message::Error::ForeignUser(_) => refuse(UNAUTHORIZED_ACCESS, error),
            message::Error::Invalid(_) | message::Error::HeadersTooLarge(_) => refuse(INVALID_FIELD, error),
            message::Error::Undecodable(_) => refuse(DECODE_ERROR, error),
        })?;
        let headers_bytes = publication.headers_memory_bytes();
        let target = target(&mut self.wire, handle, exchange, key, extra_keys, false).await?;
        let receipt = Receipt {
            channel: id.0,
            number: delivery_id.map(u64::from),
            exchange: target.exchange().cloned(),
            is_reply,
            returnable: None,
            decoded: decoded.map(|charge| (charge, headers_bytes)),
        };
        Ok((target, publication, receipt))
    }

    /// Sends the outcomes of the publishes that are answered.
    pub(super) fn answer_publishes(&mut self) -> Result<()> {
        let mut accepts = None;
        while let Some((publish, outcome)) = self.in_flight.take_answered() {
            let (id, delivery_id) = delivery_of(&publish);
            let link = self.link(id);
            let (session, is_ending) = (link.session, link.ending.is_some());
            let is_accepted = match outcome {
                Outcome::Routed => true,
                Outcome::Unroutable => publish.is_reply,
                Outcome::Full(_) | Outcome::Failed(_) => false,
            };
            if let Some(delivery_id) = delivery_id.filter(|_| is_accepted) {
                self.handle.counter().add(Count::Confirmed, 1);
                let continued = accepts.take_if(|accepts: &mut Accepts| {
                    accepts.session == session && accepts.last.checked_add(1) == Some(delivery_id)
                });
                let first = continued.map_or(delivery_id, |accepts| accepts.first);
                self.accept(accepts.replace(Accepts {
                    session,
                    first,
                    last: delivery_id,
                }));
            }
            // An outcome must precede the detach of its link.
            if is_ending || !is_accepted {
                self.accept(accepts.take());
            }
            match outcome {
                Outcome::Routed => {}
                Outcome::Unroutable if is_accepted => {}
                Outcome::Full(named) => {
                    let queue = match (&named, self.route(id)) {
                        (Some(queue), _) => Some(queue.as_str()),
                        (_, Some(Route::Fixed(Address::Queue(queue)))) => Some(queue.as_str()),
                        _ => None,
                    };
                    let reason = ("reason", Value::Symbol("maxlen".into()));
                    let info = queue
                        .map(|name| ("queue", name.into()))
                        .into_iter()
                        .chain([reason]);
                    let full =
                        error::of_link(refuse(RESOURCE_LIMIT_EXCEEDED, "a queue is full").with_info(info))?;
                    self.send_outcome(
                        id,
                        delivery_id,
                        DeliveryState::Rejected(Rejected {
                            error: Some(error::encoded(&full)),
                        }),
                    );
                }
                Outcome::Unroutable => {
                    let (counter, vhost) = (self.handle.counter(), &self.handle.client().vhost);
                    counter.unroutable(vhost, publish.exchange.as_ref(), delivery_id.is_some());
                    self.send_outcome(id, delivery_id, DeliveryState::Released(Released {}));
                    if let Some(Route::Fixed(Address::Queue(queue) | Address::DeclaredQueue(queue))) =
                        self.route(id)
                    {
                        let deleted = refuse(RESOURCE_DELETED, format_args!("queue '{queue}' was deleted"));
                        self.fail_link(id, deleted)?;
                    }
                }
                // It gets no outcome, and its shard refuses the link's later messages.
                Outcome::Failed(error) if error.may_have_applied() || error.is_limited_to_shard() => {
                    self.fail_link(id, error.into())?;
                }
                Outcome::Failed(error) => self.refuse_publish(id, delivery_id, error.into())?,
            }
            self.end_wait(id);
        }
        self.accept(accepts);
        Ok(())
    }

    /// Answers a message that was not published. Its link ends, unless its next message may have another address and the client learns
    /// of this one from its outcome.
    fn refuse_publish(&mut self, id: LinkId, delivery_id: Option<u32>, fault: Fault) -> Result<()> {
        let refusal = error::of_link(fault)?;
        let is_by_message = matches!(self.route(id), Some(Route::ByMessage));
        let outcome = match refusal.code {
            Code::NotFound if !is_by_message => DeliveryState::Released(Released {}),
            _ => DeliveryState::Rejected(Rejected {
                error: Some(error::encoded(&refusal)),
            }),
        };
        self.send_outcome(id, delivery_id, outcome);
        match is_by_message && delivery_id.is_some() {
            true => Ok(()),
            false => self.fail_link(id, Fault::Refused(refusal)),
        }
    }

    pub(super) fn send_outcome(&mut self, id: LinkId, delivery_id: Option<u32>, outcome: DeliveryState) {
        if let Some(delivery_id) = delivery_id {
            let session = &self.sessions[&self.links[&id].session];
            session.settle(
                &mut self.wire,
                definitions::Role::Receiver,
                (delivery_id, delivery_id),
                outcome,
            );
        }
    }

    fn accept(&mut self, accepts: Option<Accepts>) {
        if let Some(Accepts { session, first, last }) = accepts {
            let accepted = DeliveryState::Accepted(Accepted {});
            self.sessions[&session].settle(
                &mut self.wire,
                definitions::Role::Receiver,
                (first, last),
                accepted,
            );
        }
    }

    pub(super) fn route(&self, id: LinkId) -> Option<&Route> {
        match &self.links.get(&id)?.role {
            Role::Publisher(publisher) => Some(&publisher.route),
            _ => None,
        }
    }
}

fn delivery_of(receipt: &Receipt) -> (LinkId, Option<u32>) {
    (
        LinkId(receipt.channel),
        receipt.number.map(|number| number as u32),
    )
}

fn address_in(message: &Message) -> Result<Address> {
    let to = message
        .to()
        .ok_or_else(|| "a link without a target address needs the property to in each message".to_owned());
    to.and_then(Address::parse_version_2)
        .map_err(|problem| Code::PreconditionFailed.because(problem))
}
