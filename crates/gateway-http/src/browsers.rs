//! Keeps a foreign web page from using an HTTP port through its visitor's browser. Every request of every HTTP port passes
//! here before it is routed.
//!
//! 1. A browser must show that a trusted page, or its user, has made the request. Credentials do not count, because a
//!    browser adds a cached password or a certificate for any page.
//! 2. A page can point its own domain name at this node (DNS rebinding) and so be of the same origin. The browser has no
//!    credentials for that name, so `Host` is checked wherever a page needs none or knows them.
//!
//! A reverse proxy may change `Host`, so that the node cannot compare it with `Origin`. The request must then show that
//! the browser took it for same-origin, and the name in `Origin` is checked like a `Host`.

use axum::http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use quorate_node::access::Credentials;
use quorate_node::connection::Logins;
use quorate_node::types::{GUEST, Role};

use crate::sites::{Sites, origin_of};
use crate::{LIVE_PATH, READY_PATH, authorization};

/// The checks of one port.
pub struct Guard {
    /// The trusted origins and host names.
    pub sites: Sites,
    /// What the port serves.
    pub content: Content,
}

/// What a port serves, besides the probes.
#[derive(Clone, Copy)]
pub enum Content {
    /// The API. While it needs no login, `Host` is checked for all clients, because they could change data.
    Api {
        /// Whether a path is that of a static file, to which any page may link.
        is_file: fn(&str) -> bool,
        /// A refusal in the API's format.
        refuse: fn(String) -> Response,
    },
    /// Metrics. A scraper uses the names of its service discovery, so `Host` is checked for browsers only.
    Metrics {
        /// Whether they never need a login.
        is_open: bool,
    },
}

/// The host name of a browser's request, if an attacker's DNS could control it.
pub(crate) struct UnknownHost(Option<String>);

/// The headers that a response gets because of its request.
pub(crate) struct ResponseHeaders {
    allowed_origin: Option<HeaderValue>,
    is_for_script: bool,
}

impl Guard {
    /// Returns the response instead, if the request is not to be routed: a refusal, or the answer to a preflight.
    pub(crate) fn admit<B>(
        &self,
        request: &Request<B>,
        logins: &Logins,
    ) -> Result<(UnknownHost, ResponseHeaders), Box<Response>> {
        let headers = request.headers();
        let origin = headers.get(header::ORIGIN);
        let added = ResponseHeaders {
            allowed_origin: origin.filter(|_| self.has_trusted_origin(request)).cloned(),
            is_for_script: headers.contains_key("x-requested-with"),
        };
        let response = match self.check(request, logins) {
            Ok(_) if request.method() == Method::OPTIONS && added.allowed_origin.is_some() => {
                preflight(headers)
            }
            Ok(unknown_host) => return Ok((unknown_host, added)),
            Err(problem) => match self.content {
                Content::Api { refuse, .. } => refuse(problem),
                Content::Metrics { .. } => (StatusCode::FORBIDDEN, problem + "\n").into_response(),
            },
        };
        Err(Box::new(added.add_to(response)))
    }

    fn check<B>(&self, request: &Request<B>, logins: &Logins) -> Result<UnknownHost, String> {
        let (host, path) = (host_of(request), request.uri().path());
        let is_browser = is_browser(request.headers());
        let may_be_browser = is_browser || may_be_disguised(request.headers());
        let is_probe = matches!(path, LIVE_PATH | READY_PATH);
        let (is_file, checks_all_clients, is_open) = match self.content {
            Content::Api { is_file, .. } => (is_file(path), !is_probe, false),
            Content::Metrics { is_open } => (false, false, is_open),
        };
        let needs_login = || !is_open && !logins.anonymous().has_role(Role::User);
        let unknown_host = host.filter(|host| !self.sites.has_host(host));
        if let Some(host) = unknown_host
            && (may_be_browser || checks_all_clients)
            && !needs_login()
        {
            return Err(format!(
                "this node is not known as {host:?}; start it with that name in --web-host"
            ));
        }
        if !may_be_browser {
            return Ok(UnknownHost(None));
        }
        // They change nothing, and without CORS a foreign page cannot read them.
        let is_public = matches!(*request.method(), Method::GET | Method::HEAD) && (is_file || is_probe);
        let mut page_host = unknown_host;
        if is_browser && !is_public && !self.is_from_trusted_page(request) {
            let proxy = proxied_origin(request.headers(), &self.sites, needs_login);
            let proxy = proxy.ok_or_else(|| foreign_page(request))?;
            page_host = page_host.or(Some(proxy).filter(|host| !self.sites.has_host(host)));
        }
        let unknown_host = UnknownHost(page_host.map(str::to_owned));
        unknown_host.check(&logins.credentials(authorization(request.headers())))?;
        Ok(unknown_host)
    }

    fn has_trusted_origin<B>(&self, request: &Request<B>) -> bool {
        self.is_trusted(text(request.headers(), "origin"), request)
    }

    /// A browser names the page in `Origin`, except on a `GET` that is same-origin or needs no CORS.
    fn is_from_trusted_page<B>(&self, request: &Request<B>) -> bool {
        let headers = request.headers();
        if headers.contains_key(header::ORIGIN) {
            return self.has_trusted_origin(request);
        }
        match text(headers, "sec-fetch-site") {
            "same-origin" => true,
            // The user has typed an address. A foreign site's redirect keeps this value, and some `GET`s of the API change data.
            "none" => matches!(self.content, Content::Metrics { .. }),
            "" if is_from_dashboard(headers) => true,
            _ => self.is_trusted(text(headers, "referer"), request),
        }
    }

    /// `Host` has no scheme, so a browser's own verdict overrules the comparison with it.
    fn is_trusted<B>(&self, page: &str, request: &Request<B>) -> bool {
        let may_be_own = matches!(text(request.headers(), "sec-fetch-site"), "" | "same-origin");
        self.sites.has_page(page, host_of(request).filter(|_| may_be_own))
    }
}

impl UnknownHost {
    /// Refuses the one password that every page knows.
    pub(crate) fn check(&self, credentials: &Credentials) -> Result<(), String> {
        match (&self.0, credentials) {
            // A login ignores line breaks at the end of a password.
            (Some(host), Credentials::Password(user, password))
                if user == GUEST && password.0.trim_ascii_end() == GUEST.as_bytes() =>
            {
                Err(format!(
                    "this node is not known as {host:?}, so a browser cannot log in with guest's default password; \
                     start the node with that name in --web-host, or use another login"
                ))
            }
            _ => Ok(()),
        }
    }
}

impl ResponseHeaders {
    pub(crate) fn add_to(self, mut response: Response) -> Response {
        let headers = response.headers_mut();
        if self.is_for_script {
            // The browser would open its own password dialog over the page's.
            headers.remove(header::WWW_AUTHENTICATE);
        }
        if let Some(origin) = self.allowed_origin {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        }
        for (name, value) in [
            ("access-control-expose-headers", "date, retry-after"),
            ("cache-control", "no-store"),
            ("cross-origin-resource-policy", "same-origin"),
            ("x-content-type-options", "nosniff"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        response
    }
}

/// Over plain HTTP to another machine, a browser sends no `Sec-Fetch` headers, and a page can suppress `Referer`.
fn is_browser(headers: &HeaderMap) -> bool {
    let has = |name: &str| headers.contains_key(name);
    let agent = text(headers, "user-agent");
    let is_tool = agent.contains("PowerShell/") || agent.contains("(compatible;");
    has("origin") || has("referer") || has("sec-fetch-site") || (agent.starts_with("Mozilla/") && !is_tool)
}

/// On a same-origin request, as after DNS rebinding, a page can also replace `User-Agent`. It cannot remove `Accept-Language`, but other
/// clients send that too, so only their `Host` is checked.
fn may_be_disguised(headers: &HeaderMap) -> bool {
    // The `fetch` of Node.js sends it with this header, which no page can set.
    headers.contains_key(header::ACCEPT_LANGUAGE) && !headers.contains_key("sec-fetch-mode")
}

/// A page of another origin needs a preflight to set a header, and that is refused.
fn is_from_dashboard(headers: &HeaderMap) -> bool {
    text(headers, "x-requested-with") == "dashboard"
}

/// The host in `Origin`, if a page has called its own origin, which is a proxy in front of this node.
fn proxied_origin<'a>(
    headers: &'a HeaderMap,
    sites: &Sites,
    needs_login: impl Fn() -> bool,
) -> Option<&'a str> {
    let (_, host) = text(headers, "origin").split_once("://")?;
    let is_own = match text(headers, "sec-fetch-site") {
        "same-origin" => sites.has_host(host) || needs_login(),
        "" => is_from_dashboard(headers) && sites.has_host(host),
        _ => false,
    };
    is_own.then_some(host)
}

fn preflight(headers: &HeaderMap) -> Response {
    let mut allowed = HeaderMap::new();
    allowed.insert(
        header::ACCESS_CONTROL_ALLOW_METHODS,
        HeaderValue::from_static("GET, POST, PUT, PATCH, DELETE"),
    );
    if let Some(asked) = headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        allowed.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, asked.clone());
    }
    (StatusCode::NO_CONTENT, allowed).into_response()
}

fn foreign_page<B>(request: &Request<B>) -> String {
    let (headers, host) = (request.headers(), host_of(request).unwrap_or_default());
    let page = origin_of(text(headers, "origin")).or_else(|| origin_of(text(headers, "referer")));
    match page {
        Some(origin) => format!(
            "the request comes from a page of another origin than {host:?}; allow that with --web-origin {origin}, \
             or make a proxy pass the Host header on unchanged"
        ),
        None => format!(
            "the browser does not show that a page of {host:?} has made this request; use the dashboard, or a client \
             such as curl, without a browser's User-Agent"
        ),
    }
}

/// HTTP/2 has the host in the target and not in a header. In HTTP/1.1 too the target takes precedence.
fn host_of<B>(request: &Request<B>) -> Option<&str> {
    let headers = request.headers();
    match request.uri().authority() {
        Some(authority) => Some(authority.as_str()),
        None => headers.contains_key(header::HOST).then(|| text(headers, "host")),
    }
}

/// Empty if the header is missing or not text.
fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    // Discarded: no trusted origin or host has such bytes.
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default()
}
