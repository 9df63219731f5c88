//! RPCs for placements and their shards.

use quorate_node::broker::{PlacementView, ReplicaView, ShardView};
use quorate_node::types::{PlacementName, Rejection, VhostName};
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;

use crate::convert;

type Answer<T> = Result<T, BrokerError>;

pub(crate) async fn create_placement(
    broker: Broker,
    request: v1::CreatePlacementRequest,
) -> Answer<v1::CreatePlacementResponse> {
    let (id, name) = (
        convert::request_id(request.request_id)?,
        name("name", &request.name)?,
    );
    let (_, created) = broker
        .create_placement(
            id,
            name.clone(),
            request.partitions as usize,
            (request.replicas != 0).then_some(request.replicas as usize),
        )
        .await?;
    let mut all = broker.placements().await?.placements.into_iter();
    let placement = all
        .find(|it| it.name == name)
        .ok_or(Rejection::PlacementNotFound(name))?;
    Ok(v1::CreatePlacementResponse {
        created,
        placement: Some(placement_info(placement)),
    })
}

pub(crate) async fn delete_placement(
    broker: Broker,
    request: v1::DeletePlacementRequest,
) -> Answer<v1::DeletePlacementResponse> {
    broker
        .delete_placement(
            convert::request_id(request.request_id)?,
            name("name", &request.name)?,
        )
        .await?;
    Ok(v1::DeletePlacementResponse {})
}

pub(crate) async fn set_default_placement(
    broker: Broker,
    request: v1::SetDefaultPlacementRequest,
) -> Answer<v1::SetDefaultPlacementResponse> {
    let vhost = convert::optional(&request.vhost, |name| {
        convert::named("vhost", name, VhostName::new)
    })?;
    let placement = convert::optional(&request.placement, |text| name("placement", text))?;
    broker
        .set_default_placement(
            convert::request_id(request.request_id)?,
            vhost.unwrap_or_default(),
            placement,
        )
        .await?;
    Ok(v1::SetDefaultPlacementResponse {})
}

pub(crate) async fn list_placements(
    broker: Broker,
    _: v1::ListPlacementsRequest,
) -> Answer<v1::ListPlacementsResponse> {
    let view = broker.placements().await?;
    Ok(v1::ListPlacementsResponse {
        placements: view.placements.into_iter().map(placement_info).collect(),
        rebalancing: view.is_rebalancing,
        draining_node_ids: view.draining.iter().map(|node| node.0).collect(),
        moves_left: view.moves_left.try_into().unwrap_or(u32::MAX),
        running_move: view.running_move.as_ref().map(crate::moves::running),
    })
}

pub(crate) async fn rebalance(
    broker: Broker,
    request: v1::RebalanceRequest,
) -> Answer<v1::RebalanceResponse> {
    let moves_left = broker
        .rebalance(request.force)
        .await?
        .try_into()
        .unwrap_or(u32::MAX);
    Ok(v1::RebalanceResponse { moves_left })
}

fn name(field: &'static str, text: &str) -> Answer<PlacementName> {
    convert::named(field, text, PlacementName::new)
}

fn placement_info(placement: PlacementView) -> v1::PlacementInfo {
    v1::PlacementInfo {
        name: placement.name.to_string(),
        shards: (0..).zip(placement.shards).map(shard_info).collect(),
        ready: placement.is_ready,
        replicas: placement.replicas as u32,
        queues: placement.queues,
        exchanges: placement.exchanges,
        default_of: placement.default_of.iter().map(ToString::to_string).collect(),
    }
}

fn shard_info((partition, shard): (u32, ShardView)) -> v1::ShardInfo {
    let (problem, repair) = shard.problem.unwrap_or_default();
    let replica = |replica: ReplicaView| v1::ReplicaInfo {
        node_id: replica.node.0,
        node_name: replica.node_name,
        role: replica.role.name().to_owned(),
        applied_index: replica.applied_index,
        disk_bytes: replica.disk_bytes,
    };
    v1::ShardInfo {
        shard: shard.shard.0.into(),
        partition,
        state: shard.state.name().to_owned(),
        problem,
        repair,
        replicas: shard.replicas.into_iter().map(replica).collect(),
        standbys: shard.standbys.into_iter().map(replica).collect(),
        messages: shard.messages,
        bytes: shard.bytes,
    }
}
