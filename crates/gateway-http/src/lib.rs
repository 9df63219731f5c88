//! A node's HTTP endpoints for health, readiness and metrics.
//!
//! | path | response |
//! | --- | --- |
//! | `/healthz` | 200 while the process is alive. Restart the node if this fails |
//! | `/readyz` | 200 if the node can serve clients, otherwise 503 with the reason |
//! | `/metrics` | all metrics in the Prometheus text format. Requires the role `monitor` if authentication is on |
//!
//! Health and readiness are separate because a node that has lost its majority is alive but not ready, and
//! restarting it would only make things worse.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Extension, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use quorate_node::listener::{Listener, Task};
use quorate_node::types::Role;
use quorate_node::{Broker, Class};

mod connections;
mod exposition;

pub use connections::{Client, RequestMemory, authorization, serve_router, upgraded};

/// Answers on `listener` until `shutdown` resolves.
#[inline(never)]
#[must_use]
pub fn serve(listener: Listener, broker: Broker, shutdown: Task) -> Task {
    let service = health(broker.clone()).merge(
        Router::new()
            .route("/metrics", get(metrics))
            .with_state(broker.clone()),
    );
    serve_router(listener, broker, service, shutdown)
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
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(ready))
        .with_state(node)
}

async fn ready(State(node): State<Arc<dyn Vitals>>) -> impl IntoResponse {
    match node.ready() {
        Ok(()) => (StatusCode::OK, "ready\n".to_owned()),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")),
    }
}

async fn metrics(
    State(broker): State<Broker>,
    Extension(client): Extension<Arc<Client>>,
    headers: HeaderMap,
) -> Response {
    let allowed = async || client.login(&headers).await?.broker.require_role(Role::Monitor);
    // Until authentication is enabled, the page is open even to a scraper that sends credentials for a proxy.
    if broker.require_role(Role::Monitor).is_err() {
        match allowed().await {
            Ok(()) => {}
            Err(error) if error.reason().class().is_passing() => {
                return (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response();
            }
            Err(error) if error.reason().class() == Class::Denied => {
                return (StatusCode::FORBIDDEN, format!("{error}\n")).into_response();
            }
            Err(error) => {
                let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"quorate\"")];
                return (StatusCode::UNAUTHORIZED, challenge, format!("{error}\n")).into_response();
            }
        }
    }
    match tokio::task::spawn_blocking(move || exposition::render(&quorate_node::metrics::collect(&broker)))
        .await
    {
        Ok(text) => ([(header::CONTENT_TYPE, exposition::CONTENT_TYPE)], text).into_response(),
        // Rendering panicked, and the panic is in the log.
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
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
