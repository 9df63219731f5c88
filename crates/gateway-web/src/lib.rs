//! The HTTP API: `/topics/NAME`, `/api/v1`, server-sent events and a WebSocket. `docs/http.md` describes it.
//!
//! Every node serves it. Publishes, leases, settlements and streams use the node's handle, which forwards them to the
//! leader. Administration goes through a [`quorate_client::Client`], as on the command line, whose connections are
//! [relayed](quorate_node::relay) to this node and to the others. The answers are the command line's JSON.
//!
//! | file | what it is |
//! | --- | --- |
//! | `browsers` | which web pages may call: `Origin`, `Host`, CORS |
//! | `caller` | the login and the vhost of a request, and the handle or client that acts for them |
//! | `first_step` | the role, size, depth, memory and audit line of an administrative request |
//! | `contract` | the layer that refuses input which the OpenAPI document does not declare |
//! | `input` | queries and JSON bodies |
//! | `trace_context` | copies `traceparent` into published messages |
//! | `page` | keeps one page of a list |
//! | `problem` | errors as `application/problem+json`, and the table of status codes |
//! | `api` | the operations, and their OpenAPI document |
//! | `socket`, `frames` | the WebSocket's requests, and its frames |
//! | `management` | RabbitMQ's management API |
//! | `dashboard` | the files of the dashboard |

#![forbid(unsafe_code)]
#![deny(clippy::let_underscore_must_use, clippy::unused_result_ok)]
// The futures of a call are nested more deeply than the compiler allows by default.
#![recursion_limit = "256"]

mod api;
mod browsers;
mod caller;
mod contract;
mod dashboard;
mod first_step;
mod frames;
mod input;
mod management;
mod page;
mod problem;
mod socket;
mod trace_context;

use std::sync::Arc;
use std::time::Duration;

use axum::middleware;
use quorate_node::Broker;
use quorate_node::listener::{Listener, Task};
use tokio::sync::watch;

pub use self::browsers::Sites;

/// A client that does not take a message within this time is dropped.
const SEND_WITHIN: Duration = Duration::from_secs(60);

/// What all requests share.
struct Web {
    broker: Broker,
    sites: Sites,
    clients: caller::Clients,
    is_stopping: watch::Sender<bool>,
}

/// Serves clients until `shutdown` resolves and their requests are answered.
#[inline(never)]
pub fn serve(listener: Listener, sites: Sites, broker: Broker, shutdown: Task) -> Task {
    let web = Arc::new(Web {
        broker,
        sites,
        clients: caller::Clients::default(),
        is_stopping: watch::Sender::new(false),
    });
    let router = api::router(&web)
        .merge(management::router())
        .merge(dashboard::router())
        .merge(quorate_gateway_http::health(web.broker.clone()).with_state(()))
        .layer(middleware::map_response(problem::describe))
        .layer(middleware::from_fn_with_state(web.clone(), browsers::guard))
        .with_state(web.clone());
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
