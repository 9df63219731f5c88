//! Identity providers, their mappings, and the explanation of a token.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::access::{AccessChange, Role, Secret};
use quorate_core::ids::{IssuerName, Millis, RequestId, Timestamp, UserName};
use quorate_core::issuer::{Claim, Issuer, IssuerChange, IssuerSettings};

use super::Broker;
use crate::access::jwt::{Accepted, Jwt};
use crate::common::caller::Caller;
use crate::common::error::BrokerError;
use crate::common::grant::Basis;
use crate::common::position::Answered;
use crate::common::wait;
use crate::controllers::issuers::{check_issuer_settings, record_fetch, try_replacement};

/// How long a change waits for a fetch of the keys. That has two requests, and may have to wait for an earlier fetch.
const FETCH_WITHIN: Duration = Duration::from_secs(25);
/// The same for a configured issuer, which delays a node's start.
const FETCH_AT_START_WITHIN: Duration = Duration::from_secs(4);

/// What an administrator may do with an issuer.
#[derive(Clone, Debug)]
pub enum IssuerRequest {
    /// Adds it. With `replace`, an issuer of this name gets these settings, and keeps its mappings and logins.
    /// It returns after a fetch of the keys, so a listing shows the result. A replacement that would lose its keys is refused.
    Set {
        /// All its settings except `excludes_stored_logins`, with which an administrator could lock everyone out.
        settings: Box<IssuerSettings>,
        /// Without it, an issuer with other settings is refused.
        replace: bool,
    },
    /// Adds or replaces it as a node's configuration says, which may exclude stored logins.
    Configure(Box<IssuerSettings>),
    /// Removes it, and ends its logins.
    Remove,
    /// Sets or removes the user that a claim logs in as. Logins by the previous mapping end.
    Map(Claim, Option<UserName>),
}

/// An issuer, and why this node's last fetch of its keys failed.
#[derive(Clone, Debug)]
pub struct IssuerView {
    /// Its name.
    pub name: IssuerName,
    /// Its state.
    pub issuer: Arc<Issuer>,
    /// None if the fetch succeeded, or there was none.
    pub fetch_failure: Option<String>,
}

/// What a valid token may do.
#[derive(Clone, Debug)]
pub struct TokenExplanation {
    /// The issuer that has signed it.
    pub issuer: IssuerName,
    /// The name that listings and audit lines show.
    pub user: UserName,
    /// The claim by which it logs in as a stored user. Its scopes then have no effect.
    pub mapped_by: Option<Claim>,
    /// In wall time.
    pub expires_at: Timestamp,
    /// Its role.
    pub role: Role,
    /// RabbitMQ's tags.
    pub tags: Vec<String>,
    /// The permission, and the patterns of vhosts, names and routing keys. A stored user's are regular expressions.
    pub rules: Vec<[String; 4]>,
    /// Scopes that have another prefix or are malformed.
    pub ignored_scopes: Vec<String>,
}

/// What a browser needs to sign in through a provider. None of it is secret.
#[derive(Clone, Debug, serde::Serialize)]
pub struct ProviderLogin {
    /// The issuer's name.
    pub issuer: String,
    /// The issuer's URL. If the nodes have not discovered the endpoints, they are empty, and the browser discovers them here.
    pub url: String,
    /// The public client.
    pub client_id: String,
    /// Further parameters of both requests.
    pub parameters: BTreeMap<String, String>,
    /// Where the browser goes.
    pub authorization_endpoint: String,
    /// Where it exchanges its code.
    pub token_endpoint: String,
}

impl Broker {
    /// Adds, changes or removes an issuer or one of its mappings.
    pub async fn change_issuer(
        &self,
        id: Option<RequestId>,
        name: IssuerName,
        request: IssuerRequest,
    ) -> Answered<()> {
        let set = |settings, replace| IssuerChange::Set {
            id: rand::random(),
            secret: Secret(rand::random()),
            settings,
            replace,
        };
        let (mut tried, mut within) = (None, FETCH_WITHIN);
        let change = match request {
            IssuerRequest::Set {
                mut settings,
                replace,
            } => {
                check_issuer_settings(&settings)?;
                self.root().catch_up_if_possible().await;
                self.require_role(Role::Admin)?;
                let present = self
                    .groups()
                    .look_at_root(|state| state.issuers().get(&name).cloned());
                settings.excludes_stored_logins = present
                    .as_ref()
                    .is_some_and(|issuer| issuer.settings.excludes_stored_logins);
                if let Some(present) = present.filter(|_| replace) {
                    let fetched = try_replacement(&present, &settings).await?;
                    tried = fetched.map(|fetched| (settings.clone(), fetched));
                }
                set(settings, replace)
            }
            IssuerRequest::Configure(settings) => {
                check_issuer_settings(&settings)?;
                within = FETCH_AT_START_WITHIN;
                set(settings, true)
            }
            IssuerRequest::Remove => IssuerChange::Remove,
            IssuerRequest::Map(claim, user) => IssuerChange::Map(claim, user),
        };
        let fetches = matches!(&change, IssuerChange::Set { .. });
        let (position, ()) = self
            .change_access(id, AccessChange::ChangeIssuer(name.clone(), change))
            .await?;
        let fetched = async {
            self.root().dispatch().wait_applied(position.index).await;
            if let Some((settings, fetched)) = tried {
                Box::pin(record_fetch(self.groups(), &name, &settings, Ok(fetched))).await;
            } else if fetches {
                self.groups().access().fetches.request(&name).await;
            }
        };
        wait::at_most(within, fetched).await;
        Ok((position, ()))
    }

    /// Returns the read index and all issuers, by name. Linearizable.
    pub async fn issuers(&self) -> Result<(u64, Vec<IssuerView>), BrokerError> {
        let failures = self.groups().access().fetches.failures.lock().clone();
        self.requester
            .look(false, |state, rights| {
                rights.role(Role::Admin)?;
                let views = state.issuers().iter().map(|(name, issuer)| IssuerView {
                    name: name.clone(),
                    issuer: issuer.clone(),
                    fetch_failure: failures.get(name).cloned(),
                });
                Ok(views.collect())
            })
            .await
    }

    /// What a token may do, or why a login with it is refused. Needs the role `admin`.
    pub async fn explain_token(&self, token: &[u8]) -> Result<Result<TokenExplanation, String>, BrokerError> {
        self.requester.begin_read(false).await?.1.role(Role::Admin)?;
        let Some(token) = Jwt::parse(token) else {
            return Ok(Err(
                "it is not a JSON Web Token, which has three parts with dots between them".to_owned(),
            ));
        };
        Ok(match self.groups().access().verify(&token, Millis(0)).await? {
            Ok(accepted) => self.explanation(accepted),
            Err(refusal) => Err(refusal.why),
        })
    }

    /// The providers that the dashboard can sign in through, as this node knows them. It needs no login.
    #[must_use]
    pub fn provider_logins(&self) -> Vec<ProviderLogin> {
        let issuers = self.groups().look_at_root(|state| state.issuers().clone());
        let logins = issuers.iter().map(|(name, issuer)| ProviderLogin {
            issuer: name.to_string(),
            url: issuer.settings.url.clone(),
            client_id: issuer.settings.dashboard_client_id.clone(),
            parameters: issuer.settings.dashboard_parameters.clone(),
            authorization_endpoint: issuer.fetched.authorization_endpoint.clone(),
            token_endpoint: issuer.fetched.token_endpoint.clone(),
        });
        logins.filter(|login| !login.client_id.is_empty()).collect()
    }

    fn explanation(&self, accepted: Accepted) -> Result<TokenExplanation, String> {
        let principal = accepted.principal;
        let caller = Caller {
            user: Some(principal.clone()),
            session: None,
        };
        self.groups()
            .access()
            .rights_of(&caller)
            .map_err(|error| error.to_string())?;
        let grant = principal.grant.expect("an accepted token has one");
        let (mapped_by, tags, rules) = match &grant.basis {
            Basis::Scopes(scopes) => {
                let rules = scopes.rules.iter().map(|rule| {
                    [
                        rule.permission.name().to_owned(),
                        rule.vhost.to_string(),
                        rule.name.to_string(),
                        rule.key.as_ref().map_or_default(ToString::to_string),
                    ]
                });
                (None, scopes.tags.clone(), rules.collect())
            }
            Basis::Mapping(claim) => {
                let user = self
                    .groups()
                    .look_at_root(|state| state.users().get(&principal.name).cloned());
                let user = user.ok_or("the user was deleted")?;
                let rules = user.permissions.iter().flat_map(|(vhost, granted)| {
                    let patterns = granted
                        .patterns()
                        .into_iter()
                        .filter(|(_, pattern)| !pattern.is_empty());
                    patterns
                        .map(move |(name, pattern)| [name, vhost.as_str(), pattern, ""].map(str::to_owned))
                });
                (Some(claim.clone()), user.all_tags(), rules.collect())
            }
        };
        Ok(TokenExplanation {
            issuer: grant.issuer.clone(),
            user: principal.name,
            mapped_by,
            expires_at: accepted.expires_at,
            role: Role::of_tags(&tags),
            tags,
            rules,
            ignored_scopes: accepted.ignored_scopes,
        })
    }
}
