//! RPCs that publish, lease and settle messages, and transactions.

use quorate_node::broker::LeaseOptions;
use quorate_node::types::{Millis, Role, VhostName};
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;

use crate::convert;

type Answer<T> = Result<T, BrokerError>;

pub(crate) async fn publish(
    broker: Broker,
    vhost: VhostName,
    request: v1::PublishRequest,
) -> Answer<v1::PublishResponse> {
    let (position, published) = broker.publish(convert::publish(&vhost, request)?).await?;
    Ok(convert::published(position, published, broker.wall_offset()))
}

pub(crate) async fn import_messages(
    broker: Broker,
    vhost: VhostName,
    request: v1::ImportMessagesRequest,
) -> Answer<v1::ImportMessagesResponse> {
    // Before the properties are decoded.
    broker.require_role(Role::Admin)?;
    let (position, _) = broker.publish(convert::import(&vhost, request)?).await?;
    let commit = Some(convert::commit(position, broker.wall_offset()));
    Ok(v1::ImportMessagesResponse { commit })
}

pub(crate) async fn lease(
    broker: Broker,
    vhost: VhostName,
    request: v1::LeaseRequest,
) -> Answer<v1::LeaseResponse> {
    let id = convert::request_id(request.request_id)?;
    let options = LeaseOptions {
        queue: convert::queue_name(&vhost, &request.queue)?,
        count_max: request.max_messages,
        lease: convert::nonzero(request.lease_ms),
        wait: Millis(request.wait_ms),
    };
    let (position, leases) = broker.lease(id, options).await?;
    let mut deliveries = Vec::with_capacity(leases.leased.len());
    for leased in leases.leased {
        if let Some(content) = broker.content(&leased).await {
            deliveries.push(convert::delivery(
                &broker,
                leased,
                content,
                leases.granted,
                request.with_properties,
            ));
        }
    }
    Ok(v1::LeaseResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
        deliveries,
    })
}

pub(crate) async fn settle(
    broker: Broker,
    _: VhostName,
    request: v1::SettleRequest,
) -> Answer<v1::SettleResponse> {
    let id = convert::request_id(request.request_id)?;
    let settlements = convert::settlements(&broker, request.settlements)?;
    let (position, results) = broker.settle(id, settlements).await?;
    Ok(convert::settled(position, results, broker.wall_offset()))
}

pub(crate) async fn transact(
    broker: Broker,
    vhost: VhostName,
    request: v1::TransactRequest,
) -> Answer<v1::TransactResponse> {
    let id = convert::request_id(request.request_id)?;
    let settlements = convert::settlements(&broker, request.settlements)?;
    let publishes = request
        .publishes
        .into_iter()
        .map(|publish| {
            convert::publish(
                &vhost,
                v1::PublishRequest {
                    request_id: None,
                    ..publish
                },
            )
        })
        .collect::<Result<_, _>>()?;
    let (position, transacted) = broker.transact(id, settlements, publishes).await?;
    let offset = broker.wall_offset();
    Ok(v1::TransactResponse {
        commit: Some(convert::commit(position, offset)),
        settled: transacted
            .settled
            .into_iter()
            .map(|settled| convert::settled_result(settled, offset))
            .collect(),
        published: transacted
            .published
            .into_iter()
            .map(|published| convert::published(position, published, offset))
            .collect(),
    })
}
