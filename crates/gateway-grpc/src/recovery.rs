//! RPCs for the recovery from lost nodes, and for the salvage of superseded copies.

use quorate_node::broker::{GroupRecovery, RecoveryOptions, Salvaged, SalvagedMessage};
use quorate_node::config::MESSAGES_PER_REQUEST_MAX;
use quorate_node::types::{
    Destination, Fork, MemberStatus, Millis, NodeId, Role, ShardId, Timestamp, VhostName,
};
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;

use crate::convert;
use crate::error::invalid;

type Answer<T> = Result<T, BrokerError>;

pub(crate) async fn recover_cluster(
    broker: Broker,
    request: v1::RecoverClusterRequest,
) -> Answer<v1::RecoverClusterResponse> {
    let empty_shards = request
        .empty_shards
        .into_iter()
        .filter_map(|shard| shard.try_into().ok());
    let options = RecoveryOptions {
        lost: request.lost,
        is_dry_run: request.dry_run,
        empty_shards: empty_shards.map(ShardId).collect(),
    };
    let view = broker.recover_cluster(options).await?;
    let nodes = |members: Vec<MemberStatus>| members.into_iter().map(node).collect();
    Ok(v1::RecoverClusterResponse {
        continue_at_node_id: view.continue_at.map_or(0, |node| node.0),
        lost: nodes(view.lost),
        voters: nodes(view.voters),
        standbys: nodes(view.standbys),
        groups: view.groups.into_iter().map(group).collect(),
        warnings: view.warnings,
        waiting_for: view.waiting_for.unwrap_or_default(),
    })
}

pub(crate) async fn list_forks(broker: Broker, _: v1::ListForksRequest) -> Answer<v1::ListForksResponse> {
    let (forks, current) = broker.forks().await?;
    let forks = forks.into_iter().map(|fork| v1::Fork {
        cluster_id: fork.cluster.to_vec().into(),
        term: fork.term,
        index: fork.index,
        led_since_ms: fork.led_since.0,
    });
    Ok(v1::ListForksResponse {
        forks: forks.collect(),
        current_cluster_ids: current.iter().map(|id| id.to_vec().into()).collect(),
    })
}

pub(crate) async fn salvage(broker: Broker, request: v1::SalvageRequest) -> Answer<v1::SalvageResponse> {
    broker.require_role(Role::Admin)?;
    if request.messages.len() > MESSAGES_PER_REQUEST_MAX {
        return Err(invalid("messages", format!("at most {MESSAGES_PER_REQUEST_MAX}")));
    }
    let messages = request
        .messages
        .into_iter()
        .map(message)
        .collect::<Answer<Vec<_>>>()?;
    let node = (request.node_id != 0).then_some(NodeId(request.node_id));
    let previous = request.previous_fork.map(fork).transpose()?;
    let fork = request.fork.map(fork).transpose()?;
    let salvaged = match request.dry_run {
        true => broker
            .check_salvage(&messages)
            .await
            .map(|()| Salvaged::default())?,
        false => broker.salvage(messages, fork, previous, node).await?,
    };
    Ok(v1::SalvageResponse {
        accepted: Some(salvaged.accepted),
        duplicates: salvaged.duplicates,
    })
}

fn node(member: MemberStatus) -> v1::RecoveryNode {
    v1::RecoveryNode {
        node_id: member.node_id.0,
        name: member.name,
    }
}

fn group(group: GroupRecovery) -> v1::GroupRecovery {
    v1::GroupRecovery {
        shard: group.shard.0.into(),
        placement: group.placement.map_or_default(|name| name.to_string()),
        source: group.source.map(node),
        last_index: group.last_index,
        applied_at_ms: group.applied_at.map_or(0, |at| at.0),
    }
}

fn fork(fork: v1::Fork) -> Answer<Fork> {
    Ok(Fork {
        cluster: (fork.cluster_id[..].try_into()).map_err(|_| invalid("cluster_id", "must have 16 bytes"))?,
        term: fork.term,
        index: fork.index,
        led_since: Timestamp(fork.led_since_ms),
    })
}

fn message(message: v1::SalvagedMessage) -> Answer<SalvagedMessage> {
    let vhost = convert::optional(&message.vhost, |name| {
        convert::named("vhost", name, VhostName::new)
    })?;
    let vhost = vhost.unwrap_or_default();
    Ok(SalvagedMessage {
        destination: match message.exchange.as_str() {
            "" => Destination::Queue(convert::queue_name(&vhost, &message.queue)?),
            exchange => Destination::Exchange(convert::exchange_name(&vhost, exchange)?),
        },
        content: message.content,
        deliver_at: Timestamp(message.deliver_at_ms),
        ttl: Millis(message.ttl_ms),
        skips_dedup: message.skips_dedup,
    })
}
