//! Serves the channels of a [`Link`] over AMQP 1.0, so that the same workers and publishers use both versions.
//!
//! Each channel is one link of the connection's session.
//!
//! | a channel's method | on the wire |
//! | --- | --- |
//! | `basic.consume` | a receiver, whose credit and unsettled deliveries add up to at most the prefetch |
//! | `basic.get` | a drain with credit 1 |
//! | ack, nack, reject, recover | the outcomes `accepted`, `released`, `modified` and `rejected` |
//! | `basic.cancel` | credit 0 |
//! | `confirm.select` | a sender, whose messages have their own addresses |
//! | `channel.close` | a detach |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use amq_protocol::protocol::channel::AMQPMethod as ChannelMethod;
use amq_protocol::types::{AMQPValue, FieldTable};
use jepsen_lite_core::body;
use jepsen_lite_core::history::{Outcome, Publish};
use quorate_amqp_client::Closed;
use quorate_amqp_client::v1::types::definitions::{Fields, Role, SenderSettleMode};
use quorate_amqp_client::v1::types::messaging::{
    Accepted, ApplicationProperties, Data, DeliveryState, Header, MessageAnnotations, Modified, Priority,
    Properties, Rejected, Released,
};
use quorate_amqp_client::v1::{self, Connection, Value, exchange_address, queue_address, to_vec};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{MissedTickBehavior, interval};

use super::link::{Channels, Event, HEARTBEAT_SECONDS, KEY_HEADER, Link, Request, connect_with, headers};
use super::plan::STREAM;
use super::{Feature, Mixed, PAUSE};
use crate::participant::Participant;

/// Stands for an unlimited prefetch. It is more than the gateway asks the broker for at a time.
const CREDIT_MAX: u32 = 1_000;
/// All deferred messages share it, so that the claims of several workers race.
const DEFERRAL_TOKEN: &str = "later";

/// The task that owns the socket.
struct Driver {
    mixed: Mixed,
    rng: StdRng,
    connection: Connection,
    channels: Channels,
    /// The prefetch of each channel that has no consumer yet.
    prefetches: BTreeMap<u16, u32>,
    /// By channel.
    ends: BTreeMap<u16, LinkEnd>,
    /// The channel of each unconfirmed publish and its number there, by delivery id.
    unconfirmed: BTreeMap<u32, (u16, u64)>,
}

/// The client's end of a link.
struct LinkEnd {
    link: v1::Link,
    purpose: Purpose,
    /// The broker has not answered its attach.
    is_attaching: bool,
    /// The ids of its unsettled deliveries.
    held: BTreeSet<u32>,
}

enum Purpose {
    Publishing {
        count: u64,
    },
    Consuming(Consumer),
    Polling {
        is_waiting: bool,
    },
    /// It gives no further credit.
    Cancelled,
}

struct Consumer {
    prefetch: u32,
    /// It renews its credit only at a tick, and only when all is used. The broker then sees settlements without new credit.
    is_late: bool,
    is_draining: bool,
}

/// Connects to a node, counted around. After a failure it pauses, and returns None.
pub(super) async fn open(mixed: &Mixed, me: &Participant, node: usize, seed: u64) -> Option<Link> {
    let log_in = |socket, url| async move { Connection::open_on(socket, &url).await };
    let mut connection = connect_with(me, node, log_in).await?;
    connection.set_heartbeats(Duration::from_secs(HEARTBEAT_SECONDS.into()));
    Some(Link::start(me, node, |channels, requests| {
        let driver = Driver {
            mixed: mixed.clone(),
            rng: StdRng::seed_from_u64(seed),
            connection,
            channels,
            prefetches: BTreeMap::new(),
            ends: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
        };
        driver.run(requests)
    }))
}

impl Driver {
    async fn run(mut self, mut requests: UnboundedReceiver<Request>) -> Outcome<()> {
        let mut ticks = interval(PAUSE);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                request = requests.recv() => match request {
                    None | Some(Request::Break) => return Outcome::Unknown,
                    Some(Request::Open(channel, events)) => drop(self.channels.events.insert(channel, events)),
                    Some(Request::SetSource(channel, source)) => drop(self.channels.sources.insert(channel, source)),
                    Some(Request::Send(channel, method)) => self.send(channel, method),
                    Some(Request::Publish(channel, message)) => self.publish(channel, &message),
                },
                _ = ticks.tick() => {
                    Vec::from_iter(self.ends.keys().copied()).into_iter().for_each(|channel| self.tick(channel));
                }
                exchanged = self.connection.exchange() => if exchanged.is_err() {
                    return Outcome::Unknown;
                },
            }
            while let Some(event) = self.connection.take().expect("the broker sends valid frames") {
                match event {
                    v1::Event::Delivery(delivery) => self.on_delivery(&delivery),
                    v1::Event::Outcome { ids, state } => {
                        ids.for_each(|id| self.on_outcome(id, state.as_ref()));
                    }
                    v1::Event::Flow {
                        link,
                        credit: 0,
                        drain: true,
                    } => self.on_drained(link),
                    v1::Event::Flow { .. } => {}
                    v1::Event::Detached { link, error } => self.on_detached(link, error),
                    v1::Event::Closed(None) if self.channels.closed.contains(&0) => return Outcome::Done(()),
                    v1::Event::Closed(error) => {
                        return Outcome::Refused(Some(error.unwrap_or_default().text));
                    }
                }
            }
            self.finish_attaches();
        }
    }

    fn send(&mut self, channel: u16, method: AMQPClass) {
        match method {
            AMQPClass::Basic(method) => self.send_basic(channel, method),
            AMQPClass::Confirm(_) => {
                let link = self.connection.start_attach(Role::Sender, "", |attach| {
                    attach.target = Some(Box::new(v1::types::messaging::Target::default().into()));
                });
                self.add_end(channel, link, Purpose::Publishing { count: 0 });
            }
            AMQPClass::Channel(ChannelMethod::Open(_)) => self.channels.pass_on(channel, Event::Reply),
            AMQPClass::Channel(ChannelMethod::Close(_)) => {
                self.channels.closed.insert(channel);
                match self.ends.get(&channel) {
                    Some(end) => self.connection.detach(end.link),
                    None => self.channels.pass_on(channel, Event::Reply),
                }
            }
            AMQPClass::Connection(_) => {
                self.channels.closed.insert(0);
                self.connection.start_close();
            }
            other => unreachable!("AMQP 1.0 has nothing for {other:?}"),
        }
    }

    fn send_basic(&mut self, channel: u16, method: Basic) {
        match method {
            Basic::Qos(qos) => {
                let prefetch = if qos.prefetch_count == 0 {
                    CREDIT_MAX
                } else {
                    qos.prefetch_count.into()
                };
                self.prefetches.insert(channel, prefetch);
                self.channels.pass_on(channel, Event::Reply);
            }
            Basic::Consume(consume) => {
                let consumer = Consumer {
                    prefetch: self.prefetches.remove(&channel).expect("a worker sets it first"),
                    is_late: self.rng.random_bool(0.4),
                    is_draining: false,
                };
                self.attach_receiver(channel, &consume.arguments, Purpose::Consuming(consumer));
            }
            Basic::Get(_) if self.ends.contains_key(&channel) => self.poll(channel),
            Basic::Get(_) => {
                self.attach_receiver(
                    channel,
                    &FieldTable::default(),
                    Purpose::Polling { is_waiting: false },
                );
            }
            Basic::Ack(ack) => {
                let first = if ack.multiple { 0 } else { ack.delivery_tag };
                self.settle(channel, first, ack.delivery_tag, &Accepted {}.into());
            }
            Basic::Nack(basic::Nack { delivery_tag, .. }) => {
                let outcome = self.modified_or(Released {}.into(), false, false);
                self.settle(channel, delivery_tag, delivery_tag, &outcome);
            }
            Basic::Reject(basic::Reject {
                delivery_tag,
                requeue,
            }) => {
                let outcome = match requeue {
                    true => self.modified(true, false),
                    false => self.modified_or(Rejected { error: None }.into(), true, true),
                };
                self.settle(channel, delivery_tag, delivery_tag, &outcome);
            }
            Basic::Recover(_) => {
                self.settle(channel, 0, u64::MAX, &Released {}.into());
                self.channels.pass_on(channel, Event::Reply);
            }
            Basic::Cancel(_) => {
                if let Some(end) = self.ends.get_mut(&channel) {
                    end.purpose = Purpose::Cancelled;
                    self.connection.flow(end.link, 0, false);
                }
                self.channels.pass_on(channel, Event::Reply);
            }
            other => unreachable!("AMQP 1.0 has nothing for {other:?}"),
        }
    }

    /// The gateway takes the arguments of a consumer as link properties.
    fn attach_receiver(&mut self, channel: u16, arguments: &FieldTable, purpose: Purpose) {
        let source = &self.channels.sources[&channel];
        let arguments = arguments.inner().iter();
        let properties = arguments.map(|(name, value)| (name.as_str().into(), value_of(value)));
        let link = self
            .connection
            .start_attach(Role::Receiver, &queue_address(&source.queue), |attach| {
                attach.properties = Some(properties.collect());
                if source.is_acked_automatically {
                    attach.snd_settle_mode = SenderSettleMode::Settled;
                }
            });
        self.add_end(channel, link, purpose);
    }

    fn add_end(&mut self, channel: u16, link: v1::Link, purpose: Purpose) {
        self.ends.insert(
            channel,
            LinkEnd {
                link,
                purpose,
                is_attaching: true,
                held: BTreeSet::new(),
            },
        );
    }

    fn finish_attaches(&mut self) {
        while let Some((&channel, end)) =
            (self.ends.iter_mut()).find(|(_, end)| end.is_attaching && self.connection.is_attached(end.link))
        {
            end.is_attaching = false;
            if matches!(end.purpose, Purpose::Polling { .. }) {
                self.poll(channel);
            } else {
                self.channels.pass_on(channel, Event::Reply);
                self.renew_credit(channel, true);
            }
        }
    }

    fn poll(&mut self, channel: u16) {
        let end = self.ends.get_mut(&channel).expect("the caller saw it");
        end.purpose = Purpose::Polling { is_waiting: true };
        self.connection.flow(end.link, 1, true);
    }

    /// Sometimes lowers a consumer's credit, which also ends its drain.
    fn tick(&mut self, channel: u16) {
        let end = self.ends.get_mut(&channel).expect("the caller saw it");
        match &mut end.purpose {
            Purpose::Consuming(consumer)
                if !end.is_attaching && !self.mixed.is_winding_down() && self.rng.random_bool(0.05) =>
            {
                consumer.is_draining = false;
                let credit = self.rng.random_range(0..=self.connection.credit(end.link)) / 2;
                self.connection.flow(end.link, credit, false);
            }
            _ => self.renew_credit(channel, true),
        }
    }

    /// After the load, a consumer sends a flow only when it has used credit, so that no flow hides credit that the broker has lost.
    fn renew_credit(&mut self, channel: u16, is_tick: bool) {
        let may_claim = (self.channels.sources.get(&channel)).is_some_and(|source| source.queue != STREAM);
        let Some(LinkEnd {
            link,
            purpose: Purpose::Consuming(consumer),
            is_attaching: false,
            held,
        }) = self.ends.get_mut(&channel)
        else {
            return;
        };
        let credit = self.connection.credit(*link);
        let wanted = consumer.prefetch.saturating_sub(held.len() as u32);
        let is_under_load = !self.mixed.is_winding_down();
        let waits = consumer.is_late && is_under_load && (credit > 0 || !is_tick);
        if credit < wanted && !waits && !(consumer.is_draining && credit > 0) {
            consumer.is_draining = is_under_load && self.rng.random_bool(0.15);
            match is_under_load
                && !consumer.is_draining
                && may_claim
                && self.mixed.uses(Feature::Deferrals, 0.2, &mut self.rng)
            {
                true => self.connection.claim(*link, wanted, DEFERRAL_TOKEN),
                false => self.connection.flow(*link, wanted, consumer.is_draining),
            }
        }
    }

    /// Settles the channel's deliveries between these tags, with one disposition for each run of ids.
    fn settle(&mut self, channel: u16, first: u64, last: u64, outcome: &DeliveryState) {
        let Some(end) = self.ends.get_mut(&channel) else {
            return;
        };
        let ids = Vec::from_iter(
            end.held
                .extract_if(.., |id| (first..=last).contains(&u64::from(*id))),
        );
        for run in ids.chunk_by(|id, next| id + 1 == *next) {
            self.connection
                .settle(run[0]..=run[run.len() - 1], outcome.clone());
        }
        self.renew_credit(channel, false);
    }

    /// One of two outcomes that mean the same.
    fn modified_or(
        &mut self,
        other: DeliveryState,
        has_failed: bool,
        is_undeliverable: bool,
    ) -> DeliveryState {
        match self.rng.random_bool(0.5) {
            true => self.modified(has_failed, is_undeliverable),
            false => other,
        }
    }

    fn modified(&mut self, has_failed: bool, is_undeliverable: bool) -> DeliveryState {
        let annotation = match self.mixed.has(Feature::Deferrals) {
            true => ("x-opt-deferral-token".into(), DEFERRAL_TOKEN.into()),
            false => ("x-opt-note".into(), "modified".into()),
        };
        let annotations = Fields::from_iter([annotation]);
        DeliveryState::Modified(Modified {
            delivery_failed: Some(has_failed),
            undeliverable_here: Some(is_undeliverable),
            message_annotations: self.rng.random_bool(0.5).then_some(annotations),
        })
    }

    fn publish(&mut self, channel: u16, message: &Publish) {
        if let Some(LinkEnd {
            link,
            purpose: Purpose::Publishing { count },
            ..
        }) = self.ends.get_mut(&channel)
        {
            *count += 1;
            let id = self.connection.send_encoded(*link, &sections(message), &[]);
            self.unconfirmed.insert(id, (channel, *count));
        }
    }

    /// An unroutable message is released, where 0-9-1 confirms it.
    fn on_outcome(&mut self, id: u32, state: Option<&DeliveryState>) {
        let Some((channel, delivery_tag)) = self.unconfirmed.remove(&id) else {
            return;
        };
        let confirm = match state {
            Some(DeliveryState::Accepted(_) | DeliveryState::Released(_)) => Basic::Ack(basic::Ack {
                delivery_tag,
                multiple: false,
            }),
            _ => Basic::Nack(basic::Nack {
                delivery_tag,
                ..basic::Nack::default()
            }),
        };
        self.channels
            .pass_on(channel, Event::Method(AMQPClass::Basic(confirm)));
    }

    fn on_delivery(&mut self, delivery: &v1::Delivery) {
        let (channel, end) = self.end_of(delivery.link);
        end.held.extend((!delivery.is_settled).then_some(delivery.id));
        if let Purpose::Polling { is_waiting } = &mut end.purpose {
            *is_waiting = false;
        }
        let redelivered = delivery.header().is_some_and(|header| !header.first_acquirer);
        let body = delivery.body().unwrap_or_default();
        let event = self
            .channels
            .record(channel, delivery.id.into(), &body, redelivered);
        if delivery.exceeds_credit {
            let violation = format!(
                "a link of {} got {event:?} without credit",
                self.channels.sources[&channel].queue
            );
            self.mixed.shared().link_violations.push(violation);
        }
        self.channels.pass_on(channel, event);
        self.renew_credit(channel, false);
    }

    fn on_drained(&mut self, link: v1::Link) {
        let (channel, end) = self.end_of(link);
        if let Purpose::Polling { is_waiting } = &mut end.purpose
            && std::mem::take(is_waiting)
        {
            self.channels.pass_on(channel, Event::Reply);
        }
        self.renew_credit(channel, false);
    }

    fn on_detached(&mut self, link: v1::Link, error: Option<v1::Refusal>) {
        let (channel, _) = self.end_of(link);
        self.ends.remove(&channel);
        match error {
            None if self.channels.closed.contains(&channel) => self.channels.pass_on(channel, Event::Reply),
            _ => self.channels.fail(
                channel,
                Closed {
                    code: 0,
                    text: error.unwrap_or_default().text,
                },
            ),
        }
    }

    fn end_of(&mut self, link: v1::Link) -> (u16, &mut LinkEnd) {
        let found = self.ends.iter_mut().find(|(_, end)| end.link == link);
        let (channel, end) = found.expect("a link has its channel until it is detached");
        (*channel, end)
    }
}

/// The encoded message that the gateway converts to the one of 0-9-1.
fn sections(message: &Publish) -> Vec<u8> {
    let header = Header {
        durable: true,
        priority: Priority(message.priority.try_into().expect("a priority is below 10")),
        ttl: message.ttl_ms.map(|ms| ms.try_into().expect("a TTL is short")),
        ..Header::default()
    };
    let headers = headers(message);
    let annotations = headers
        .inner()
        .iter()
        .filter_map(|(name, value)| match name.as_str() {
            KEY_HEADER => None,
            "CC" => Some(("x-cc".into(), value_of(value))),
            name => Some((name.into(), value_of(value))),
        });
    let key = message.routing_keys[0].as_str();
    let properties = Properties {
        to: Some(exchange_address(&message.queue, key)),
        ..Properties::default()
    };
    let sections = [
        to_vec(&header),
        to_vec(&MessageAnnotations(annotations.collect())),
        to_vec(&properties),
        to_vec(&ApplicationProperties(
            [(KEY_HEADER.to_owned(), key.into())].into_iter().collect(),
        )),
        to_vec(&Data(body::of(message.key).to_vec().into())),
    ];
    sections
        .map(|section| section.expect("memory takes all that is written"))
        .concat()
}

fn value_of(value: &AMQPValue) -> Value {
    match value {
        AMQPValue::LongLongInt(number) => Value::Long(*number),
        AMQPValue::LongString(text) => Value::String(text.to_string()),
        AMQPValue::FieldArray(values) => Value::List(values.as_slice().iter().map(value_of).collect()),
        other => unreachable!("the workload has no header or argument like {other:?}"),
    }
}
