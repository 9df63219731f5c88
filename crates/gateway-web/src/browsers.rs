//! Keeps a page of another origin from using the API through its visitor's browser.
//!
//! A browser names the page in `Origin`, except on a plain `GET`, whose answer the page cannot read. A page can also point
//! its own domain name at this node (DNS rebinding) and so be of the same origin. It gets no credentials that way, so
//! `Host` is checked for as long as callers need none.
//!
//! A reverse proxy may change `Host`, so that the node cannot compare it with `Origin`. The request must then show that
//! the browser took it for same-origin, and the name in `Origin` is checked like a `Host`.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use percent_encoding::percent_decode_str;
use quorate_node::Reason;
use quorate_node::types::Role;

use crate::Web;
use crate::problem::{Problem, Result};

/// The origins and the host names that are trusted.
#[derive(Clone, Debug, Default)]
pub struct Sites {
    origins: Vec<String>,
    hosts: Vec<String>,
    /// The origins of all nodes. The dashboard of each may call the others.
    pub(crate) nodes: Vec<String>,
}

impl Sites {
    /// From the settings.
    ///
    /// # Errors
    ///
    /// If an origin is not a URL with a scheme and a host.
    pub fn new<'a>(
        origins: impl Iterator<Item = &'a String>,
        hosts: impl Iterator<Item = &'a String>,
    ) -> Result<Self, String> {
        Ok(Self {
            origins: parse_origins(origins)?,
            hosts: hosts.filter_map(|host| name_of(host.trim())).collect(),
            nodes: Vec::new(),
        })
    }

    /// Adds the URLs under which browsers reach the nodes.
    ///
    /// # Errors
    ///
    /// If one has no scheme or no host.
    pub fn with_nodes<'a>(mut self, urls: impl Iterator<Item = &'a String>) -> Result<Self, String> {
        self.nodes = parse_origins(urls)?;
        self.hosts.extend(
            self.nodes
                .iter()
                .filter_map(|url| name_of(url.split_once("://")?.1)),
        );
        self.origins.extend_from_slice(&self.nodes);
        Ok(self)
    }

    /// An attacker's DNS cannot control an IP address, a name without a dot, or one under `localhost`.
    fn has_host(&self, host: &str) -> bool {
        name_of(host).is_some_and(|name| {
            name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
                || !name.contains('.')
                || name.ends_with(".localhost")
                || self.hosts.iter().any(|known| *known == name || known == "*")
        })
    }

    /// Whether a URL is of this node's own origin, or of a trusted one.
    fn has_page(&self, url: &str, host: &str) -> bool {
        origin_of(url).is_some_and(|origin| {
            self.origins.contains(&origin)
                || origin
                    .split_once("://")
                    .is_some_and(|(_, own)| own.eq_ignore_ascii_case(host))
        })
    }

    /// Whether a page has called its own origin, which is a proxy in front of this node.
    fn is_proxied_page(&self, headers: &HeaderMap, needs_login: bool) -> bool {
        let Some((_, host)) = text(headers, "origin").split_once("://") else {
            return false;
        };
        match text(headers, "sec-fetch-site") {
            "same-origin" => needs_login || self.has_host(host),
            // Browsers omit it over plain HTTP. A page of another origin needs a preflight to set a header, and that is refused.
            "" => text(headers, "x-requested-with") == "dashboard" && self.has_host(host),
            _ => false,
        }
    }

    /// For a `GET` that takes messages: a browser has to show which page asks.
    pub(crate) fn check_known_page(&self, headers: &HeaderMap) -> Result<()> {
        let is_known = !text(headers, "user-agent").starts_with("Mozilla/")
            || matches!(text(headers, "sec-fetch-site"), "same-origin" | "none")
            || ["origin", "referer"]
                .iter()
                .any(|name| self.has_page(text(headers, name), text(headers, "host")));
        is_known.then_some(()).ok_or_else(|| foreign_page(headers))
    }
}

/// A layer around all routes.
pub(crate) async fn guard(State(web): State<Arc<Web>>, mut request: Request, next: Next) -> Result<Response> {
    // HTTP/2 has the host in the target and not in a header. In HTTP/1.1 too the target takes precedence.
    if let Some(host) = request
        .uri()
        .authority()
        .and_then(|host| host.as_str().parse().ok())
    {
        request.headers_mut().insert(header::HOST, host);
    }
    let headers = request.headers();
    let (host, mut origin) = (text(headers, "host"), headers.get(header::ORIGIN).cloned());
    let needs_login = || web.broker.require_role(Role::User).is_err();
    if headers.contains_key(header::HOST) && !web.sites.has_host(host) && !needs_login() {
        return Err(Problem::new(
            Reason::AccessRefused,
            format!(
                "this node is not known as {host:?}; start it with that name in --web-host, or enable authentication"
            ),
        ));
    }
    if origin.is_some() && !web.sites.has_page(text(headers, "origin"), host) {
        // A browser sends `Origin` for a module. The scripts are public, and show the error if a call is refused.
        let file = request.uri().path().strip_prefix("/dashboard/");
        let is_module =
            request.method() == Method::GET && file.and_then(|name| name.rsplit('.').next()) == Some("js");
        if !is_module && !web.sites.is_proxied_page(headers, needs_login()) {
            return Err(foreign_page(headers));
        }
        // Neither needs CORS.
        origin = None;
    }
    check_path(&request)?;
    let is_script = headers.contains_key("x-requested-with");
    let mut response = if request.method() == Method::OPTIONS && origin.is_some() {
        let mut allowed = HeaderMap::new();
        allowed.insert(
            header::ACCESS_CONTROL_ALLOW_METHODS,
            HeaderValue::from_static("GET, POST, PUT, PATCH, DELETE"),
        );
        allowed.extend(
            headers
                .get(header::ACCESS_CONTROL_REQUEST_HEADERS)
                .map(|asked| (header::ACCESS_CONTROL_ALLOW_HEADERS, asked.clone())),
        );
        (StatusCode::NO_CONTENT, allowed).into_response()
    } else {
        next.run(request).await
    };
    let headers = response.headers_mut();
    if is_script {
        // The browser would open its own password dialog over the page's.
        headers.remove(header::WWW_AUTHENTICATE);
    }
    headers.extend(origin.map(|origin| (header::ACCESS_CONTROL_ALLOW_ORIGIN, origin)));
    for (name, value) in [
        ("access-control-expose-headers", "date, retry-after"),
        ("cache-control", "no-store"),
        ("cross-origin-resource-policy", "same-origin"),
        ("x-content-type-options", "nosniff"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    Ok(response)
}

fn parse_origins<'a>(urls: impl Iterator<Item = &'a String>) -> Result<Vec<String>, String> {
    let parse =
        |url| origin_of(url).ok_or_else(|| format!("{url:?} is not of the form https://app.example.com"));
    urls.map(|url| url.trim())
        .filter(|url| !url.is_empty())
        .map(parse)
        .collect()
}

/// A proxy that decodes `%2F` turns the queue `/jobs` into `jobs`, so the dashboard repeats its path in a header.
fn check_path(request: &Request) -> Result<()> {
    fn segments(path: &str) -> impl Iterator<Item = Vec<u8>> {
        path.split('/').map(|part| percent_decode_str(part).collect())
    }
    let (sent, received) = (text(request.headers(), "x-quorate-path"), request.uri().path());
    if sent.is_empty() || segments(sent).eq(segments(received)) {
        return Ok(());
    }
    Err(Problem::invalid(format_args!(
        "a proxy has changed the path {sent} to {received}; make it pass the path on undecoded \
         (\"Behind a reverse proxy\" in docs/http.md)"
    )))
}

fn foreign_page(headers: &HeaderMap) -> Problem {
    let origin = origin_of(text(headers, "origin")).unwrap_or_else(|| "ORIGIN".to_owned());
    let host = text(headers, "host");
    Problem::new(
        Reason::AccessRefused,
        format!(
            "the request comes from a page of another origin than {host:?}; allow that with --web-origin {origin}, \
             or make a proxy pass the Host header on unchanged"
        ),
    )
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

/// As a browser writes it: in lower case, and without the default port.
fn origin_of(url: &str) -> Option<String> {
    let url: Uri = url.to_ascii_lowercase().parse().ok()?;
    let (scheme, host) = (url.scheme_str()?, url.host().filter(|host| !host.contains('*'))?);
    Some(match (scheme, url.port_u16()) {
        (_, None) | ("http", Some(80)) | ("https", Some(443)) => format!("{scheme}://{host}"),
        (_, Some(port)) => format!("{scheme}://{host}:{port}"),
    })
}

fn name_of(host: &str) -> Option<String> {
    Some(host.parse::<Authority>().ok()?.host().to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_and_configured_sites_are_trusted() {
        let (origins, hosts) = (
            [" https://App.example.com:443/".to_owned()],
            ["mq.example.com".to_owned()],
        );
        let sites = Sites::new(origins.iter(), hosts.iter()).unwrap();
        for host in [
            "localhost:7407",
            "10.0.0.1",
            "[::1]:7407",
            "quorate-1:7407",
            "MQ.example.com:80",
        ] {
            assert!(sites.has_host(host), "{host}");
        }
        for host in [
            "other.example",
            "localhost.example",
            "127.0.0.1.example",
            "example.",
            "",
        ] {
            assert!(!sites.has_host(host), "{host}");
        }
        for page in ["https://app.example.com", "http://localhost:7407/queues"] {
            assert!(sites.has_page(page, "localhost:7407"), "{page}");
        }
        for page in [
            "null",
            "http://app.example.com",
            "http://localhost:3000",
            "http://localhost:7407@other.example",
        ] {
            assert!(!sites.has_page(page, "localhost:7407"), "{page}");
        }
        assert!(
            Sites::new([].iter(), ["*".to_owned()].iter())
                .unwrap()
                .has_host("other.example")
        );
        assert!(Sites::new(["*".to_owned()].iter(), [].iter()).is_err());
    }
}
