//! The keys of RabbitMQ's OAuth 2 plugin, as the settings of one issuer.

use std::path::Path;

use quorate_node::access::signing_key_from_pem;
use quorate_node::issuers::check_issuer_settings;
use quorate_node::types::IssuerSettings;

use super::Translation;
use super::keys::{Key, Keys};
use crate::text_file;

const PREFIX: &str = "auth_oauth2";

/// Without these keys, no token is accepted that RabbitMQ refuses. A provider's certificate is always verified.
const HARMLESS: [&str; 8] = [
    "https.peer_verification",
    "https.verify",
    "https.hostname_verification",
    "https.fail_if_no_peer_cert",
    "https.depth",
    "authorization_endpoint",
    "token_endpoint",
    "end_session_endpoint",
];

impl Translation<'_> {
    pub(super) fn oauth(&mut self) {
        let backends = Vec::from_iter(self.keys.iter().filter(|key| is_backend(key)).cloned());
        let name = |key: &Key| key.value.trim_start_matches("rabbit_auth_backend_").to_owned();
        let Some(backend) = backends
            .iter()
            .find(|key| matches!(name(key).as_str(), "oauth2" | "oauth"))
        else {
            return;
        };
        self.keys.take(&backend.name);
        if let Some(plugins) = &mut self.plugins {
            plugins.remove("rabbitmq_auth_backend_oauth2");
        }
        let read = settings(&mut self.keys).and_then(|settings| {
            let is_harmless = |key: &Key| {
                HARMLESS
                    .iter()
                    .any(|name| key.is_under(&format!("{PREFIX}.{name}")))
            };
            if let Some(key) = self
                .keys
                .iter()
                .find(|key| key.is_under(PREFIX) && !is_harmless(key))
            {
                return Err(format!(
                    "{key}: it changes which tokens log in, and is not supported"
                ));
            }
            check_issuer_settings(&settings).map_err(|error| format!("{PREFIX}: {error}"))?;
            Ok(settings)
        });
        match read {
            Ok(mut settings) => {
                settings.excludes_stored_logins = !backends.iter().any(|key| name(key) == "internal");
                self.result.issuer = Some(Box::new(settings));
            }
            Err(problem) => self.restrictions.push(problem),
        }
    }
}

/// A backend that both authenticates and authorizes.
fn is_backend(key: &Key) -> bool {
    let place = key.name.strip_prefix("auth_backends.");
    place.is_some_and(|place| place.bytes().all(|byte| byte.is_ascii_digit()))
}

fn settings(keys: &mut Keys) -> Result<IssuerSettings, String> {
    let mut text = |name: &str| keys.take(&format!("{PREFIX}.{name}")).map(|key| key.value);
    let mut settings = IssuerSettings {
        audience: text("resource_server_id").ok_or("auth_oauth2.resource_server_id is missing")?,
        url: text("issuer").unwrap_or_default(),
        jwks_url: text("jwks_uri").or(text("jwks_url")).unwrap_or_default(),
        default_key: text("default_key").unwrap_or_default(),
        scope_prefix: text("scope_prefix"),
        scope_claims: words(&text("additional_scopes_key").unwrap_or_default()),
        ..IssuerSettings::default()
    };
    settings.ca_file = text("https.cacertfile")
        .filter(|_| settings.has_source())
        .unwrap_or_default();
    settings.ignores_audience = keys.take_bool(&format!("{PREFIX}.verify_aud"))? == Some(false);
    let mut below = |name: &str| {
        let prefix = format!("{PREFIX}.{name}");
        let with_rest = |key: Key| (key.name[prefix.len()..].trim_start_matches('.').to_owned(), key);
        let mut all = Vec::from_iter(keys.take_all(&prefix).into_iter().map(with_rest));
        all.sort_by_key(|(rest, _)| rest.parse::<u32>().ok());
        all
    };
    settings.algorithms = below("algorithms")
        .into_iter()
        .map(|(_, key)| key.value)
        .collect();
    settings.name_claims = below("preferred_username_claims")
        .into_iter()
        .map(|(_, key)| key.value)
        .collect();
    for (id, key) in below("signing_keys") {
        // In Erlang's format, the kind of the value follows the id.
        let (id, pem) = match id.strip_suffix(".pem") {
            Some(id) if key.value.contains("-----BEGIN") => (id, key.value.clone()),
            _ if id.contains(".map.") || id.ends_with(".json") => {
                return Err(format!("{key}: only a key in PEM is read"));
            }
            _ => (
                id.trim_end_matches(".pem_file"),
                text_file::read(Path::new(&key.value))?,
            ),
        };
        let parsed = signing_key_from_pem(id, pem.as_bytes());
        settings
            .keys
            .push(parsed.map_err(|problem| format!("{key}: {problem}"))?);
    }
    // An alias is a part of the key, or the value of `N.alias` beside `N.scope`.
    let aliases = below("scope_aliases");
    for (rest, key) in aliases.iter().filter(|(rest, _)| !rest.ends_with(".alias")) {
        let alias = match rest.strip_suffix(".scope") {
            Some(place) => {
                let found = aliases
                    .iter()
                    .find(|(other, _)| *other == format!("{place}.alias"));
                let (_, alias) = found.ok_or_else(|| format!("{key}: its alias is missing"))?;
                alias.value.clone()
            }
            None => rest.replace("\\.", "."),
        };
        settings.scope_aliases.insert(alias, words(&key.value));
    }
    if keys.get("management.oauth_enabled").and_then(Key::as_bool) == Some(true)
        && !settings.url.is_empty()
        && let Some(client) = keys.take("management.oauth_client_id")
    {
        keys.take("management.oauth_enabled");
        settings.dashboard_client_id = client.value;
        let scopes = keys.take("management.oauth_scopes");
        settings
            .dashboard_parameters
            .extend(scopes.map(|key| ("scope".to_owned(), key.value)));
    }
    Ok(settings)
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}
