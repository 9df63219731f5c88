//! Queries and bodies. A parameter or a field that is not known is refused, so that a misspelt one is not ignored.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;
use bytes::Bytes;
use futures_util::StreamExt as _;
use quorate_gateway_http::{Client as Peer, RequestMemory};
use quorate_node::config::BODY_BYTES_MAX;
use quorate_node::memory::Use;
use quorate_node::{BrokerError, Reason};
use serde::de::DeserializeOwned;

use crate::problem::{Problem, Result};

/// The largest JSON request: the largest message in base64, with its headers.
pub(crate) const JSON_BYTES_MAX: usize = 24 << 20;
/// How long a client may pause within a body.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The query, apart from `vhost`. A parameter may be repeated for a list.
pub(crate) struct Query<T>(pub(crate) T);

/// A JSON body, whatever its content type says: `curl -d` calls it a form. No body is `{}`.
pub(crate) struct Input<T>(pub(crate) T);

/// The body of a message, as it is.
pub(crate) struct Raw(pub(crate) Bytes);

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self> {
        let pairs = parts.uri.query().unwrap_or_default().split('&');
        let pairs: Vec<&str> = pairs.filter(|pair| !pair.starts_with("vhost=")).collect();
        let parsed = serde_html_form::from_str(&pairs.join("&"));
        parsed
            .map(Self)
            .map_err(|error| Problem::invalid(format_args!("the query: {error}")))
    }
}

impl<T: DeserializeOwned, S: Sync> FromRequest<S> for Input<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self> {
        let body = read(request, JSON_BYTES_MAX, count_fields).await?;
        let parsed = serde_json::from_slice(if body.is_empty() { b"{}" } else { &body });
        parsed
            .map(Self)
            .map_err(|error| Problem::invalid(format_args!("the JSON body: {error}")))
    }
}

impl<S: Sync> FromRequest<S> for Raw {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self> {
        read(request, BODY_BYTES_MAX, |_| 0).await.map(Self)
    }
}

/// Reads a body within the memory budget. It counts twice until the response: once parsed, and once encoded for the log.
async fn read(request: Request, bytes_max: usize, count_fields: fn(&[u8]) -> usize) -> Result<Bytes> {
    let (peer, memory) =
        memory_of(&request).ok_or_else(|| Problem::new(Reason::Internal, "the request has no connection"))?;
    let account = peer.socket.account();
    let mut received = account.charge(Use::Input, 0);
    let too_large = || {
        Problem::new(
            Reason::MessageTooLarge,
            format!("the body of this request has at most {bytes_max} bytes"),
        )
    };
    if axum::body::HttpBody::size_hint(request.body()).lower() > bytes_max as u64 {
        return Err(too_large());
    }
    let (mut parts, mut body) = (request.into_body().into_data_stream(), Vec::new());
    let paused = |_| Problem::invalid(format_args!("the body did not go on for {PAUSE_MAX:?}"));
    while let Some(part) = tokio::time::timeout(PAUSE_MAX, parts.next())
        .await
        .map_err(paused)?
    {
        let part = part.map_err(|error| match peer.socket.closed() {
            Some(why) => why.clone().into(),
            None => Problem::invalid(error),
        })?;
        if body.len() + part.len() > bytes_max {
            return Err(too_large());
        }
        // The connection is not read meanwhile, so its end would go unnoticed.
        let has_space = tokio::time::timeout(PAUSE_MAX, account.wait_for_space(Use::Input, part.len())).await;
        has_space.map_err(|_| BrokerError::Overloaded)?;
        body.extend_from_slice(&part);
        received.set(body.len());
    }
    memory.hold(account.charge(Use::Work, 2 * body.len()));
    memory.hold(account.charge_fields(count_fields(&body))?);
    Ok(body.into())
}

fn memory_of(request: &Request) -> Option<(Arc<Peer>, RequestMemory)> {
    let extensions = request.extensions();
    Some((extensions.get::<Arc<Peer>>()?.clone(), extensions.get().cloned()?))
}

/// The fields that a JSON text counts for, without parsing it. An object takes as much memory as several values.
pub(crate) fn count_fields(json: &[u8]) -> usize {
    let (mut fields, mut is_in_string, mut is_escaped) = (0, false, false);
    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'"' => is_in_string = !is_in_string,
            b'\\' => is_escaped = is_in_string,
            b',' | b'[' if !is_in_string => fields += 2,
            b'{' if !is_in_string => fields += 16,
            _ => {}
        }
    }
    fields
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

/// Headers as a query has them: `name=value`.
pub(crate) fn header_pair(pair: &str) -> Result<(String, String)> {
    let (name, value) = pair
        .split_once('=')
        .ok_or_else(|| Problem::invalid("header: write name=value"))?;
    Ok((name.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_outside_strings_counts_as_fields() {
        assert_eq!(
            count_fields(br#"{"body":"{[,\"{[,\\","tokens":["a","b"]}"#),
            16 + 3 * 2
        );
    }
}
