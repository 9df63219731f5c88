//! Exchanges, queues and bindings.

use amq_protocol::protocol::{exchange, queue};
use amq_protocol::types::{FieldTable, ShortString};
use quorate_node::BrokerError;
pub(crate) use quorate_node::access::{DEFAULT_EXCHANGE, REPLY_TO};
use quorate_node::types::{
    Binding, Command, Destination, ExchangeKind, ExchangeName, Millis, PurgeStates, QueueName, Rejection,
    Reply, SettingsPatch,
};
use quorate_rabbitmq::arguments::{self, ExchangeFlags};
use quorate_rabbitmq::declared;
use quorate_rabbitmq::exchanges::{self, RESERVED_PREFIX};
use quorate_rabbitmq::table::short;

use crate::connection::{Connection, not_for_servers};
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

impl Connection {
    pub(crate) async fn on_exchange_method(&mut self, id: u16, method: exchange::AMQPMethod) -> Result<()> {
        use exchange::AMQPMethod as Exchange;
        match method {
            Exchange::Declare(declare) => {
                self.declare_exchange(&declare).await?;
                self.reply(id, declare.nowait, Exchange::DeclareOk(exchange::DeclareOk {}));
            }
            Exchange::Delete(delete) => {
                let name = self.named_exchange(&delete.exchange)?;
                if name.as_str().starts_with(RESERVED_PREFIX) {
                    return Err(reserved("exchange", &name));
                }
                let command = match delete.if_unused {
                    true => Command::DeleteExchangeIfNoSource { name },
                    if_unused => Command::DeleteExchange { name, if_unused },
                };
                match self.execute(command).await? {
                    Ok(_) | Err(BrokerError::Rejected(Rejection::ExchangeNotFound(_))) => {}
                    Err(error) => return Err(error.into()),
                }
                self.reply(id, delete.nowait, Exchange::DeleteOk(exchange::DeleteOk {}));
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
                self.reply(id, bind.nowait, Exchange::BindOk(exchange::BindOk {}));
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
                self.reply(id, unbind.nowait, Exchange::UnbindOk(exchange::UnbindOk {}));
            }
            _ => return Err(not_for_servers()),
        }
        Ok(())
    }

    async fn declare_exchange(&mut self, declare: &exchange::Declare) -> Result<()> {
        let name = self.named_exchange(&declare.exchange)?;
        // RabbitMQ refuses a passive declare of the default exchange like any other.
        if declare.passive && name.as_str() != DEFAULT_EXCHANGE {
            self.catch_up().await?;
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
            self.check(|handle| handle.exchange(&name).ok_or_else(|| reserved("exchange", &name)))
                .await?;
        }
        let flags = ExchangeFlags {
            durable: declare.durable,
            auto_delete: declare.auto_delete,
            internal: declare.internal,
        };
        let settings =
            arguments::exchange_settings(&self.handle.client().vhost, kind, flags, &declare.arguments)?;
        self.execute(Command::DeclareExchange { name, kind, settings })
            .await??;
        Ok(())
    }

    /// The empty name is the default exchange.
    fn named_exchange(&self, name: &ShortString) -> Result<ExchangeName> {
        Ok(exchanges::name(&self.handle.client().vhost, &stripped(name))?)
    }

    async fn bind(
        &mut self,
        command: fn(Binding) -> Command,
        source: &ShortString,
        destination: Destination,
        routing_key: &ShortString,
        table: &FieldTable,
    ) -> Result<()> {
        let source = self.named_exchange(source)?;
        if !table.inner().is_empty() {
            // What the arguments mean depends on the kind of the exchange.
            self.catch_up().await?;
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
                self.check(|handle| Ok(handle.authorize(&unbind)?)).await?;
            }
            (Err(invalid), _) => return Err(invalid.into()),
            (Ok(Some(_)), Command::Bind(binding)) => {
                let bind = declared::bind(binding, kind.unwrap_or(ExchangeKind::Direct), table);
                self.execute(bind).await??;
            }
            (Ok(_), command) => drop(self.execute(command).await??),
        }
        Ok(())
    }

    pub(crate) async fn on_queue_method(&mut self, id: u16, method: queue::AMQPMethod) -> Result<()> {
        use queue::AMQPMethod as Queue;
        match method {
            Queue::Declare(declare) => {
                let declared = self.declare_queue(&declare).await?;
                self.channel(id)?.last_queue = Some(declared.queue.clone());
                self.reply(id, declare.nowait, Queue::DeclareOk(declared));
            }
            Queue::Bind(bind) => {
                let (to, key) = self.binding_ends(id, &bind.queue, bind.routing_key)?;
                self.bind(Command::Bind, &bind.exchange, to, &key, &bind.arguments)
                    .await?;
                self.reply(id, bind.nowait, Queue::BindOk(queue::BindOk {}));
            }
            Queue::Unbind(unbind) => {
                let (to, key) = self.binding_ends(id, &unbind.queue, unbind.routing_key)?;
                self.bind(Command::Unbind, &unbind.exchange, to, &key, &unbind.arguments)
                    .await?;
                self.wire.send(id, Queue::UnbindOk(queue::UnbindOk {}));
            }
            Queue::Purge(purge) => {
                let name = self.named_queue(id, &purge.queue)?;
                let message_count = removed(
                    &self
                        .execute(Command::PurgeQueue {
                            name,
                            states: PurgeStates::WAITING,
                        })
                        .await??,
                );
                self.reply(id, purge.nowait, Queue::PurgeOk(queue::PurgeOk { message_count }));
            }
            Queue::Delete(queue::Delete {
                queue,
                if_unused,
                if_empty,
                nowait,
            }) => {
                let name = self.named_queue(id, &queue)?;
                let message_count = match self
                    .execute(Command::DeleteQueueIgnoringLeases {
                        name,
                        if_empty,
                        if_unused,
                    })
                    .await?
                {
                    Err(BrokerError::Rejected(Rejection::QueueNotFound(_))) => 0,
                    reply => removed(&reply?),
                };
                self.reply(id, nowait, Queue::DeleteOk(queue::DeleteOk { message_count }));
            }
            _ => return Err(not_for_servers()),
        }
        Ok(())
    }

    async fn declare_queue(&mut self, declare: &queue::Declare) -> Result<queue::DeclareOk> {
        let (queue, is_generated) = match stripped(&declare.queue).as_str() {
            REPLY_TO => {
                return Ok(queue::DeclareOk {
                    queue: declare.queue.clone(),
                    message_count: 0,
                    consumer_count: 1,
                });
            }
            "" if declare.passive => return Err(Code::NotFound.because("no queue ''")),
            "" => (random_name("amq.gen-"), true),
            name => (short(name), false),
        };
        let name = self.handle.queue_name(queue.as_str())?;
        if queue.as_str().starts_with(REPLY_TO) {
            // A server asks this way whether the client that it would answer is still there.
            self.catch_up().await?;
        } else if declare.passive {
            self.catch_up().await?;
            self.handle.check_may_inspect_queue(&name)?;
            if self
                .handle
                .queue_settings(&name, |settings| settings.idle_ttl != Millis(0))
                == Some(true)
            {
                // An update that changes nothing counts as a use.
                self.execute(Command::UpdateQueue {
                    name: name.clone(),
                    settings: SettingsPatch::default(),
                })
                .await??;
            }
        } else {
            if !is_generated && queue.as_str().starts_with(RESERVED_PREFIX) {
                self.check(|handle| {
                    handle
                        .queue_settings(&name, |_| ())
                        .ok_or_else(|| reserved("queue", &name))
                })
                .await?;
            }
            let mut settings = arguments::queue_settings(&self.handle.client().vhost, &declare.arguments)?;
            self.handle.queue_settings(&name, |existing| {
                arguments::keep_consumer_timeout(&mut settings, existing);
            });
            self.ensure_queue(&name, declare, settings).await?;
            let counts = self
                .wire
                .during(self.handle.queue_counts(&name))
                .await?
                .unwrap_or_default();
            return Ok(queue::DeclareOk {
                queue,
                message_count: count(counts.ready),
                consumer_count: count(counts.consumers),
            });
        }
        let counts = self.wire.during(self.handle.known_queue_counts(&name)).await??;
        Ok(queue::DeclareOk {
            queue,
            message_count: count(counts.ready),
            consumer_count: count(counts.consumers),
        })
    }

    /// Declares a queue with the flags of a method.
    pub(crate) async fn ensure_queue(
        &mut self,
        name: &QueueName,
        flags: &queue::Declare,
        settings: SettingsPatch,
    ) -> Result<()> {
        let settings = SettingsPatch {
            owner: Some(None),
            // As in RabbitMQ, an exclusive queue is never durable, so a redeclare may change that flag.
            transient: Some(!flags.durable || flags.exclusive),
            auto_delete: Some(flags.auto_delete),
            ..settings
        };
        let (handle, name) = (&mut self.handle, name.clone());
        match flags.exclusive {
            true => {
                self.wire
                    .during(handle.declare_exclusive_queue(name, settings))
                    .await??
            }
            false => self.wire.during(handle.declare_queue(name, settings)).await??,
        };
        Ok(())
    }

    /// With an empty queue name, an empty key stands for the last declared queue too.
    fn binding_ends(
        &mut self,
        id: u16,
        queue: &ShortString,
        key: ShortString,
    ) -> Result<(Destination, ShortString)> {
        let name = self.named_queue(id, queue)?;
        let key = if queue.as_str().is_empty() && key.as_str().is_empty() {
            short(name.as_str())
        } else {
            key
        };
        Ok((Destination::Queue(name), key))
    }

    /// The queue that a method names. It need not exist.
    pub(crate) fn named_queue(&mut self, id: u16, name: &ShortString) -> Result<QueueName> {
        let name = match (name.as_str(), &self.channel(id)?.last_queue) {
            ("", None) => return Err(Code::NotFound.because("no previously declared queue")),
            ("", Some(last)) => stripped(last),
            _ => stripped(name),
        };
        Ok(self.handle.queue_name(&name)?)
    }

    pub(crate) fn reply(&mut self, id: u16, nowait: bool, method: impl Method) {
        if !nowait {
            self.wire.send(id, method);
        }
    }
}

fn removed(reply: &Reply) -> u32 {
    match reply {
        Reply::Purged { count: messages } | Reply::Deleted { count: messages } => count(*messages),
        _ => 0,
    }
}
