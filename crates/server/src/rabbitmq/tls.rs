//! The TLS options of a listener.

use std::path::PathBuf;

use quorate_node::tls::{Restrictions, TlsSettings, Usage};

use super::Translation;
use super::keys::Key;

/// Every cipher suite that a listener has: its name in rustls, which for TLS 1.2 is the standard's, and in OpenSSL.
const SUITES: [(&str, &str); 9] = [
    ("TLS13_AES_128_GCM_SHA256", "TLS_AES_128_GCM_SHA256"),
    ("TLS13_AES_256_GCM_SHA384", "TLS_AES_256_GCM_SHA384"),
    ("TLS13_CHACHA20_POLY1305_SHA256", "TLS_CHACHA20_POLY1305_SHA256"),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        "ECDHE-ECDSA-AES128-GCM-SHA256",
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        "ECDHE-ECDSA-AES256-GCM-SHA384",
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        "ECDHE-ECDSA-CHACHA20-POLY1305",
    ),
    (
        "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
        "ECDHE-RSA-AES128-GCM-SHA256",
    ),
    (
        "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
        "ECDHE-RSA-AES256-GCM-SHA384",
    ),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        "ECDHE-RSA-CHACHA20-POLY1305",
    ),
];

/// Without these options, no client is accepted that RabbitMQ refuses. Erlang has many more, so any other stops the start.
const HARMLESS: [&str; 24] = [
    "backlog",
    "bypass_pem_cache",
    "client_renegotiation",
    "compress",
    "cowboy_opts",
    "dh",
    "dhfile",
    "handshake_timeout",
    "hibernate_after",
    "honor_cipher_order",
    "honor_ecc_order",
    "idle_timeout",
    "inactivity_timeout",
    "log_alert",
    "log_level",
    "max_keepalive",
    "password",
    "request_timeout",
    "reuse_sessions",
    "secure_renegotiate",
    "session_tickets",
    "shutdown_timeout",
    // It has no effect without `crl_check`.
    "crl_sources",
    "crl_cache",
];

impl Translation<'_> {
    /// From the keys below `prefix`. `logs_in` says whether a client's certificate is a login.
    pub(super) fn tls(&mut self, prefix: &str, logs_in: bool) -> Result<TlsSettings, String> {
        let requires = self.keys.take_bool(&format!("{prefix}.fail_if_no_peer_cert"))?;
        let [cert, key, ca, verify, depth] = ["certfile", "keyfile", "cacertfile", "verify", "depth"]
            .map(|name| self.keys.take(&format!("{prefix}.{name}")));
        let verifies = match verify {
            Some(key) if key.value == "verify_peer" => true,
            Some(key) if key.value != "verify_none" => return Err(key.invalid("verify_peer or verify_none")),
            _ => false,
        };
        let [cert, key, ca] = [cert, key, ca].map(|key| key.map(|key| PathBuf::from(key.value)));
        let cert = cert.ok_or_else(|| format!("a listener with TLS needs {prefix}.certfile"))?;
        if verifies && ca.is_none() {
            return Err(format!("{prefix}.verify = verify_peer needs {prefix}.cacertfile"));
        }
        let restrictions = Restrictions {
            excluded_suites: self.excluded_suites(prefix)?.into_iter().collect(),
            intermediates_max: depth
                .map(|key| key.parse("a number of certificates"))
                .transpose()?,
        };
        self.refuse_other_options(prefix);
        Ok(TlsSettings {
            key: key.unwrap_or_else(|| cert.clone()),
            ca: ca.filter(|_| verifies).unwrap_or_else(|| cert.clone()),
            cert,
            usage: Usage::Listener {
                verifies,
                logs_in,
                restrictions,
            },
            client_ports: None,
            client_ca: None,
            require_client_cert: verifies && requires != Some(false),
            optional: [].into(),
        })
    }

    fn excluded_suites(&mut self, prefix: &str) -> Result<Vec<&'static str>, String> {
        let [mut versions, ciphers] =
            ["versions", "ciphers"].map(|name| self.keys.take_all(&format!("{prefix}.{name}")));
        if versions.is_empty() {
            versions.extend(self.keys.iter().filter(|key| is_default_version(key)).cloned());
        }
        let allows = |list: &[Key], names: &[&str]| {
            list.is_empty() || list.iter().any(|key| names.contains(&key.value.as_str()))
        };
        let excluded = SUITES.into_iter().filter(|&(name, openssl_name)| {
            let version = if name.starts_with("TLS13_") {
                "tlsv1.3"
            } else {
                "tlsv1.2"
            };
            !allows(&versions, &[version]) || !allows(&ciphers, &[name, openssl_name])
        });
        let excluded = Vec::from_iter(excluded.map(|(name, _)| name));
        if excluded.len() == SUITES.len() {
            return Err(format!(
                "{prefix}.versions and {prefix}.ciphers leave no cipher suite; allow tlsv1.3 with TLS_AES_256_GCM_SHA384, \
                 or tlsv1.2 with an ECDHE suite for AES-GCM or ChaCha20"
            ));
        }
        Ok(excluded)
    }

    fn refuse_other_options(&mut self, prefix: &str) {
        let is_harmless = |key: &Key| {
            let is_under = |name| key.is_under(&format!("{prefix}.{name}"));
            HARMLESS.into_iter().any(is_under)
                || (is_under("max_connections") && key.value != "0")
                || (is_under("crl_check") && key.as_bool() == Some(false))
        };
        let others = self
            .keys
            .iter()
            .filter(|key| key.is_under(prefix) && !is_harmless(key));
        for key in Vec::from_iter(others.cloned()) {
            self.keys.take(&key.name);
            self.restrictions.push(format!(
                "{key}: it may restrict the clients of TLS, and is not supported"
            ));
        }
    }
}

/// Whether the key lists a version for all listeners that list none, as a setting of Erlang's application `ssl`.
pub(super) fn is_default_version(key: &Key) -> bool {
    key.is_under("ssl.versions") || key.is_under("ssl.protocol_version")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_has_every_suite() {
        let provider = quorate_tls::provider();
        let names = provider
            .cipher_suites
            .iter()
            .map(|suite| suite.suite().as_str().unwrap());
        let mut names = Vec::from_iter(names);
        names.sort_unstable();
        assert_eq!(names, SUITES.map(|(name, _)| name));
    }
}
