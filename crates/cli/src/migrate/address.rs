//! The URLs of RabbitMQ, as people type them or copy them from a browser. No error and no debug output shows a password.

use std::fmt;

use percent_encoding::percent_decode_str;

/// RabbitMQ's defaults without and with TLS.
pub(super) const AMQP_PORTS: [u16; 2] = [5672, 5671];

/// A URL that is not parsed yet, because clap's error would repeat it.
#[derive(Clone)]
pub(super) struct Address(String);

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Url {
    pub(super) has_tls: bool,
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
    /// An IPv6 address is in brackets.
    pub(super) host: String,
    pub(super) port: u16,
    /// What a proxy or `management.path_prefix` puts before `/api`.
    pub(super) prefix: String,
}

impl Address {
    pub(super) fn management(&self) -> Result<Url, String> {
        let usage =
            "--from takes the URL of RabbitMQ's management UI, such as http://admin:secret@rabbit:15672";
        self.parse("http", [15672, 15671]).ok_or_else(|| usage.to_owned())
    }

    pub(super) fn amqp(&self) -> Result<Url, String> {
        let usage = "--from-amqp takes a URL such as amqp://rabbit:5672 or amqps://rabbit:5671";
        self.parse("amqp", AMQP_PORTS).ok_or_else(|| usage.to_owned())
    }

    /// `ports` are RabbitMQ's defaults without and with TLS. An HTTP URL has the default of its scheme, as in a browser.
    fn parse(&self, plain: &str, ports: [u16; 2]) -> Option<Url> {
        let text = self.0.trim();
        let (scheme, rest) = text.split_once("://").unzip();
        let has_tls = match scheme.map(str::to_ascii_lowercase) {
            Some(scheme) if scheme == format!("{plain}s") => true,
            Some(scheme) if scheme != plain => return None,
            _ => false,
        };
        let rest = rest.unwrap_or(text);
        // A password may contain `@`, `/` and `#`, and a page of the UI `@`.
        let rest = rest.rsplit_once("/#/").map_or(rest, |(before, _)| before);
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let rest = rest.split(['#', '?']).next()?.trim_end_matches('/');
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (host, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
            Some((host, port)) => (host, port.parse().ok()?),
            None if scheme.is_some() && plain == "http" => (authority, if has_tls { 443 } else { 80 }),
            None => (authority, ports[usize::from(has_tls)]),
        };
        let is_host = |c: char| c.is_ascii_alphanumeric() || "-._[]:".contains(c);
        let decoded = |text: &str| {
            let decoded = percent_decode_str(text).decode_utf8().unwrap_or(text.into());
            (!text.is_empty()).then(|| decoded.into_owned())
        };
        (!host.is_empty() && host.chars().all(is_host)).then(|| Url {
            has_tls: has_tls || (scheme.is_none() && port == ports[1]),
            user: decoded(user),
            password: decoded(password),
            host: host.to_owned(),
            port,
            prefix: path.strip_suffix("/api").unwrap_or(path).to_owned(),
        })
    }
}

impl Url {
    pub(super) fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }
}

impl From<String> for Address {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Address").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_taken_as_people_type_them() {
        for (text, expected) in [
            ("rabbit", "false None None rabbit:15672 "),
            (" rabbit:15671/api/ ", "true None None rabbit:15671 "),
            (
                "HTTPS://me@mq.example/rabbit/",
                r#"true Some("me") None mq.example:443 /rabbit"#,
            ),
            (
                "http://me:p@s/s#@[::1]:1",
                r#"false Some("me") Some("p@s/s#") [::1]:1 "#,
            ),
            (
                "http://me:a%40b%@h:1/#/nodes/rabbit@h",
                r#"false Some("me") Some("a@b%") h:1 "#,
            ),
        ] {
            let url = Address(text.to_owned()).management().unwrap();
            let shown = format!(
                "{} {:?} {:?} {} {}",
                url.has_tls,
                url.user,
                url.password,
                url.address(),
                url.prefix
            );
            assert_eq!(shown, expected);
        }
        assert_eq!(
            Address("amqps://h".to_owned()).amqp().unwrap().address(),
            "h:5671"
        );
    }

    #[test]
    fn an_error_shows_no_password() {
        for text in [
            "amqp://me:secret@h",
            "http://me:secret@",
            "me:secret",
            "me:secret@h h",
            "",
        ] {
            let error = Address(text.replace("secret", "hunter2"))
                .management()
                .err()
                .unwrap();
            assert!(!error.contains("hunter2"));
        }
    }
}
