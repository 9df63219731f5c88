//! Opens the source or the target of an attach: resolves its address, checks the client's rights, and subscribes its consumer.

use amq_protocol::protocol::queue;
use amq_protocol::types::FieldTable;
use fe2o3_amqp_types::definitions::{self, Fields, ReceiverSettleMode, SenderSettleMode};
use fe2o3_amqp_types::messaging::{
    DistributionMode, Outcome, Released, Source, Target, TargetArchetype, TerminusDurability,
    TerminusExpiryPolicy,
};
use fe2o3_amqp_types::performatives::Attach;
use quorate_node::broker::StreamReader;
use quorate_node::connection::Connection as Handle;
use quorate_node::session::{Leases, Subscription};
use quorate_node::types::{Command, Destination, MachineVersion, Millis, QueueName, Rejection, Settings};
use quorate_node::{BrokerError, Reason};
use quorate_rabbitmq::amqp1::address::{self, Address};
use quorate_rabbitmq::amqp1::to_table;
use quorate_rabbitmq::table::{short, string};
use quorate_rabbitmq::{arguments, exchanges, streams};
use serde_amqp::Value;
use serde_amqp::primitives::{Array, Symbol};

use super::consume::Consumer;
use super::deferral::DEFERRAL_TOKENS;
use super::error::{INVALID_FIELD, NOT_IMPLEMENTED, refuse};
use super::handshake::symbols;
use super::link::{LinkId, Role};
use super::publish::{Publisher, Route};
use super::stream::{self, Filters};
use crate::connection::check;
use crate::consume::declare_reply_queue;
use crate::error::Result;
use crate::publish::check_exchange;
use crate::timeout;
use crate::topology::{REPLY_TO, Scope, random_name};

const TEMPORARY_QUEUE: &str = "temporary-queue";
/// A queue for direct replies.
const VOLATILE_QUEUE: &str = "rabbitmq:volatile-queue";
const OUTCOMES: [&str; 4] = [
    "amqp:accepted:list",
    "amqp:rejected:list",
    "amqp:released:list",
    "amqp:modified:list",
];

/// The node's end of a link.
pub(super) struct Terminus {
    pub(super) role: Role,
    /// The queue that ends with the link.
    pub(super) temporary: Option<QueueName>,
}

/// What a consumer's attach asks for, besides its address.
struct Asked {
    id: LinkId,
    name: String,
    is_settled: bool,
    message_bytes_max: Option<u64>,
    /// Its link properties and its filters, as the arguments of a consumer of 0-9-1.
    arguments: FieldTable,
    filters: Filters,
    /// It has a filter or a mode that only a stream has.
    needs_stream: bool,
    consumer_timeout: Millis,
}

enum Subscribed {
    Queue { lease: Option<Millis> },
    Stream(Box<StreamReader>),
}

/// `answer` repeats the client's termini, and gets those that are in force.
pub(super) async fn open(
    scope: Scope,
    id: LinkId,
    attach: Attach,
    answer: &mut Attach,
    consumer_timeout: Millis,
) -> Result<Terminus> {
    if attach
        .unsettled
        .as_ref()
        .is_some_and(|unsettled| !unsettled.is_empty())
    {
        return Err(refuse(
            NOT_IMPLEMENTED,
            "a link cannot be resumed; attach a new one, and its messages are delivered again",
        ));
    }
    if attach.rcv_settle_mode == ReceiverSettleMode::Second
        && attach.snd_settle_mode != SenderSettleMode::Settled
    {
        return Err(refuse(
            NOT_IMPLEMENTED,
            "the receiver settle mode second is not supported; use first",
        ));
    }
    let mut temporary = None;
    let role = match (
        attach.role == definitions::Role::Sender,
        &mut answer.source,
        answer.target.as_deref_mut(),
    ) {
        (true, _, Some(TargetArchetype::Coordinator(_))) => Err(refuse(
            NOT_IMPLEMENTED,
            "transactions are not supported over AMQP 1.0; use AMQP 0-9-1 for them",
        )),
        (true, _, Some(TargetArchetype::Target(target))) => open_target(&scope, target, &mut temporary).await,
        (false, Some(source), _) => {
            let asked = Asked::of(id, attach, source, consumer_timeout)?;
            open_source(&scope, source, asked, &mut temporary).await
        }
        (true, _, None) | (false, None, _) => Err(refuse(
            INVALID_FIELD,
            "a sender needs a target, and a receiver a source",
        )),
    };
    if let (Err(_), Some(queue)) = (&role, &temporary) {
        scope.delete_queue(queue.clone(), false, false).await?;
    }
    if let Ok(Role::Consumer(consumer)) = &role {
        answer.offered_capabilities = match consumer.is_of_stream() {
            true => Some(symbols(["AMQP_FILTEX_PROP_V1_0", "AMQP_FILTEX_SQL_V1_0"])),
            false => (scope.handle.broker().machine_version() >= MachineVersion::V7)
                .then(|| symbols([DEFERRAL_TOKENS])),
        };
    }
    Ok(Terminus {
        role: role?,
        temporary,
    })
}

async fn open_target(scope: &Scope, target: &mut Target, temporary: &mut Option<QueueName>) -> Result<Role> {
    if target.dynamic {
        if !has(target.capabilities.as_ref(), TEMPORARY_QUEUE) {
            return Err(refuse(
                NOT_IMPLEMENTED,
                format_args!("a dynamic target needs the capability {TEMPORARY_QUEUE}"),
            ));
        }
        let queue = temporary.insert(declare_temporary(scope).await?);
        target.address = Some(address::of_queue(queue.as_str()));
        (target.durable, target.expiry_policy, target.timeout) =
            (TerminusDurability::None, TerminusExpiryPolicy::LinkDetach, 0);
    }
    let route = match target.address.as_deref().map(parse).transpose()? {
        None => return Ok(Role::Publisher(Publisher::new(Route::ByMessage))),
        Some(Address::DeclaredQueue(name)) => {
            declare_missing(scope, &name, &target.durable).await?;
            Address::Queue(name)
        }
        Some(address) => address,
    };
    check(&scope.handle, |handle| check_target(handle, &route)).await?;
    Ok(Role::Publisher(Publisher::new(Route::Fixed(route))))
}

/// Each publish is checked again.
fn check_target(handle: &Handle, address: &Address) -> Result<()> {
    let exchange = |name| exchanges::name(&handle.client().vhost, name);
    match address {
        Address::Queue(name) | Address::DeclaredQueue(name) => {
            handle.check_may_write(&exchange("")?, name)?;
            let queue = handle.queue_name(name)?;
            let exists = handle.queue_settings(&queue, |_| ());
            Ok(exists.ok_or(BrokerError::from(Rejection::QueueNotFound(queue)))?)
        }
        Address::Exchange { name, .. } if name.is_empty() => Ok(()),
        Address::Exchange { name, routing_key } => {
            let name = exchange(name)?;
            check_exchange(handle, &name, routing_key.as_deref().unwrap_or_default())?;
            Ok(handle.check_not_internal(&name)?)
        }
    }
}

async fn open_source(
    scope: &Scope,
    source: &mut Source,
    asked: Asked,
    temporary: &mut Option<QueueName>,
) -> Result<Role> {
    let handle = &scope.handle;
    let mut outcomes = source.outcomes.iter().flatten();
    if let Some(unknown) = outcomes.find(|outcome| !OUTCOMES.contains(&outcome.as_str())) {
        return Err(refuse(
            NOT_IMPLEMENTED,
            format_args!("there is no outcome {}", unknown.as_str()),
        ));
    }
    let queue = match (source.dynamic, source.address.as_deref()) {
        (true, _) => {
            let queue = match source.capabilities.as_ref() {
                capabilities if has(capabilities, TEMPORARY_QUEUE) => {
                    temporary.insert(declare_temporary(scope).await?).clone()
                }
                // It ends with its consumer.
                capabilities if has(capabilities, VOLATILE_QUEUE) => {
                    declare_for_replies(scope, asked.is_settled).await?
                }
                _ => {
                    let problem = format!(
                        "a dynamic source needs the capability {TEMPORARY_QUEUE} or {VOLATILE_QUEUE}"
                    );
                    return Err(refuse(NOT_IMPLEMENTED, problem));
                }
            };
            source.address = Some(address::of_queue(queue.as_str()));
            (source.durable, source.expiry_policy, source.timeout) =
                (TerminusDurability::None, TerminusExpiryPolicy::LinkDetach, 0);
            queue
        }
        (false, None) => return Err(refuse(INVALID_FIELD, "a source needs the address /queues/QUEUE")),
        (false, Some(text)) => match parse(address::split_reader(text).0)? {
            Address::Queue(name) => handle.queue_name(&name)?,
            Address::DeclaredQueue(name) => declare_missing(scope, &name, &source.durable).await?,
            Address::Exchange { name, routing_key } if !address::is_version_2(text) && !name.is_empty() => {
                let key = routing_key.unwrap_or_default();
                let queue = temporary.insert(declare_temporary(scope).await?).clone();
                let (source, to) = (short(&name), Destination::Queue(queue.clone()));
                scope
                    .bind(Command::Bind, &source, to, &short(&key), &FieldTable::default())
                    .await?;
                queue
            }
            Address::Exchange { .. } => {
                return Err(refuse(
                    INVALID_FIELD,
                    "a source is /queues/QUEUE; bind a queue to the exchange, and consume that",
                ));
            }
        },
    };
    source.default_outcome = Some(Outcome::Released(Released {}));
    source.outcomes.get_or_insert_with(|| symbols(OUTCOMES));
    // This node may lag, so it only guesses whether the queue is a stream. The broker refuses a wrong guess.
    let is_stream = asked.needs_stream || handle.queue_settings(&queue, Settings::is_stream) == Some(true);
    let subscribed = match subscribe(handle, &queue, &asked, is_stream).await {
        Err(error) if error.reason() == Reason::WrongQueueType && asked.needs_stream => {
            let problem = format!(
                "queue '{queue}' is not a stream, so it has no filters, offsets or distribution mode copy"
            );
            return Err(refuse(INVALID_FIELD, problem));
        }
        Err(error) if error.reason() == Reason::WrongQueueType => {
            subscribe(handle, &queue, &asked, !is_stream).await
        }
        subscribed => subscribed,
    };
    let (reading, lease) = match subscribed?? {
        Subscribed::Stream(reader) => (Some(stream::Reading::new(*reader, asked.filters)), None),
        Subscribed::Queue { lease } => (None, lease),
    };
    Ok(Role::Consumer(Box::new(Consumer::new(
        queue,
        asked.is_settled,
        asked.message_bytes_max,
        reading,
        lease,
    ))))
}

/// The inner error is a refusal of the arguments.
async fn subscribe(
    handle: &Handle,
    queue: &QueueName,
    asked: &Asked,
    is_stream: bool,
) -> Result<Result<Subscribed>, BrokerError> {
    let invalid = |arguments::Invalid(problem)| refuse(INVALID_FIELD, problem);
    let subscription = |priority, timeout| Subscription {
        consumer: asked.id.consumer(),
        queue: queue.clone(),
        credit: 0,
        leases: Leases::Held {
            timeout,
            is_exclusive: false,
        },
        name: asked.name.clone(),
        priority,
    };
    if is_stream {
        let options =
            streams::consumer(&asked.arguments, &asked.name, handle.broker().wall_time()).map_err(invalid);
        let options = options.map(|options| asked.filters.with_start(options));
        let opened = crate::stream::open(handle, subscription(0, None), options).await?;
        return Ok(opened.map(|reader| Subscribed::Stream(Box::new(reader))));
    }
    let (priority, timeout) = match arguments::consumer(&asked.arguments) {
        Ok(arguments) => arguments,
        Err(problem) => return Ok(Err(invalid(problem))),
    };
    let timeout =
        timeout::lease(handle, queue, timeout, asked.consumer_timeout).filter(|_| !asked.is_settled);
    handle.subscribe(subscription(priority, timeout)).await?;
    Ok(Ok(Subscribed::Queue { lease: timeout }))
}

impl Asked {
    fn of(id: LinkId, attach: Attach, source: &Source, consumer_timeout: Millis) -> Result<Self> {
        let mut arguments = consumer_arguments(attach.properties.unwrap_or_default());
        if let Some((_, Some(reader))) = source.address.as_deref().map(address::split_reader) {
            arguments.insert(streams::READER.into(), string(&reader));
        }
        let filters = Filters::parse(source.filter.iter().flatten(), &mut arguments)?;
        Ok(Self {
            id,
            name: short(&attach.name).into(),
            is_settled: attach.snd_settle_mode == SenderSettleMode::Settled,
            message_bytes_max: attach.max_message_size.filter(|bytes| *bytes > 0),
            needs_stream: source.filter.as_ref().is_some_and(|filters| !filters.is_empty())
                || streams::consumer_argument(&arguments).is_some()
                || matches!(source.distribution_mode, Some(DistributionMode::Copy)),
            arguments,
            filters,
            consumer_timeout,
        })
    }
}

/// A link's properties whose names begin with `x-` mean what the arguments of a consumer do in 0-9-1.
fn consumer_arguments(properties: Fields) -> FieldTable {
    let renamed = properties.into_iter().map(|(name, value)| match name.as_str() {
        "rabbitmq:priority" => (Value::from("x-priority"), value),
        "rabbitmq:consumer-timeout" => (arguments::CONSUMER_TIMEOUT.into(), value),
        _ => (Value::Symbol(name), value),
    });
    to_table(Vec::from_iter(renamed).iter().map(|(name, value)| (name, value)))
}

fn parse(address: &str) -> Result<Address> {
    Address::parse(address).map_err(|problem| refuse(INVALID_FIELD, problem))
}

fn has(capabilities: Option<&Array<Symbol>>, name: &str) -> bool {
    capabilities
        .into_iter()
        .flatten()
        .any(|capability| capability.as_str() == name)
}

async fn declare_temporary(scope: &Scope) -> Result<QueueName> {
    let declare = queue::Declare {
        exclusive: true,
        ..queue::Declare::default()
    };
    let (declared, _) = scope.declare_queue(&declare).await?;
    Ok(scope.handle.queue_name(declared.queue.as_str())?)
}

async fn declare_for_replies(scope: &Scope, is_settled: bool) -> Result<QueueName> {
    if !is_settled {
        return Err(refuse(
            NOT_IMPLEMENTED,
            format_args!("a source with {VOLATILE_QUEUE} needs the sender settle mode settled"),
        ));
    }
    let queue = scope
        .handle
        .queue_name(random_name(&format!("{REPLY_TO}.")).as_str())?;
    declare_reply_queue(scope, &queue).await?;
    Ok(queue)
}

/// Declares the queue of an address of version 1. A queue that exists stays as it is.
async fn declare_missing(scope: &Scope, name: &str, durability: &TerminusDurability) -> Result<QueueName> {
    let queue = scope.handle.queue_name(name)?;
    let exists = |handle: &Handle| handle.queue_settings(&queue, |_| ()).is_some();
    if !exists(&scope.handle) {
        scope.handle.catch_up().await?;
    }
    if !exists(&scope.handle) {
        let durable = !matches!(durability, TerminusDurability::None);
        let declare = queue::Declare {
            queue: short(name),
            durable,
            ..queue::Declare::default()
        };
        scope.declare_queue(&declare).await?;
    }
    Ok(queue)
}
