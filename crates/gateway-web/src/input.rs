//! Queries and bodies. A parameter or a field that is not known is refused, so that a misspelt one is not ignored.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{Extensions, Uri};
use bytes::Bytes;
use futures_util::StreamExt as _;
use percent_encoding::percent_decode_str;
use quorate_gateway_http::{Client as Peer, RequestMemory, authorization};
use quorate_node::admin::{self, JSON_DEPTH_MAX, Rpc, check_nesting, rpc};
use quorate_node::config::BODY_BYTES_MAX;
use quorate_node::memory::{Decoding, Use};
use quorate_node::{Broker, BrokerError, Reason};
use quorate_rabbitmq::definitions::FILE_DEPTH_MAX;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use utoipa::IntoParams;

use crate::contract::{CACHE_BUSTER, Contract};
use crate::problem::{Problem, Result};

/// The largest JSON request: the largest message in base64, with its headers.
pub(crate) const JSON_BYTES_MAX: usize = 24 << 20;
/// How long a client may pause within a body.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Bytes of a decoded query for each of its own: a pair of two bytes becomes two strings in a map.
const QUERY_EXPANSION: usize = 64;

/// Finds the upper bound of a body's decoded form.
pub(crate) type Format<'a> = &'a (dyn Fn(&[u8]) -> Result<Decoding, BrokerError> + Sync);

/// The query, apart from `vhost` and the cache buster. A parameter may be repeated for a list.
pub(crate) struct Query<T>(pub(crate) T);

/// The `vhost` of a list that has all vhosts by default.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct VhostFilter {
    /// Only those of this vhost.
    vhost: Option<String>,
}

/// A JSON body, whatever its content type says: `curl -d` calls it a form. No body is `{}`.
pub(crate) struct Input<T>(pub(crate) T);

/// The body of a message, as it is.
pub(crate) struct Raw(pub(crate) Bytes);

/// A body that the first step has read and charged, as an extension of its request.
#[derive(Clone)]
struct Received(Bytes);

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self> {
        reserve_query(parts).await?;
        let pairs = parts.uri.query().unwrap_or_default().split('&');
        let is_own = |pair: &&str| {
            let name = percent_decode_str(pair.split('=').next().unwrap_or(pair)).decode_utf8_lossy();
            !matches!(&*name, "vhost" | CACHE_BUSTER)
        };
        let query = pairs.filter(is_own).collect::<Vec<_>>().join("&");
        parse(
            serde_html_form::Deserializer::from_bytes(query.as_bytes()),
            "the query",
            None,
        )
        .map(Self)
    }
}

impl<T: DeserializeOwned, S: Sync> FromRequest<S> for Input<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self> {
        let contract = request.extensions().get::<Arc<Contract>>().cloned();
        let body = read(request, JSON_BYTES_MAX, &Decoding::json).await?;
        let json: &[u8] = if body.is_empty() { b"{}" } else { &body };
        serde_json::from_slice(json).map(Self).map_err(|error| {
            // Tracking the path allocates for each field, so it is done only after an error.
            let mut again = serde_json::Deserializer::from_slice(json);
            let named = parse::<T>(&mut again, "the JSON body", contract.as_deref()).err();
            named.unwrap_or_else(|| Problem::invalid(format_args!("the JSON body: {error}")))
        })
    }
}

impl<S: Sync> FromRequest<S> for Raw {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self> {
        // It is copied for the log.
        let copy = |body: &[u8]| Ok(Decoding::bytes(body.len()));
        read(request, BODY_BYTES_MAX, &copy).await.map(Self)
    }
}

impl<S: Sync> FromRequestParts<S> for VhostFilter {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self> {
        vhost_of(&parts.uri).map(|vhost| Self { vhost })
    }
}

impl VhostFilter {
    pub(crate) fn matches(&self, vhost: &str) -> bool {
        self.vhost.as_ref().is_none_or(|only| only == vhost)
    }
}

/// The vhost that the query names.
pub(crate) fn vhost_of(uri: &Uri) -> Result<Option<String>> {
    parameter(uri, "vhost")
}

fn parameter(uri: &Uri, wanted: &str) -> Result<Option<String>> {
    let found = query_pairs(uri).find(|pair| !pair.as_ref().is_ok_and(|(name, _)| name != wanted));
    Ok(found.transpose()?.map(|(_, value)| value))
}

/// The `Authorization` header that a token of the query stands for.
pub(crate) fn bearer(token: &str) -> Vec<u8> {
    format!("Bearer {}", token.trim()).into_bytes()
}

/// The names and values of the query, decoded one at a time.
pub(crate) fn query_pairs(uri: &Uri) -> impl Iterator<Item = Result<(String, String)>> {
    uri.query().unwrap_or_default().split('&').filter_map(|pair| {
        let decoded = serde_html_form::from_str::<Vec<_>>(pair).map_err(Problem::invalid);
        decoded.map(|mut pairs| pairs.pop()).transpose()
    })
}

/// Reserves memory for the whole decoded query. It is held while the body arrives, so it is not [`Use::Decoded`].
pub(crate) async fn reserve_query(head: &Parts) -> Result<()> {
    let bytes = QUERY_EXPANSION * head.uri.query().map_or(0, str::len);
    if !Decoding::bytes(bytes).is_small() {
        let (peer, memory) = memory_of(&head.extensions)?;
        // A socket without a login gets no memory of the budget, so it would wait in vain.
        if peer.socket.account().needs_login() {
            let token = parameter(&head.uri, "access_token")?.filter(|token| !token.is_empty());
            let of_query = token.as_deref().map(bearer);
            peer.logins
                .login(of_query.as_deref().or(authorization(&head.headers)))
                .await?;
        }
        memory.hold(unless_overloaded(peer.socket.account().reserve(Use::Work, bytes)).await?);
    }
    Ok(())
}

/// Parses with errors that name the field. `source` says where the field is.
pub(crate) fn parse<'de, T: Deserialize<'de>>(
    from: impl serde::Deserializer<'de>,
    source: &str,
    contract: Option<&Contract>,
) -> Result<T> {
    serde_path_to_error::deserialize(from).map_err(|error| {
        let (field, mut detail) = (error.path().to_string(), format!("{source}: {error}"));
        // The deserializers have no typed error for an unknown field.
        let cause = error.inner().to_string();
        match cause
            .strip_prefix("unknown field `")
            .and_then(|rest| rest.split_once('`'))
        {
            Some((name, _)) => {
                detail.extend(contract.map(|contract| contract.hint(name)));
                Problem::of_field(if field == "." { name } else { &field }, detail)
            }
            None if matches!(&*field, "." | "?") => Problem::invalid(format_args!("{source}: {cause}")),
            None => Problem::of_field(&field, detail),
        }
    })
}

/// Reads and checks the body of an administrative request, and leaves it in the request for [`read`].
pub(crate) async fn receive(broker: &Broker, request: &mut Request, rpc: &Rpc) -> Result<()> {
    if request.body().is_end_stream() {
        return Ok(());
    }
    // A file may have more fields and levels than other requests.
    let file = |body: &[u8]| Decoding::file(body, broker.limits().file_bytes);
    let (body, depth_max) = match rpc.has_file {
        true => (
            read_body(request, rpc, BODY_BYTES_MAX, &file).await?,
            FILE_DEPTH_MAX,
        ),
        false => (
            read_body(request, rpc, JSON_BYTES_MAX, &Decoding::json).await?,
            JSON_DEPTH_MAX,
        ),
    };
    check_nesting(&body, depth_max)?;
    *request.body_mut() = Body::from(body.clone());
    request.extensions_mut().insert(Received(body));
    Ok(())
}

/// The body of a request.
pub(crate) async fn read(mut request: Request, bytes_max: usize, format: Format<'_>) -> Result<Bytes> {
    match request.extensions_mut().remove() {
        Some(Received(body)) if body.len() > bytes_max => Err(too_large(bytes_max)),
        Some(Received(body)) => Ok(body),
        None => read_body(&mut request, &rpc::PUBLISH, bytes_max, format).await,
    }
}

/// Reads a body within the memory budget. It and its decoded form count until the response.
async fn read_body(request: &mut Request, rpc: &Rpc, bytes_max: usize, format: Format<'_>) -> Result<Bytes> {
    let (peer, memory) = memory_of(request.extensions())?;
    let account = peer.socket.account();
    let mut received = account.charge(Use::Input, 0);
    let check_size = |bytes| match bytes > bytes_max {
        true => Err(too_large(bytes_max)),
        false => Ok(admin::check_size(rpc, bytes)?),
    };
    check_size(usize::try_from(request.body().size_hint().lower()).unwrap_or(usize::MAX))?;
    let (mut parts, mut body) = (std::mem::take(request.body_mut()).into_data_stream(), Vec::new());
    let paused = |_| Problem::invalid(format_args!("the body did not go on for {PAUSE_MAX:?}"));
    while let Some(part) = tokio::time::timeout(PAUSE_MAX, parts.next())
        .await
        .map_err(paused)?
    {
        let part = part.map_err(|error| match peer.socket.closed() {
            Some(why) => why.clone().into(),
            None => Problem::invalid(error),
        })?;
        check_size(body.len() + part.len())?;
        unless_overloaded(received.grow(part.len())).await?;
        body.extend_from_slice(&part);
    }
    memory.hold(received.used_for(Use::Work));
    memory.hold(unless_overloaded(account.reserve_decoded(format(&body)?)).await??);
    Ok(body.into())
}

/// Limits a wait for memory. The connection is not read meanwhile, so its end would go unnoticed.
async fn unless_overloaded<T>(wait: impl Future<Output = T>) -> Result<T> {
    let waited = tokio::time::timeout(PAUSE_MAX, wait).await;
    waited.map_err(|_| BrokerError::Overloaded.into())
}

fn too_large(bytes_max: usize) -> Problem {
    Problem::new(
        Reason::MessageTooLarge,
        format!("the body of this request has at most {bytes_max} bytes"),
    )
}

fn memory_of(extensions: &Extensions) -> Result<(Arc<Peer>, RequestMemory)> {
    let found = extensions.get().cloned().zip(extensions.get().cloned());
    found.ok_or_else(|| Problem::new(Reason::Internal, "the request has no connection"))
}

/// A duration as JSON has it.
pub(crate) fn duration(millis: Option<u64>) -> Option<Duration> {
    millis.map(Duration::from_millis)
}

/// Calls a builder's setter for a value that is given.
pub(crate) trait With: Sized {
    fn with<T>(self, value: Option<T>, set: impl FnOnce(Self, T) -> Self) -> Self {
        match value {
            Some(value) => set(self, value),
            None => self,
        }
    }

    fn with_flag(self, is_set: bool, set: impl FnOnce(Self) -> Self) -> Self {
        if is_set { set(self) } else { self }
    }
}

impl<B> With for B {}

/// Headers of a query, each as `name=value`.
pub(crate) fn header_pairs(pairs: &[String]) -> Result<BTreeMap<String, String>> {
    let mut headers = BTreeMap::new();
    for pair in pairs {
        let (name, value) = header_pair(pair)?;
        if *headers.entry(name.clone()).or_insert_with(|| value.clone()) != value {
            return Err(Problem::of_field(
                "header",
                format_args!("header: `{name}` has two values"),
            ));
        }
    }
    Ok(headers)
}

/// A header as a query has it: `name=value`.
pub(crate) fn header_pair(pair: &str) -> Result<(String, String)> {
    let (name, value) = pair
        .split_once('=')
        .ok_or_else(|| Problem::invalid("header: write name=value"))?;
    Ok((name.to_owned(), value.to_owned()))
}
