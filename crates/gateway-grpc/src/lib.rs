//! The native API, `quorate.v1`, over gRPC.
//!
//! This gateway converts generated messages to calls on [`quorate_node::Broker`] and back (`convert`), and
//! maps errors to status codes with an `ErrorDetail` (`error`). The leader serves requests. Other nodes
//! return `NOT_LEADER` with the leader's address, except for reads of their local state, their journal or a stream, and for
//! explaining a queue while there is no leader.
//!
//! | file | purpose |
//! | --- | --- |
//! | `service` | dispatches each RPC to the function of its name, in one of the files below |
//! | `queues`, `exchanges` | declare, update, delete, describe |
//! | `messages` | publish, lease, settle, transact |
//! | `operate` | browse, get, operate, redrive |
//! | `streams` | read, describe, trim, replay |
//! | `trace` | the event history of a message |
//! | `publish_stream` | a long-lived publisher with many requests in flight |
//! | `consume` | a push consumer: its session, deliveries, credit, settlements |
//! | `admin` | vhosts, policies, users, permissions, connections and consumers |
//! | `monitoring` | findings, rates, history and cluster events |
//! | `caller` | the login and the vhost of a call, from its metadata |
//! | `cluster` | status, membership and backup |
//! | `issuers` | identity providers |
//! | `placements` | placements, their shards, and rebalancing |
//! | `moves` | moves of queues to another placement |
//! | `receive` | reads requests within the node's memory budget, and takes their first step |
//! | `silence` | timeouts that do not end a transfer whose bytes move |
//! | `fields` | counts the fields of a request before it is decoded |
//! | `answer_size` | keeps responses within the size that gRPC libraries accept |
//! | `addresses` | selects the client addresses that a caller sees |
//!
//! Health follows the gRPC health protocol: the empty service name reports whether the node can serve or
//! redirect, and `quorate.v1.Broker` reports whether it leads. Reflection lists the public API.

#![deny(clippy::let_underscore_must_use, clippy::unused_result_ok)]

mod addresses;
mod admin;
mod answer_size;
mod caller;
mod cluster;
mod consume;
mod convert;
mod error;
mod exchanges;
mod fields;
mod issuers;
mod messages;
mod monitoring;
mod moves;
mod operate;
mod placements;
mod publish_stream;
mod queues;
mod receive;
mod recovery;
mod route;
mod schedules;
mod service;
mod silence;
mod streams;
mod trace;

use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};

use quorate_node::Broker;
use quorate_node::access::LOGIN_BYTES_MAX;
use quorate_node::listener::{Listener, Task};
use quorate_node::socket::Socket;
use quorate_proto::v1;
use quorate_proto::v1::admin_server::AdminServer;
use quorate_proto::v1::broker_server::BrokerServer;
use quorate_proto::v1::cluster_server::ClusterServer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;
use tonic_health::ServingStatus;
use tower::util::MapRequestLayer;

use addresses::Addresses;
pub use addresses::ClientAliases;

/// Maximum bytes of a request: the largest message or publish, plus its framing.
const REQUEST_BYTES_MAX: usize = 20 * 1024 * 1024;
/// Bytes that a client may send on one stream before they are read.
const STREAM_WINDOW: u32 = 1024 * 1024;
/// The stream window, in bytes, of a connection that is accepted while [`LARGE_WINDOW_CONNECTIONS`] are open.
/// An overloaded node reads and discards a whole window of each stream that it refuses, and hundreds of large
/// windows would leave it no time to respond.
const SMALL_STREAM_WINDOW: u32 = 64 * 1024;
const LARGE_WINDOW_CONNECTIONS: usize = 64;

/// Resolves when the gateway stops.
pub type Served = BoxFuture<'static, Result<(), Error>>;

/// Why the gateway stopped.
#[derive(Debug)]
pub struct Error(Box<dyn std::error::Error + Send + Sync>);

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "serve gRPC clients: {}", self.0)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&*self.0)
    }
}

/// Serves clients over TCP until `shutdown` resolves and the in-flight calls finish. A caller that dialled
/// one of the `aliases` sees aliases instead of advertised addresses.
///
/// # Errors
///
/// When the listener fails.
pub fn serve(
    listener: Listener,
    broker: Broker,
    aliases: ClientAliases,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Served {
    serve_listener(listener, broker, aliases, Box::pin(shutdown))
}

// Not generic and boxed, so that the server is compiled here once.
#[inline(never)]
fn serve_listener(listener: Listener, broker: Broker, aliases: ClientAliases, shutdown: Task) -> Served {
    Box::pin(accept(listener, broker, aliases, shutdown))
}

async fn accept(
    mut listener: Listener,
    broker: Broker,
    aliases: ClientAliases,
    shutdown: Task,
) -> Result<(), Error> {
    // A tonic server has one window size for all its connections, so there is one server per size.
    let shutdown = shutdown.shared();
    let start = |window| {
        let (connections, incoming) = mpsc::channel(1);
        let incoming = ReceiverStream::new(incoming).map(Ok).boxed();
        (
            connections,
            run(
                incoming,
                broker.clone(),
                aliases.clone(),
                window,
                Box::pin(shutdown.clone()),
            ),
        )
    };
    let ((first, serve_first), (later, serve_later)) = (start(STREAM_WINDOW), start(SMALL_STREAM_WINDOW));
    let relays = broker.clone();
    let accept = async move {
        loop {
            let connection = tokio::select! {
                socket = listener.accept_client(relays.sockets(), "grpc") => socket,
                socket = relays.accept_relay() => socket,
            };
            let server = if listener.open() <= LARGE_WINDOW_CONNECTIONS {
                &first
            } else {
                &later
            };
            if server.send(connection).await.is_err() {
                return;
            }
        }
    };
    let accept = async {
        tokio::select! {
            () = accept => {}
            () = shutdown.clone() => {}
        }
        Ok(())
    };
    tokio::try_join!(accept, serve_first, serve_later).map(drop)
}

/// Serves clients over any stream of connections, until `shutdown` resolves and the in-flight calls finish.
///
/// # Errors
///
/// When `incoming` yields one.
pub fn serve_with_incoming<IO>(
    incoming: impl Stream<Item = io::Result<IO>> + Send + 'static,
    broker: Broker,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Served
where
    IO: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (nowhere, admitting) = (SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)), broker.clone());
    let incoming = incoming.map_ok(move |io| admitting.sockets().admit(io, "grpc", nowhere));
    run(
        incoming.boxed(),
        broker,
        ClientAliases::new(),
        STREAM_WINDOW,
        Box::pin(shutdown),
    )
}

type Incoming = BoxStream<'static, io::Result<Socket>>;

#[inline(never)]
fn run(
    incoming: Incoming,
    broker: Broker,
    aliases: ClientAliases,
    stream_window: u32,
    shutdown: Task,
) -> Served {
    Box::pin(run_server(incoming, broker, aliases, stream_window, shutdown))
}

async fn run_server(
    incoming: Incoming,
    broker: Broker,
    aliases: ClientAliases,
    stream_window: u32,
    shutdown: Task,
) -> Result<(), Error> {
    let aliases = Arc::new(aliases);
    let wrap = |error: Box<dyn std::error::Error + Send + Sync>| Error(error);
    let (reporter, health) = tonic_health::server::health_reporter();
    let reporting = tokio::spawn(report_health(broker.clone(), reporter));
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(v1::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let result = Server::builder()
        .http2_keepalive_interval(Some(silence::PING_AFTER))
        .http2_keepalive_timeout(Some(silence::TRANSFER_MAX))
        .initial_stream_window_size(stream_window)
        .initial_connection_window_size(quorate_http2::CONNECTION_WINDOW)
        .max_frame_size(quorate_http2::FRAME_BYTES_MAX)
        .max_concurrent_streams(1_000)
        .layer(MapRequestLayer::new(move |request| {
            Addresses::select(&aliases, request)
        }))
        .layer(tower::layer::layer_fn(caller::LogIn))
        .layer(tower::layer::layer_fn(receive::Receive))
        .add_service(
            BrokerServer::new(service::Service)
                .max_decoding_message_size(REQUEST_BYTES_MAX)
                .max_encoding_message_size(usize::MAX),
        )
        .add_service(AdminServer::new(service::Service).max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(ClusterServer::new(service::Service).max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(health.max_decoding_message_size(LOGIN_BYTES_MAX))
        .add_service(
            reflection()
                .build_v1()
                .map_err(|error| wrap(error.into()))?
                .max_decoding_message_size(LOGIN_BYTES_MAX),
        )
        // Python's reflection client and older tools know only this version.
        .add_service(
            reflection()
                .build_v1alpha()
                .map_err(|error| wrap(error.into()))?
                .max_decoding_message_size(LOGIN_BYTES_MAX),
        )
        .serve_with_incoming_shutdown(
            incoming.map_ok(move |socket| caller::Connection::new(&broker, socket)),
            shutdown,
        )
        .await;
    reporting.abort();
    result.map_err(|error| wrap(error.into()))
}

async fn report_health(broker: Broker, reporter: tonic_health::server::HealthReporter) {
    let serving = |yes| {
        if yes {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        }
    };
    let mut leadership = broker.leadership();
    loop {
        let leading = leadership.borrow_and_update().leading;
        reporter
            .set_service_status("", serving(broker.ready().is_ok()))
            .await;
        reporter
            .set_service_status("quorate.v1.Broker", serving(leading))
            .await;
        tokio::select! {
            biased;
            changed = leadership.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(Duration::from_secs(1)) => {}
        }
    }
}
