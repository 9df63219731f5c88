//! Queries and bodies. A parameter or a field that is not known is refused, so that a misspelt one is not ignored.

use std::time::Duration;

use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;
use bytes::Bytes;
use futures_util::StreamExt as _;
use quorate_client::Reason;
use quorate_node::config::BODY_BYTES_MAX;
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
        let body = read(request, JSON_BYTES_MAX).await?;
        let parsed = serde_json::from_slice(if body.is_empty() { b"{}" } else { &body });
        parsed
            .map(Self)
            .map_err(|error| Problem::invalid(format_args!("the JSON body: {error}")))
    }
}

impl<S: Sync> FromRequest<S> for Raw {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self> {
        read(request, BODY_BYTES_MAX).await.map(Self)
    }
}

async fn read(request: Request, bytes_max: usize) -> Result<Bytes> {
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
        body.extend_from_slice(&part.map_err(Problem::invalid)?);
        if body.len() > bytes_max {
            return Err(too_large());
        }
    }
    Ok(body.into())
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
