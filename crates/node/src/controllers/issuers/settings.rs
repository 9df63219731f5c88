//! Refuses the settings of an issuer that cannot work.

use std::path::Path;

use quorate_core::issuer::IssuerSettings;

use super::provider::https;
use crate::access::jwt::check_algorithm;
use crate::common::error::BrokerError;

/// The dashboard sets these parameters itself.
const RESERVED_PARAMETERS: [&str; 9] = [
    "client_id",
    "code",
    "code_challenge",
    "code_challenge_method",
    "code_verifier",
    "grant_type",
    "redirect_uri",
    "response_type",
    "state",
];

/// Refuses settings with which no token could log in, or that would have no effect.
pub fn check_issuer_settings(settings: &IssuerSettings) -> Result<(), BrokerError> {
    let invalid = |field| move |problem| BrokerError::Invalid { field, problem };
    let require = |holds: bool, field, problem: &str| {
        holds
            .then_some(())
            .ok_or_else(|| invalid(field)(problem.to_owned()))
    };
    let address = |field, url: &str| match url {
        "" => Ok(None),
        url => https(url).map(Some).map_err(invalid(field)),
    };
    let (issuer, key_set) = (
        address("url", &settings.url)?,
        address("jwks_url", &settings.jwks_url)?,
    );
    let has_keys = settings.has_source() || !settings.keys.is_empty();
    require(
        has_keys,
        "url",
        "is needed, unless the address of a key set or a key is given",
    )?;
    require(
        !settings.audience.is_empty(),
        "audience",
        "is needed: the value of aud in the tokens for this cluster",
    )?;
    for algorithm in &settings.algorithms {
        check_algorithm(algorithm).map_err(invalid("algorithms"))?;
    }
    let has_default = settings.keys.iter().any(|key| key.id == settings.default_key);
    require(
        settings.default_key.is_empty() || has_default || settings.has_source(),
        "default_key",
        "is not the id of a key",
    )?;
    for (field, file) in [
        ("ca_file", &settings.ca_file),
        ("bearer_file", &settings.bearer_file),
    ] {
        let is_usable = file.is_empty() || Path::new(file).is_absolute() && settings.has_source();
        require(
            is_usable,
            field,
            "must be an absolute path on the nodes, and needs a URL",
        )?;
    }
    require(
        settings.bearer_file.is_empty() || issuer.is_some() && (key_set.is_none() || key_set == issuer),
        "bearer_file",
        "is sent only to the issuer's URL and to the address that is discovered there",
    )?;
    let has_dashboard = !settings.dashboard_client_id.is_empty();
    require(
        !has_dashboard || issuer.is_some(),
        "dashboard_client_id",
        "needs the issuer's URL",
    )?;
    for name in settings.dashboard_parameters.keys() {
        require(
            has_dashboard,
            "dashboard_parameters",
            "need the dashboard's client id",
        )?;
        let is_free = !RESERVED_PARAMETERS.contains(&name.as_str());
        require(
            is_free,
            "dashboard_parameters",
            &format!("the dashboard sets {name} itself"),
        )?;
    }
    Ok(())
}
