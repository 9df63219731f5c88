//! The [first step](quorate_node::admin) of an administrative request, for the HTTP API and the management API.

use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::Response;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use quorate_node::Broker;
use quorate_node::admin::Rpc;
use quorate_node::wait;

use crate::input::{self, JSON_BYTES_MAX};
use crate::problem::{Problem, Result, Unaudited};

/// How long the rest of a refused body is discarded, and how long the client may pause in it.
const DISCARD_WITHIN: Duration = Duration::from_secs(10);
const DISCARD_PAUSE_MAX: Duration = Duration::from_secs(1);

pub(crate) type Handler<'a> = Box<dyn FnOnce(Request) -> BoxFuture<'a, Response> + Send + 'a>;

/// Runs a handler for the caller of `broker`, with the body read and checked.
pub(crate) async fn run(
    broker: &Broker,
    rpc: &'static Rpc,
    mut request: Request,
    handler: Handler<'_>,
) -> Result<Response> {
    // The rest of the query may hold a secret.
    let vhost = input::vhost_of(request.uri()).ok().flatten();
    let vhost = vhost.map_or_default(|name| format!(" in vhost '{name}'"));
    let what = format!("{} {}{vhost}", request.method(), request.uri().path());
    let received = async {
        let admitted = broker.admit_request(rpc, &what).await?;
        let received = input::receive(broker, &mut request, rpc).await;
        received.inspect_err(|problem| admitted.audit_failure(&problem.detail))?;
        Ok::<_, Problem>(admitted)
    };
    match received.await {
        Ok(admitted) => Ok(admitted.run(handler(request), failure).await?),
        Err(problem) => {
            if !request.headers().contains_key(header::EXPECT) {
                wait::at_most(DISCARD_WITHIN, discard(request.into_body())).await;
            }
            Err(problem)
        }
    }
}

fn failure(response: &Response) -> Option<String> {
    match response.extensions().get() {
        Some(Unaudited(why)) => why.clone(),
        // The router's own refusals are not problems yet.
        None => Some(response.status())
            .filter(StatusCode::is_client_error)
            .map(|status| status.to_string()),
    }
}

/// A socket that is closed with unread input is reset, and the client may never see the refusal.
async fn discard(body: Body) {
    if body.size_hint().lower() <= JSON_BYTES_MAX as u64 {
        let mut parts = body.into_data_stream();
        while let Ok(Some(Ok(_))) = tokio::time::timeout(DISCARD_PAUSE_MAX, parts.next()).await {}
    }
}
