//! The consumers of streams, and their filters.
//!
//! As in 0-9-1, such a consumer is a [`StreamReader`] and a subscription that lists it, and its credit exists only here. It holds one page
//! at a time. A task reads and filters the next when that is sent.

use std::collections::VecDeque;
use std::sync::Arc;

use amq_protocol::types::FieldTable;
use quorate_node::BrokerError;
use quorate_node::activity::Count;
use quorate_node::broker::{Claim, ReadOptions, StreamFilter, StreamPage, StreamReader};
use quorate_node::connection::Connection as Handle;
use quorate_node::types::{QueueName, Start, Timestamp};
use quorate_rabbitmq::amqp1::filter::{Fields, Filter};
use quorate_rabbitmq::amqp1::{Encoded, text, to_table};
use quorate_rabbitmq::streams::{ConsumerOptions, FILTER, MATCH_UNFILTERED, OFFSET};
use quorate_rabbitmq::table::short;
use serde_amqp::Value;
use serde_amqp::descriptor::Descriptor;
use serde_amqp::primitives::Symbol;

use super::connection::Connection;
use super::consume::{Delivery, Held};
use super::error::{INVALID_FIELD, NOT_IMPLEMENTED, RESOURCE_DELETED, refuse};
use super::link::{LinkId, Running};
use crate::error::{Fault, Result};
use crate::stream::{Sent, cancels, may_hold_more};

/// The most filters of a source: one of each kind.
const FILTERS_MAX: usize = 6;
/// A consumer sends this many messages in its turn.
const TURN_MESSAGES: usize = 32;

/// The filters of a source that no consumer of 0-9-1 has.
#[derive(Default)]
pub(super) struct Filters {
    /// The filters that a message must all match.
    conditions: Vec<Filter>,
    /// A time in milliseconds, where 0-9-1 has seconds.
    start: Option<Start>,
}

pub(super) struct Reading {
    state: State,
    /// The offset of the next message that is neither sent nor filtered out.
    offset: u64,
    /// The end of the stream when the last drain began.
    drain_end: u64,
}

enum State {
    Idle(Box<Page>),
    Reading {
        _task: Running,
    },
    /// The page is on its way to a task, within `read_page`.
    Taken,
}

struct Page {
    reader: StreamReader,
    conditions: Vec<Filter>,
    /// The messages that are not sent yet, with their offsets.
    unsent: VecDeque<(u64, Encoded)>,
    /// Keeps the messages charged to the memory budget.
    _memory: StreamPage,
}

impl Filters {
    /// Adds the filters that 0-9-1 has as arguments to `arguments`. Refuses any filter that would have no effect.
    pub(super) fn parse<'a>(
        given: impl Iterator<Item = (&'a Symbol, &'a Value)>,
        arguments: &mut FieldTable,
    ) -> Result<Self> {
        let (mut filters, mut converted) = (Self::default(), Vec::new());
        for (number, (key, value)) in given.enumerate() {
            let invalid =
                |problem: &str| refuse(INVALID_FIELD, format_args!("filter {}: {problem}", short(key)));
            if number == FILTERS_MAX {
                return Err(invalid(&format!("a source has at most {FILTERS_MAX} filters")));
            }
            // Old clients send RabbitMQ's filters without a descriptor.
            let (descriptor, value) = match value {
                Value::Described(described) => (described.descriptor.clone(), &described.value),
                plain => (Descriptor::Name(key.clone()), plain),
            };
            let name = match &descriptor {
                Descriptor::Name(name) => name.as_str(),
                Descriptor::Code(_) => "",
            };
            let are_texts = |values: &[Value]| values.iter().all(|value| text(value).is_some());
            match (name, value) {
                ("rabbitmq:stream-offset-spec", Value::Timestamp(at)) => {
                    // The later half of the range would overflow when it is converted to the cluster's time.
                    let millis = at.milliseconds().clamp(0, i64::MAX / 2).cast_unsigned();
                    filters.start = Some(Start::At(Timestamp(millis)));
                }
                ("rabbitmq:stream-offset-spec", Value::Ulong(offset)) => {
                    filters.start = Some(Start::Offset(*offset));
                }
                (
                    "rabbitmq:stream-offset-spec",
                    Value::Decimal32(_) | Value::Decimal64(_) | Value::Decimal128(_),
                ) => {
                    return Err(invalid("expected a whole number, a timestamp or a string"));
                }
                ("rabbitmq:stream-offset-spec", _) => converted.push((Value::from(OFFSET), value)),
                ("rabbitmq:stream-filter", Value::String(_) | Value::Symbol(_)) => {
                    converted.push((FILTER.into(), value));
                }
                ("rabbitmq:stream-filter", Value::List(values)) if are_texts(values) => {
                    converted.push((FILTER.into(), value));
                }
                ("rabbitmq:stream-filter", Value::Array(values)) if are_texts(values) => {
                    converted.push((FILTER.into(), value));
                }
                ("rabbitmq:stream-filter", _) => {
                    return Err(invalid("expected a string, or a list of strings"));
                }
                ("rabbitmq:stream-match-unfiltered", Value::Bool(_)) => {
                    converted.push((MATCH_UNFILTERED.into(), value));
                }
                ("rabbitmq:stream-match-unfiltered", _) => return Err(invalid("expected true or false")),
                _ => match Filter::parse(&descriptor, value) {
                    Some(filter) => filters
                        .conditions
                        .push(filter.map_err(|problem| invalid(&problem))?),
                    None => {
                        let problem = "is not supported; a stream has RabbitMQ's filters, property filters and SQL filters";
                        return Err(refuse(
                            NOT_IMPLEMENTED,
                            format_args!("filter {} {problem}", short(key)),
                        ));
                    }
                },
            }
        }
        for (name, value) in &to_table(converted.iter().map(|(name, value)| (name, *value))) {
            arguments.insert(name.clone(), value.clone());
        }
        Ok(filters)
    }

    pub(super) fn with_start(&self, options: ConsumerOptions) -> ConsumerOptions {
        ConsumerOptions {
            start: self.start.unwrap_or(options.start),
            ..options
        }
    }
}

impl Reading {
    pub(super) fn new(reader: StreamReader, Filters { conditions, .. }: Filters) -> Self {
        let offset = reader.offset();
        let page = Page {
            reader,
            conditions,
            unsent: VecDeque::new(),
            _memory: StreamPage::default(),
        };
        Self {
            state: State::Idle(Box::new(page)),
            offset,
            drain_end: 0,
        }
    }

    /// The offset after every message that was confirmed before this call.
    pub(super) async fn find_end(handle: Arc<Handle>, queue: QueueName) -> Result<u64> {
        let options = ReadOptions {
            queue,
            start: Start::Next,
            stream_id: None,
            filter: StreamFilter::default(),
            name: String::new(),
            reader: None,
        };
        Ok(handle.read_stream(options).await?.offset())
    }

    pub(super) fn drain_to(&mut self, end: u64) {
        self.drain_end = end;
    }

    pub(super) fn is_drained(&self) -> bool {
        self.offset >= self.drain_end
    }
}

impl Page {
    /// The offset of the next message that is neither sent nor filtered out.
    fn offset(&self) -> u64 {
        self.unsent
            .front()
            .map_or(self.reader.offset(), |(offset, _)| *offset)
    }

    async fn read(&mut self, queue: &QueueName) -> Result<(), BrokerError> {
        (self.unsent, self._memory) = Default::default();
        let mut page = self.reader.next_page().await?;
        for message in std::mem::take(&mut page.messages) {
            let fields = (!self.conditions.is_empty()).then(|| Fields::of(queue, &message.content));
            if fields
                .as_ref()
                .is_none_or(|fields| self.conditions.iter().all(|filter| filter.matches(fields)))
            {
                self.unsent
                    .push_back((message.offset, Encoded::of_stream(queue, &message)));
            } else if let Some(claim) = self.reader.claim() {
                claim.deliver(message.offset).settle(true);
            }
            // The work of a filter grows with the message's properties, up to a tenth of a second.
            match fields.is_some() && message.content.amqp_properties.len() > 1024 {
                true => tokio::task::yield_now().await,
                false => tokio::task::coop::consume_budget().await,
            }
        }
        self._memory = page;
        Ok(())
    }
}

impl Connection {
    /// Sends some messages of a consumer's page, and starts to read the next page after the last.
    pub(super) fn deliver_from_stream(&mut self, id: LinkId) -> Result<()> {
        for _ in 0..TURN_MESSAGES {
            let (wanted, can_deliver) = (self.wanted(id), self.can_deliver());
            let has_room = may_hold_more(&self.wire, self.links[&id].unsettled.len(), &mut self.room_timer);
            let Some(Reading {
                state: State::Idle(page),
                offset,
                ..
            }) = self.reading(id)
            else {
                return Ok(());
            };
            *offset = page.offset();
            // The messages of a reader that has lost its name belong to the next reader.
            if page.unsent.is_empty() || page.reader.claim().is_some_and(Claim::has_ended) {
                self.read_page(id);
                return Ok(());
            }
            if wanted == 0 || !has_room {
                return Ok(());
            }
            let Some((sent, message)) = page.unsent.pop_front_if(|_| can_deliver) else {
                break;
            };
            page.reader.progress().reach(sent + 1);
            let (stream, named) = (
                page.reader.stream_id(),
                page.reader.claim().map(|claim| claim.deliver(sent)),
            );
            self.handle.counter().add_to_queue(stream, Count::Delivered, 1);
            let held = Held::Offset(Sent::new(&self.wire, id.consumer(), stream, named));
            self.send(Delivery::new(id, message, held))?;
        }
        self.changed.insert(id);
        Ok(())
    }

    fn read_page(&mut self, id: LinkId) {
        let consumer = self.consumer(id).expect("the caller saw it");
        let (queue, reading) = (
            consumer.queue.clone(),
            consumer.reading.as_mut().expect("the caller saw it"),
        );
        let State::Idle(mut page) = std::mem::replace(&mut reading.state, State::Taken) else {
            unreachable!("the caller saw it");
        };
        let read = async move { page.read(&queue).await.map(|()| page) };
        let _task = self.start(read, move |connection, read| {
            match (connection.reading(id), read) {
                (None, _) => Ok(()),
                (Some(reading), Ok(page)) => {
                    reading.state = State::Idle(page);
                    connection.changed.insert(id);
                    Ok(())
                }
                (Some(_), Err(error)) if error.reason().class() == quorate_node::Class::NotFound => {
                    connection.fail_link(id, Fault::from(error).with_condition(RESOURCE_DELETED))
                }
                (Some(_), Err(error)) if cancels(&error) => connection.fail_link(id, error.into()),
                (Some(_), Err(error)) => Err(error.into()),
            }
        });
        self.reading(id).expect("it was seen above").state = State::Reading { _task };
    }

    fn reading(&mut self, id: LinkId) -> Option<&mut Reading> {
        self.consumer(id)?.reading.as_mut()
    }
}
