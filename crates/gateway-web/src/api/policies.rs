//! Policies and operator policies.

use axum::Json;
use axum::extract::Path;
use quorate_client::{Policy, PolicyKind, SideEffect};
use quorate_json::{self as json, Position};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::{IntoParams, ToSchema};

use super::{Answer, Routes, routes};
use crate::caller::Caller;
use crate::input::{Input, Query, With as _};

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct PolicyInput {
    /// An unanchored regular expression over the names of queues and exchanges.
    pattern: String,
    /// Its keys are RabbitMQ's, or the settings of a queue or an exchange.
    #[schema(value_type = Object)]
    definition: Map<String, Value>,
    /// `all` (the default), `queues`, `exchanges`, `classic_queues`, `quorum_queues` or `streams`.
    apply_to: Option<String>,
    /// A higher policy of the same kind overrides a setting, and all of RabbitMQ's keys if it has one of them.
    #[serde(default)]
    priority: i64,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Kind {
    /// It is an operator policy.
    #[serde(default)]
    operator: bool,
}

/// The policies of a vhost.
#[derive(Serialize, ToSchema)]
struct PolicyList {
    /// Policies and operator policies.
    policies: Vec<json::Policy>,
}

/// The result of setting a policy.
#[derive(Serialize, ToSchema)]
struct PolicySet {
    #[serde(flatten)]
    position: Position,
    /// False if it replaced one.
    created: bool,
    /// It is an operator policy.
    operator: bool,
    /// The policy's name.
    policy: String,
    /// What the change has done to kept messages and dead-letter targets. Present if there is any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    side_effects: Vec<SideEffect>,
}

/// The result of removing a policy.
#[derive(Serialize, ToSchema)]
struct PolicyCleared {
    #[serde(flatten)]
    position: Position,
    /// False if there was none.
    existed: bool,
    /// It is an operator policy.
    operator: bool,
    /// The policy's name.
    policy: String,
    /// What the change has done to kept messages and dead-letter targets. Present if there is any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    side_effects: Vec<SideEffect>,
}

pub(super) fn routes() -> Routes {
    routes! {
        list_policies as LIST_POLICIES,
        set_policy as SET_POLICY,
        clear_policy as CLEAR_POLICY,
    }
}

/// List the policies and operator policies of the vhost.
#[utoipa::path(get, path = "/api/v1/policies")]
async fn list_policies(Caller(client): Caller) -> Answer<PolicyList> {
    let policies = client.list_policies().await?;
    Ok(Json(PolicyList { policies }))
}

/// Create or replace a policy.
#[utoipa::path(put, path = "/api/v1/policies/{name}", params(Kind), request_body = PolicyInput)]
async fn set_policy(
    Caller(client): Caller,
    Path(name): Path<String>,
    Query(Kind { operator }): Query<Kind>,
    Input(input): Input<PolicyInput>,
) -> Answer<PolicySet> {
    let policy = Policy::new(&name, input.pattern, Value::from(input.definition).to_string())
        .kind(PolicyKind::operator_if(operator))
        .with(input.apply_to, Policy::apply_to)
        .priority(input.priority);
    let (set, side_effects) = client.with_side_effects(None, client.set_policy(policy)).await?;
    Ok(Json(PolicySet {
        position: set.commit,
        created: set.created,
        operator,
        policy: name,
        side_effects,
    }))
}

/// Remove a policy, if it exists.
#[utoipa::path(delete, path = "/api/v1/policies/{name}", params(Kind))]
async fn clear_policy(
    Caller(client): Caller,
    Path(name): Path<String>,
    Query(Kind { operator }): Query<Kind>,
) -> Answer<PolicyCleared> {
    let clear = client.clear_policy(&name, PolicyKind::operator_if(operator));
    let (cleared, side_effects) = client.with_side_effects(None, clear).await?;
    Ok(Json(PolicyCleared {
        position: cleared.commit,
        existed: cleared.existed,
        operator,
        policy: name,
        side_effects,
    }))
}
