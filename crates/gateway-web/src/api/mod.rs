//! The operations, and the OpenAPI document that is generated from them.
//!
//! | file | what it is |
//! | --- | --- |
//! | `queues`, `exchanges` | what there is, and where messages go |
//! | `queue_settings` | the body of a queue's declare and update, and its schema |
//! | `policies` | policies and operator policies |
//! | `schedules` | recurring messages |
//! | `summaries` | totals and queue lists for the dashboard |
//! | `publish`, `new_message` | `/topics`, publishes and transactions, and their messages |
//! | `consume` | leases, their settlements, and server-sent events |
//! | `read` | a stream as server-sent events |
//! | `event_stream`, `event_id` | the format of server-sent events, and the ids of a stream's events |
//! | `streams` | the contents and readers of a stream or a history, trim, and stored offsets |
//! | `messages` | messages as an operator sees them |
//! | `cluster` | nodes, vhosts and connections |
//! | `placements` | placements, moves of queues, rebalancing and the recovery of shards |
//! | `access`, `permissions`, `quotas` | users and tokens, and what they may do |
//! | `issuers` | identity providers, whose tokens log in |
//! | `fields` | fields that take several types of JSON |
//! | `document`, `typed` | the OpenAPI document, and the schemas of its answers |

mod access;
mod cluster;
pub(crate) mod consume;
mod document;
mod event_id;
mod event_stream;
mod exchanges;
mod fields;
mod issuers;
mod messages;
pub(crate) mod new_message;
mod permissions;
mod placements;
mod policies;
pub(crate) mod publish;
mod queue_settings;
mod queues;
mod quotas;
mod read;
mod schedules;
mod streams;
mod summaries;
mod typed;

use std::sync::Arc;

use axum::http::header::CONTENT_TYPE;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::routing::get;
use axum::{Json, Router};
use bytes::Bytes;
use quorate_node::admin::{Rpc, rpc};
use quorate_node::broker::Position;
use utoipa_axum::router::UtoipaMethodRouter;

use self::typed::routes;
use crate::contract::{self, Contract};
use crate::problem::Result;
use crate::{Web, socket};

type Answer<T> = Result<Json<T>>;
/// One operation: its schemas, its part of the document, and its handler.
type Route = UtoipaMethodRouter<Arc<Web>>;
/// A tag of the document, its description, and its operations.
type Group = (&'static str, &'static str, Routes);

struct Routes(Vec<(Route, &'static Rpc)>);

pub(crate) fn router(web: &Arc<Web>) -> Router<Arc<Web>> {
    let groups = [
        ("publish", "Publishes and transactions.", publish::routes()),
        (
            "consume",
            "Leases, settlements and event streams.",
            consume::routes()
                .merge(read::routes())
                .merge(Routes(vec![(utoipa_axum::routes!(socket::open), &rpc::CONSUME)])),
        ),
        ("queues", "Queues and their settings.", queues::routes()),
        ("exchanges", "Exchanges and bindings.", exchanges::routes()),
        (
            "messages",
            "Browse, change, redrive, replay and trace.",
            messages::routes(),
        ),
        (
            "streams",
            "Streams, and histories of acked messages.",
            streams::routes(),
        ),
        ("policies", "Policies and operator policies.", policies::routes()),
        ("schedules", "Recurring messages.", schedules::routes()),
        ("monitoring", "Totals, findings and history.", summaries::routes()),
        (
            "cluster",
            "Nodes, vhosts, connections and definitions.",
            cluster::routes(),
        ),
        ("placements", "Placements and their shards.", placements::routes()),
        ("users", "Users and API tokens.", access::routes()),
        ("issuers", "Identity providers.", issuers::routes()),
        ("permissions", "What users may do.", permissions::routes()),
        ("quotas", "Limits of users and vhosts.", quotas::routes()),
    ];
    let (document, mut router) = (document::of(&groups), Router::new());
    for ((_, paths, handlers), rpc) in groups.into_iter().flat_map(|(_, _, routes)| routes.0) {
        for (path, method, _) in document::operations(&paths) {
            let contract = Arc::new(Contract::of(&document, &document["paths"][path][method], rpc));
            let mut handlers = handlers
                .clone()
                .route_layer(from_fn_with_state((web.clone(), contract), contract::enforce));
            if path == read::PATH {
                handlers = handlers.route_layer(from_fn(read::keep_retrying));
            }
            if path == "/topics/{name}" {
                // A name may have slashes that are not percent-encoded.
                router = router.route("/topics/{name}/{*rest}", handlers.clone());
            }
            router = router.route(path, handlers);
        }
    }
    let text = Bytes::from(document.to_string());
    router.route("/openapi.json", get(([(CONTENT_TYPE, "application/json")], text)))
}

impl Routes {
    fn merge(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }
}

/// Where a change by the node's handle stands in the log.
fn position(position: Position, broker: &quorate_node::Broker) -> quorate_json::Position {
    let mut shown = quorate_json::Position::default();
    shown.cluster_time_ms = broker.wall_offset().show(position.at);
    shown.log_index = position.index;
    shown.term = position.term;
    shown
}
