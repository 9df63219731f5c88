//! The operations, and the OpenAPI document that is generated from them.
//!
//! | file | what it is |
//! | --- | --- |
//! | `queues`, `exchanges` | what there is, and where messages go |
//! | `queue_settings` | the body of a queue's declare and update, and its schema |
//! | `policies` | policies and operator policies |
//! | `summaries` | totals and queue lists for the dashboard |
//! | `publish` | `/topics`, publishes and transactions |
//! | `consume` | leases, their settlements, and server-sent events |
//! | `messages` | messages as an operator sees them |
//! | `cluster` | nodes, vhosts and connections |
//! | `access` | users, permissions, tokens and quotas |

mod access;
mod cluster;
pub(crate) mod consume;
mod exchanges;
mod messages;
mod policies;
pub(crate) mod publish;
mod queue_settings;
mod queues;
mod summaries;

use std::sync::Arc;

use axum::routing::{get, post};
use axum::{Json, Router};
use quorate_client::Commit;
use quorate_node::broker::Position;
use serde_json::{Value, json};
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::problem::{self, Problem, Result};
use crate::{Web, socket};

type Routes = OpenApiRouter<Arc<Web>>;
type Answer = Result<Json<Value>>;

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Quorate",
        description = "An answer has the JSON that the same command of `quorate` prints with `--json`."
    ),
    components(schemas(Problem))
)]
struct Document;

pub(crate) fn router() -> Router<Arc<Web>> {
    let parts = [
        queues::routes,
        summaries::routes,
        exchanges::routes,
        policies::routes,
        publish::routes,
        consume::routes,
        messages::routes,
        cluster::routes,
        access::routes,
    ];
    let all = parts
        .into_iter()
        .fold(Routes::with_openapi(Document::openapi()), |all, part| {
            all.merge(part())
        });
    let (router, document) = all.routes(routes!(socket::open)).split_for_parts();
    let document = complete(json!(document));
    router
        .route("/openapi.json", get(async move || Json(document)))
        // A name may have slashes that are not percent-encoded.
        .route("/topics/{name}/{*rest}", post(publish::to_topic))
}

/// Adds what all operations have in common.
fn complete(mut document: Value) -> Value {
    let problem = json!({ "$ref": "#/components/schemas/Problem" });
    for (path, methods) in document["paths"].as_object_mut().into_iter().flatten() {
        for operation in methods
            .as_object_mut()
            .into_iter()
            .flat_map(|methods| methods.values_mut())
        {
            let names = path
                .split('/')
                .filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
            let name = json!({ "type": "string", "minLength": 1 });
            let mut parameters: Vec<Value> = names
                .map(|part| json!({ "name": part, "in": "path", "required": true, "schema": name }))
                .collect();
            parameters.extend(operation["parameters"].as_array().into_iter().flatten().cloned());
            parameters.push(
                json!({ "name": "vhost", "in": "query", "description": "`/` if not given.", "schema": name }),
            );
            operation["parameters"] = parameters.into();
            if operation["responses"]
                .as_object()
                .is_none_or(serde_json::Map::is_empty)
            {
                operation["responses"] = json!({ "200": { "description": "Done.", "content": { "application/json": { "schema": { "type": "object" } } } } });
            }
            operation["responses"]["default"] = json!({ "description": "Refused, or the outcome is unknown.", "content": { problem::CONTENT_TYPE: { "schema": problem } } });
        }
    }
    document["components"]["securitySchemes"] = json!({
        "password": { "type": "http", "scheme": "basic" },
        "token": { "type": "http", "scheme": "bearer" },
    });
    document["security"] = json!([{}, { "password": [] }, { "token": [] }]);
    document
}

/// The answer to a change: what it was about, and where it stands in the log.
fn changed(about: Value, commit: &Commit) -> Answer {
    Ok(Json(quorate_json::with_commit(about, commit)))
}

/// [`changed`] for a change that the node's handle has made.
fn at(about: Value, position: Position) -> Value {
    quorate_json::at_position(about, position.index, position.term, position.at.0)
}

/// The answer with a list, for which the command line prints a line each.
fn listed(name: &str, items: impl IntoIterator<Item = Value>) -> Answer {
    Ok(Json(json!({ name: items.into_iter().collect::<Vec<_>>() })))
}
