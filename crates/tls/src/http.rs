//! The HTTP/1.1 client of nodes and tools: reqwest with our TLS configuration.
//!
//! A request goes once, on a connection of its own, to the host of its URL. It uses no proxy and follows no redirect, so
//! its credentials reach no other host. Callers set the limits on time and size.

use std::error::Error;
use std::io;
use std::sync::Arc;

use reqwest::{Client, ClientBuilder, Response, redirect, retry};
use tokio_rustls::rustls::RootCertStore;

use crate::{Connector, failed_handshake};

/// A client that uses `tls` for `https` URLs.
pub fn client(tls: &Connector) -> ClientBuilder {
    let config = Arc::unwrap_or_clone(tls.clone().without_alpn().0);
    Client::builder()
        .tls_backend_preconfigured(config)
        .no_proxy()
        .redirect(redirect::Policy::none())
        .retry(retry::never())
        .pool_max_idle_per_host(0)
}

/// A client for `http` URLs. It trusts no certificate.
pub fn plain_client() -> ClientBuilder {
    client(&Connector::new(RootCertStore::empty(), None))
}

/// Reads the body of a response.
///
/// # Errors
///
/// If it is incomplete, or has more than `bytes_max` bytes.
pub async fn body(mut response: Response, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(cause)? {
        body.extend_from_slice(&chunk);
        if body.len() > bytes_max {
            return Err(io::Error::other(format!(
                "the response exceeds {bytes_max} bytes"
            )));
        }
    }
    Ok(body)
}

/// Why a request failed, without its URL, which may have a secret. A failed handshake gives the error of
/// [`Connector::connect`].
#[must_use]
pub fn cause(error: reqwest::Error) -> io::Error {
    let error = error.without_url();
    let mut cause: &dyn Error = &error;
    while let Some(source) = cause.source() {
        // The connector wraps the IO error of a handshake in another one.
        let wrapped = source.downcast_ref().and_then(io::Error::get_ref);
        if let Some(handshake) = wrapped.and_then(|wrapped| wrapped.downcast_ref()) {
            return failed_handshake(handshake);
        }
        cause = source;
    }
    io::Error::other(cause.to_string())
}
