//! Placements, their shards and their replicas.

pub use quorate_client::placement::{
    Created as PlacementCreated, EndedMove, MovePlan, MoveStatus, Placement, Placements, Shard,
};
use serde::Serialize;
use utoipa::ToSchema;

/// A deleted placement.
#[derive(Serialize, ToSchema)]
pub struct PlacementDeleted {
    /// Its name.
    pub name: String,
}

/// The placement of the queues and exchanges that are declared in a vhost without one.
#[derive(Serialize, ToSchema)]
pub struct DefaultPlacement {
    /// The vhost's name.
    pub vhost: String,
    /// `root` for none.
    pub placement: String,
}

/// The state of a rebalance.
#[derive(Serialize, ToSchema)]
pub struct Rebalance {
    /// The changes of replicas or leaders that are running or still to come.
    pub moves_left: u32,
}

/// The result of a request to undo the running move of queues.
#[derive(Serialize, ToSchema)]
pub struct MoveCancelled {
    /// False if no move was running, or if it was done before the request took effect.
    pub cancelled: bool,
    /// The last move that has ended.
    pub last: Option<EndedMove>,
}
