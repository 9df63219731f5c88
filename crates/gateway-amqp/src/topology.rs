//! Exchanges, queues and bindings.

use std::sync::Arc;

use amq_protocol::protocol::{AMQPClass, exchange, queue};
use amq_protocol::types::{FieldTable, ShortString};
use quorate_node::BrokerError;
pub(crate) use quorate_node::access::{DEFAULT_EXCHANGE, REPLY_TO};
use quorate_node::connection::Connection as Handle;
use quorate_node::types::{
    Binding, Command, Destination, ExchangeKind, ExchangeName, Millis, PurgeStates, QueueCounts, QueueName,
    QueueType, Rejection, Reply, Settings, SettingsPatch,
};
use quorate_rabbitmq::arguments::{self, ExchangeFlags, QueueFlags};
use quorate_rabbitmq::exchanges::{self, RESERVED_PREFIX};
use quorate_rabbitmq::table::short;
use quorate_rabbitmq::{declared, streams};

use crate::connection::{Connection, check, not_for_servers};
use crate::error::{Code, Fault, Result};
use crate::wire::Method;

pub(crate) fn random_name(prefix: &str) -> ShortString {
    short(&format!("{prefix}{:032x}", rand::random::<u128>()))
}

/// A count as AMQP carries it.
pub(crate) fn count(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// RabbitMQ takes line breaks out of names, which scripts read from files.
fn stripped(name: &ShortString) -> String {
    name.as_str().replace(['\r', '\n'], "")
}

fn reserved(what: &str, name: &dyn std::fmt::Display) -> Fault {
    Code::AccessRefused.because(format_args!(
        "{what} name '{name}' contains reserved prefix '{RESERVED_PREFIX}*'"
    ))
}

/// What a method of these classes needs of its connection and its channel.
pub(crate) struct Scope {
    pub(crate) handle: Arc<Handle>,
    last_queue: Option<ShortString>,
}

impl Connection {
    /// Runs a method of the class `exchange` or `queue`.
    pub(crate) fn on_topology_method<F>(
        &mut self,
        id: u16,
        nowait: bool,
        method: impl FnOnce(Scope) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<AMQPClass>> + Send + 'static,
    {
        let scope = self.scope(id)?;
        self.wait_for(
            id,
            |_| method(scope),
            move |connection, answer| {
                let answer = answer?;
                if let AMQPClass::Queue(queue::AMQPMethod::DeclareOk(declared)) = &answer {
                    connection.channel(id)?.last_queue = Some(declared.queue.clone());
                }
                connection.reply(id, nowait, answer);
                Ok(())
            },
        );
        Ok(())
    }

    pub(crate) fn scope(&mut self, id: u16) -> Result<Scope> {
        Ok(Scope {
            last_queue: self.channel(id)?.last_queue.clone(),
            handle: Arc::clone(&self.handle),
        })
    }

    pub(crate) fn reply(&mut self, id: u16, nowait: bool, method: impl Method) {
        if !nowait {
            self.wire.send(id, method);
        }
    }
}

impl Scope {
    /// For a caller without a channel, to which an empty queue name stands for no queue.
    pub(crate) fn new(handle: Arc<Handle>) -> Self {
        Self {
            handle,
            last_queue: None,
        }
    }

    pub(crate) async fn on_exchange_method(self, method: exchange::AMQPMethod) -> Result<AMQPClass> {
        use exchange::AMQPMethod as Exchange;
        Ok(AMQPClass::Exchange(match method {
            Exchange::Declare(declare) => {
                self.declare_exchange(&declare).await?;
                Exchange::DeclareOk(exchange::DeclareOk {})
            }
            Exchange::Delete(delete) => {
                self.delete_exchange(&delete.exchange, delete.if_unused).await?;
                Exchange::DeleteOk(exchange::DeleteOk {})
            }
            Exchange::Bind(bind) => {
                let to = Destination::Exchange(self.named_exchange(&bind.destination)?);
                self.bind(
                    Command::Bind,
                    &bind.source,
                    to,
                    &bind.routing_key,
                    &bind.arguments,
                )
                .await?;
                Exchange::BindOk(exchange::BindOk {})
            }
            Exchange::Unbind(unbind) => {
                let to = Destination::Exchange(self.named_exchange(&unbind.destination)?);
                self.bind(
                    Command::Unbind,
                    &unbind.source,
                    to,
                    &unbind.routing_key,
                    &unbind.arguments,
                )
                .await?;
                Exchange::UnbindOk(exchange::UnbindOk {})
            }
            _ => return Err(not_for_servers()),
        }))
    }

    pub(crate) async fn delete_exchange(&self, name: &ShortString, if_unused: bool) -> Result<()> {
        let name = self.named_exchange(name)?;
        if name.as_str().starts_with(RESERVED_PREFIX) {
            return Err(reserved("exchange", &name));
        }
        let command = match if_unused {
            true => Command::DeleteExchangeIfNoSource { name },
            if_unused => Command::DeleteExchange { name, if_unused },
        };
        match self.handle.execute(command).await {
            Ok(_) | Err(BrokerError::Rejected(Rejection::ExchangeNotFound(_))) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    pub(crate) async fn declare_exchange(&self, declare: &exchange::Declare) -> Result<()> {
        let name = self.named_exchange(&declare.exchange)?;
        // RabbitMQ refuses a passive declare of the default exchange like any other.
        if declare.passive && name.as_str() != DEFAULT_EXCHANGE {
            self.handle.catch_up().await?;
            self.handle.check_may_inspect_exchange(&name)?;
            self.handle
                .exchange(&name)
                .ok_or(BrokerError::from(Rejection::ExchangeNotFound(name)))?;
            return Ok(());
        }
        let kind = if declare.passive {
            ExchangeKind::Direct
        } else {
            arguments::exchange_kind(declare.kind.as_str(), &declare.arguments)?
        };
        if name.as_str().starts_with(RESERVED_PREFIX) {
            check(&self.handle, |handle| {
                handle.exchange(&name).ok_or_else(|| reserved("exchange", &name))
            })
            .await?;
        }
        let flags = ExchangeFlags {
            durable: declare.durable,
            auto_delete: declare.auto_delete,
            internal: declare.internal,
        };
        let settings =
            arguments::exchange_settings(&self.handle.client().vhost, kind, flags, &declare.arguments)?;
        self.handle
            .execute(Command::DeclareExchange { name, kind, settings })
            .await?;
        Ok(())
    }

    /// The empty name is the default exchange.
    pub(crate) fn named_exchange(&self, name: &ShortString) -> Result<ExchangeName> {
        Ok(exchanges::name(&self.handle.client().vhost, &stripped(name))?)
    }

    pub(crate) async fn bind(
        &self,
        command: fn(Binding) -> Command,
        source: &ShortString,
        destination: Destination,
        routing_key: &ShortString,
        table: &FieldTable,
    ) -> Result<()> {
        let source = self.named_exchange(source)?;
        if !table.inner().is_empty() {
            // What the arguments mean depends on the kind of the exchange.
            self.handle.catch_up().await?;
        }
        let kind = self.handle.exchange(&source).map(|(kind, _)| kind);
        let headers = arguments::header_match(table, kind);
        let command = command(Binding {
            source,
            destination,
            routing_key: routing_key.to_string(),
            headers: headers.as_ref().ok().cloned().flatten(),
        });
        match (headers, command) {
            // No binding has invalid arguments, and removing a missing one succeeds.
            (Err(_), unbind @ Command::Unbind(_)) => {
                check(&self.handle, |handle| Ok(handle.authorize(&unbind)?)).await?;
            }
            (Err(invalid), _) => return Err(invalid.into()),
            (Ok(Some(_)), Command::Bind(binding)) => {
                let kind = kind.unwrap_or(ExchangeKind::Direct);
                let bind = declared::bind(binding, kind, table);
                self.handle.execute(bind).await?;
            }
            (Ok(_), command) => drop(self.handle.execute(command).await?),
        }
        Ok(())
    }

    pub(crate) async fn on_queue_method(self, method: queue::AMQPMethod) -> Result<AMQPClass> {
        use queue::AMQPMethod as Queue;
        Ok(AMQPClass::Queue(match method {
            Queue::Declare(declare) => {
                let (declared, _) = self.declare_queue(&declare).await?;
                Queue::DeclareOk(declared)
            }
            Queue::Bind(bind) => {
                let (to, key) = self.binding_ends(&bind.queue, bind.routing_key)?;
                self.bind(Command::Bind, &bind.exchange, to, &key, &bind.arguments)
                    .await?;
                Queue::BindOk(queue::BindOk {})
            }
            Queue::Unbind(unbind) => {
                let (to, key) = self.binding_ends(&unbind.queue, unbind.routing_key)?;
                self.bind(Command::Unbind, &unbind.exchange, to, &key, &unbind.arguments)
                    .await?;
                Queue::UnbindOk(queue::UnbindOk {})
            }
            Queue::Purge(purge) => {
                let message_count = self.purge_queue(&purge.queue).await?;
                Queue::PurgeOk(queue::PurgeOk { message_count })
            }
            Queue::Delete(queue::Delete {
                queue,
                if_unused,
                if_empty,
                ..
            }) => {
                let name = self.named_queue(&queue)?;
                let message_count = self.delete_queue(name, if_empty, if_unused).await?;
                Queue::DeleteOk(queue::DeleteOk { message_count })
            }
            _ => return Err(not_for_servers()),
        }))
    }

    pub(crate) async fn purge_queue(&self, name: &ShortString) -> Result<u32> {
        let purge = Command::PurgeQueue {
            name: self.named_queue(name)?,
            states: PurgeStates::WAITING,
        };
        Ok(removed(
            &self.handle.execute(purge).await.map_err(Fault::of_take)?,
        ))
    }

    /// As in RabbitMQ, a stream reports no messages. Unlike there, the conditions hold for it.
    pub(crate) async fn delete_queue(&self, name: QueueName, if_empty: bool, if_unused: bool) -> Result<u32> {
        let is_stream = self.is_stream(&name);
        let delete = Command::DeleteQueueIgnoringLeases {
            name,
            if_empty,
            if_unused,
        };
        match self.handle.execute(delete).await {
            Err(BrokerError::Rejected(Rejection::QueueNotFound(_))) => Ok(0),
            Ok(_) if is_stream => Ok(0),
            reply => Ok(removed(&reply?)),
        }
    }

    fn is_stream(&self, name: &QueueName) -> bool {
        self.handle.queue_settings(name, Settings::is_stream) == Some(true)
    }

    /// Also returns whether it has created the queue.
    pub(crate) async fn declare_queue(&self, declare: &queue::Declare) -> Result<(queue::DeclareOk, bool)> {
        let (queue, is_generated) = match stripped(&declare.queue).as_str() {
            REPLY_TO => {
                let declared = queue::DeclareOk {
                    queue: declare.queue.clone(),
                    message_count: 0,
                    consumer_count: 1,
                };
                return Ok((declared, false));
            }
            "" if declare.passive => return Err(Code::NotFound.because("no queue ''")),
            "" => (random_name(&arguments::name_prefix(&declare.arguments)?), true),
            name => (short(name), false),
        };
        let name = self.handle.queue_name(queue.as_str())?;
        let declare_ok = |counts: QueueCounts| queue::DeclareOk {
            queue: queue.clone(),
            message_count: count(counts.ready),
            // RabbitMQ does not count the consumers of a stream here.
            consumer_count: if self.is_stream(&name) {
                0
            } else {
                count(counts.consumers)
            },
        };
        if queue.as_str().starts_with(REPLY_TO) {
            // A server asks this way whether the client that it would answer is still there.
            self.handle.catch_up().await?;
        } else if declare.passive {
            self.handle.catch_up().await?;
            self.handle.check_may_inspect_queue(&name)?;
            if self
                .handle
                .queue_settings(&name, |settings| settings.idle_ttl != Millis(0))
                == Some(true)
            {
                // An update that changes nothing counts as a use.
                self.handle
                    .execute(Command::UpdateQueue {
                        name: name.clone(),
                        settings: Box::default(),
                    })
                    .await?;
            }
        } else {
            if !is_generated && queue.as_str().starts_with(RESERVED_PREFIX) {
                check(&self.handle, |handle| {
                    handle
                        .queue_settings(&name, |_| ())
                        .ok_or_else(|| reserved("queue", &name))
                })
                .await?;
            }
            let settings = self.declared_settings(&name, declare, is_generated).await?;
            if settings.is_err() {
                // As in RabbitMQ, a missing permission comes before a wrong argument.
                let plain = Command::DeclareQueue {
                    name: name.clone(),
                    settings: Default::default(),
                };
                check(&self.handle, |handle| Ok(handle.authorize(&plain)?)).await?;
            }
            let is_new = self.ensure_queue(&name, declare, settings?).await?;
            // Discarded: the queue has no counts only if it was deleted meanwhile.
            let counts = self.handle.queue_counts(&name).await.unwrap_or_default();
            return Ok((declare_ok(counts), is_new));
        }
        Ok((declare_ok(self.handle.known_queue_counts(&name).await?), false))
    }

    /// The inner error is a refusal of the flags or the arguments.
    async fn declared_settings(
        &self,
        name: &QueueName,
        declare: &queue::Declare,
        is_server_named: bool,
    ) -> Result<arguments::Result<SettingsPatch>> {
        let (handle, table) = (&self.handle, &declare.arguments);
        let flags = QueueFlags {
            durable: declare.durable,
            exclusive: declare.exclusive,
            auto_delete: declare.auto_delete,
            is_server_named,
        };
        // The meaning of the arguments then depends on the state. Without them, the state machine applies the default type itself.
        if streams::has_queue_arguments(table)
            || arguments::asked_type(table, flags, handle.default_queue_type()) == Some(QueueType::Stream)
        {
            handle.catch_up().await?;
        }
        let (vhost, existing) = (
            &handle.client().vhost,
            handle.queue_settings(name, Settings::clone),
        );
        Ok(arguments::declare(
            vhost,
            table,
            flags,
            handle.default_queue_type(),
            existing.as_ref(),
        ))
    }

    /// Declares a queue with the flags of a method. Returns whether it is new.
    pub(crate) async fn ensure_queue(
        &self,
        name: &QueueName,
        flags: &queue::Declare,
        settings: SettingsPatch,
    ) -> Result<bool> {
        let settings = SettingsPatch {
            owner: Some(None),
            // As in RabbitMQ, an exclusive queue is never durable, so a redeclare may change that flag.
            transient: Some(!flags.durable || flags.exclusive),
            auto_delete: Some(flags.auto_delete),
            ..settings
        };
        let declared = match flags.exclusive {
            true => {
                self.handle
                    .declare_exclusive_queue(name.clone(), settings)
                    .await?
            }
            false => self.handle.declare_queue(name.clone(), settings).await?,
        };
        Ok(declared == Reply::Declared { created: true })
    }

    /// With an empty queue name, an empty key stands for the last declared queue too.
    fn binding_ends(&self, queue: &ShortString, key: ShortString) -> Result<(Destination, ShortString)> {
        let name = self.named_queue(queue)?;
        let key = if queue.as_str().is_empty() && key.as_str().is_empty() {
            short(name.as_str())
        } else {
            key
        };
        Ok((Destination::Queue(name), key))
    }

    /// The queue that a method names. It need not exist.
    pub(crate) fn named_queue(&self, name: &ShortString) -> Result<QueueName> {
        let name = match (name.as_str(), &self.last_queue) {
            ("", None) => return Err(Code::NotFound.because("no previously declared queue")),
            ("", Some(last)) => stripped(last),
            _ => stripped(name),
        };
        Ok(self.handle.queue_name(&name)?)
    }
}

fn removed(reply: &Reply) -> u32 {
    match reply {
        Reply::Purged { count: messages } | Reply::Deleted { count: messages } => count(*messages),
        _ => 0,
    }
}
