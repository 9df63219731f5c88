//! Placements, the replicas of their shards, and moves of queues.

use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use quorate_client::placement::MoveBuilder;
use quorate_json::{self as json, DefaultPlacement, PlacementCreated, PlacementDeleted, Rebalance};
use quorate_node::BrokerError;
use quorate_node::types::{PlacementName, Rejection};
use serde::Deserialize;
use utoipa::ToSchema;

use super::cluster::SkipCheck;
use super::{Answer, Routes, routes};
use crate::caller::{Caller, ClusterCaller};
use crate::input::{Input, Query};
use crate::problem::Problem;

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct PlacementInput {
    /// 1 (the default) to 64. For another number later, move the queues to another placement.
    partitions: Option<u32>,
    /// Of each shard: 3 or 5. Without it, a new placement gets 3, and an existing one may have either.
    replicas: Option<u32>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct DefaultPlacementInput {
    /// The name of a placement, or `root` for none.
    placement: String,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct MoveInput {
    /// The name of a placement, or `root` for none.
    to: String,
    /// At most 1,000, together with `exchanges`.
    #[serde(default)]
    queues: Vec<String>,
    #[serde(default)]
    exchanges: Vec<String>,
    /// Move the whole vhost instead of named queues and exchanges, and make the target its default placement.
    #[serde(default)]
    all: bool,
    /// Only describe the move.
    #[serde(default)]
    dry_run: bool,
    /// A move with a longer estimated pause is refused, and one that lasts longer is undone. The default is 10,000.
    max_pause_ms: Option<u64>,
    /// Skip the check that the nodes of the target can take the messages.
    #[serde(default)]
    force: bool,
}

pub(super) fn routes() -> Routes {
    routes! {
        list_placements as LIST_PLACEMENTS,
        show_placement as LIST_PLACEMENTS,
        create_placement as CREATE_PLACEMENT,
        delete_placement as DELETE_PLACEMENT,
        set_default_placement as SET_DEFAULT_PLACEMENT,
        show_move as GET_MOVE_STATUS,
        move_queues as MOVE_QUEUES,
        cancel_move as CANCEL_MOVE,
        rebalance as REBALANCE,
    }
}

/// List all placements with their shards, and the progress of moves. It needs no leader.
#[utoipa::path(get, path = "/api/v1/placements")]
async fn list_placements(ClusterCaller(client): ClusterCaller) -> Answer<json::Placements> {
    Ok(Json(client.cluster().placements().await?))
}

/// Show a placement with its shards. It needs no leader.
#[utoipa::path(get, path = "/api/v1/placements/{name}")]
async fn show_placement(
    ClusterCaller(client): ClusterCaller,
    Path(name): Path<String>,
) -> Answer<json::Placement> {
    let name = PlacementName::new(&name).map_err(|error| Problem::of_field("name", error))?;
    match client.cluster().placements().await?.get(name.as_str()) {
        Some(placement) => Ok(Json(placement.clone())),
        None => Err(BrokerError::Rejected(Rejection::PlacementNotFound(name)).into()),
    }
}

/// Create a placement, unless it exists. It waits a few seconds for the shards; if `ready` is false, ask again.
#[utoipa::path(put, path = "/api/v1/placements/{name}", request_body = PlacementInput)]
async fn create_placement(
    ClusterCaller(client): ClusterCaller,
    Path(name): Path<String>,
    Input(PlacementInput { partitions, replicas }): Input<PlacementInput>,
) -> Answer<PlacementCreated> {
    let created = client
        .cluster()
        .create_placement_with_replicas(name, partitions.unwrap_or(1), replicas.unwrap_or(0))
        .await?;
    Ok(Json(created))
}

/// Delete a placement that no queue, exchange, policy or vhost uses.
#[utoipa::path(delete, path = "/api/v1/placements/{name}")]
async fn delete_placement(
    ClusterCaller(client): ClusterCaller,
    Path(name): Path<String>,
) -> Answer<PlacementDeleted> {
    client.cluster().delete_placement(&name).await?;
    Ok(Json(PlacementDeleted { name }))
}

/// Set the placement of the queues and exchanges that are declared in a vhost without one. Existing ones stay.
#[utoipa::path(put, path = "/api/v1/vhosts/{name}/default-placement", request_body = DefaultPlacementInput)]
async fn set_default_placement(
    ClusterCaller(client): ClusterCaller,
    Path(vhost): Path<String>,
    Input(DefaultPlacementInput { placement }): Input<DefaultPlacementInput>,
) -> Answer<DefaultPlacement> {
    if placement.is_empty() {
        return Err(Problem::of_field(
            "placement",
            "give the name of a placement, or root for none",
        ));
    }
    client.cluster().set_default_placement(&vhost, &placement).await?;
    Ok(Json(DefaultPlacement { vhost, placement }))
}

/// Show the running move of queues, and the last one that has ended.
#[utoipa::path(get, path = "/api/v1/placement-move")]
async fn show_move(ClusterCaller(client): ClusterCaller) -> Answer<json::MoveStatus> {
    Ok(Json(client.move_status().await?))
}

/// Begin to move queues of the vhost, with all that is linked to them, to another placement. It does not wait for the end.
#[utoipa::path(post, path = "/api/v1/placement-move", request_body = MoveInput)]
async fn move_queues(Caller(client): Caller, Input(input): Input<MoveInput>) -> Answer<json::MovePlan> {
    let mut call = client.move_queues(input.to).force(input.force);
    call = input.queues.into_iter().fold(call, MoveBuilder::queue);
    call = input.exchanges.into_iter().fold(call, MoveBuilder::exchange);
    if input.all {
        call = call.all();
    }
    if let Some(pause_ms) = input.max_pause_ms {
        call = call.max_pause(Duration::from_millis(pause_ms));
    }
    Ok(Json(match input.dry_run {
        true => call.dry_run().await?,
        false => call.start().await?,
    }))
}

/// Undo the running move of queues, in whichever vhost it is.
#[utoipa::path(delete, path = "/api/v1/placement-move")]
async fn cancel_move(ClusterCaller(client): ClusterCaller) -> Answer<json::MoveCancelled> {
    let ended = client.cancel_move().await?;
    let cancelled = ended.as_ref().is_some_and(|it| it.undone.is_some());
    let last = match ended {
        Some(ended) => Some(ended),
        None => client.move_status().await?.last,
    };
    Ok(Json(json::MoveCancelled { cancelled, last }))
}

/// Start spreading replicas and leaders evenly. The list of placements shows the progress.
#[utoipa::path(post, path = "/api/v1/cluster/rebalance", params(SkipCheck))]
async fn rebalance(
    ClusterCaller(client): ClusterCaller,
    Query(SkipCheck { force }): Query<SkipCheck>,
) -> Answer<Rebalance> {
    let moves_left = client.cluster().force(force == Some(true)).rebalance().await?;
    Ok(Json(Rebalance { moves_left }))
}
