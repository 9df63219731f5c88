//! Identity providers, whose tokens log in.

use axum::Json;
use axum::extract::Path;
use quorate_client::{Client, IssuerInfo, IssuerSettings, KEY_FETCH_TIMEOUT, TokenRights};
use quorate_json::{ClaimMapped, IssuerRemoved, IssuerSet};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{Answer, Routes, routes};
use crate::caller::ClusterCaller;
use crate::input::{Input, Query};
use crate::problem::Problem;

/// Refuses a misspelt setting. The settings themselves cannot, because a listing has them beside other fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SettingsInput {
    #[serde(flatten)]
    settings: IssuerSettings,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Replace {
    /// Give an issuer of this name these settings in place of all its present ones. It keeps its mappings and logins.
    #[serde(default)]
    replace: bool,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Claim {
    /// The claim's name. Dots lead into nested claims.
    claim: String,
    /// The claim has this value, or is a list with it.
    value: String,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct MappingInput {
    /// The stored user.
    user: String,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ExplainInput {
    /// The token of an identity provider.
    token: String,
}

/// The identity providers.
#[derive(Serialize, ToSchema)]
struct IssuerList {
    /// In the order of their names.
    issuers: Vec<IssuerInfo>,
}

pub(super) fn routes() -> Routes {
    routes! {
        list_issuers as LIST_ISSUERS,
        set_issuer as SET_ISSUER,
        delete_issuer as DELETE_ISSUER,
        map_claim as MAP_ISSUER_CLAIM,
        unmap_claim as MAP_ISSUER_CLAIM,
        explain_token as EXPLAIN_TOKEN,
    }
}

/// List the issuers, with their keys and mappings.
#[utoipa::path(get, path = "/api/v1/issuers")]
async fn list_issuers(ClusterCaller(client): ClusterCaller) -> Answer<IssuerList> {
    let issuers = client.list_issuers().await?;
    Ok(Json(IssuerList { issuers }))
}

/// Accept the tokens of an identity provider as logins. It is stored also if its keys cannot be fetched: see `fetch_error`.
#[utoipa::path(put, path = "/api/v1/issuers/{issuer}", params(Replace), request_body = IssuerSettings)]
async fn set_issuer(
    ClusterCaller(client): ClusterCaller,
    Path(issuer): Path<String>,
    Query(Replace { replace }): Query<Replace>,
    Input(SettingsInput { settings }): Input<SettingsInput>,
) -> Answer<IssuerSet> {
    let client = client.with_timeout(KEY_FETCH_TIMEOUT);
    let position = client.set_issuer(&issuer, settings, replace).await?;
    Ok(Json(IssuerSet::read(&client, position, issuer).await))
}

/// Remove an issuer, and close the connections that logged in with its tokens.
#[utoipa::path(delete, path = "/api/v1/issuers/{issuer}")]
async fn delete_issuer(
    ClusterCaller(client): ClusterCaller,
    Path(issuer): Path<String>,
) -> Answer<IssuerRemoved> {
    let position = client.delete_issuer(&issuer).await?;
    Ok(Json(IssuerRemoved { position, issuer }))
}

/// Let the issuer's tokens with a claim log in as a stored user.
#[utoipa::path(put, path = "/api/v1/issuers/{issuer}/mappings", params(Claim), request_body = MappingInput)]
async fn map_claim(
    ClusterCaller(client): ClusterCaller,
    Path(issuer): Path<String>,
    Query(claim): Query<Claim>,
    Input(MappingInput { user }): Input<MappingInput>,
) -> Answer<ClaimMapped> {
    // The protocol would read it as a removal.
    if user.is_empty() {
        return Err(Problem::of_field(
            "user",
            "`user` is empty; give the name of a stored user",
        ));
    }
    map(&client, issuer, claim, Some(user)).await
}

/// Remove a mapping, and close the connections that logged in by it.
#[utoipa::path(delete, path = "/api/v1/issuers/{issuer}/mappings", params(Claim))]
async fn unmap_claim(
    ClusterCaller(client): ClusterCaller,
    Path(issuer): Path<String>,
    Query(claim): Query<Claim>,
) -> Answer<ClaimMapped> {
    map(&client, issuer, claim, None).await
}

/// Show what a token may do. If a login with it is refused, the problem says why.
#[utoipa::path(post, path = "/api/v1/explain-token", request_body = ExplainInput)]
async fn explain_token(
    ClusterCaller(client): ClusterCaller,
    Input(ExplainInput { token }): Input<ExplainInput>,
) -> Answer<TokenRights> {
    let rights = client
        .with_timeout(KEY_FETCH_TIMEOUT)
        .explain_token(token.trim())
        .await?;
    rights
        .map(Json)
        .map_err(|why| Problem::of_field("token", format_args!("the token is refused: {why}")))
}

async fn map(
    client: &Client,
    issuer: String,
    Claim { claim, value }: Claim,
    user: Option<String>,
) -> Answer<ClaimMapped> {
    let position = client
        .map_issuer_claim(&issuer, &claim, &value, user.as_deref())
        .await?;
    Ok(Json(ClaimMapped {
        position,
        issuer,
        claim,
        value,
        user,
    }))
}
