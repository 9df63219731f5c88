//! RPCs for queues.

use quorate_node::types::VhostName;
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;

use crate::{answer_size, convert};

type Answer<T> = Result<T, BrokerError>;

pub(crate) async fn declare_queue(
    broker: Broker,
    vhost: VhostName,
    request: v1::DeclareQueueRequest,
) -> Answer<v1::DeclareQueueResponse> {
    let id = convert::request_id(request.request_id)?;
    let name = convert::queue_name(&vhost, &request.name)?;
    let settings = convert::settings_patch(&vhost, request.settings)?;
    let (position, created) = broker.declare_queue(id, name, settings).await?;
    Ok(v1::DeclareQueueResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
        created,
    })
}

pub(crate) async fn update_queue(
    broker: Broker,
    vhost: VhostName,
    request: v1::UpdateQueueRequest,
) -> Answer<v1::UpdateQueueResponse> {
    let id = convert::request_id(request.request_id)?;
    let name = convert::queue_name(&vhost, &request.name)?;
    let settings = convert::settings_patch(&vhost, request.settings)?;
    let (position, ()) = broker.update_queue(id, name, settings).await?;
    Ok(v1::UpdateQueueResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
    })
}

pub(crate) async fn describe_queue(
    broker: Broker,
    vhost: VhostName,
    request: v1::DescribeQueueRequest,
) -> Answer<v1::DescribeQueueResponse> {
    let name = convert::queue_name(&vhost, &request.name)?;
    let (read_index, queue) = broker.queue(&name).await?;
    Ok(v1::DescribeQueueResponse {
        queue: Some(convert::queue_info(&queue, broker.wall_offset())),
        read_index,
        exclusive: queue.settings.owner.is_some(),
        auto_delete: queue.settings.auto_delete,
        transient: queue.settings.transient,
        declared_settings: Some(convert::settings(&queue.settings.declared())),
        arguments: queue.settings.arguments,
    })
}

pub(crate) async fn list_consumers(
    broker: Broker,
    vhost: VhostName,
    request: v1::ListConsumersRequest,
) -> Answer<v1::ListConsumersResponse> {
    let name = convert::queue_name(&vhost, &request.queue)?;
    let (read_index, (consumers, mut holders)) = broker.consumers_and_holders(&name).await?;
    let (count, mut all) = (consumers.len(), Vec::new());
    for (session, node, consumer) in consumers {
        let held = holders.remove(&(session, consumer.id));
        all.push(convert::consumer_info(
            (session, node, consumer),
            held,
            broker.wall_offset(),
        ));
    }
    for ((session, consumer), held) in holders {
        all.push(v1::ConsumerInfo {
            session: session.0,
            consumer: consumer.0,
            node_id: held.node.0,
            in_flight: held.count,
            held_since_ms: broker.wall_offset().show(held.since),
            ..Default::default()
        });
    }
    drop(answer_size::split_off(&mut all));
    let other_holders = all.split_off(count.min(all.len()));
    Ok(v1::ListConsumersResponse {
        omitted: (count - all.len()) as u64,
        consumers: all,
        other_holders,
        read_index,
    })
}

pub(crate) async fn list_queues(
    broker: Broker,
    vhost: VhostName,
    request: v1::ListQueuesRequest,
) -> Answer<v1::ListQueuesResponse> {
    let size = convert::page_size(request.page_size)?;
    let after = convert::optional(&request.after, |name| convert::queue_name(&vhost, name))?;
    // Fetching one extra item shows whether there is a next page.
    let (read_index, mut queues) = broker.queues(&vhost, after.as_ref(), size + 1).await?;
    let more = queues.len() > size;
    queues.truncate(size);
    let mut queues: Vec<_> = queues
        .iter()
        .map(|queue| convert::queue_info(queue, broker.wall_offset()))
        .collect();
    let more = answer_size::truncate(&mut queues).is_some() || more;
    let last = queues.last().filter(|_| more);
    Ok(v1::ListQueuesResponse {
        next: last.map_or_else(String::new, |queue| queue.name.clone()),
        queues,
        read_index,
    })
}

pub(crate) async fn purge_queue(
    broker: Broker,
    vhost: VhostName,
    request: v1::PurgeQueueRequest,
) -> Answer<v1::PurgeQueueResponse> {
    let id = convert::request_id(request.request_id)?;
    let name = convert::queue_name(&vhost, &request.name)?;
    let states = convert::purge_states(&request.states)?;
    let (position, purged) = broker.purge_queue(id, name, states).await?;
    Ok(v1::PurgeQueueResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
        purged,
    })
}

pub(crate) async fn pause_queue(
    broker: Broker,
    vhost: VhostName,
    request: v1::PauseQueueRequest,
) -> Answer<v1::PauseQueueResponse> {
    let id = convert::request_id(request.request_id)?;
    let name = convert::queue_name(&vhost, &request.name)?;
    let (position, ()) = broker.pause_queue(id, name, request.paused).await?;
    Ok(v1::PauseQueueResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
    })
}

pub(crate) async fn explain_queue(
    broker: Broker,
    vhost: VhostName,
    request: v1::ExplainQueueRequest,
) -> Answer<v1::ExplainQueueResponse> {
    let name = convert::queue_name(&vhost, &request.name)?;
    let (read_index, explanation) = broker.explain_queue(&name).await?;
    Ok(convert::explanation(
        read_index,
        &explanation,
        broker.wall_offset(),
    ))
}

pub(crate) async fn delete_queue(
    broker: Broker,
    vhost: VhostName,
    request: v1::DeleteQueueRequest,
) -> Answer<v1::DeleteQueueResponse> {
    let id = convert::request_id(request.request_id)?;
    let name = convert::queue_name(&vhost, &request.name)?;
    let (position, (deleted, partial)) = broker
        .delete_queue(id, name, request.if_empty, request.if_unused)
        .await?;
    Ok(v1::DeleteQueueResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
        deleted,
        partial: partial.map(convert::partial),
    })
}
