//! Logins with the JSON Web Token of an identity provider. `docs/identity-providers.md` has the rules for users.
//!
//! | file | purpose |
//! | --- | --- |
//! | `keys` | reads public keys, and verifies signatures |
//! | `claims` | the name, the mapping and the scopes of a verified token |
//! | `fetches` | requests for an issuer's keys, and why the last fetch failed |

mod claims;
mod fetches;
mod keys;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::future::join_all;
use quorate_core::access::Secret;
use quorate_core::ids::{IssuerName, Millis, Timestamp, UserName};
use quorate_core::issuer::Issuer;
use ring::hmac;
use serde_json::Value;

pub(crate) use self::fetches::Fetches;
pub use self::keys::signing_key_from_pem;
pub(crate) use self::keys::{USABLE_KEYS, check_algorithm, from_key_set};
use super::Access;
use super::credentials::by_name;
use crate::common::caller::Principal;
use crate::common::error::BrokerError;
use crate::common::grant::{Basis, Grant};

/// Most bytes of a token. As a password in an HTTP header, it still fits [`LOGIN_BYTES_MAX`](super::LOGIN_BYTES_MAX).
const TOKEN_BYTES_MAX: usize = 10 << 10;

/// A token is accepted this long before its `nbf`, because the provider's clock may be ahead.
const EARLY_MAX: Millis = Millis(60_000);

/// How long a login waits for the fetch of a key that is not known yet. Clients give up a handshake after about 15 s.
const KEY_WITHIN: Duration = Duration::from_secs(13);
/// The same, if the last fetch from that provider has failed.
const KEY_AFTER_FAILURE_WITHIN: Duration = Duration::from_secs(2);

/// Most characters of a claim that a refusal quotes.
const QUOTED_CHARS_MAX: usize = 100;

pub(super) type Issuers = BTreeMap<IssuerName, Arc<Issuer>>;

/// A token that has the form of a JWT. Nothing of it is verified.
pub(crate) struct Jwt<'a> {
    pub(super) text: &'a [u8],
    header: Value,
    /// Null if the token is too large or malformed.
    claims: Value,
}

/// A valid token.
pub(crate) struct Accepted {
    pub(crate) principal: Principal,
    /// In wall time.
    pub(crate) expires_at: Timestamp,
    pub(crate) is_checked_at_login_only: bool,
    /// Scopes without effect.
    pub(crate) ignored_scopes: Vec<String>,
}

/// Why a token is refused. The text never has the token.
pub(crate) struct Refusal {
    /// The check that failed. Among several issuers, the one that came furthest gives the reason.
    pub(crate) check: Check,
    pub(crate) why: String,
}

/// The checks of a token, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Check {
    Issuer,
    Audience,
    Key,
    Signature,
    Claims,
}

impl<'a> Jwt<'a> {
    /// None if the text does not have three parts, of which the first names an algorithm.
    pub(crate) fn parse(text: &'a [u8]) -> Option<Self> {
        let text = text.trim_ascii();
        let mut parts = text.split(|byte| *byte == b'.');
        let (Some(header), Some(claims), Some(_), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return None;
        };
        let json = |part: &[u8]| serde_json::from_slice::<Value>(&URL_SAFE_NO_PAD.decode(part).ok()?).ok();
        let header = json(&header[..header.len().min(TOKEN_BYTES_MAX)]).filter(|it| it["alg"].is_string())?;
        let claims = (text.len() <= TOKEN_BYTES_MAX).then(|| json(claims)).flatten();
        Some(Self {
            text,
            header,
            claims: claims.filter(Value::is_object).unwrap_or_default(),
        })
    }

    /// Whether its claim `iss` is this URL.
    pub(crate) fn is_from(&self, url: &str) -> bool {
        self.claims["iss"]
            .as_str()
            .is_some_and(|own| is_same_issuer(own, url))
    }

    /// Its claim `exp`, in wall time.
    pub(crate) fn expires_at(&self) -> Option<Timestamp> {
        self.time("exp")
    }

    fn time(&self, claim: &str) -> Option<Timestamp> {
        // The cast saturates.
        Some(Timestamp((self.claims[claim].as_f64()? * 1_000.0) as u64))
    }

    fn check_issuer(&self, issuer: &Issuer) -> Result<(), Refusal> {
        let settings = &issuer.settings;
        let why = if self.text.len() > TOKEN_BYTES_MAX {
            format!("the token has more than {TOKEN_BYTES_MAX} bytes; ask the provider for fewer claims")
        } else if self.claims.is_null() {
            "the token's claims are not a JSON object".to_owned()
        } else if !settings.url.is_empty() && !self.is_from(&settings.url) {
            format!(
                "no issuer has the token's claim iss, {}",
                quoted(&self.claims["iss"])
            )
        } else if !settings.ignores_audience && !claims::has_audience(&self.claims, &settings.audience) {
            let (has, wanted) = (quoted(&self.claims["aud"]), &settings.audience);
            return Err(
                Check::Audience.failed(format!("the token's claim aud is {has}, and lacks {wanted:?}"))
            );
        } else {
            return Ok(());
        };
        Err(Check::Issuer.failed(why))
    }

    fn check_signature(&self, issuer: &Issuer) -> Result<(), Refusal> {
        let (settings, wrong) = (&issuer.settings, |why| Check::Signature.failed(why));
        let algorithm = self.header["alg"].as_str().unwrap_or_default();
        let algorithm = &algorithm[..algorithm.floor_char_boundary(QUOTED_CHARS_MAX)];
        check_algorithm(algorithm).map_err(wrong)?;
        if !settings.algorithms.is_empty() && !settings.algorithms.iter().any(|it| it == algorithm) {
            return Err(wrong(format!(
                "the issuer does not accept the algorithm {algorithm}"
            )));
        }
        let default = Some(settings.default_key.as_str()).filter(|id| !id.is_empty());
        let id = self.header["kid"].as_str().or(default);
        let mut refusal = Check::Key.failed(format!("the issuer has no key {}", quoted(&id.into())));
        for key in issuer.keys().filter(|key| id.is_none_or(|id| key.id == id)) {
            match keys::verify(self.text, algorithm, key) {
                Ok(()) => return Ok(()),
                // Without an id, a wrong signature may be that of a new key.
                Err(why) if id.is_none() => refusal.why = why,
                Err(why) => refusal = wrong(why),
            }
        }
        Err(refusal)
    }

    /// Returns when it expires.
    fn check_time(&self, now: Timestamp, grace: Millis) -> Result<Timestamp, String> {
        let expires_at = self
            .expires_at()
            .ok_or("the token has no claim exp with a number")?;
        if expires_at.after(grace) <= now {
            return Err(format!(
                "the token expired {} s ago",
                (now.0 - expires_at.0) / 1_000
            ));
        }
        match self.time("nbf") {
            Some(from) if from > now.after(EARLY_MAX) => Err(format!(
                "the token is valid only in {} s; check the clocks",
                (from.0 - now.0) / 1_000
            )),
            None if !self.claims["nbf"].is_null() => Err("the token's claim nbf is not a number".to_owned()),
            _ => Ok(expires_at),
        }
    }
}

impl Access {
    /// Checks a token, which may have expired within `grace`. A refusal stands after this node has caught up, and has fetched
    /// a missing key.
    pub(crate) async fn verify(
        &self,
        token: &Jwt<'_>,
        grace: Millis,
    ) -> Result<Result<Accepted, Refusal>, BrokerError> {
        if let Ok(accepted) = self.verify_locally(token, grace) {
            return Ok(Ok(accepted));
        }
        self.root.confirm_refusal().await?;
        let mut stored = self.fetches.stored.subscribe();
        let (mut issuers, mut lacking_key) = (self.issuers(), Vec::new());
        let result = self.verify_under(issuers.clone(), token, grace, &mut lacking_key);
        if result.is_ok() || lacking_key.is_empty() {
            return Ok(result);
        }
        let fetch = || join_all(lacking_key.iter().map(|name| self.fetches.request(name)));
        let has_failed = |name| self.fetches.failures.lock().contains_key(name);
        let within = match lacking_key.iter().all(has_failed) {
            true => KEY_AFTER_FAILURE_WITHIN,
            false => KEY_WITHIN,
        };
        let (mut fetched, mut expired) = (pin!(fetch()), pin!(tokio::time::sleep(within)));
        loop {
            // A fetch that was already running may bring the key sooner.
            let has_ended = tokio::select! {
                biased;
                () = &mut expired => return Ok(self.verify_locally(token, grace)),
                _ = &mut fetched => true,
                _ = stored.changed() => false,
            };
            let present = self.issuers();
            let result = self.verify_under(present.clone(), token, grace, &mut Vec::new());
            // A new address drops the issuer's keys, and the result of a fetch from the former address.
            let source = |of: &Issuers, name| of.get(name).map(|issuer| issuer.settings.source());
            let has_new_source = |name| source(&issuers, name) != source(&present, name);
            if result.is_ok() || has_ended && !lacking_key.iter().any(has_new_source) {
                return Ok(result);
            }
            if has_ended {
                issuers = present;
                fetched.set(fetch());
            }
        }
    }

    /// Tries each issuer of this node's state.
    fn verify_locally(&self, token: &Jwt<'_>, grace: Millis) -> Result<Accepted, Refusal> {
        self.verify_under(self.issuers(), token, grace, &mut Vec::new())
    }

    pub(super) fn issuers(&self) -> Issuers {
        self.root.consensus.with_state(|state| state.issuers().clone())
    }

    /// Tries each of these issuers. Lists those that might have the token's key after a fetch.
    pub(super) fn verify_under(
        &self,
        issuers: Issuers,
        token: &Jwt<'_>,
        grace: Millis,
        lacking_key: &mut Vec<IssuerName>,
    ) -> Result<Accepted, Refusal> {
        let mut furthest: Option<Refusal> = None;
        for (name, issuer) in issuers {
            let checked = token
                .check_issuer(&issuer)
                .and_then(|()| token.check_signature(&issuer));
            let accept = |()| {
                self.accept(token, &name, &issuer, grace)
                    .map_err(|why| Check::Claims.failed(why))
            };
            let refusal = match checked.and_then(accept) {
                Ok(accepted) => return Ok(accepted),
                Err(refusal) => refusal,
            };
            if refusal.check == Check::Key && issuer.settings.has_source() {
                lacking_key.push(name);
            }
            furthest = furthest.filter(|it| it.check >= refusal.check).or(Some(refusal));
        }
        let none = || Check::Issuer.failed("there is no issuer; see `quorate issuer add`".to_owned());
        Err(furthest.unwrap_or_else(none))
    }

    /// Reads the claims of a token that the issuer has signed.
    fn accept(
        &self,
        token: &Jwt<'_>,
        name: &IssuerName,
        issuer: &Issuer,
        grace: Millis,
    ) -> Result<Accepted, String> {
        let expires_at = token.check_time(self.wall_time(), grace)?;
        let (principal, basis, ignored_scopes) = match claims::mapping(&token.claims, issuer)? {
            Some((claim, user)) => {
                let stored = self
                    .root
                    .consensus
                    .with_state(|state| by_name(state, user.as_str()));
                let principal = stored.ok_or("the user was deleted")?;
                (principal, Basis::Mapping(claim.clone()), Vec::new())
            }
            None => {
                let (scopes, ignored) = claims::scopes(&token.claims, &issuer.settings)?;
                (subject(token, name, issuer)?, Basis::Scopes(scopes), ignored)
            }
        };
        let grant = Grant {
            issuer: name.clone(),
            issuer_id: issuer.id,
            basis,
        };
        Ok(Accepted {
            principal: Principal {
                grant: Some(Arc::new(grant)),
                ..principal
            },
            expires_at,
            is_checked_at_login_only: issuer.settings.checks_at_login_only,
            ignored_scopes,
        })
    }

    /// The cluster's wall time, which goes on without a leader.
    pub(crate) fn wall_time(&self) -> Timestamp {
        let root = &self.root;
        (root.consensus).with_state_nested(|state| state.wall_offset().to_wall(root.running_time(state)))
    }
}

/// A subject that is not stored. Its name has a colon, which no stored name has, and its key is the same for all its tokens.
fn subject(token: &Jwt<'_>, name: &IssuerName, issuer: &Issuer) -> Result<Principal, String> {
    let subject = claims::name(&token.claims, &issuer.settings);
    let subject = subject.ok_or("the token names no subject in sub or client_id")?;
    let key = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, &issuer.secret.0),
        subject.as_bytes(),
    );
    // No user name ends in white space, and without it the name would be another subject's.
    let name = match subject.ends_with(char::is_whitespace) || unquoted_subject(subject) != subject {
        true => UserName::new(&format!("{name}:\"{subject}\"")),
        false => UserName::new(&format!("{name}:{subject}")),
    };
    Ok(Principal::new(
        name.map_err(|error| format!("the token's subject is not usable: {error}"))?,
        Secret(key.as_ref().try_into().expect("SHA-256 has 32 bytes")),
    ))
}

/// The name in the token, from the part of a [`subject`]'s name after the colon.
pub(super) fn unquoted_subject(name: &str) -> &str {
    let inner = name.strip_circumfix('"', '"');
    inner.unwrap_or(name)
}

/// People add and drop the last slash of a URL.
pub(crate) fn is_same_issuer(one: &str, other: &str) -> bool {
    one.trim_end_matches('/') == other.trim_end_matches('/')
}

impl Check {
    fn failed(self, why: String) -> Refusal {
        Refusal { check: self, why }
    }
}

fn quoted(value: &Value) -> String {
    match value {
        Value::Null => "(none)".to_owned(),
        _ => value.to_string().chars().take(QUOTED_CHARS_MAX).collect(),
    }
}
