//! Identity providers, whose tokens log in. These calls need the role `admin`.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::v1;

use crate::access::Role;
use crate::client::Client;
use crate::error::Result;
use crate::message::{Commit, commit};

/// A timeout for the calls that may wait for a fetch of an issuer's keys, which a node does for up to 25 s.
pub const KEY_FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// How the tokens of an identity provider are verified and read. An empty text is not set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(
    feature = "json",
    derive(serde::Serialize, serde::Deserialize, utoipa::ToSchema),
    serde(default)
)]
#[non_exhaustive]
pub struct IssuerSettings {
    /// The claim `iss` of its tokens, and the base of OpenID Connect discovery. HTTPS only.
    pub url: String,
    /// The address of its keys, in place of the discovered one. HTTPS only.
    pub jwks_url: String,
    /// A file on each node with the CAs of those addresses, in place of the system's.
    pub ca_file: String,
    /// A file on each node with a token of this issuer, which is sent with a fetch.
    pub bearer_file: String,
    /// Public keys or certificates in PEM, by their `kid`, in addition to the fetched keys. A listing has them empty.
    #[cfg_attr(
        feature = "json",
        serde(skip_serializing_if = "crate::json::is_always_omitted")
    )]
    pub keys: BTreeMap<String, String>,
    /// The id of the key for a token that names none. Without it, all keys are tried.
    pub default_key: String,
    /// The accepted algorithms, such as `RS256`. Empty = all that fit the key.
    pub algorithms: Vec<String>,
    /// The claim `aud` must have it. Required.
    pub audience: String,
    /// The claim `aud` is not checked.
    pub ignore_audience: bool,
    /// Only scopes with this prefix count. `None` = the audience and a dot.
    pub scope_prefix: Option<String>,
    /// Claims with scopes, in addition to `scope`. Dots lead into nested claims.
    pub scope_claims: Vec<String>,
    /// The scopes, separated by spaces, that a name in those claims stands for.
    pub scope_aliases: BTreeMap<String, String>,
    /// Claims with the subject's name, which come before `sub` and `client_id`.
    pub name_claims: Vec<String>,
    /// An open connection outlives its token.
    pub check_at_login_only: bool,
    /// The public client that the dashboard signs in as.
    pub dashboard_client_id: String,
    /// Further parameters of the dashboard's requests to the provider, such as `scope`.
    pub dashboard_parameters: BTreeMap<String, String>,
}

/// An identity provider.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
#[non_exhaustive]
pub struct IssuerInfo {
    /// Its name.
    pub name: String,
    /// Its settings.
    #[cfg_attr(feature = "json", serde(flatten))]
    pub settings: IssuerSettings,
    /// The ids of its given and its fetched keys.
    pub key_ids: Vec<String>,
    /// The claims that log in as stored users.
    pub mappings: Vec<IssuerMapping>,
    /// Why the leader's last fetch of the keys failed.
    pub fetch_error: Option<String>,
    /// Stored users cannot log in with credentials of their own. Only RabbitMQ's configuration sets it.
    pub excludes_stored_logins: bool,
}

/// A token whose claim has this value, or is a list with it, logs in as a stored user.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
#[non_exhaustive]
pub struct IssuerMapping {
    /// Dots lead into nested claims.
    pub claim: String,
    /// The claim's value.
    pub value: String,
    /// The stored user.
    pub user: String,
}

/// What a valid token may do.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
#[non_exhaustive]
pub struct TokenRights {
    /// The issuer that has signed it.
    pub issuer: String,
    /// A stored user, or `ISSUER:SUBJECT`.
    pub user: String,
    /// Set if it logs in as a stored user. Its scopes then have no effect.
    pub mapping: Option<IssuerMapping>,
    /// In milliseconds since the Unix epoch.
    pub expires_at_ms: u64,
    /// `user`, `monitor` or `admin`.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::role"), schema(value_type = String))]
    pub role: Role,
    /// RabbitMQ's tags.
    pub tags: Vec<String>,
    /// Its permissions.
    pub rules: Vec<TokenRule>,
    /// Scopes that have another prefix or are malformed.
    pub ignored_scopes: Vec<String>,
}

/// One permission of a token. The patterns of a scope have `*` for any text.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
#[non_exhaustive]
pub struct TokenRule {
    /// `configure`, `write` or `read`.
    pub permission: String,
    /// A pattern of vhosts; for a stored user, one vhost.
    pub vhost: String,
    /// A pattern of queues and exchanges; for a stored user, a regular expression.
    pub name: String,
    /// A pattern of routing keys on topic exchanges. Empty for a scope that allows none, and for a stored user.
    pub routing_key: String,
}

impl Client {
    /// Adds an issuer, and waits for a fetch of its keys, which may take 25 s. With `replace`, an issuer of this name gets these settings, and keeps
    /// its mappings and logins. [`list_issuers`](Self::list_issuers) shows whether the keys could be fetched.
    ///
    /// # Errors
    ///
    /// `INVALID_ARGUMENT` if the settings cannot work, or the issuer exists with other settings. Also if it has keys,
    /// and a fetch with the new addresses or files gets none; it then stays as it is.
    pub async fn set_issuer(&self, name: &str, settings: IssuerSettings, replace: bool) -> Result<Commit> {
        let request = v1::SetIssuerRequest {
            request_id: None,
            name: name.to_owned(),
            settings: Some(settings.into_wire()),
            replace,
        };
        Ok(commit(self.call_slow(request).await?.commit))
    }

    /// Removes an issuer with its mappings, and closes the connections that logged in with its tokens.
    ///
    /// # Errors
    ///
    /// `INVALID_ARGUMENT` if there is no such issuer.
    pub async fn delete_issuer(&self, name: &str) -> Result<Commit> {
        let request = v1::DeleteIssuerRequest {
            request_id: None,
            name: name.to_owned(),
        };
        Ok(commit(self.call(request).await?.commit))
    }

    /// Makes the issuer's tokens whose `claim` has `value` log in as a stored user. `None` removes the mapping, and closes its
    /// connections.
    ///
    /// # Errors
    ///
    /// `USER_NOT_FOUND`; `INVALID_ARGUMENT` if there is no such issuer or mapping.
    pub async fn map_issuer_claim(
        &self,
        issuer: &str,
        claim: &str,
        value: &str,
        user: Option<&str>,
    ) -> Result<Commit> {
        let [claim, value, user] = [claim, value, user.unwrap_or_default()].map(str::to_owned);
        let request = v1::MapIssuerClaimRequest {
            request_id: None,
            issuer: issuer.to_owned(),
            mapping: Some(v1::IssuerMapping { claim, value, user }),
        };
        Ok(commit(self.call(request).await?.commit))
    }

    /// Returns all issuers, by name.
    ///
    /// # Errors
    ///
    /// If the cluster cannot be reached, or the user is no administrator.
    pub async fn list_issuers(&self) -> Result<Vec<IssuerInfo>> {
        let issuers = self.call(v1::ListIssuersRequest {}).await?.issuers.into_iter();
        let infos = issuers.map(|issuer| IssuerInfo {
            name: issuer.name,
            settings: IssuerSettings::from_wire(issuer.settings.unwrap_or_default()),
            key_ids: issuer.key_ids,
            mappings: issuer.mappings.into_iter().map(mapping).collect(),
            fetch_error: Some(issuer.fetch_error).filter(|error| !error.is_empty()),
            excludes_stored_logins: issuer.excludes_stored_logins,
        });
        Ok(infos.collect())
    }

    /// Returns what a token may do, or why a login with it is refused.
    ///
    /// # Errors
    ///
    /// If the cluster cannot be reached, or the user is no administrator.
    pub async fn explain_token(&self, token: &str) -> Result<Result<TokenRights, String>> {
        let token = token.to_owned();
        let answer = self.call_slow(v1::ExplainTokenRequest { token }).await?;
        if !answer.refusal.is_empty() {
            return Ok(Err(answer.refusal));
        }
        let rule = |rule: v1::TokenRule| TokenRule {
            permission: rule.permission,
            vhost: rule.vhost,
            name: rule.name,
            routing_key: rule.routing_key,
        };
        Ok(Ok(TokenRights {
            role: Role::from_wire(answer.role()),
            issuer: answer.issuer,
            user: answer.user,
            mapping: answer.mapping.map(mapping),
            expires_at_ms: answer.expires_at_ms,
            tags: answer.tags,
            rules: answer.rules.into_iter().map(rule).collect(),
            ignored_scopes: answer.ignored_scopes,
        }))
    }
}

fn mapping(v1::IssuerMapping { claim, value, user }: v1::IssuerMapping) -> IssuerMapping {
    IssuerMapping { claim, value, user }
}

/// The settings have the same fields on the wire.
macro_rules! conversions {
    ($($field:ident)*) => {
        impl IssuerSettings {
            fn from_wire(wire: v1::IssuerSettings) -> Self {
                Self { $($field: wire.$field),* }
            }

            fn into_wire(self) -> v1::IssuerSettings {
                v1::IssuerSettings { $($field: self.$field),* }
            }
        }
    };
}

conversions! {
    url jwks_url ca_file bearer_file keys default_key algorithms audience ignore_audience scope_prefix scope_claims
    scope_aliases name_claims check_at_login_only dashboard_client_id dashboard_parameters
}
