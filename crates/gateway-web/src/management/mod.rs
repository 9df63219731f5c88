//! RabbitMQ's management API, as a translation onto the node's handle. `docs/management-api.md` describes it.
//!
//! The handle checks all permissions. As in RabbitMQ, unknown query parameters and fields are ignored. All routes share one
//! axum handler, because each further one costs build time.
//!
//! | file | what it is |
//! | --- | --- |
//! | `routes` | the table of paths, with the kind of each for its first step |
//! | `call` | a request: its caller, path parameters and fields |
//! | `answer` | responses, and RabbitMQ's status codes and error bodies |
//! | `listing` | `columns`, sorting, filtering and paging |
//! | `settling` | settles a get once its response is sent |
//! | `stats` | message counts and rates |
//! | `tags` | RabbitMQ's rules on tags, for its image |
//! | the others | the resources of their names |

mod answer;
mod bindings;
mod call;
mod connections;
mod consumers;
mod definitions;
mod exchanges;
mod features;
mod health;
mod limits;
mod listing;
mod messages;
mod nodes;
mod overview;
mod parameters;
mod permissions;
mod policies;
mod queues;
mod routes;
mod settling;
mod stats;
pub(crate) mod tags;
mod users;
mod vhosts;

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use quorate_rabbitmq::RABBITMQ_VERSION;

use self::call::Call;
pub(crate) use self::settling::Settling;
use crate::caller::Visitor;
use crate::{Web, first_step};

pub(crate) fn router() -> Router<Arc<Web>> {
    Router::new().route("/api/{*path}", any(serve))
}

async fn serve(visitor: Visitor, request: Request) -> Response {
    let path = request.uri().path().strip_prefix("/api/").unwrap_or_default();
    if path.split('/').next() == Some("v1") {
        return StatusCode::NOT_FOUND.into_response();
    }
    let method = request.method().clone();
    if visitor.web.checks_tags && method.is_safe() && health::PROBES.contains(&path) {
        return health::probe(&visitor.web.broker).unwrap_or_else(|problem| answer::error(problem, &method));
    }
    let route = match routes::find(&method, path) {
        Ok(route) => route,
        Err(problem) => return answer::error(problem, &method),
    };
    let rpc = route.rpc;
    let error = |problem| answer::error(problem, &method);
    let broker = match visitor.broker().await {
        Ok(broker) => broker,
        Err(problem) => return error(problem),
    };
    visitor.web.settling.wait(&visitor.peer.socket).await;
    let handler: first_step::Handler<'_> = Box::new(|request| {
        Box::pin(async move {
            let answered = async {
                let call = Call::new(visitor, route.parameters, request).await?;
                if call.visitor.web.checks_tags {
                    tags::check_call(&call).await?;
                }
                (route.handler)(&call).await
            };
            answered.await.unwrap_or_else(error)
        })
    });
    match rpc.is_administrative() {
        false => match broker.check_not_standby() {
            Ok(()) => handler(request).await,
            Err(refused) => error(refused.into()),
        },
        true => first_step::run(&broker, rpc, request, handler)
            .await
            .unwrap_or_else(error),
    }
}
