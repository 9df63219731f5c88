//! Fetches a provider's discovery document and keys. It uses only HTTPS and no proxy, and follows no redirect.

use std::time::Duration;

use hyper::Uri;
use hyper::http::uri::Authority;
use quorate_core::issuer::{Fetched, IssuerSettings, SigningKey};
use quorate_tls::{Connector, http};
use reqwest::header::{ACCEPT, HOST};
use reqwest::{Client, RequestBuilder, StatusCode};
use serde_json::Value;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use crate::access::jwt::{Jwt, from_key_set, is_same_issuer};

/// For each request. A fetch has at most two in a row.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// For a discovery that only the dashboard needs, and that delays the keys.
const OPTIONAL_DISCOVERY_WITHIN: Duration = Duration::from_secs(2);
/// For the CA file and the bearer file.
const FILES_WITHIN: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = 256 << 10;
/// Of a CA bundle or a token.
const FILE_BYTES_MAX: u64 = 1 << 20;
const URL_BYTES_MAX: usize = 1 << 10;
const USER_AGENT: &str = concat!("quorate/", env!("CARGO_PKG_VERSION"));

/// The keys may be none. The error is for an administrator, and quotes no secret.
pub(super) async fn fetch(settings: &IssuerSettings) -> Result<Fetched, String> {
    let files = async { Ok::<_, String>((client(settings).await?, bearer(settings).await?)) };
    let files = timeout(FILES_WITHIN, files).await;
    let (client, bearer) =
        files.map_err(|_| format!("the issuer's files were not read within {FILES_WITHIN:?}"))??;
    let (client, bearer) = (&client, bearer.as_deref());
    let (keys, discovered) = if settings.jwks_url.is_empty() {
        let discovered = discover(client, &settings.url, bearer).await?;
        let jwks_url =
            address(&discovered, "jwks_uri").ok_or("the discovery document has no jwks_uri with https")?;
        (key_set(client, jwks_url, bearer).await, discovered)
    } else if settings.dashboard_client_id.is_empty() {
        (key_set(client, &settings.jwks_url, bearer).await, Value::Null)
    } else {
        // Perhaps only browsers reach the issuer's URL. The dashboard then discovers its endpoints itself.
        let discovery = timeout(OPTIONAL_DISCOVERY_WITHIN, discover(client, &settings.url, bearer));
        let (keys, discovered) = tokio::join!(key_set(client, &settings.jwks_url, bearer), discovery);
        (keys, discovered.ok().and_then(Result::ok).unwrap_or_default())
    };
    let endpoint = |name| address(&discovered, name).unwrap_or_default().to_owned();
    Ok(Fetched {
        keys: keys?,
        authorization_endpoint: endpoint("authorization_endpoint"),
        token_endpoint: endpoint("token_endpoint"),
    })
}

async fn discover(client: &Client, issuer: &str, bearer: Option<&str>) -> Result<Value, String> {
    let url = format!(
        "{}/.well-known/openid-configuration",
        issuer.trim_end_matches('/')
    );
    let discovered = get(client, &url, bearer).await?;
    let named = discovered["issuer"].as_str().unwrap_or_default();
    if !is_same_issuer(named, issuer) {
        let named = &named[..named.floor_char_boundary(URL_BYTES_MAX)];
        let url = without_query(&url);
        return Err(format!(
            "{url} is of the issuer {named:?}; use that as the issuer's URL"
        ));
    }
    Ok(discovered)
}

fn address<'a>(discovered: &'a Value, name: &str) -> Option<&'a str> {
    discovered[name].as_str().filter(|url| https(url).is_ok())
}

async fn key_set(client: &Client, url: &str, bearer: Option<&str>) -> Result<Vec<SigningKey>, String> {
    let keys = from_key_set(&get(client, url, bearer).await?);
    keys.ok_or_else(|| format!("{}: the answer is not a key set", without_query(url)))
}

async fn get(client: &Client, url: &str, bearer: Option<&str>) -> Result<Value, String> {
    let document = timeout(ANSWER_WITHIN, Box::pin(get_json(client, url, bearer))).await;
    let document =
        document.unwrap_or_else(|_| Err(format!("the provider has not answered within {ANSWER_WITHIN:?}")));
    document.map_err(|why| format!("{}: {why}", without_query(url)))
}

/// A query may have a secret.
fn without_query(url: &str) -> &str {
    url.split_once('?').map_or(url, |(before, _)| before)
}

/// Checks an address, and returns its `host:port`.
pub(super) fn https(url: &str) -> Result<String, String> {
    let at = https_authority(url)?;
    Ok(format!("{}:{}", at.host(), at.port_u16().unwrap_or(443)))
}

fn https_authority(url: &str) -> Result<Authority, String> {
    let parsed = url
        .parse::<Uri>()
        .ok()
        .filter(|uri| uri.scheme_str() == Some("https"));
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte);
    match parsed.as_ref().and_then(Uri::authority) {
        Some(at)
            if url.len() <= URL_BYTES_MAX && !at.host().is_empty() && at.as_str().bytes().all(is_plain) =>
        {
            Ok(at.clone())
        }
        _ => Err(format!(
            "expected https://HOST/PATH without a login, of at most {URL_BYTES_MAX} bytes"
        )),
    }
}

async fn client(settings: &IssuerSettings) -> Result<Client, String> {
    let mut roots = match settings.ca_file.as_str() {
        "" => tokio::task::spawn_blocking(quorate_tls::system_roots)
            .await
            .map_err(|error| error.to_string())?,
        file => quorate_tls::roots(&read(file).await?).map_err(|why| format!("{file}: {why}"))?,
    };
    // A small container image has none.
    if roots.is_empty() {
        roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
    }
    let client = http::client(&Connector::new(roots, None)).user_agent(USER_AGENT);
    client.build().map_err(describe)
}

/// The file must have a token of this issuer. Otherwise an administrator could send any file of a node to any address.
async fn bearer(settings: &IssuerSettings) -> Result<Option<String>, String> {
    let file = &settings.bearer_file;
    if file.is_empty() {
        return Ok(None);
    }
    let token = String::from_utf8(read(file).await?).unwrap_or_default();
    match Jwt::parse(token.as_bytes()).is_some_and(|token| token.is_from(&settings.url)) {
        true => Ok(Some(token.trim().to_owned())),
        false => Err(format!(
            "{file} does not have a token whose claim iss is {}",
            settings.url
        )),
    }
}

async fn read(file: &str) -> Result<Vec<u8>, String> {
    let (mut bytes, failed) = (Vec::new(), |error| format!("cannot read {file}: {error}"));
    // Opening a pipe would block a thread for good.
    if !tokio::fs::metadata(file).await.map_err(failed)?.is_file() {
        return Err(format!("{file} is not a file"));
    }
    let opened = tokio::fs::File::open(file).await.map_err(failed)?;
    opened
        .take(FILE_BYTES_MAX)
        .read_to_end(&mut bytes)
        .await
        .map_err(failed)?;
    Ok(bytes)
}

fn request_for(client: &Client, url: &str) -> Result<RequestBuilder, String> {
    // A provider may name itself after the host, so that is sent as it is written, also with a default port.
    let host = https_authority(url)?;
    Ok((client.get(url).header(HOST, host.as_str())).header(ACCEPT, "application/json, */*"))
}

async fn get_json(client: &Client, url: &str, bearer: Option<&str>) -> Result<Value, String> {
    let mut request = request_for(client, url)?;
    if let Some(bearer) = bearer {
        request = request.bearer_auth(bearer);
    }
    let response = request.send().await.map_err(describe)?;
    match response.status() {
        StatusCode::OK => {}
        status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => {
            return Err(format!("the answer is {status}; check the issuer's bearer file"));
        }
        status => return Err(format!("the answer is {status}")),
    }
    let body = http::body(response, RESPONSE_BYTES_MAX).await;
    serde_json::from_slice(&body.map_err(|error| error.to_string())?)
        .map_err(|_| "the answer is not JSON".to_owned())
}

fn describe(error: reqwest::Error) -> String {
    let cause = http::cause(error);
    match cause.kind() {
        std::io::ErrorKind::Unsupported => "the port does not answer in TLS".to_owned(),
        _ => cause.to_string().replace("--tls-ca", "the issuer's CA file"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_is_sent_as_it_is_written() {
        let client = http::plain_client().build().unwrap();
        let request = request_for(&client, "https://Login.Example:443/realm")
            .unwrap()
            .build()
            .unwrap();
        assert_eq!(request.headers()[HOST], "Login.Example:443");
    }
}
