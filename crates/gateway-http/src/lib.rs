//! A node's HTTP endpoints for health, readiness and metrics, and what all HTTP ports share: their connections, and the
//! [`Guard`] against foreign web pages.
//!
//! | path | response |
//! | --- | --- |
//! | `/healthz` | 200 while the process is alive. Restart the node if this fails |
//! | `/readyz` | 200 if the node can serve clients, otherwise 503 with the reason |
//! | `/metrics` | all metrics in the Prometheus text format. Requires the role `monitor` if authentication is on |
//! | `/metrics/per-object`, `/metrics/detailed` | only with [`RabbitmqMetrics`], which also adds to `/metrics` |
//!
//! Health and readiness are separate because a node that has lost its majority is alive but not ready, and
//! restarting it would only make things worse.

#![deny(clippy::let_underscore_must_use, clippy::unused_result_ok)]

use std::sync::Arc;

use axum::Router;
use axum::extract::{Extension, RawQuery, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use quorate_node::listener::{Listener, Task};
use quorate_node::types::Role;
use quorate_node::{Broker, Class};

mod browsers;
mod connections;
mod exposition;
mod rabbitmq;
mod sites;
mod unread;

pub use browsers::{Content, Guard};
pub use connections::{Client, RequestMemory, authorization, serve_router, upgraded};
pub use sites::Sites;

use self::rabbitmq::Endpoint;
use self::unread::UnreadPages;

const LIVE_PATH: &str = "/healthz";
const READY_PATH: &str = "/readyz";

/// How the metrics under RabbitMQ's names are served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RabbitmqMetrics {
    /// Whether `/metrics` has the series of `/metrics/per-object`.
    pub is_per_object: bool,
    /// Whether a port of their own serves them without a login, as RabbitMQ's does.
    pub is_open: bool,
}

/// The metrics of one listener.
struct Metrics {
    broker: Broker,
    needs_login: bool,
    /// Scrapes run one at a time, because each may hold the text of every queue, and a thread of the pool that reads the disk.
    turn: Arc<tokio::sync::Mutex<()>>,
    unread: UnreadPages,
}

/// Answers on the health port until `shutdown` resolves. Without `has_metrics`, it serves only the probes.
#[inline(never)]
pub fn serve(
    listener: Listener,
    sites: Sites,
    broker: Broker,
    has_metrics: bool,
    rabbitmq: Option<RabbitmqMetrics>,
    shutdown: Task,
) -> Task {
    let mut service = health(broker.clone());
    if has_metrics {
        service = service.merge(metrics(&broker, true, rabbitmq));
    }
    let content = Content::Metrics { is_open: false };
    serve_router(listener, broker, service, Guard { sites, content }, shutdown)
}

/// Serves only the metrics under RabbitMQ's names until `shutdown` resolves.
#[inline(never)]
pub fn serve_rabbitmq(
    listener: Listener,
    sites: Sites,
    broker: Broker,
    rabbitmq: RabbitmqMetrics,
    shutdown: Task,
) -> Task {
    let service = metrics(&broker, false, Some(rabbitmq));
    let content = Content::Metrics {
        is_open: rabbitmq.is_open,
    };
    serve_router(listener, broker, service, Guard { sites, content }, shutdown)
}

/// `/healthz` and `/readyz`.
pub fn health(broker: Broker) -> Router {
    router(Arc::new(broker))
}

/// What the pages need to know about a node.
trait Vitals: Send + Sync + 'static {
    /// Why the node cannot serve a client now, if it cannot.
    fn ready(&self) -> Result<(), String>;
}

impl Vitals for Broker {
    fn ready(&self) -> Result<(), String> {
        Broker::ready(self)
    }
}

fn router(node: Arc<dyn Vitals>) -> Router {
    Router::new()
        .route(LIVE_PATH, get(|| async { "ok\n" }))
        .route(READY_PATH, get(ready))
        .with_state(node)
}

async fn ready(State(node): State<Arc<dyn Vitals>>) -> impl IntoResponse {
    match node.ready() {
        Ok(()) => (StatusCode::OK, "ready\n".to_owned()),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")),
    }
}

fn metrics(broker: &Broker, has_own_names: bool, rabbitmq: Option<RabbitmqMetrics>) -> Router {
    let page = |has_own_names: bool, endpoint: Option<Endpoint>| {
        get(
            move |State(metrics): State<Arc<Metrics>>,
                  Extension(client): Extension<Arc<Client>>,
                  RawQuery(query): RawQuery,
                  headers: HeaderMap| async move {
                if metrics.needs_login
                    && let Some(refusal) = refusal(&client, &headers).await
                {
                    return refusal;
                }
                match metrics
                    .scrape(has_own_names, endpoint, query.as_deref().unwrap_or_default())
                    .await
                {
                    Some(text) => {
                        let page = metrics.unread.add(text, client.socket.clone());
                        ([(header::CONTENT_TYPE, exposition::CONTENT_TYPE)], page).into_response()
                    }
                    // A task panicked, or the measurement of the resources is stuck.
                    None => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
                }
            },
        )
    };
    let default = rabbitmq.map(|it| match it.is_per_object {
        true => Endpoint::PerObject,
        false => Endpoint::Aggregated,
    });
    let mut router = Router::new().route("/metrics", page(has_own_names, default));
    if rabbitmq.is_some() {
        router = router
            .route("/metrics/per-object", page(false, Some(Endpoint::PerObject)))
            .route("/metrics/detailed", page(false, Some(Endpoint::Detailed)));
    }
    router.with_state(Arc::new(Metrics {
        broker: broker.clone(),
        needs_login: has_own_names || !rabbitmq.is_some_and(|it| it.is_open),
        turn: Arc::default(),
        unread: UnreadPages::default(),
    }))
}

/// The response to a caller who may not read metrics.
async fn refusal(client: &Client, headers: &HeaderMap) -> Option<Response> {
    // Until authentication is enabled, the page is open even to a scraper that sends credentials for a proxy.
    client.logins.anonymous().require_role(Role::Monitor).err()?;
    let login = client.login(headers).await;
    let error = login
        .and_then(|login| login.broker.require_role(Role::Monitor))
        .err()?;
    let text = format!("{error}\n");
    Some(match error.reason().class() {
        class if class.is_passing() => (StatusCode::SERVICE_UNAVAILABLE, text).into_response(),
        Class::Denied => (StatusCode::FORBIDDEN, text).into_response(),
        _ => {
            let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"quorate\"")];
            (StatusCode::UNAUTHORIZED, challenge, text).into_response()
        }
    })
}

impl Metrics {
    async fn scrape(&self, has_own_names: bool, endpoint: Option<Endpoint>, query: &str) -> Option<String> {
        let turn = self.turn.clone().lock_owned().await;
        let mut text = String::new();
        if let Some(endpoint) = endpoint {
            text = rabbitmq::scrape(&self.broker, endpoint, query).await?;
        }
        if has_own_names {
            let broker = self.broker.clone();
            let render = move || {
                // The thread goes on if the scraper leaves.
                let _turn = turn;
                exposition::render(&quorate_node::metrics::collect(&broker)) + &text
            };
            // Discarded: None is answered as an error.
            return quorate_node::panics::spawn_blocking(render).await.ok();
        }
        Some(text)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    struct Node(Result<(), String>);

    impl Vitals for Node {
        fn ready(&self) -> Result<(), String> {
            self.0.clone()
        }
    }

    async fn ask(node: Node, path: &str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("a bound listener");
        let server = tokio::spawn(async move { axum::serve(listener, router(Arc::new(node))).await });
        let mut stream = TcpStream::connect(address).await.expect("the listener is bound");
        let request = format!("GET {path} HTTP/1.1\r\nhost: quorate\r\nconnection: close\r\n\r\n");
        stream
            .write_all(request.as_bytes())
            .await
            .expect("the server reads");
        let mut answer = String::new();
        stream
            .read_to_string(&mut answer)
            .await
            .expect("the server answers");
        server.abort();
        answer
    }

    #[tokio::test]
    async fn a_node_that_is_not_ready_says_why_and_still_lives() {
        let lost = || Node(Err("no leader".to_owned()));
        let answer = ask(lost(), "/readyz").await;
        assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
        assert!(answer.ends_with("not ready: no leader\n"), "{answer}");
        assert!(ask(lost(), "/healthz").await.starts_with("HTTP/1.1 200"));
        assert!(ask(Node(Ok(())), "/readyz").await.starts_with("HTTP/1.1 200"));
    }
}
