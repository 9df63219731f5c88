//! Refuses a request whose path a proxy has changed.
//!
//! A proxy that decodes `%2F` turns the queue `/jobs` into `jobs`, so the dashboard repeats its path in a header.

use axum::extract::Request;
use axum::http::HeaderValue;
use percent_encoding::percent_decode;

use crate::problem::{Problem, Result};

/// A layer around all routes.
pub(crate) async fn check(request: Request) -> Result<Request> {
    let received = request.uri().path();
    match request.headers().get("x-quorate-path").map(HeaderValue::as_bytes) {
        Some(sent) if !sent.is_empty() && !segments(sent).eq(segments(received.as_bytes())) => {
            Err(Problem::invalid(format_args!(
                "a proxy has changed the path {} to {received}; make it pass the path on undecoded \
                 (\"Behind a reverse proxy\" in docs/http.md)",
                String::from_utf8_lossy(sent)
            )))
        }
        _ => Ok(request),
    }
}

fn segments(path: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    path.split(|byte| *byte == b'/')
        .map(|part| percent_decode(part).collect())
}
