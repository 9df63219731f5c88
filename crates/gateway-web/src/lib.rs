//! The HTTP API: `/topics/NAME`, `/api/v1`, server-sent events and a WebSocket. `docs/http.md` describes it.
//!
//! Every node serves it. Publishes, leases, settlements and streams use the node's handle, which forwards them to the
//! leader. Administration goes through a [`quorate_client::Client`], as on the command line, whose connections are
//! [relayed](quorate_node::relay) to this node and to the others. The answers are the command line's JSON.
//!
//! | file | what it is |
//! | --- | --- |
//! | `caller` | the login and the vhost of a request, and the handle or client that acts for them |
//! | `first_step` | the role, size, depth, memory and audit line of an administrative request |
//! | `contract` | the layer that refuses input which the OpenAPI document does not declare |
//! | `input` | queries and JSON bodies |
//! | `sent_path` | refuses a path that a proxy has changed |
//! | `trace_context` | copies `traceparent` into published messages |
//! | `page` | keeps one page of a list |
//! | `problem` | errors as `application/problem+json`, and the table of status codes |
//! | `api` | the operations, and their OpenAPI document |
//! | `socket`, `answers`, `frames` | the WebSocket's requests, their answers in order, and its frames |
//! | `management` | RabbitMQ's management API |
//! | `dashboard` | the files of the dashboard |

#![forbid(unsafe_code)]
#![deny(clippy::let_underscore_must_use, clippy::unused_result_ok)]
// The futures of a call are nested more deeply than the compiler allows by default.
#![recursion_limit = "256"]

mod answers;
mod api;
mod caller;
mod contract;
mod dashboard;
mod first_step;
mod frames;
mod input;
mod management;
mod page;
mod problem;
mod sent_path;
mod socket;
mod trace_context;

use std::sync::Arc;
use std::time::Duration;

use axum::middleware;
use axum::response::IntoResponse as _;
use quorate_gateway_http::{Content, Guard, Sites};
use quorate_node::listener::{Listener, Task};
use quorate_node::{Broker, Reason};
use tokio::sync::watch;

use self::problem::Problem;

/// A client that does not take a message within this time is dropped.
const SEND_WITHIN: Duration = Duration::from_secs(60);

/// The settings of a listener.
#[derive(Clone, Debug)]
pub struct Config {
    /// The origins and host names that browsers may use.
    pub sites: Sites,
    /// Whether a user needs the tags that RabbitMQ's management port requires.
    pub checks_tags: bool,
}

/// What all requests share.
struct Web {
    broker: Broker,
    /// The origins of all nodes. The dashboard of each may call the others.
    nodes: Vec<String>,
    checks_tags: bool,
    clients: caller::Clients,
    settling: management::Settling,
    is_stopping: watch::Sender<bool>,
}

/// Serves clients until `shutdown` resolves and their requests are answered.
#[inline(never)]
pub fn serve(listener: Listener, config: Config, broker: Broker, shutdown: Task) -> Task {
    let web = Arc::new(Web {
        broker,
        nodes: config.sites.nodes().to_vec(),
        checks_tags: config.checks_tags,
        clients: caller::Clients::default(),
        settling: management::Settling::default(),
        is_stopping: watch::Sender::new(false),
    });
    let router = api::router(&web)
        .merge(management::router())
        .merge(dashboard::router())
        .merge(quorate_gateway_http::health(web.broker.clone()).with_state(()))
        .layer(middleware::map_response(problem::describe))
        .layer(middleware::map_request(sent_path::check))
        .with_state(web.clone());
    let guard = Guard {
        sites: config.sites,
        content: Content::Api {
            is_file: dashboard::is_file,
            refuse: |problem| Problem::new(Reason::AccessRefused, problem).into_response(),
        },
    };
    Box::pin(async move {
        let stop = async {
            shutdown.await;
            web.is_stopping.send_replace(true);
            web.clients.clear();
        };
        let serve = quorate_gateway_http::serve_router(
            listener,
            web.broker.clone(),
            router,
            guard,
            Box::pin(web.stopping()),
        );
        tokio::select! {
            _ = futures_util::future::join(serve, stop) => {}
            () = web.clients.expire() => {}
        }
    })
}

impl Web {
    /// Resolves when the node begins to shut down.
    fn stopping(&self) -> impl Future<Output = ()> + use<> {
        let mut is_stopping = self.is_stopping.subscribe();
        // Discarded: without a sender the node has stopped too.
        async move { drop(is_stopping.wait_for(|is_stopping| *is_stopping).await) }
    }
}
