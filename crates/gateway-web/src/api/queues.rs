//! Queues.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::Path;
use futures_util::TryStreamExt as _;
use quorate_client::{DeleteQueue, MessageState, SideEffect};
use quorate_json::{self as json, Position};
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use utoipa::{IntoParams, ToSchema};

use super::queue_settings::QueueSettingsInput;
use super::{Answer, Routes, routes};
use crate::caller::Caller;
use crate::input::{Input, Query, With as _};
use crate::problem::Problem;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Conditions {
    /// Refuse if it holds messages.
    if_empty: Option<bool>,
    /// Refuse if it has consumers.
    if_unused: Option<bool>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Purge {
    /// Of `ready`, `delayed` and `dead`; the first two if not given.
    states: Option<Vec<String>>,
}

/// The queues of a vhost.
#[derive(Serialize, ToSchema)]
struct QueueList {
    /// In the order of their names.
    #[schema(value_type = Vec<json::QueueInfo>)]
    queues: Vec<Box<RawValue>>,
}

/// The result of a declare.
#[derive(Serialize, ToSchema)]
struct QueueDeclared {
    #[serde(flatten)]
    position: Position,
    /// False if it existed with these settings.
    created: bool,
    /// The queue's name.
    queue: String,
}

/// The result of an update.
#[derive(Serialize, ToSchema)]
struct QueueUpdated {
    #[serde(flatten)]
    position: Position,
    /// The given settings for which a policy puts another value in force, each with its source.
    overridden: BTreeMap<&'static str, &'static str>,
    /// The queue's name.
    queue: String,
    /// What the change has done to kept messages and dead-letter targets. Present if there is any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    side_effects: Vec<SideEffect>,
}

/// The result of a delete.
#[derive(Serialize, ToSchema)]
struct QueueDeleted {
    #[serde(flatten)]
    result: json::Deleted,
    /// The queue's name.
    queue: String,
}

/// The result of a pause or a resume.
#[derive(Serialize, ToSchema)]
struct QueueChanged {
    #[serde(flatten)]
    position: Position,
    /// The queue's name.
    queue: String,
}

/// The result of a purge.
#[derive(Serialize, ToSchema)]
struct QueuePurged {
    #[serde(flatten)]
    position: Position,
    /// The number of messages that were removed.
    purged: u64,
    /// The queue's name.
    queue: String,
    /// What the change has done to kept messages and dead-letter targets. Present if there is any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    side_effects: Vec<SideEffect>,
}

pub(super) fn routes() -> Routes {
    routes! {
        list_queues as LIST_QUEUES,
        show_queue as DESCRIBE_QUEUE,
        declare_queue as DECLARE_QUEUE,
        update_queue as UPDATE_QUEUE,
        delete_queue as DELETE_QUEUE,
        list_consumers as LIST_CONSUMERS,
        explain_queue as EXPLAIN_QUEUE,
        pause_queue as PAUSE_QUEUE,
        resume_queue as PAUSE_QUEUE,
        purge_queue as PURGE_QUEUE,
    }
}

/// List all queues with their settings and counts.
#[utoipa::path(get, path = "/api/v1/queues")]
async fn list_queues(Caller(client): Caller) -> Answer<QueueList> {
    // The text takes less memory than the fields.
    let queues = client
        .queue_listing()
        .map_ok(|queue| to_raw_value(&queue).expect("all keys are strings"));
    Ok(Json(QueueList {
        queues: queues.try_collect().await?,
    }))
}

/// Show the settings and counts of a queue.
#[utoipa::path(get, path = "/api/v1/queues/{queue}")]
async fn show_queue(Caller(client): Caller, Path(queue): Path<String>) -> Answer<json::DeclaredQueue> {
    Ok(Json(client.queue_details(&queue).await?.into()))
}

/// Create a queue, or check that it has these settings.
#[utoipa::path(put, path = "/api/v1/queues/{queue}", request_body = QueueSettingsInput)]
async fn declare_queue(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Input(settings): Input<QueueSettingsInput>,
) -> Answer<QueueDeclared> {
    let declared = client.declare_queue(&queue).settings(settings.0).send().await?;
    Ok(Json(QueueDeclared {
        position: declared.commit,
        created: declared.created,
        queue,
    }))
}

/// Change settings of a queue. `overridden` has those for which a policy puts another value in force.
#[utoipa::path(patch, path = "/api/v1/queues/{queue}", request_body = QueueSettingsInput)]
async fn update_queue(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Input(settings): Input<QueueSettingsInput>,
) -> Answer<QueueUpdated> {
    let update = client.update_queue(&queue).settings(settings.0.clone());
    let (commit, side_effects) = client.with_side_effects(Some(&queue), update.send()).await?;
    // Discarded: the update is done, and its answer then only lacks a hint.
    let details = client.queue_details(&queue).await.unwrap_or_default();
    let overridden = json::overridden(&details.overridden(&settings.0));
    Ok(Json(QueueUpdated {
        position: commit,
        overridden,
        queue,
        side_effects,
    }))
}

/// Delete a queue with all its messages.
#[utoipa::path(delete, path = "/api/v1/queues/{queue}", params(Conditions))]
async fn delete_queue(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Query(conditions): Query<Conditions>,
) -> Answer<QueueDeleted> {
    let call = client
        .delete_queue(&queue)
        .with_flag(conditions.if_empty == Some(true), DeleteQueue::if_empty)
        .with_flag(conditions.if_unused == Some(true), DeleteQueue::if_unused);
    let result = call.send_with_partial().await?.into();
    Ok(Json(QueueDeleted { result, queue }))
}

/// List the consumers of a queue, of every protocol.
#[utoipa::path(get, path = "/api/v1/queues/{queue}/consumers")]
async fn list_consumers(Caller(client): Caller, Path(queue): Path<String>) -> Answer<json::ConsumerList> {
    Ok(Json(json::consumers(
        &queue,
        &client.list_consumers(&queue).await?,
    )))
}

/// Explain why a queue delivers nothing.
#[utoipa::path(get, path = "/api/v1/queues/{queue}/explain")]
async fn explain_queue(Caller(client): Caller, Path(queue): Path<String>) -> Answer<json::Explanation> {
    Ok(Json(client.explain_queue(&queue).await?))
}

/// Stop delivering the messages of a queue.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/pause")]
async fn pause_queue(Caller(client): Caller, Path(queue): Path<String>) -> Answer<QueueChanged> {
    let commit = client.pause_queue(&queue).await?;
    Ok(Json(QueueChanged {
        position: commit,
        queue,
    }))
}

/// Deliver the messages of a queue again.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/resume")]
async fn resume_queue(Caller(client): Caller, Path(queue): Path<String>) -> Answer<QueueChanged> {
    let commit = client.resume_queue(&queue).await?;
    Ok(Json(QueueChanged {
        position: commit,
        queue,
    }))
}

/// Remove the messages of a queue, except leased ones. Its history stays.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/purge", request_body = Purge)]
async fn purge_queue(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Input(Purge { states }): Input<Purge>,
) -> Answer<QueuePurged> {
    let states: Vec<MessageState> = match states {
        Some(states) if states.is_empty() => {
            return Err(Problem::invalid(
                "states: give at least one of ready, delayed and dead",
            ));
        }
        Some(states) => states
            .iter()
            .map(|state| state.parse())
            .collect::<Result<_, _>>()?,
        None => vec![MessageState::Ready, MessageState::Delayed],
    };
    let purge = client.purge_queue(&queue).states(states);
    let (purged, side_effects) = client.with_side_effects(Some(&queue), purge.send()).await?;
    Ok(Json(QueuePurged {
        position: purged.commit,
        purged: purged.count,
        queue,
        side_effects,
    }))
}
