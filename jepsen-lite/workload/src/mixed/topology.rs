//! Declares the plan, and adds and removes definitions during the run. Each change is recorded for the model of routing.

use std::collections::VecDeque;
use std::time::Duration;

use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use amq_protocol::protocol::{AMQPClass, exchange, queue};
use amq_protocol::types::FieldTable;
use anyhow::{Context as _, Result, anyhow};
use jepsen_lite_core::definition::{Definition, Exchange, ExchangeKind, Permit};
use jepsen_lite_core::history::{Act, Outcome};
use quorate_client::{Client, Policy};
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use super::feature::{NONE, setting_values, table};
use super::link::{Channel, Failure, KEY_HEADER, Link, Source};
use super::plan::{DIRECT, FANOUT, LOOSE, MAILS, Queue, Route, TASKS};
use super::{Feature, Mixed, note, operation};
use crate::participant::Participant;
use crate::placed;

/// A binder declares this many exchanges before it binds one, so that a node that lags knows the exchange and not its binding.
const EXCHANGES_AHEAD: usize = 6;

const PLAIN_QUEUE: Definition = Definition::Queue { dead_letters: None };
const PLAIN_FANOUT: Exchange = Exchange {
    kind: ExchangeKind::Fanout,
    alternate: None,
    is_delaying: false,
};

/// A channel on which a participant changes definitions.
struct Admin<'a> {
    me: &'a Participant,
    channel: Channel,
}

impl Mixed {
    pub(super) async fn declare_plan(&self, caretaker: &Participant) -> Result<()> {
        let (plan, operator) = (&self.plan, caretaker.operator());
        let client = operator.client();
        for (name, partitions) in &plan.placements {
            placed::create(client, name, *partitions).await?;
        }
        if !plan.placements.is_empty() {
            client
                .cluster()
                .set_default_placement("/", plan.default_placement)
                .await?;
        }
        if self.has(Feature::ConsumerTimeouts) {
            note(caretaker, LOOSE, Act::Permit(Permit::TimeOut));
            let policy = Policy::new("timeout", format!("^{LOOSE}$"), r#"{"consumer-timeout":700}"#);
            client.set_policy(policy).await?;
        }
        let link = Link::open(caretaker, 0).await.context("connect over AMQP")?;
        let mut admin = Admin::open(caretaker, &link).await.map_err(explain)?;
        for (name, exchange) in &plan.exchanges {
            admin
                .declare_exchange(name, exchange, json!({ "x-placement": plan.home }))
                .await
                .map_err(explain)?;
        }
        for queue in plan.queues.iter().rev() {
            let declared = admin.declare_planned(client, queue).await;
            declared.with_context(|| format!("declare {}", queue.name))?;
        }
        for (source, key, destination) in &plan.bindings {
            let kind_of = |wanted| {
                plan.exchanges
                    .iter()
                    .find(|(name, _)| name == wanted)
                    .map(|(_, exchange)| exchange.kind)
            };
            let arguments = match kind_of(source) {
                // The broker keeps `x-team`, although it is not compared.
                Some(ExchangeKind::Headers) => {
                    json!({ KEY_HEADER: key, "x-match": "any", "x-team": "orders" })
                }
                _ => json!({}),
            };
            let bound = admin.bind(
                source,
                key,
                destination,
                kind_of(destination).is_some(),
                &arguments,
            );
            bound.await.map_err(explain)?;
        }
        link.close().await;
        Ok(())
    }

    pub(super) async fn keep_binding(self, me: Participant) {
        let (mut rng, mut exchanges) = (me.rng(), VecDeque::new());
        // One binder may be held up by a node that lags. The others then go on.
        for node in (me.post().place as usize..).take_while(|_| me.is_running()) {
            let Some(link) = Link::open(&me, node).await else {
                continue;
            };
            while me.is_running() && link.is_open() && !self.uses(Feature::Reconnects, 0.1, &mut rng) {
                // The checks judge what has become of a change that failed.
                drop(
                    self.change_definitions(&me, &link, &mut exchanges, &mut rng)
                        .await,
                );
                me.rest(Duration::from_millis(rng.random_range(50..1_200))).await;
            }
            link.close().await;
        }
    }

    /// One round of a binder. `exchanges` are declared, and have no binding yet.
    async fn change_definitions(
        &self,
        me: &Participant,
        link: &Link,
        exchanges: &mut VecDeque<String>,
        rng: &mut StdRng,
    ) -> Result<(), Failure> {
        let mut admin = Admin::open(me, link).await?;
        if !self.has(Feature::NewBindings) || self.uses(Feature::TemporaryQueues, 0.3, rng) {
            admin.use_temporary_queue(link, rng).await?;
        } else if rng.random_bool(0.1) {
            note(me, MAILS, Act::Permit(Permit::Delete));
            admin.purge(MAILS).await?;
        } else {
            let count = if exchanges.is_empty() { EXCHANGES_AHEAD } else { 0 };
            for _ in 0..count {
                let name = format!("exchange-{}", me.recorder().number());
                admin.declare_exchange(&name, &PLAIN_FANOUT, json!({})).await?;
                exchanges.push_back(name);
            }
            let own_exchange = exchanges.pop_front_if(|_| rng.random_bool(0.6));
            self.bind_new_queue(&mut admin, own_exchange, rng).await?;
        }
        admin.channel.close().await
    }

    /// The bind moves an exchange of its own to the queue's placement, or else the queue to the placement of a planned exchange.
    async fn bind_new_queue(
        &self,
        admin: &mut Admin<'_>,
        own_exchange: Option<String>,
        rng: &mut StdRng,
    ) -> Result<(), Failure> {
        let queue = format!("queue-{}", admin.me.recorder().number());
        let arguments = match own_exchange {
            Some(_) => json!({ "x-placement": self.plan.any_placement(rng) }),
            None => json!({}),
        };
        admin
            .declare_queue(durable(&queue, table(&arguments.to_string())), PLAIN_QUEUE)
            .await?;
        let stays = rng.random_bool(0.7);
        if stays {
            self.shared().new_queues.push(queue.clone());
        } else {
            // If a call fails before its delete, nobody drains it.
            note(admin.me, &queue, Act::Undefine(PLAIN_QUEUE));
        }
        let source = own_exchange.as_deref().unwrap_or(DIRECT);
        admin.bind(source, &queue, &queue, false, &json!({})).await?;
        self.shared().new_routes.push(Route::new(source, &[&queue]));
        if stays && rng.random_bool(0.8) {
            return Ok(());
        }
        admin
            .me
            .rest(Duration::from_millis(rng.random_range(0..400)))
            .await;
        match stays {
            true => admin.unbind(source, &queue).await?,
            false => admin.delete_queue(&queue).await?,
        }
        if let Some(exchange) = own_exchange {
            self.shared()
                .new_routes
                .retain(|route| route.exchange != exchange);
            admin.delete_exchange(&exchange, rng.random()).await?;
        }
        Ok(())
    }
}

impl<'a> Admin<'a> {
    async fn open(me: &'a Participant, link: &Link) -> Result<Self, Failure> {
        let channel = link.channel().await?;
        Ok(Self { me, channel })
    }

    /// Sends a method, and records it. A refusal counts as unknown, because a part of it may have been applied.
    async fn change(&mut self, name: &str, act: Act, method: AMQPClass) -> Result<(), Failure> {
        let asked = operation(self.me, name, act);
        self.channel.call(method).await?;
        asked.end(&Outcome::Done(()));
        Ok(())
    }

    async fn declare_planned(&mut self, client: &Client, queue: &Queue) -> Result<()> {
        // The queue without workers has a TTL of its own.
        let own = (!queue.is_consumed()).then_some(Permit::Expire);
        for permit in queue.rows.iter().filter_map(|row| row.permit).chain(own) {
            note(self.me, queue.name, Act::Permit(permit));
        }
        let dead_letters = match &queue.definition {
            Definition::Queue { dead_letters } => dead_letters.as_ref(),
            _ => None,
        };
        if queue.name == TASKS {
            let asked = operation(self.me, queue.name, Act::Define(queue.definition.clone()));
            // The default backoff would outlast a run.
            let of_rows = queue.rows.iter().map(|row| row.settings);
            let settings = setting_values([r#"{"backoff_initial_ms":0}"#].into_iter().chain(of_rows));
            let target = dead_letters
                .and_then(|route| route.key.clone())
                .unwrap_or_default();
            let declare = client.declare_queue(queue.name).settings(settings);
            declare
                .placement(queue.placement)
                .dead_letter_queue(target)
                .send()
                .await?;
            asked.end(&Outcome::Done(()));
            return Ok(());
        }
        let mut arguments = json!({ "x-placement": queue.placement });
        if let Some(route) = dead_letters {
            arguments["x-dead-letter-exchange"] = json!(route.exchange);
            if let Some(key) = &route.key {
                arguments["x-dead-letter-routing-key"] = json!(key);
            }
        }
        let mut arguments = table(&arguments.to_string());
        for more in queue
            .rows
            .iter()
            .map(|row| row.arguments)
            .chain([queue.own_arguments()])
        {
            for (name, value) in table(more).inner() {
                arguments.insert(name.clone(), value.clone());
            }
        }
        self.declare_queue(durable(queue.name, arguments), queue.definition.clone())
            .await
            .map_err(explain)?;
        for row in queue.rows.iter().filter(|row| row.arguments == NONE) {
            client
                .update_queue(queue.name)
                .settings(setting_values([row.settings]))
                .send()
                .await?;
        }
        Ok(())
    }

    async fn declare_queue(
        &mut self,
        declare: queue::Declare,
        definition: Definition,
    ) -> Result<(), Failure> {
        let name = declare.queue.to_string();
        self.change(
            &name,
            Act::Define(definition),
            AMQPClass::Queue(queue::AMQPMethod::Declare(declare)),
        )
        .await
    }

    async fn declare_exchange(
        &mut self,
        name: &str,
        exchange: &Exchange,
        mut arguments: Value,
    ) -> Result<(), Failure> {
        let mut kind = match exchange.kind {
            ExchangeKind::Direct => "direct",
            ExchangeKind::Fanout => "fanout",
            ExchangeKind::Topic => "topic",
            ExchangeKind::Headers => "headers",
            ExchangeKind::ConsistentHash => "x-consistent-hash",
            ExchangeKind::LocalRandom => "x-local-random",
        };
        if exchange.is_delaying {
            arguments["x-delayed-type"] = json!(std::mem::replace(&mut kind, "x-delayed-message"));
        }
        if let Some(alternate) = &exchange.alternate {
            arguments["alternate-exchange"] = json!(alternate);
        }
        let declare = exchange::AMQPMethod::Declare(exchange::Declare {
            exchange: name.into(),
            kind: kind.into(),
            durable: true,
            arguments: table(&arguments.to_string()),
            ..exchange::Declare::default()
        });
        self.change(
            name,
            Act::Define(Definition::Exchange(exchange.clone())),
            AMQPClass::Exchange(declare),
        )
        .await
    }

    async fn bind(
        &mut self,
        source: &str,
        key: &str,
        destination: &str,
        is_exchange: bool,
        arguments: &Value,
    ) -> Result<(), Failure> {
        let (routing_key, arguments, nowait) = (key.into(), table(&arguments.to_string()), false);
        let method = match is_exchange {
            true => AMQPClass::Exchange(exchange::AMQPMethod::Bind(exchange::Bind {
                destination: destination.into(),
                source: source.into(),
                routing_key,
                nowait,
                arguments,
            })),
            false => AMQPClass::Queue(queue::AMQPMethod::Bind(queue::Bind {
                queue: destination.into(),
                exchange: source.into(),
                routing_key,
                nowait,
                arguments,
            })),
        };
        self.change(destination, Act::Define(binding(source, key)), method)
            .await
    }

    /// Removes the binding of a queue by its own name.
    async fn unbind(&mut self, source: &str, queue: &str) -> Result<(), Failure> {
        let unbind = queue::AMQPMethod::Unbind(queue::Unbind {
            queue: queue.into(),
            exchange: source.into(),
            routing_key: queue.into(),
            arguments: FieldTable::default(),
        });
        self.change(
            queue,
            Act::Undefine(binding(source, queue)),
            AMQPClass::Queue(unbind),
        )
        .await
    }

    async fn delete_queue(&mut self, queue: &str) -> Result<(), Failure> {
        let delete = queue::Delete {
            queue: queue.into(),
            ..queue::Delete::default()
        };
        self.channel
            .call(AMQPClass::Queue(queue::AMQPMethod::Delete(delete)))
            .await
    }

    async fn delete_exchange(&mut self, name: &str, if_unused: bool) -> Result<(), Failure> {
        let delete = exchange::AMQPMethod::Delete(exchange::Delete {
            exchange: name.into(),
            if_unused,
            nowait: false,
        });
        self.change(
            name,
            Act::Undefine(Definition::Exchange(PLAIN_FANOUT)),
            AMQPClass::Exchange(delete),
        )
        .await
    }

    /// Counts the messages first, as tools do.
    async fn purge(&mut self, name: &str) -> Result<(), Failure> {
        let count = queue::Declare {
            passive: true,
            ..durable(name, FieldTable::default())
        };
        self.channel
            .call(AMQPClass::Queue(queue::AMQPMethod::Declare(count)))
            .await?;
        let purge = queue::Purge {
            queue: name.into(),
            nowait: false,
        };
        self.channel
            .call(AMQPClass::Queue(queue::AMQPMethod::Purge(purge)))
            .await
    }

    /// Subscribes to the planned fanout exchange for a moment, through a queue that the broker deletes.
    async fn use_temporary_queue(&mut self, link: &Link, rng: &mut StdRng) -> Result<(), Failure> {
        let queue = format!("temporary-{}", self.me.recorder().number());
        let mut declare = durable(&queue, FieldTable::default());
        match rng.random_range(0..3) {
            0 => (declare.exclusive, declare.durable) = (true, false),
            1 => declare.auto_delete = true,
            _ => declare.arguments = table(r#"{"x-expires":1000}"#),
        }
        note(self.me, &queue, Act::Undefine(PLAIN_QUEUE));
        self.declare_queue(declare, PLAIN_QUEUE).await?;
        self.bind(FANOUT, "", &queue, false, &json!({})).await?;
        note(self.me, &queue, Act::ConsumeWithoutAcks(link.number));
        self.channel.set_source(Source {
            queue: queue.clone(),
            is_acked_automatically: true,
            has_timeout: false,
        });
        let consume = basic::Consume {
            queue: queue.into(),
            no_ack: true,
            ..basic::Consume::default()
        };
        self.channel
            .call(AMQPClass::Basic(Basic::Consume(consume)))
            .await?;
        self.me
            .rest(Duration::from_millis(rng.random_range(0..400)))
            .await;
        Ok(())
    }
}

fn durable(name: &str, arguments: FieldTable) -> queue::Declare {
    queue::Declare {
        queue: name.into(),
        durable: true,
        arguments,
        ..queue::Declare::default()
    }
}

fn binding(source: &str, key: &str) -> Definition {
    Definition::Binding {
        source: source.to_owned(),
        key: key.to_owned(),
    }
}

fn explain(failure: Failure) -> anyhow::Error {
    anyhow!("{failure:?}")
}
