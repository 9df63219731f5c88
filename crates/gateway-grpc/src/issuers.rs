//! The calls for identity providers.

use quorate_node::access::signing_key_from_pem;
use quorate_node::broker::{IssuerRequest, IssuerView};
use quorate_node::types::{Claim, IssuerName, IssuerSettings, UserName};
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;

use crate::convert;
use crate::error::invalid;

pub(crate) async fn set_issuer(
    broker: Broker,
    request: v1::SetIssuerRequest,
) -> Result<v1::SetIssuerResponse, BrokerError> {
    let set = IssuerRequest::Set {
        settings: Box::new(settings(request.settings.unwrap_or_default())?),
        replace: request.replace,
    };
    let commit = change(&broker, request.request_id, &request.name, set).await?;
    Ok(v1::SetIssuerResponse { commit })
}

pub(crate) async fn delete_issuer(
    broker: Broker,
    request: v1::DeleteIssuerRequest,
) -> Result<v1::DeleteIssuerResponse, BrokerError> {
    let commit = change(&broker, request.request_id, &request.name, IssuerRequest::Remove).await?;
    Ok(v1::DeleteIssuerResponse { commit })
}

pub(crate) async fn map_issuer_claim(
    broker: Broker,
    request: v1::MapIssuerClaimRequest,
) -> Result<v1::MapIssuerClaimResponse, BrokerError> {
    let v1::IssuerMapping { claim, value, user } = request.mapping.unwrap_or_default();
    let user = (!user.is_empty())
        .then(|| convert::user_name(&user))
        .transpose()?;
    let map = IssuerRequest::Map(Claim { name: claim, value }, user);
    let commit = change(&broker, request.request_id, &request.issuer, map).await?;
    Ok(v1::MapIssuerClaimResponse { commit })
}

pub(crate) async fn list_issuers(
    broker: Broker,
    _: v1::ListIssuersRequest,
) -> Result<v1::ListIssuersResponse, BrokerError> {
    let (read_index, issuers) = broker.issuers().await?;
    let issuers = issuers.into_iter().map(info).collect();
    Ok(v1::ListIssuersResponse { issuers, read_index })
}

pub(crate) async fn explain_token(
    broker: Broker,
    request: v1::ExplainTokenRequest,
) -> Result<v1::ExplainTokenResponse, BrokerError> {
    let token = match broker.explain_token(request.token.as_bytes()).await? {
        Ok(token) => token,
        Err(refusal) => {
            return Ok(v1::ExplainTokenResponse {
                refusal,
                ..Default::default()
            });
        }
    };
    let rule = |[permission, vhost, name, routing_key]: [String; 4]| v1::TokenRule {
        permission,
        vhost,
        name,
        routing_key,
    };
    Ok(v1::ExplainTokenResponse {
        refusal: String::new(),
        issuer: token.issuer.to_string(),
        user: token.user.to_string(),
        mapping: token
            .mapped_by
            .as_ref()
            .map(|claim| mapping((claim, &token.user))),
        expires_at_ms: token.expires_at.0,
        role: convert::role_to_wire(token.role).into(),
        tags: token.tags,
        rules: token.rules.into_iter().map(rule).collect(),
        ignored_scopes: token.ignored_scopes,
    })
}

async fn change(
    broker: &Broker,
    id: Option<v1::RequestId>,
    name: &str,
    request: IssuerRequest,
) -> Result<Option<v1::Commit>, BrokerError> {
    let name = convert::named("issuer", name, IssuerName::new)?;
    let (position, ()) = broker
        .change_issuer(convert::request_id(id)?, name, request)
        .await?;
    Ok(Some(convert::commit(position, broker.wall_offset())))
}

fn settings(given: v1::IssuerSettings) -> Result<IssuerSettings, BrokerError> {
    let key = |(id, pem): (&String, &String)| {
        signing_key_from_pem(id, pem.as_bytes())
            .map_err(|problem| invalid("keys", format!("{id:?}: {problem}")))
    };
    let alias =
        |(alias, scopes): (String, String)| (alias, scopes.split_whitespace().map(str::to_owned).collect());
    Ok(IssuerSettings {
        keys: given.keys.iter().map(key).collect::<Result<_, _>>()?,
        url: given.url,
        jwks_url: given.jwks_url,
        ca_file: given.ca_file,
        bearer_file: given.bearer_file,
        default_key: given.default_key,
        algorithms: given.algorithms,
        audience: given.audience,
        ignores_audience: given.ignore_audience,
        scope_prefix: given.scope_prefix,
        scope_claims: given.scope_claims,
        scope_aliases: given.scope_aliases.into_iter().map(alias).collect(),
        name_claims: given.name_claims,
        checks_at_login_only: given.check_at_login_only,
        // Only a node's configuration changes it.
        excludes_stored_logins: false,
        dashboard_client_id: given.dashboard_client_id,
        dashboard_parameters: given.dashboard_parameters,
    })
}

fn info(
    IssuerView {
        name,
        issuer,
        fetch_failure,
    }: IssuerView,
) -> v1::IssuerInfo {
    let settings = issuer.settings.clone();
    let aliases = settings.scope_aliases.into_iter();
    let settings = v1::IssuerSettings {
        keys: settings
            .keys
            .into_iter()
            .map(|key| (key.id, String::new()))
            .collect(),
        url: settings.url,
        jwks_url: settings.jwks_url,
        ca_file: settings.ca_file,
        bearer_file: settings.bearer_file,
        default_key: settings.default_key,
        algorithms: settings.algorithms,
        audience: settings.audience,
        ignore_audience: settings.ignores_audience,
        scope_prefix: settings.scope_prefix,
        scope_claims: settings.scope_claims,
        scope_aliases: aliases.map(|(alias, scopes)| (alias, scopes.join(" "))).collect(),
        name_claims: settings.name_claims,
        check_at_login_only: settings.checks_at_login_only,
        dashboard_client_id: settings.dashboard_client_id,
        dashboard_parameters: settings.dashboard_parameters,
    };
    v1::IssuerInfo {
        name: name.to_string(),
        settings: Some(settings),
        key_ids: issuer.keys().map(|key| key.id.clone()).collect(),
        mappings: issuer.mappings.iter().map(mapping).collect(),
        fetch_error: fetch_failure.unwrap_or_default(),
        excludes_stored_logins: issuer.settings.excludes_stored_logins,
    }
}

fn mapping((claim, user): (&Claim, &UserName)) -> v1::IssuerMapping {
    v1::IssuerMapping {
        claim: claim.name.clone(),
        value: claim.value.clone(),
        user: user.to_string(),
    }
}
