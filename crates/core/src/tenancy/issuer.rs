//! Identity providers whose tokens log in, with their public keys.
//!
//! The state only stores them. A node fetches the keys, and verifies tokens.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::access::{Access, Secret, check_count};
use crate::ids::{IssuerName, UserName};
use crate::limits::{CLAIM_BYTES_MAX, ISSUER_BYTES_MAX, ISSUERS_MAX, MAPPINGS_MAX};
use crate::machine::hash::encode_into;
use crate::machine::state_machine::StateMachine;
use crate::outcome::Rejection;
use crate::queue::invalid;

/// An identity provider. Persisted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issuer {
    /// Random and never changed. It distinguishes the issuer from an earlier one of the same name.
    pub id: u64,
    /// Random and never changed. The [key](crate::access::User::key) of each subject derives from it.
    pub secret: Secret<[u8; 32]>,
    /// As an administrator gave them.
    pub settings: IssuerSettings,
    /// The result of the last successful fetch.
    pub fetched: Fetched,
    /// The stored user that a token with this claim logs in as.
    pub mappings: BTreeMap<Claim, UserName>,
}

/// How an issuer's tokens are verified and read. An empty text is not set. Persisted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuerSettings {
    /// The claim `iss` of its tokens, and the base of OpenID Connect discovery.
    pub url: String,
    /// Where its keys are, in place of the discovered address.
    pub jwks_url: String,
    /// A file on each node with the CAs of those addresses, in place of the system's.
    pub ca_file: String,
    /// A file on each node with a token of this issuer, which is sent with a fetch.
    pub bearer_file: String,
    /// Keys in addition to the fetched ones.
    pub keys: Vec<SigningKey>,
    /// The id of the key for a token that names none.
    pub default_key: String,
    /// The accepted signature algorithms. Empty = all that fit the key.
    pub algorithms: Vec<String>,
    /// The claim `aud` must have it.
    pub audience: String,
    /// The claim `aud` is not checked.
    pub ignores_audience: bool,
    /// Only scopes with this prefix count. None = the audience and a dot.
    pub scope_prefix: Option<String>,
    /// Claims with scopes, in addition to `scope`.
    pub scope_claims: Vec<String>,
    /// The scopes that a word in those claims stands for.
    pub scope_aliases: BTreeMap<String, Vec<String>>,
    /// Claims with the subject's name, which come before `sub` and `client_id`.
    pub name_claims: Vec<String>,
    /// An open connection outlives its token.
    pub checks_at_login_only: bool,
    /// Stored users cannot log in with credentials of their own.
    pub excludes_stored_logins: bool,
    /// The public client that the dashboard signs in as.
    pub dashboard_client_id: String,
    /// Further parameters of the dashboard's requests to the provider, such as `scope`.
    pub dashboard_parameters: BTreeMap<String, String>,
}

/// What a provider publishes. Persisted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fetched {
    /// Its usable keys.
    pub keys: Vec<SigningKey>,
    /// Where a browser signs in. Empty if it was not discovered.
    pub authorization_endpoint: String,
    /// Where a browser exchanges its code for a token. Empty if it was not discovered.
    pub token_endpoint: String,
}

/// A public key. Persisted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SigningKey {
    /// The `kid` of the tokens that it signs. May be empty.
    pub id: String,
    /// It decides the algorithms.
    pub kind: KeyKind,
    /// The only algorithm that the provider uses it with, if the provider names one.
    pub algorithm: Option<String>,
    /// As the `subjectPublicKey` of a certificate has it.
    pub bytes: Vec<u8>,
}

/// The type of a public key. Persisted: new variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KeyKind {
    /// RSA.
    Rsa,
    /// ECDSA on the curve P-256.
    P256,
    /// ECDSA on the curve P-384.
    P384,
    /// EdDSA on Curve25519.
    Ed25519,
}

/// A claim of a token with one value. Persisted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Claim {
    /// Dots lead into nested claims.
    pub name: String,
    /// The claim equals it, or is a list that has it.
    pub value: String,
}

/// A change to one issuer. Persisted: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IssuerChange {
    /// Adds the issuer, or changes its settings. Setting the present ones again is no error.
    Set {
        /// For a new issuer: see [`Issuer::id`].
        id: u64,
        /// For a new issuer: see [`Issuer::secret`].
        secret: Secret<[u8; 32]>,
        /// All its settings.
        settings: Box<IssuerSettings>,
        /// Without it, an issuer with other settings is refused.
        replace: bool,
    },
    /// Removes the issuer with its mappings.
    Remove,
    /// Replaces what was fetched, unless the issuer's addresses have changed since.
    SetFetched {
        /// The [source](IssuerSettings::source) that it is from.
        source: (String, String),
        /// The result.
        fetched: Box<Fetched>,
    },
    /// Sets or removes the user that a claim logs in as.
    Map(Claim, Option<UserName>),
}

impl IssuerSettings {
    /// The addresses that decide what a fetch gets.
    #[must_use]
    pub fn source(&self) -> (String, String) {
        (self.url.clone(), self.jwks_url.clone())
    }

    /// Whether it has keys to fetch.
    #[must_use]
    pub fn has_source(&self) -> bool {
        !self.url.is_empty() || !self.jwks_url.is_empty()
    }
}

impl Issuer {
    /// Its configured keys, and then the fetched ones.
    pub fn keys(&self) -> impl Iterator<Item = &SigningKey> {
        self.settings.keys.iter().chain(&self.fetched.keys)
    }
}

impl StateMachine {
    /// All issuers.
    #[must_use]
    pub fn issuers(&self) -> &BTreeMap<IssuerName, Arc<Issuer>> {
        &self.access.issuers
    }
}

impl Access {
    pub(crate) fn change_issuer(
        &mut self,
        name: &IssuerName,
        change: &IssuerChange,
    ) -> Result<(), Rejection> {
        match change {
            IssuerChange::Set {
                id,
                secret,
                settings,
                replace,
            } => {
                check_size("settings", settings)?;
                if !self.issuers.contains_key(name) {
                    if name.as_str().contains(':') {
                        return Err(invalid("issuer", "must not contain a colon".to_owned()));
                    }
                    check_count(self.issuers.len(), ISSUERS_MAX, "issuers")?;
                    let issuer = Issuer {
                        id: *id,
                        secret: *secret,
                        settings: IssuerSettings::clone(settings),
                        fetched: Fetched::default(),
                        mappings: BTreeMap::new(),
                    };
                    self.issuers.insert(name.clone(), Arc::new(issuer));
                }
                let issuer = self.issuer_mut(name)?;
                if !replace && issuer.settings != **settings {
                    let problem =
                        format!("{name} exists with other settings; replace it, or choose another name");
                    return Err(invalid("issuer", problem));
                }
                if issuer.settings.source() != settings.source() {
                    issuer.fetched = Fetched::default();
                }
                issuer.settings.clone_from(settings);
            }
            IssuerChange::Remove => {
                self.issuer_mut(name)?;
                self.issuers.remove(name);
            }
            IssuerChange::SetFetched { source, fetched } => {
                check_size("keys", fetched)?;
                let issuer = self.issuer_mut(name)?;
                if issuer.settings.source() == *source {
                    issuer.fetched.clone_from(fetched);
                }
            }
            IssuerChange::Map(claim, None) => {
                let removed = self.issuer_mut(name)?.mappings.remove(claim);
                removed
                    .ok_or_else(|| invalid("claim", format!("issuer {name} has no mapping for {claim}")))?;
            }
            IssuerChange::Map(claim, Some(user)) => self.map(name, claim, user)?,
        }
        Ok(())
    }

    fn map(&mut self, name: &IssuerName, claim: &Claim, user: &UserName) -> Result<(), Rejection> {
        let fits = |text: &String| (1..=CLAIM_BYTES_MAX).contains(&text.len());
        if !fits(&claim.name) || !fits(&claim.value) {
            let problem = format!("its name and its value have 1 to {CLAIM_BYTES_MAX} bytes each");
            return Err(invalid("claim", problem));
        }
        if !self.users.contains_key(user) {
            return Err(Rejection::UserNotFound(user.clone()));
        }
        let mappings = &mut self.issuer_mut(name)?.mappings;
        if !mappings.contains_key(claim) {
            check_count(mappings.len(), MAPPINGS_MAX, "mappings of one issuer")?;
        }
        mappings.insert(claim.clone(), user.clone());
        Ok(())
    }

    /// A later user of the same name must not get the logins of a deleted one.
    pub(crate) fn remove_mappings_to(&mut self, user: &UserName) {
        for issuer in self.issuers.values_mut() {
            if issuer.mappings.values().any(|mapped| mapped == user) {
                Arc::make_mut(issuer).mappings.retain(|_, mapped| mapped != user);
            }
        }
    }

    fn issuer_mut(&mut self, name: &IssuerName) -> Result<&mut Issuer, Rejection> {
        let issuer = self.issuers.get_mut(name).map(Arc::make_mut);
        issuer.ok_or_else(|| invalid("issuer", format!("there is no issuer {name}")))
    }
}

fn check_size(field: &str, value: &impl Serialize) -> Result<(), Rejection> {
    let mut encoded = Vec::new();
    encode_into(value, &mut encoded);
    match encoded.len() {
        0..=ISSUER_BYTES_MAX => Ok(()),
        bytes => Err(invalid(
            field,
            format!("at most {ISSUER_BYTES_MAX} bytes, not {bytes}"),
        )),
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name.escape_debug(), self.value.escape_debug())
    }
}

impl IssuerChange {
    /// For logs.
    pub(crate) fn describe(&self, name: &IssuerName, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Set { settings, .. } => write!(
                f,
                "set issuer {name}: URL {:?}, keys from {:?} and {} given, audience {:?}",
                settings.url,
                settings.jwks_url,
                settings.keys.len(),
                settings.audience
            ),
            Self::Remove => write!(f, "remove issuer {name}"),
            Self::SetFetched { fetched, .. } => {
                let ids = Vec::from_iter(fetched.keys.iter().map(|key| &key.id));
                write!(f, "set the fetched keys of issuer {name} to {ids:?}")
            }
            Self::Map(claim, Some(user)) => write!(f, "map {claim} of issuer {name} to user {user}"),
            Self::Map(claim, None) => write!(f, "unmap {claim} of issuer {name}"),
        }
    }
}
