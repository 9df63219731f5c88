//! Binds the listeners of a node and runs the protocol gateways on them.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use quorate_gateway_grpc::ClientAliases;
use quorate_gateway_http::RabbitmqMetrics;

use quorate_node::Broker;
use quorate_node::listener::{Listener, Proxies};
use quorate_node::tls::{Port, Tls, TlsSettings};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::config::Config;
use crate::descriptors::ConnectionLimits;
use crate::exit::{Exit, Fatal};
use crate::protocols::{GatewaySettings, Protocol};

/// The port of RabbitMQ's Prometheus plugin.
const RABBITMQ_METRICS_PORT: u16 = 15_692;

/// An optional listener.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    pub(crate) protocol: Protocol,
    pub(crate) port: u16,
    /// None is the address of `bind`.
    pub(crate) ip: Option<IpAddr>,
    /// None is the node's TLS, if it has any.
    pub(crate) tls: Option<TlsSettings>,
    /// Set by [`Config::load_keys`].
    pub(crate) loaded_tls: Option<Tls>,
}

impl Endpoint {
    pub(crate) fn new(protocol: Protocol, port: u16) -> Self {
        Self {
            protocol,
            port,
            ip: None,
            tls: None,
            loaded_tls: None,
        }
    }

    pub(crate) fn control() -> Self {
        Self {
            ip: Some(Ipv4Addr::LOCALHOST.into()),
            ..Self::new(Protocol::Control, 0)
        }
    }
}

/// Bound, but not served: connections wait.
pub(crate) struct Listeners {
    http: Listener,
    http_has_metrics: bool,
    /// With their listener, unless they are served on `http`.
    rabbitmq_metrics: Option<(Option<Listener>, RabbitmqMetrics)>,
    grpc: Listener,
    client_aliases: ClientAliases,
    for_clients: ClientListeners,
}

/// The listeners that wait until the node has started.
pub(crate) struct ClientListeners {
    /// Their connections count against the limit of the client listener.
    others: Vec<(Protocol, Listener)>,
    settings: GatewaySettings,
}

/// The running gateways.
///
/// Health and metrics must stay available while the node drains, so they stop last.
pub(crate) struct Gateways {
    /// Until it is served.
    grpc: Option<(Listener, ClientAliases)>,
    clients: JoinSet<Result<(), String>>,
    pages: JoinSet<Result<(), String>>,
    stop_clients: watch::Sender<bool>,
    stop_pages: watch::Sender<bool>,
}

impl Listeners {
    pub(crate) async fn bind(config: &Config) -> Result<Self, Fatal> {
        let client = bind("client", config.client_listen).await?;
        let http = bind("http", SocketAddr::new(config.bind, config.http_port)).await?;
        let limits = ConnectionLimits::claim()?;
        tracing::info!(client = limits.client, http = limits.http, "connection limits");
        let tls = config.tls.as_ref();
        let client = Listener::new(client, limits.client)
            .with_tls(tls, Port::Client)
            .with_proxies(config.proxies.clone());
        let mut others = Vec::new();
        for endpoint in &config.endpoints {
            let row = endpoint.protocol.row();
            let tcp = bind(
                row.name,
                SocketAddr::new(endpoint.ip.unwrap_or(config.bind), endpoint.port),
            )
            .await?;
            let (listener, own_tls) = (client.sharing_limit(tcp), endpoint.loaded_tls.as_ref());
            let listener = match row.is_for_clients {
                true => listener.with_tls(own_tls.or(tls), row.port),
                false => listener
                    .with_proxies(Proxies::default())
                    .with_tls(own_tls, row.port),
            };
            others.push((endpoint.protocol, listener));
        }
        let http = Listener::new(http, limits.http).with_tls(tls, Port::Http);
        Ok(Self {
            rabbitmq_metrics: bind_rabbitmq_metrics(config, &http).await?,
            grpc: client,
            client_aliases: config.client_aliases.clone(),
            for_clients: ClientListeners {
                others,
                settings: GatewaySettings {
                    amqp: config.amqp.clone(),
                    web: config.web.clone(),
                    rabbitmq_metrics: config.rabbitmq_metrics,
                },
            },
            http,
            http_has_metrics: config.http_has_metrics,
        })
    }

    /// The addresses of the native client listener, of health and metrics, and of the other listeners by name.
    pub(crate) fn addresses(&self) -> (SocketAddr, SocketAddr, BTreeMap<&'static str, SocketAddr>) {
        let address = |listener: &Listener| listener.local_addr().expect("a bound listener has an address");
        let metrics = self
            .rabbitmq_metrics
            .as_ref()
            .map(|(own, _)| own.as_ref().unwrap_or(&self.http));
        (
            address(&self.grpc),
            address(&self.http),
            // If a protocol has two listeners, the first wins.
            self.for_clients
                .others
                .iter()
                .rev()
                .map(|(protocol, listener)| (protocol.row().name, address(listener)))
                .chain(metrics.map(|listener| (Protocol::RabbitmqMetrics.row().name, address(listener))))
                .collect(),
        )
    }

    /// Serves health and metrics, and returns the other listeners.
    pub(crate) fn serve_health(self, broker: &Broker) -> (Gateways, ClientListeners) {
        self.grpc.announce(broker.sockets(), "grpc");
        self.http.announce(broker.sockets(), "health");
        let (stop_pages, pages_stopped) = watch::channel(false);
        let stop = || Box::pin(told(pages_stopped.clone()));
        let sites = &self.for_clients.settings.web.sites;
        let (on_health_port, on_own_port) = match self.rabbitmq_metrics {
            Some((Some(listener), metrics)) => {
                listener.announce(broker.sockets(), Protocol::RabbitmqMetrics.row().name);
                let served = quorate_gateway_http::serve_rabbitmq(
                    listener,
                    sites.clone(),
                    broker.clone(),
                    metrics,
                    stop(),
                );
                (None, Some(served))
            }
            shared => (shared.map(|(_, metrics)| metrics), None),
        };
        let http = quorate_gateway_http::serve(
            self.http,
            sites.clone(),
            broker.clone(),
            self.http_has_metrics,
            on_health_port,
            stop(),
        );
        let mut pages = JoinSet::new();
        for served in on_own_port.into_iter().chain([http]) {
            pages.spawn(async {
                served.await;
                Ok(())
            });
        }
        let gateways = Gateways {
            grpc: Some((self.grpc, self.client_aliases)),
            clients: JoinSet::new(),
            pages,
            stop_clients: watch::Sender::new(false),
            stop_pages,
        };
        (gateways, self.for_clients)
    }
}

impl Gateways {
    /// Starts the gRPC gateway at the first call. A starting node refuses all calls but those about the cluster.
    pub(crate) fn serve_grpc(&mut self, broker: &Broker) {
        if let Some((listener, aliases)) = self.grpc.take() {
            let stop = told(self.stop_clients.subscribe());
            let grpc = quorate_gateway_grpc::serve(listener, broker.clone(), aliases, stop);
            self.clients
                .spawn(async { grpc.await.map_err(|error| format!("client listener: {error}")) });
        }
    }

    pub(crate) fn serve_clients(&mut self, listeners: ClientListeners, broker: &Broker) {
        self.serve_grpc(broker);
        for (protocol, listener) in listeners.others {
            if protocol != Protocol::Control {
                listener.announce(broker.sockets(), protocol.row().name);
            }
            let (broker, stop) = (broker.clone(), Box::pin(told(self.stop_clients.subscribe())));
            let served = (protocol.row().serve)(listener, &listeners.settings, broker, stop);
            self.clients.spawn(async {
                served.await;
                Ok(())
            });
        }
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

/// The default port may belong to another node on the same host, and this one then starts without it.
async fn bind_rabbitmq_metrics(
    config: &Config,
    http: &Listener,
) -> Result<Option<(Option<Listener>, RabbitmqMetrics)>, Fatal> {
    let (Some(given), metrics) = (config.rabbitmq_metrics_port, config.rabbitmq_metrics) else {
        return Ok(None);
    };
    let port = given.unwrap_or(RABBITMQ_METRICS_PORT);
    if port != 0 && port == config.http_port {
        return Ok(Some((None, metrics)));
    }
    match bind(
        Protocol::RabbitmqMetrics.row().name,
        SocketAddr::new(config.bind, port),
    )
    .await
    {
        Ok(tcp) => {
            // RabbitMQ's port has no TLS either, whatever the others have.
            let tls = config.tls.as_ref().filter(|_| !metrics.is_open);
            Ok(Some((
                Some(http.sharing_limit(tcp).with_tls(tls, Port::Http)),
                metrics,
            )))
        }
        Err(error) if given.is_none() => {
            tracing::warn!(
                "{error}; the rabbitmq_* metrics are off until --rabbitmq-metrics-port names a free port"
            );
            Ok(None)
        }
        Err(error) => Err(error),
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
