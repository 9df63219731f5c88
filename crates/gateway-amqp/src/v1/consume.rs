//! The links on which the node sends: their credit, their drains, and their deliveries.
//!
//! A consumer of a queue asks the broker for as many messages as its credit and its session's window allow. A delivery uses credit when its
//! first transfer is sent. One that then finds none is released.

use bytes::Buf as _;
use fe2o3_amqp_types::definitions::Handle as LinkHandle;
use fe2o3_amqp_types::performatives::Transfer;
use quorate_node::activity::Count;
use quorate_node::connection::ChannelConsumer;
use quorate_node::content::Content;
use quorate_node::session::Event;
use quorate_node::types::{Leased, Millis, QueueName, Settlement, Token};
use quorate_rabbitmq::amqp1::Encoded;
use quorate_rabbitmq::table::short;

use super::active::Activity;
use super::asked::{Asked, CREDIT_AHEAD};
use super::connection::Connection;
use super::deferral::Claims;
use super::error::{MESSAGE_SIZE_EXCEEDED, RESOURCE_DELETED, RESOURCE_LIMIT_EXCEEDED, refuse, violation};
use super::frame::{self, Layer};
use super::link::{Ending, LinkId, Role, Running};
use super::stream::Reading;
use crate::channel::UNACKED_MAX;
use crate::error::Result;
use crate::settlements::{AUTO_ACK_WITHIN, Acked, AutoAck};
use crate::stream::Sent;
use crate::timeout::Timeout;

/// An upper bound of the bytes of a transfer's frame before its payload.
const TRANSFER_BYTES_MAX: usize = 64;

pub(super) struct Consumer {
    pub(super) queue: QueueName,
    /// Its deliveries are sent settled, and acked for it.
    pub(super) is_settled: bool,
    message_bytes_max: Option<u64>,
    asked: Asked,
    /// Its deliveries that wait for the session's window, and have used no credit.
    queued: u32,
    drain: Drain,
    /// Tells the current drain from one that was replaced when its task had already ended.
    drain_number: u64,
    /// Set from the release of a delivery that had no credit, until the deliveries behind it have been released too.
    stopping: Option<Running>,
    /// Set if its queue is a stream.
    pub(super) reading: Option<Reading>,
    /// How long its leases last. None = until the connection ends.
    pub(super) lease: Option<Millis>,
    pub(super) timeout: Option<Box<Timeout>>,
    /// The client was told of the timed-out deliveries before this number.
    pub(super) announced_to: u64,
    pub(super) claims: Claims,
    /// Set if its queue has a single active consumer.
    pub(super) activity: Option<Activity>,
}

enum Drain {
    None,
    Running {
        _task: Running,
    },
    /// It is answered when the messages that it found are sent.
    Found,
}

/// A message on its way to the socket.
pub(super) struct Delivery {
    link: LinkId,
    message: Encoded,
    held: Held,
    /// Its automatic ack may wait for another command.
    may_delay_ack: bool,
    /// Set once its first transfer is sent.
    number: Option<u64>,
    sent_bytes: usize,
}

/// What a delivery stands for.
pub(super) enum Held {
    Lease(Token),
    Offset(Sent),
    /// The reply to a management request.
    Reply,
}

impl Consumer {
    pub(super) fn new(
        queue: QueueName,
        is_settled: bool,
        message_bytes_max: Option<u64>,
        reading: Option<Reading>,
        lease: Option<Millis>,
    ) -> Self {
        Self {
            lease,
            timeout: lease.map(|lease| Timeout::new(lease, queue.clone())),
            announced_to: 0,
            claims: Claims::default(),
            activity: None,
            queue,
            is_settled,
            message_bytes_max,
            asked: Asked::NOTHING,
            queued: 0,
            drain: Drain::None,
            drain_number: 0,
            stopping: None,
            reading,
        }
    }

    pub(super) fn is_of_stream(&self) -> bool {
        self.reading.is_some()
    }

    fn is_timed_out(&self) -> bool {
        self.timeout.as_ref().is_some_and(|timeout| timeout.is_stopped)
    }
}

impl Delivery {
    pub(super) fn new(link: LinkId, message: Encoded, held: Held) -> Self {
        Self {
            link,
            message,
            held,
            may_delay_ack: false,
            number: None,
            sent_bytes: 0,
        }
    }

    /// The next part of its message, of at most these bytes.
    fn payload(&self, bytes_max: usize) -> [&[u8]; 3] {
        let (mut skipped, mut left) = (self.sent_bytes, bytes_max);
        [&self.message.head[..], &self.message.body, &self.message.footer].map(|mut part| {
            let before = skipped.min(part.len());
            part.advance(before);
            let part = &part[..left.min(part.len())];
            (skipped, left) = (skipped - before, left - part.len());
            part
        })
    }
}

impl Connection {
    /// Passes on what the broker has for the consumers, and follows the changes of links, while the output buffer has space. Queues and
    /// streams take turns.
    pub(super) fn serve_links(&mut self) -> Result<()> {
        loop {
            let mut has_passed = false;
            for _ in 0..CREDIT_AHEAD / 4 {
                let Some(event) = self.can_deliver().then(|| self.handle.next_event()).flatten() else {
                    break;
                };
                self.pass_event(event)?;
                has_passed = true;
            }
            for id in std::mem::take(&mut self.changed) {
                self.serve_link(id)?;
            }
            if !has_passed && self.changed.is_empty() || !self.can_deliver() {
                return Ok(());
            }
        }
    }

    /// A link that has more to send stays [changed](Self::changed).
    fn serve_link(&mut self, id: LinkId) -> Result<()> {
        let Some(link) = self.links.get(&id).filter(|link| link.ending.is_none()) else {
            return Ok(());
        };
        match &link.role {
            Role::None => return Ok(()),
            Role::Publisher(_) => return self.grant_credit(id),
            Role::Replies(_) => self.send_replies(id)?,
            Role::Consumer(consumer) if consumer.is_of_stream() => self.deliver_from_stream(id)?,
            Role::Consumer(_) => {
                self.ask_broker(id);
                self.fetch_claimed(id);
            }
        }
        self.answer_flow(id);
        Ok(())
    }

    fn ask_broker(&mut self, id: LinkId) {
        let wanted = self.wanted(id);
        let Some(consumer) = self
            .consumer(id)
            .filter(|consumer| !matches!(consumer.drain, Drain::Found) && consumer.stopping.is_none())
        else {
            return;
        };
        if let Some(credit) = consumer
            .asked
            .ask(if consumer.claims.are_open() { 0 } else { wanted })
        {
            self.handle.set_link_credit(id.consumer(), credit);
        }
    }

    /// The further messages that a link can send without waiting, if each fits one frame.
    pub(super) fn wanted(&self, id: LinkId) -> u32 {
        let link = &self.links[&id];
        let queued = match &link.role {
            Role::Consumer(consumer) if consumer.is_timed_out() => return 0,
            Role::Consumer(consumer) => consumer.queued,
            _ => 0,
        };
        let window = self.sessions[&link.session].outgoing.left();
        link.credit.left().saturating_sub(queued).min(window)
    }

    /// Starts or answers a drain, and answers an echo. An answer follows the link's deliveries.
    fn answer_flow(&mut self, id: LinkId) {
        let link = self.links.get_mut(&id).expect("the caller saw it");
        if link.ending.is_some() {
            return;
        }
        if !link.credit.is_draining && !link.credit.wants_flow {
            return;
        }
        let is_sent = !self.sessions[&link.session]
            .queued
            .iter()
            .any(|delivery| delivery.link == id);
        let is_drained = match &mut link.role {
            Role::Consumer(consumer) if link.credit.is_draining && link.credit.left() > 0 => {
                match consumer.drain {
                    _ if consumer.is_timed_out() => true,
                    _ if consumer.claims.are_open() => false,
                    Drain::None if consumer.stopping.is_none() => return self.start_drain(id),
                    Drain::None | Drain::Running { .. } => false,
                    Drain::Found => consumer.reading.as_ref().is_none_or(Reading::is_drained),
                }
            }
            _ => link.credit.is_draining,
        };
        if is_drained && is_sent {
            link.credit.use_all();
            self.end_drain(id);
            self.changed.insert(id);
        }
        if self.link(id).credit.wants_flow && is_sent {
            self.send_flow(id);
        }
    }

    /// A drain ends with its answer, or with the client's next flow.
    pub(super) fn end_drain(&mut self, id: LinkId) {
        let Some(consumer) = self.consumer(id) else {
            return;
        };
        consumer.drain_number += 1;
        let drain = std::mem::replace(&mut consumer.drain, Drain::None);
        if matches!(drain, Drain::Running { .. }) && !consumer.is_of_stream() {
            // The drain may have just set the broker's credit to zero.
            consumer.asked = Asked::Unknown;
            self.handle.end_drain(id.consumer());
        }
    }

    fn start_drain(&mut self, id: LinkId) {
        let consumer = self.consumer(id).expect("the caller saw it");
        let (number, stream) = (
            consumer.drain_number,
            consumer.is_of_stream().then(|| consumer.queue.clone()),
        );
        let finish = move |connection: &mut Self, end: Result<Option<u64>>| {
            let Some(consumer) = connection
                .consumer(id)
                .filter(|consumer| consumer.drain_number == number)
            else {
                return Ok(());
            };
            match (end, &mut consumer.reading) {
                (Err(fault), _) => return connection.fail_link(id, fault),
                (Ok(Some(end)), Some(reading)) => reading.drain_to(end),
                (Ok(_), _) => consumer.asked = Asked::NOTHING,
            }
            consumer.drain = Drain::Found;
            connection.changed.insert(id);
            Ok(())
        };
        let _task = match stream {
            Some(queue) => self.start(
                Reading::find_end(self.handle.clone(), queue),
                move |connection, end| finish(connection, end.map(Some)),
            ),
            None => self.start(self.handle.drain(id.consumer()), move |connection, ()| {
                finish(connection, Ok(None))
            }),
        };
        self.consumer(id).expect("the caller saw it").drain = Drain::Running { _task };
    }

    fn pass_event(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Deliver {
                consumer,
                leased,
                content,
                ..
            } => self.deliver_lease(LinkId::of_consumer(consumer), &leased, &content),
            Event::Cancelled { consumer, queue }
                if self.links.contains_key(&LinkId::of_consumer(consumer)) =>
            {
                let deleted = refuse(RESOURCE_DELETED, format_args!("queue '{queue}' was deleted"));
                self.fail_link(LinkId::of_consumer(consumer), deleted)
            }
            Event::Cancelled { .. } => Ok(()),
        }
    }

    fn deliver_lease(&mut self, id: LinkId, leased: &Leased, content: &Content) -> Result<()> {
        if let Some(consumer) = self.consumer(id) {
            consumer.asked.use_one();
            if !consumer.is_timed_out()
                && consumer
                    .timeout
                    .as_ref()
                    .is_some_and(|timeout| timeout.has_passed())
            {
                self.stop_timed_out_consumers();
            }
        }
        self.note_delivery(id);
        self.send_lease(id, leased, content)
    }

    pub(super) fn send_lease(&mut self, id: LinkId, leased: &Leased, content: &Content) -> Result<()> {
        let consumer = self.consumer(id);
        let Some(consumer) =
            consumer.filter(|consumer| consumer.stopping.is_none() && !consumer.is_timed_out())
        else {
            self.withdraw(Held::Lease(leased.token));
            return Ok(());
        };
        let is_settled = consumer.is_settled;
        let needs_details = leased.redelivered || leased.dead_letter.is_some();
        let details = needs_details
            .then(|| self.handle.lease_details(leased.token, content))
            .flatten();
        let how = if is_settled {
            Count::DeliveredNoAck
        } else {
            Count::Delivered
        };
        self.handle.counter().delivery(leased, how);
        // Discarded: a lease that has ended meanwhile has no details.
        let message = Encoded::of_lease(leased, content, &details.unwrap_or_default());
        self.send(Delivery {
            may_delay_ack: is_settled && self.handle.may_delay_ack(leased, content),
            ..Delivery::new(id, message, Held::Lease(leased.token))
        })
    }

    /// Sends a delivery, as far as the window of its session allows.
    pub(super) fn send(&mut self, delivery: Delivery) -> Result<()> {
        let (id, bytes) = (delivery.link, delivery.message.bytes());
        if let Some(consumer) = self.consumer(id) {
            if let Some(limit) = consumer.message_bytes_max.filter(|limit| bytes as u64 > *limit) {
                self.withdraw(delivery.held);
                let problem =
                    format!("the next message has {bytes} bytes, and the link's max-message-size is {limit}");
                return self.fail_link(id, refuse(MESSAGE_SIZE_EXCEEDED, problem));
            }
            consumer.queued += 1;
        }
        let channel = self.link(id).session;
        self.queued_bytes += bytes;
        self.session(channel).queued.push_back(delivery);
        self.send_queued(channel)
    }

    /// Sends a session's queued deliveries, one transfer at a time, while its window is open.
    pub(super) fn send_queued(&mut self, channel: u16) -> Result<()> {
        while let Some(mut delivery) = self.session(channel).pop_sendable() {
            if delivery.number.is_none() && self.use_credit(&delivery) {
                delivery.number = Some(self.session(channel).new_delivery_number());
            }
            if delivery.number.is_some() {
                self.session(channel).outgoing.use_one();
                self.put_transfer(&mut delivery);
                if delivery.sent_bytes < delivery.message.bytes() {
                    self.session(channel).queued.push_front(delivery);
                    continue;
                }
            }
            self.queued_bytes -= delivery.message.bytes();
            self.changed.insert(delivery.link);
            match delivery.number {
                Some(number) => self.settle_or_hold(number, delivery)?,
                None => {
                    self.stop_link(delivery.link);
                    self.withdraw(delivery.held);
                }
            }
        }
        Ok(())
    }

    /// Uses link credit for the first transfer of a delivery. Returns false if the delivery must be released instead.
    fn use_credit(&mut self, delivery: &Delivery) -> bool {
        let link = self.link(delivery.link);
        if let Role::Consumer(consumer) = &mut link.role {
            consumer.queued -= 1;
        }
        // A stream or a reply is only sent with credit, which the client may have lowered since. The protocol lets those through.
        let may_send = link.credit.left() > 0 || !matches!(delivery.held, Held::Lease(_));
        if may_send {
            link.credit.use_one();
        }
        may_send
    }

    /// Writes the next frame of a delivery.
    fn put_transfer(&mut self, delivery: &mut Delivery) {
        let link = &self.links[&delivery.link];
        let payload = delivery.payload(self.frame_max - TRANSFER_BYTES_MAX);
        let sent_bytes = delivery.sent_bytes + payload.iter().map(|part| part.len()).sum::<usize>();
        let more = sent_bytes < delivery.message.bytes();
        let transfer = transfer(
            link.handle,
            delivery.number.map(|number| number as u32),
            link.sends_settled(),
            more,
        );
        let output = &mut self.wire.socket.output;
        frame::put(output, Layer::Amqp, link.session, &transfer, &payload);
        delivery.sent_bytes = sent_bytes;
    }

    /// Settles a delivery that was sent settled, and holds any other for the client's disposition.
    fn settle_or_hold(&mut self, number: u64, delivery: Delivery) -> Result<()> {
        let link = self
            .links
            .get_mut(&delivery.link)
            .expect("a link outlives its deliveries");
        let session = self
            .sessions
            .get_mut(&link.session)
            .expect("a session outlives its links");
        if session.unsettled.len() >= UNACKED_MAX {
            let problem = format!("a session has {UNACKED_MAX} unsettled deliveries; settle them");
            return Err(violation(RESOURCE_LIMIT_EXCEEDED, problem));
        }
        let acked = match delivery.held {
            held if !link.sends_settled() => {
                if let Role::Consumer(consumer) = &mut link.role
                    && let Some(timeout) = &mut consumer.timeout
                {
                    timeout.start(number, &mut self.timeout_timer);
                }
                link.unsettled.insert(number);
                session.unsettled.insert(number, (delivery.link, held));
                session.status.set_unacked(session.unsettled.len());
                None
            }
            Held::Lease(token) => Some(Acked::Lease(token)),
            Held::Offset(sent) => sent.named.map(Acked::Offset),
            Held::Reply => None,
        };
        if let Some(of) = acked {
            let delay = delivery.may_delay_ack.then_some(AUTO_ACK_WITHIN);
            let channel = delivery.link.0;
            self.settlements
                .auto_acks
                .push(&self.wire.socket, AutoAck { channel, of, delay });
        }
        Ok(())
    }

    /// Releases all deliveries that the broker has granted to a link. With new credit they would overtake one that was released for the
    /// lack of it.
    pub(super) fn stop_link(&mut self, id: LinkId) {
        self.end_drain(id);
        let stopping = self.start(self.handle.stop_link(id.consumer()), move |connection, ()| {
            if let Some(consumer) = connection.consumer(id) {
                consumer.stopping = None;
                connection.changed.insert(id);
            }
            Ok(())
        });
        if let Some(consumer) = self.consumer(id) {
            consumer.stopping = Some(stopping);
            consumer.asked = Asked::NOTHING;
            consumer.queued = 0;
        }
        self.withdraw_deliveries(id);
    }

    /// Gives back the deliveries of a link that ends or stops, as far as they are not sent.
    pub(super) fn withdraw_deliveries(&mut self, id: LinkId) {
        let link = self.links.get_mut(&id).expect("the caller saw it");
        let is_by_client = matches!(link.ending, Some(Ending::ByClient { .. } | Ending::WithSession));
        if let Role::Consumer(consumer) = &mut link.role
            && std::mem::replace(&mut consumer.asked, Asked::NOTHING) != Asked::NOTHING
        {
            // It would get them again.
            self.handle.set_link_credit(id.consumer(), 0);
        }
        let channel = link.session;
        let session = self.session(channel);
        let (own, others): (Vec<_>, Vec<_>) =
            session.queued.drain(..).partition(|delivery| delivery.link == id);
        session.queued.extend(others);
        for delivery in own {
            self.queued_bytes -= delivery.message.bytes();
            self.withdraw(delivery.held);
        }
        if is_by_client {
            let unsent = self.settlements.withdraw_auto_acks(&self.wire, id.0);
            unsent
                .into_iter()
                .for_each(|token| self.withdraw(Held::Lease(token)));
        }
    }

    /// Releases the lease of a delivery that the client has not seen.
    fn withdraw(&mut self, held: Held) {
        if let Held::Lease(token) = held {
            self.settlements.ready.push(Settlement::release(token));
            self.settlements.flush(&self.handle);
        }
    }

    /// Shows a link's consumer in listings.
    pub(super) fn list_consumer(&mut self, id: LinkId, name: &str) {
        let link = &self.links[&id];
        if let Role::Consumer(consumer) = &link.role {
            let listed = ChannelConsumer {
                tag: short(name).into(),
                queue: consumer.queue.clone(),
                no_ack: consumer.is_settled,
                is_exclusive: false,
                prefetch: 0,
                arguments: "{}".to_owned(),
            };
            self.sessions[&link.session]
                .status
                .update(|setup| setup.consumers.insert(id.consumer(), listed));
        }
    }

    /// None if the link has no consumer, or is ending.
    pub(super) fn consumer(&mut self, id: LinkId) -> Option<&mut Consumer> {
        match &mut self.links.get_mut(&id).filter(|link| link.ending.is_none())?.role {
            Role::Consumer(consumer) => Some(consumer),
            _ => None,
        }
    }
}

fn transfer(handle: u32, delivery_id: Option<u32>, is_settled: bool, more: bool) -> Transfer {
    Transfer {
        handle: LinkHandle(handle),
        delivery_id,
        delivery_tag: delivery_id.map(|id| id.to_be_bytes().to_vec().into()),
        message_format: Some(0),
        settled: Some(is_settled),
        more,
        rcv_settle_mode: None,
        state: None,
        resume: false,
        aborted: false,
        batchable: false,
    }
}
