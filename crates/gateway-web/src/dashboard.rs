//! Serves the dashboard, whose files are embedded in the binary. They need no login: the data comes from the API.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{Uri, header};
use axum::routing::get;
use axum::{Json, Router};
use quorate_client::{Setting, SettingKind};
use quorate_values::{Size, duration};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Web;
use crate::input::Query;
use crate::problem::{Problem, Result};

macro_rules! files {
    ($($name:literal,)*) => {
        &[$(($name, include_str!(concat!("../dashboard/", $name))),)*]
    };
}

const FILES: &[(&str, &str)] = files![
    "actions.js",
    "api.js",
    "chart.js",
    "dom.js",
    "fields.js",
    "format.js",
    "icon.svg",
    "index.html",
    "main.js",
    "provider-login.js",
    "route.js",
    "style.css",
    "views/access.js",
    "views/bindings.js",
    "views/connections.js",
    "views/consumers.js",
    "views/dead-letters.js",
    "views/definitions.js",
    "views/events.js",
    "views/findings.js",
    "views/graph.js",
    "views/kept.js",
    "views/message.js",
    "views/messages.js",
    "views/nodes.js",
    "views/overview.js",
    "views/placements.js",
    "views/policies.js",
    "views/publish.js",
    "views/queue.js",
    "views/queues.js",
    "views/replay.js",
    "views/routing.js",
    "views/schedules.js",
    "views/settings.js",
    "views/stream.js",
    "views/tokens.js",
    "views/trace.js",
    "widgets.js",
];

/// Only the dashboard's own files load, and no string can become markup or script.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'; connect-src 'self'";

/// The text of a form's field.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Typed {
    kind: TypedKind,
    text: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum TypedKind {
    Duration,
    Size,
}

pub(crate) fn router() -> Router<Arc<Web>> {
    let nodes = get(async |State(web): State<Arc<Web>>| Json(web.nodes.clone()));
    let providers = get(async |State(web): State<Arc<Web>>| Json(web.broker.provider_logins()));
    FILES.iter().fold(
        Router::new()
            .route("/dashboard/providers.json", providers)
            .route("/dashboard/nodes.json", nodes)
            .route("/dashboard/parse", get(parse))
            .route("/dashboard/settings.json", get(async || Json(settings()))),
        |router, &(name, content)| {
            let (path, content_type) = match name.rsplit('.').next() {
                Some("html") => ("/".to_owned(), "text/html; charset=utf-8"),
                Some("css") => (format!("/dashboard/{name}"), "text/css; charset=utf-8"),
                Some("svg") => (format!("/dashboard/{name}"), "image/svg+xml"),
                _ => (format!("/dashboard/{name}"), "text/javascript; charset=utf-8"),
            };
            let serve = async move |State(web): State<Arc<Web>>| {
                let policy = policy(&web);
                (
                    [(header::CONTENT_TYPE, content_type)],
                    [(header::CONTENT_SECURITY_POLICY, policy)],
                    content,
                )
            };
            router.route(&path, get(serve))
        },
    )
}

/// Whether the path is that of the page, or of one of its static files.
pub(crate) fn is_file(path: &str) -> bool {
    let name = path.strip_prefix("/dashboard/");
    path == "/" || FILES.iter().any(|(file, _)| Some(*file) == name)
}

/// The page may also call the other nodes, and the providers that it signs in through.
fn policy(web: &Web) -> String {
    let logins = web.broker.provider_logins().into_iter();
    let providers = logins.filter_map(|login| {
        let called = if login.token_endpoint.is_empty() {
            login.url
        } else {
            login.token_endpoint
        };
        Some(format!("https://{}", called.parse::<Uri>().ok()?.authority()?))
    });
    let origins = Vec::from_iter(web.nodes.iter().cloned().chain(providers));
    format!("{POLICY} {}", origins.join(" "))
}

/// The fields of the form for queue settings. `views/settings.js` defines the kinds.
fn settings() -> Value {
    let fields = Setting::by_purpose().into_iter().map(|setting| {
        let kind = match setting.kind {
            SettingKind::Duration => "duration",
            SettingKind::Size => "size",
            SettingKind::CountLimit => "limit",
            SettingKind::SizeLimit => "size-limit",
            SettingKind::Text(_) => "text",
            SettingKind::Overflow => "overflow",
            SettingKind::Weights => "weights",
            SettingKind::Flag => "flag",
            _ => "count",
        };
        json!({
            "name": setting.name,
            "label": setting.label,
            "kind": kind,
            "group": setting.purpose.title(),
            "of_streams": setting.applies(true),
            "of_queues": setting.applies(false),
        })
    });
    fields.collect()
}

/// Reads a field as the command line would, and returns milliseconds or bytes.
async fn parse(Query(Typed { kind, text }): Query<Typed>) -> Result<Json<u128>> {
    let number = match kind {
        TypedKind::Duration => duration(&text).map(|span| span.as_millis()),
        TypedKind::Size => text.parse().map(|Size(bytes)| bytes.into()),
    };
    number.map(Json).map_err(Problem::invalid)
}
