//! The rules that hold on every port, each run over every protocol.
//!
//! A rule is a function over a [`drivers::Driver`], and `check!` runs it for all protocols at once. A new gateway adds a driver to
//! `drivers` and to `check!`, and a row to [`EXEMPT`] for each rule that cannot apply to it. A failure lists every
//! failing pair of rule and protocol. The few fixed pauses only make a violation more likely to show.

/// Runs a rule over every protocol.
macro_rules! check {
    ($rule:ident $arguments:tt) => {
        check!($rule $arguments: GrpcCalls, GrpcStream, Amqp, Amqp1, HttpCalls, Events, WebSocket, Line, Redis, ZeroMq)
    };
    ($rule:ident $arguments:tt: $($driver:ident),*) => {
        super::run(stringify!($rule), vec![$(
            (stringify!($driver), Box::pin(check!(@call $rule, $driver, $arguments)))
        ),*])
    };
    (@call $rule:ident, $driver:ident, ($($argument:expr),*)) => {
        $rule::<super::drivers::$driver>($($argument),*)
    };
}

mod access;
mod decoding;
mod drivers;
mod liveness;
mod memory;
mod moves;
#[cfg(debug_assertions)]
mod panics;
mod tokens;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::{LocalBoxFuture, join_all};
use quorate_client::{Binding, Client, Destination, Message, Permissions, Role, Target};
use quorate_test_cluster::{Builder, Cluster};
use tokio::time::timeout;

use self::drivers::Caller;
use super::{Nodes, PORTS};
use crate::amqp::PATIENCE;
use crate::placements::same_behaviour::partitions;

/// Rules, the protocols to which they do not apply, and why.
#[rustfmt::skip]
const EXEMPT: &[(&[&str], &[&str], &str)] = &[
    (&["private_queues_take_only_publishes", "silent_worker_loses_its_messages", "blocked_worker_that_exits_is_noticed", "a_move_delivers_nothing_again",
        "panic_releases_the_leases"],
        &["Redis", "ZeroMq"], "pub/sub has no queues and holds no messages"),
    (&["private_queues_cannot_be_managed", "default_exchange_is_fixed", "purge_leaves_the_history", "listings_omit_hidden_destinations"],
        &["GrpcStream", "Events", "WebSocket", "Line", "Redis", "ZeroMq"], "it only carries messages"),
    (&["token_has_its_scopes_until_it_expires", "token_follows_its_issuer"],
        &["ZeroMq"], "its password has at most 255 bytes"),
    (&["listings_omit_hidden_destinations"],
        &["Amqp", "Amqp1"], "AMQP has no listings"),
    (&["silent_worker_loses_its_messages", "blocked_worker_that_exits_is_noticed", "panic_releases_the_leases"],
        &["GrpcCalls", "HttpCalls"], "the lease of a call outlives its connection"),
    (&["silent_worker_loses_its_messages"],
        &["Events", "Line"], "it has no pings, and relies on TCP keepalive"),
    (&["blocked_worker_that_exits_is_noticed"],
        &["Events"], "a stream cannot publish, so it is never blocked"),
];

/// The number of drivers in `check!`.
const PROTOCOLS: usize = 10;
const PASSWORD: &str = "s3cret";

/// A cluster with authentication, and a client of its administrator.
struct Secured {
    nodes: Nodes,
    root: Client,
}

impl Secured {
    async fn start(count: usize) -> Result<Self> {
        Self::of(Cluster::builder(count), count).await
    }

    async fn of(builder: Builder, count: usize) -> Result<Self> {
        let mut nodes = Nodes::of(builder, count).await?;
        let cluster = &mut nodes.amqp.nodes;
        // The creation of a token cannot be retried.
        let patient = Client::builder()
            .timeout(PATIENCE)
            .attempt_timeout(PATIENCE)
            .keepalive(PATIENCE, PATIENCE);
        cluster.set_client(patient.clone());
        let anonymous = cluster.client().await?;
        anonymous.add_user("root", Some(PASSWORD), Role::Admin).await?;
        let token = anonymous.create_token("root", "token", None).await?;
        cluster.set_client(patient.api_token(&token));
        let root = cluster.client().await?;
        root.set_auth_enabled(true).await?;
        Ok(Self { nodes, root })
    }

    /// A new user with all permissions, a token and a queue. It calls node 0.
    async fn user(&self) -> Result<Caller> {
        self.user_named("user").await
    }

    async fn user_named(&self, prefix: &str) -> Result<Caller> {
        static USERS: AtomicUsize = AtomicUsize::new(0);
        let user = format!("{prefix}-{:04}", USERS.fetch_add(1, Ordering::Relaxed));
        self.root.add_user(&user, None, Role::User).await?;
        self.permit(&user, ".*").await?;
        let caller = Caller {
            ports: self.ports(0),
            secret: Some(self.root.create_token(&user, "token", None).await?),
            queue: user.clone(),
            user,
            heartbeat_seconds: 0,
        };
        self.declare(&caller).await?;
        Ok(caller)
    }

    fn ports(&self, node: usize) -> drivers::Ports {
        let names = PORTS.into_iter().chain(["client", "amqp", "http"]);
        names.map(|name| (name, self.nodes.port(node, name))).collect()
    }

    async fn permit(&self, user: &str, pattern: &str) -> Result<()> {
        let [configure, write, read] = [pattern; 3].map(str::to_owned);
        let permissions = Permissions {
            configure,
            write,
            read,
        };
        self.root.set_permissions(user, "/", Some(permissions)).await?;
        Ok(())
    }

    /// The queue is bound to the caller's channel, so that the rules treat queues and pub/sub alike.
    async fn declare(&self, caller: &Caller) -> Result<()> {
        let queue = self.root.declare_queue(&caller.queue);
        queue.lease(Duration::from_secs(3_600)).send().await?;
        let source = partitions().map_or("amq.pubsub", |_| "amq.direct");
        let binding = Binding::new(source, Destination::queue(&caller.queue));
        self.root.bind(binding.routing_key(&caller.user)).await?;
        Ok(())
    }

    /// Publishes to the caller's channel and to its queues. A placed queue cannot be bound to a channel.
    async fn send(&self, caller: &Caller, bytes: usize) -> Result<()> {
        let message = Message::new(vec![b'x'; bytes]).routing_key(&caller.user);
        // Both at once, because the unread deliveries of one can leave no memory for the other.
        let placed = partitions().map(|_| "amq.direct");
        let publish = async |exchange| {
            self.root
                .publish(Target::exchange(exchange), message.clone())
                .await
        };
        futures_util::future::try_join_all(placed.into_iter().chain(["amq.pubsub"]).map(publish)).await?;
        Ok(())
    }
}

/// Runs the cells of one rule concurrently.
async fn run(rule: &str, cells: Vec<(&str, LocalBoxFuture<'_, Result<()>>)>) -> Result<()> {
    let outcomes = cells.into_iter().map(async |(protocol, cell)| {
        let is_exempt = |(rules, protocols, _): &(&[&str], &[&str], _)| {
            rules.contains(&rule) && protocols.contains(&protocol)
        };
        if EXEMPT.iter().any(is_exempt) {
            return Ok(());
        }
        // Some cells wait for their turn.
        let outcome = timeout(10 * PATIENCE, cell)
            .await
            .unwrap_or_else(|late| Err(late.into()));
        outcome.with_context(|| format!("{rule} over {protocol}"))
    });
    all("\n", join_all(outcomes).await)
}

/// Joins the messages of all failures.
fn all(separator: &str, outcomes: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    let failures = outcomes.into_iter().filter_map(Result::err);
    let messages: Vec<_> = failures.map(|error| format!("{error:#}")).collect();
    ensure!(messages.is_empty(), "{}", messages.join(separator));
    Ok(())
}
