//! Vhosts, and their metadata.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use quorate_node::Reason;
use quorate_node::types::{QueueType, QueueView, VhostInfo, VhostName};
use quorate_rabbitmq::arguments::default_queue_type;
use serde_json::{Value, json};

use super::Call;
use super::answer::{Answer, done, merged, stored};
use super::stats::Stats;
use crate::problem::{Problem, Result};

pub(super) async fn get(call: &Call) -> Answer {
    call.optional_vhost().await?;
    let (_, mut vhosts) = call.broker.vhosts().await?;
    vhosts.retain(|vhost| call.selects("vhost", vhost.as_str()));
    let mut stats: BTreeMap<_, _> = vhosts
        .iter()
        .map(|vhost| (vhost.to_string(), Stats::default()))
        .collect();
    let add = |queue: QueueView| {
        if let Some(stats) = stats.get_mut(queue.name.vhost()) {
            stats.add(&call.broker, &queue);
        }
    };
    call.broker.visit_queues(add).await?;
    let json = |vhost: &VhostName| {
        let metadata = metadata(&call.broker.vhost_info(vhost));
        let vhost_json = json!({ "name": vhost.as_str(), "tracing": false, "metadata": metadata });
        merged(merged(vhost_json, metadata), stats[vhost.as_str()].json())
    };
    call.show_or_list("vhost", vhosts.iter().map(json).collect())
        .await
}

pub(super) async fn put(call: &Call) -> Answer {
    let vhost = VhostName::new(call.parameter("vhost")).map_err(Problem::invalid)?;
    if call.flag("tracing")? == Some(true) {
        return Err(Problem::invalid("tracing is not supported; use `quorate trace`"));
    }
    let known = current_info(call, &vhost).await?;
    let queue_type = call
        .text("default_queue_type")?
        .or(call.text("defaultqueuetype")?);
    let info = VhostInfo {
        description: call.text("description")?.unwrap_or_default().to_owned(),
        tags: call.names("tags")?.unwrap_or_default(),
        default_queue_type: default_queue_type(queue_type.unwrap_or_default())?.or(known.default_queue_type),
        is_protected: known.is_protected,
    };
    // Tools expect to find the creator's permissions.
    let (_, is_new) = call
        .broker
        .declare_vhost_granting(None, vhost.clone(), true)
        .await?;
    let created = Vec::from_iter(is_new.then(|| format!("the vhost {vhost}")));
    if info != known {
        call.broker
            .set_vhost_info(None, vhost, info)
            .await
            .map_err(|error| Problem::from(error).after("created", &created))?;
    }
    stored(is_new)
}

pub(super) async fn delete(call: &Call) -> Answer {
    let vhost = call.vhost().await?;
    match call
        .broker
        .delete_vhost(None, vhost.clone(), false)
        .await
        .map_err(Problem::from)
    {
        Err(problem)
            if matches!(problem.status, 400 | 409) && current_info(call, &vhost).await?.is_protected =>
        {
            Err(Problem::with_status(
                StatusCode::PRECONDITION_FAILED,
                Reason::WrongState,
                problem.detail,
            ))
        }
        deleted => deleted.and_then(|_| done()),
    }
}

pub(super) async fn protect(call: &Call) -> Answer {
    let vhost = call.vhost().await?;
    let info = VhostInfo {
        is_protected: !call.is_delete(),
        ..current_info(call, &vhost).await?
    };
    call.broker.set_vhost_info(None, vhost, info).await?;
    done()
}

/// The info is read from this node's state, so a linearizable read goes first.
async fn current_info(call: &Call, vhost: &VhostName) -> Result<VhostInfo> {
    call.broker.vhosts().await?;
    Ok(call.broker.vhost_info(vhost))
}

pub(super) fn metadata(info: &VhostInfo) -> Value {
    json!({
        "description": info.description,
        "tags": info.tags,
        "default_queue_type": info.default_queue_type.unwrap_or(QueueType::Classic).name(),
        "protected_from_deletion": info.is_protected,
    })
}
