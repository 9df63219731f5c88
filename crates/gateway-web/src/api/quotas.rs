//! Quotas of users and vhosts.

use axum::Json;
use axum::extract::Path;
use quorate_client::{Client, Quota, QuotaOwner};
use quorate_json::{self as json, Position};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Answer, Routes, routes};
use crate::caller::ClusterCaller;
use crate::input::{Input, VhostFilter};

/// A limit that is not given is lifted.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct QuotaInput {
    connections: Option<u64>,
    channels: Option<u64>,
    queues: Option<u64>,
    bytes: Option<u64>,
}

/// The quotas.
#[derive(Serialize, ToSchema)]
struct QuotaList {
    /// Those of vhosts and of users.
    quotas: Vec<json::Quota>,
}

/// The result of setting a quota.
#[derive(Serialize, ToSchema)]
struct QuotaChanged {
    #[serde(flatten)]
    position: Position,
    #[serde(flatten)]
    subject: json::QuotaSubject,
}

pub(super) fn routes() -> Routes {
    routes! {
        list_quotas as DESCRIBE_ACCESS,
        set_user_quota as SET_QUOTA,
        set_vhost_quota as SET_QUOTA,
    }
}

/// List the quotas.
#[utoipa::path(get, path = "/api/v1/quotas", params(VhostFilter))]
async fn list_quotas(ClusterCaller(client): ClusterCaller, only: VhostFilter) -> Answer<QuotaList> {
    let access = client.describe_access().await?;
    let mut quotas: Vec<_> = access.quotas.iter().map(json::quota).collect();
    // A user's quota applies in every vhost.
    quotas.retain(|it| it.subject.vhost.as_ref().is_none_or(|vhost| only.matches(vhost)));
    Ok(Json(QuotaList { quotas }))
}

/// Set the quota of a user.
#[utoipa::path(put, path = "/api/v1/users/{user}/quota", request_body = QuotaInput)]
async fn set_user_quota(
    ClusterCaller(client): ClusterCaller,
    Path(user): Path<String>,
    Input(input): Input<QuotaInput>,
) -> Answer<QuotaChanged> {
    input.set(&client, QuotaOwner::User(user)).await
}

/// Set the quota of a vhost.
#[utoipa::path(put, path = "/api/v1/vhosts/{name}/quota", request_body = QuotaInput)]
async fn set_vhost_quota(
    ClusterCaller(client): ClusterCaller,
    Path(vhost): Path<String>,
    Input(input): Input<QuotaInput>,
) -> Answer<QuotaChanged> {
    input.set(&client, QuotaOwner::Vhost(vhost)).await
}

impl QuotaInput {
    async fn set(self, client: &Client, owner: QuotaOwner) -> Answer<QuotaChanged> {
        let quota = Quota {
            connections: self.connections,
            channels: self.channels,
            queues: self.queues,
            bytes: self.bytes,
        };
        let commit = client.set_quota(owner.clone(), quota).await?;
        Ok(Json(QuotaChanged {
            position: commit,
            subject: owner.into(),
        }))
    }
}
