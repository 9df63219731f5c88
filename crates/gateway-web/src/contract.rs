//! Refuses a request with a query parameter or a body that the OpenAPI document does not declare for its operation.
//!
//! Every operation is behind this layer, so a handler cannot ignore an option by omission. A declared JSON body is parsed
//! by [`Input`](crate::input::Input), whose types refuse unknown fields at every depth. An administrative request takes its
//! [first step](crate::first_step) before both.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::body::{Body, HttpBody as _};
use axum::extract::{FromRequestParts as _, Request, State};
use axum::http::{Method, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use quorate_node::admin::Rpc;
use quorate_node::memory::Decoding;
use serde_json::{Map, Value};

use crate::caller::Visitor;
use crate::input::{self, query_pairs};
use crate::problem::{Problem, Result};
use crate::{Web, first_step};

/// Browser libraries add this query parameter to a `GET`, so that no cache answers it.
pub(crate) const CACHE_BUSTER: &str = "_";
/// An undeclared body is read only to name its first field.
const UNDECLARED_BYTES_MAX: usize = 4096;

/// The input of one operation.
pub(crate) struct Contract {
    rpc: &'static Rpc,
    /// The query parameters with their schemas.
    query: BTreeMap<String, Value>,
    /// Paths such as `filter.reason`. None if it takes no body.
    fields: Option<Vec<String>>,
}

/// The layer.
pub(crate) async fn enforce(
    State((web, contract)): State<(Arc<Web>, Arc<Contract>)>,
    request: Request,
    next: Next,
) -> Result<Response> {
    let rpc = contract.rpc;
    if !rpc.is_administrative() {
        web.broker.check_not_standby()?;
        return check(contract, request, next).await;
    }
    let (mut head, body) = request.into_parts();
    let broker = Visitor::from_request_parts(&mut head, &web)
        .await?
        .broker()
        .await?;
    let handler: first_step::Handler<'_> =
        Box::new(|request| Box::pin(async { check(contract, request, next).await.into_response() }));
    first_step::run(&broker, rpc, Request::from_parts(head, body), handler).await
}

async fn check(contract: Arc<Contract>, mut request: Request, next: Next) -> Result<Response> {
    contract.check_query(request.method(), request.uri())?;
    if contract.fields.is_none() && !request.body().is_end_stream() {
        let (parts, body) = request.into_parts();
        contract
            .check_no_body(Request::from_parts(parts.clone(), body))
            .await?;
        request = Request::from_parts(parts, Body::empty());
    }
    request.extensions_mut().insert(contract);
    Ok(next.run(request).await)
}

impl Contract {
    pub(crate) fn of(document: &Value, operation: &Value, rpc: &'static Rpc) -> Self {
        let parameters = operation["parameters"].as_array().into_iter().flatten();
        Self {
            rpc,
            query: parameters
                .filter(|it| it["in"] == "query")
                .filter_map(|it| Some((it["name"].as_str()?.to_owned(), it["schema"].clone())))
                .collect(),
            fields: operation
                .get("requestBody")
                .map(|body| fields(document, &body["content"]["application/json"]["schema"])),
        }
    }

    /// Where an option of this name belongs, in the singular or the plural, as the end of a sentence. It may be empty.
    pub(crate) fn hint(&self, name: &str) -> String {
        fn stem(path: &str) -> Option<&str> {
            path.trim_end_matches('s').rsplit('.').next()
        }
        let is_meant = |known: &&String| stem(known) == stem(name);
        let field = self
            .fields
            .iter()
            .flatten()
            .filter(is_meant)
            .min_by_key(|path| path.len());
        match (field, self.query.keys().find(is_meant)) {
            (Some(field), _) => format!("; put `{field}` into the JSON body"),
            (None, Some(parameter)) => format!("; put `{parameter}` into the query"),
            (None, None) => String::new(),
        }
    }

    fn check_query(&self, method: &Method, uri: &Uri) -> Result<()> {
        let mut seen = BTreeSet::new();
        for pair in query_pairs(uri) {
            let (name, value) = pair?;
            let problem = match self.query.get(&name) {
                None if name == CACHE_BUSTER && matches!(*method, Method::GET | Method::HEAD) => continue,
                // A client may send the default vhost with every call.
                None if name == "vhost" && value == "/" => continue,
                None if name == "vhost" => {
                    "`vhost` does not narrow this operation, which acts on all vhosts; leave it out"
                        .to_owned()
                }
                None => {
                    let known: Vec<_> = self.query.keys().map(|name| format!("`{name}`")).collect();
                    let known = if known.is_empty() {
                        "none".to_owned()
                    } else {
                        known.join(", ")
                    };
                    format!(
                        "unknown parameter `{name}` (this operation takes {known}){}",
                        self.hint(&name)
                    )
                }
                Some(schema) if !seen.insert(name.clone()) && !has_type(schema, "array") => {
                    format!("`{name}` is given more than once")
                }
                // It would be parsed as not given.
                Some(schema) if value.is_empty() && has_type(schema, "boolean") => {
                    format!("write {name}=true or {name}=false")
                }
                Some(_) => continue,
            };
            return Err(Problem::of_field(&name, format_args!("the query: {problem}")));
        }
        Ok(())
    }

    /// Many clients send `{}` or `null` for no body.
    async fn check_no_body(&self, request: Request) -> Result<()> {
        let refused = || Problem::invalid("this operation takes no body");
        // So few bytes are parsed without a reservation: the caller may have no login.
        let body = input::read(request, UNDECLARED_BYTES_MAX, &|_| Ok(Decoding::default())).await;
        let body = body.map_err(|problem| if problem.status == 413 { refused() } else { problem })?;
        if matches!(body.trim_ascii(), b"" | b"null" | b"[]" | b"\"\"") {
            return Ok(());
        }
        let fields: Map<String, Value> = serde_json::from_slice(&body).map_err(|_| refused())?;
        match fields.keys().next() {
            Some(name) => Err(Problem::of_field(
                name,
                format_args!(
                    "unknown field `{name}`: this operation takes no body{}",
                    self.hint(name)
                ),
            )),
            None => Ok(()),
        }
    }
}

fn has_type(schema: &Value, name: &str) -> bool {
    match &schema["type"] {
        Value::Array(types) => types.iter().any(|it| it == name),
        one => one == name,
    }
}

/// The paths of all fields. No request type contains itself.
fn fields(document: &Value, schema: &Value) -> Vec<String> {
    let referred = schema["$ref"]
        .as_str()
        .and_then(|to| document.pointer(to.strip_prefix('#')?));
    let inner = schema["oneOf"]
        .as_array()
        .into_iter()
        .flatten()
        .chain(referred)
        .chain(schema.get("items"));
    let mut paths: Vec<_> = inner.flat_map(|schema| fields(document, schema)).collect();
    for (name, schema) in schema["properties"].as_object().into_iter().flatten() {
        paths.push(name.clone());
        paths.extend(
            fields(document, schema)
                .iter()
                .map(|path| format!("{name}.{path}")),
        );
    }
    paths
}
