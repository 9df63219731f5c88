//! Binds the listeners of a node and runs the protocol gateways on them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use quorate_gateway_grpc::ClientAliases;
use quorate_gateway_web::Sites;
use quorate_gateway_zmq::Peers;
use quorate_node::Broker;
use quorate_node::listener::Listener;
use quorate_node::tls::Port;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::config::Config;
use crate::descriptors::ConnectionLimits;
use crate::exit::{Exit, Fatal};

/// The protocol of an optional listener, which is enabled by setting its port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Amqp,
    Web,
    Line,
    Redis,
    ZmqIn,
    ZmqOut,
}

impl Protocol {
    /// Its name in the log and in the ready file, and its kind of port.
    fn describe(self) -> (&'static str, Port) {
        match self {
            Self::Amqp => ("amqp", Port::Amqp),
            Self::Web => ("web", Port::Web),
            Self::Line => ("line", Port::Line),
            Self::Redis => ("redis", Port::Redis),
            Self::ZmqIn => ("zmq_in", Port::Zmq),
            Self::ZmqOut => ("zmq_out", Port::Zmq),
        }
    }
}

/// Bound, but not served: connections wait.
pub(crate) struct Listeners {
    http: Listener,
    for_clients: ClientListeners,
}

/// All but the listener of health and metrics.
pub(crate) struct ClientListeners {
    client: Listener,
    client_aliases: ClientAliases,
    /// Their connections count against the limit of the client listener.
    others: Vec<(Protocol, Listener)>,
    web_sites: Sites,
}

/// The running gateways.
///
/// Health and metrics must stay available while the node drains, so they stop last.
pub(crate) struct Gateways {
    clients: JoinSet<Result<(), String>>,
    pages: JoinSet<Result<(), String>>,
    stop_clients: watch::Sender<bool>,
    stop_pages: watch::Sender<bool>,
}

impl Listeners {
    pub(crate) async fn bind(config: &Config) -> Result<Self, Fatal> {
        let client = bind("client", SocketAddr::new(config.bind, config.client_port)).await?;
        let http = bind("http", SocketAddr::new(config.bind, config.http_port)).await?;
        let limits = ConnectionLimits::claim()?;
        tracing::info!(client = limits.client, http = limits.http, "connection limits");
        let tls = config.tls.as_ref();
        let client = Listener::new(client, limits.client)
            .with_tls(tls, Port::Client)
            .with_proxies(config.proxies.clone());
        let mut others = Vec::new();
        for &(protocol, port) in &config.ports {
            let (name, kind) = protocol.describe();
            let tcp = bind(name, SocketAddr::new(config.bind, port)).await?;
            others.push((protocol, client.sharing_limit(tcp).with_tls(tls, kind)));
        }
        Ok(Self {
            for_clients: ClientListeners {
                client,
                others,
                web_sites: config.web_sites.clone(),
                client_aliases: config.client_aliases.clone(),
            },
            http: Listener::new(http, limits.http).with_tls(tls, Port::Http),
        })
    }

    /// The addresses of the native client listener, of health and metrics, and of the other listeners by name.
    pub(crate) fn addresses(&self) -> (SocketAddr, SocketAddr, BTreeMap<&'static str, SocketAddr>) {
        let address = |listener: &Listener| listener.local_addr().expect("a bound listener has an address");
        (
            address(&self.for_clients.client),
            address(&self.http),
            // If a protocol has two listeners, the first wins.
            self.for_clients
                .others
                .iter()
                .rev()
                .map(|(protocol, listener)| (protocol.describe().0, address(listener)))
                .collect(),
        )
    }

    /// Serves health and metrics, and returns the other listeners.
    pub(crate) fn serve_health(self, broker: &Broker) -> (Gateways, ClientListeners) {
        self.for_clients.client.announce(broker.sockets(), "grpc");
        self.http.announce(broker.sockets(), "health");
        let (stop_pages, pages_stopped) = watch::channel(false);
        let http = quorate_gateway_http::serve(self.http, broker.clone(), Box::pin(told(pages_stopped)));
        let mut pages = JoinSet::new();
        pages.spawn(async {
            http.await;
            Ok(())
        });
        let gateways = Gateways {
            clients: JoinSet::new(),
            pages,
            stop_clients: watch::Sender::new(false),
            stop_pages,
        };
        (gateways, self.for_clients)
    }
}

impl Gateways {
    pub(crate) fn serve_clients(&mut self, listeners: ClientListeners, broker: &Broker) {
        let (clients, clients_stopped) = (&mut self.clients, self.stop_clients.subscribe());
        for (protocol, listener) in listeners.others {
            listener.announce(broker.sockets(), protocol.describe().0);
            let (broker, stop) = (broker.clone(), Box::pin(told(clients_stopped.clone())));
            let served = match protocol {
                Protocol::Amqp => quorate_gateway_amqp::serve(listener, broker, stop),
                Protocol::Web => {
                    quorate_gateway_web::serve(listener, listeners.web_sites.clone(), broker, stop)
                }
                Protocol::Line => quorate_gateway_line::serve(listener, broker, stop),
                Protocol::Redis => quorate_gateway_redis::serve(listener, broker, stop),
                Protocol::ZmqIn => quorate_gateway_zmq::serve(listener, Peers::Publishers, broker, stop),
                Protocol::ZmqOut => quorate_gateway_zmq::serve(listener, Peers::Subscribers, broker, stop),
            };
            clients.spawn(async {
                served.await;
                Ok(())
            });
        }
        let grpc = quorate_gateway_grpc::serve(
            listeners.client,
            broker.clone(),
            listeners.client_aliases,
            told(clients_stopped),
        );
        clients.spawn(async { grpc.await.map_err(|error| format!("client listener: {error}")) });
    }

    /// Resolves when any gateway ends.
    pub(crate) async fn failed(&mut self) -> Fatal {
        let ended = tokio::select! {
            Some(ended) = self.clients.join_next() => ended,
            Some(ended) = self.pages.join_next() => ended,
            else => return std::future::pending().await,
        };
        let problem = match ended {
            Ok(Err(problem)) => problem,
            Ok(Ok(())) => "a gateway ended".to_owned(),
            Err(error) => error.to_string(),
        };
        Fatal::new(Exit::Node, problem)
    }

    /// Stops accepting clients and lets the connected ones finish.
    pub(crate) fn refuse_new(&self) {
        self.stop_clients.send_replace(true);
    }

    /// Waits until the last client is served.
    pub(crate) async fn finish(&mut self) {
        while self.clients.join_next().await.is_some() {}
        self.stop_pages.send_replace(true);
        // A scraper's open connection must not delay the shutdown.
        self.pages.shutdown().await;
    }
}

async fn bind(what: &str, address: SocketAddr) -> Result<TcpListener, Fatal> {
    let listener = TcpListener::bind(address).await;
    listener.map_err(|error| Fatal::new(Exit::Address, format!("{what} listener on {address}: {error}")))
}

async fn told(mut stop: watch::Receiver<bool>) {
    // An error means that the sender was dropped, which also means stop.
    let _ = stop.wait_for(|stop| *stop).await;
}
