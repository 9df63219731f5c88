//! The origins and host names that [browsers](crate::browsers) may use.

use std::net::IpAddr;

use axum::http::Uri;
use axum::http::uri::Authority;

/// The origins and the host names that are trusted.
#[derive(Clone, Debug, Default)]
pub struct Sites {
    origins: Vec<String>,
    hosts: Vec<String>,
    /// The origins of all nodes. The dashboard of each may call the others.
    nodes: Vec<String>,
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

    /// The origins of all nodes.
    #[must_use]
    pub fn nodes(&self) -> &[String] {
        &self.nodes
    }

    /// An attacker's DNS cannot control an IP address, a name without a dot, or one under `localhost`.
    pub(crate) fn has_host(&self, host: &str) -> bool {
        name_of(host).is_some_and(|name| {
            name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
                || !name.contains('.')
                || name.ends_with(".localhost")
                || self.hosts.iter().any(|known| *known == name || known == "*")
        })
    }

    /// Whether a URL is of a trusted origin, or of this node's own host.
    pub(crate) fn has_page(&self, url: &str, own_host: Option<&str>) -> bool {
        origin_of(url).is_some_and(|origin| {
            let hosts = origin.split_once("://").zip(own_host);
            self.origins.contains(&origin)
                || hosts.is_some_and(|((_, host), own)| host.eq_ignore_ascii_case(own))
        })
    }
}

fn parse_origins<'a>(urls: impl Iterator<Item = &'a String>) -> Result<Vec<String>, String> {
    let parse =
        |url| origin_of(url).ok_or_else(|| format!("{url:?} is not of the form https://app.example.com"));
    urls.map(|url| url.trim())
        .filter(|url| !url.is_empty())
        .map(parse)
        .collect()
}

/// As a browser writes it: in lower case, and without the default port.
pub(crate) fn origin_of(url: &str) -> Option<String> {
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
            assert!(sites.has_page(page, Some("localhost:7407")), "{page}");
        }
        for page in [
            "null",
            "http://app.example.com",
            "http://localhost:3000",
            "http://localhost:7407@other.example",
        ] {
            assert!(!sites.has_page(page, Some("localhost:7407")), "{page}");
        }
        assert!(
            Sites::new([].iter(), ["*".to_owned()].iter())
                .unwrap()
                .has_host("other.example")
        );
        assert!(Sites::new(["*".to_owned()].iter(), [].iter()).is_err());
    }
}
