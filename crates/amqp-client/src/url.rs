//! The URL of a broker.

use std::str::FromStr;

use amq_protocol::uri::{AMQPAuthority, AMQPScheme, AMQPUri, AMQPUserInfo};

/// The address, login and vhost of a broker. Without a scheme it is `amqp://`, and without a vhost `/`.
#[derive(Clone, Debug)]
pub struct Url(pub(crate) AMQPUri);

impl FromStr for Url {
    type Err = String;

    /// The error does not repeat the text, which may hold a password.
    fn from_str(text: &str) -> Result<Self, String> {
        let scheme = if text.contains(":/") { "" } else { "amqp://" };
        let text = format!("{scheme}{}", text.trim().trim_end_matches('/'));
        match text.parse::<AMQPUri>() {
            Ok(mut url) if url.scheme == AMQPScheme::AMQP => {
                // The parser replaces an IPv6 address by localhost.
                let host = text.rsplit(['@', '/']).find(|part| part.starts_with('['));
                if let Some((address, _)) = host.and_then(|host| host.split_once(']')) {
                    url.authority.host = format!("{address}]");
                }
                Ok(Self(url))
            }
            Ok(_) => Err("--amqp does not speak TLS: use an amqp:// URL".to_owned()),
            Err(_) => Err("--amqp takes URLs such as amqp://user:password@host:5672/vhost".to_owned()),
        }
    }
}

impl Url {
    /// An IPv6 `host` is in brackets.
    #[must_use]
    pub fn new(host: &str, port: u16, user: &str, password: &str, vhost: &str) -> Self {
        let userinfo = AMQPUserInfo {
            username: user.to_owned(),
            password: password.to_owned(),
        };
        let host = host.to_owned();
        Self(AMQPUri {
            authority: AMQPAuthority { userinfo, host, port },
            vhost: vhost.to_owned(),
            ..AMQPUri::default()
        })
    }

    /// `host:port`
    #[must_use]
    pub fn address(&self) -> String {
        format!("{}:{}", self.0.authority.host, self.0.authority.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_taken_as_people_type_them_and_errors_show_no_password() {
        for (text, port, user, vhost) in [
            ("localhost", 5672, "guest", "/"),
            ("amqp://localhost:5673/", 5673, "guest", "/"),
            ("amqp://me:secret@localhost/%2f", 5672, "me", "/"),
            ("me:secret@localhost:1/shop", 1, "me", "shop"),
        ] {
            let Url(AMQPUri {
                authority, vhost: is, ..
            }) = text.parse().unwrap();
            assert_eq!(
                (authority.port, &*authority.userinfo.username, &*is),
                (port, user, vhost)
            );
        }
        let Url(url) = "me:secret@[::1]:5673/shop".parse().unwrap();
        assert_eq!((&*url.authority.host, url.authority.port), ("[::1]", 5673));
        for text in [
            "ftp:/secret",
            "amqps://me:secret@localhost",
            "http://me:secret@localhost",
            "me:secret@localhost:x",
        ] {
            assert!(!text.parse::<Url>().unwrap_err().contains("secret"));
        }
    }
}
