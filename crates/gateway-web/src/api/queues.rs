//! Queues.

use axum::Json;
use axum::extract::Path;
use futures_util::TryStreamExt as _;
use quorate_client::{DeleteQueue, MessageState};
use serde::Deserialize;
use serde_json::json;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

use super::queue_settings::QueueSettingsInput;
use super::{Answer, Routes, changed, listed};
use crate::caller::Caller;
use crate::input::{Input, Query, With as _};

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

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(list_queues))
        .routes(routes!(show_queue, declare_queue, update_queue, delete_queue))
        .routes(routes!(list_consumers))
        .routes(routes!(explain_queue))
        .routes(routes!(pause_queue))
        .routes(routes!(resume_queue))
        .routes(routes!(purge_queue))
}

/// List all queues with their settings and counts.
#[utoipa::path(get, path = "/api/v1/queues")]
async fn list_queues(Caller(client): Caller) -> Answer {
    let queues: Vec<_> = client.list_queues_with_settings().try_collect().await?;
    listed(
        "queues",
        queues.iter().map(|(queue, settings, policies)| {
            quorate_json::with_policies(quorate_json::queue_with_settings(queue, settings), policies)
        }),
    )
}

/// Show the settings and counts of a queue.
#[utoipa::path(get, path = "/api/v1/queues/{queue}")]
async fn show_queue(Caller(client): Caller, Path(queue): Path<String>) -> Answer {
    Ok(Json(quorate_json::queue_details(
        &client.queue_details(&queue).await?,
    )))
}

/// Create a queue, or check that it has these settings.
#[utoipa::path(put, path = "/api/v1/queues/{queue}", request_body = QueueSettingsInput)]
async fn declare_queue(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Input(settings): Input<QueueSettingsInput>,
) -> Answer {
    let declared = client
        .declare_queue(&queue)
        .setting_values(settings.0)
        .send()
        .await?;
    changed(
        json!({ "queue": queue, "created": declared.created }),
        &declared.commit,
    )
}

/// Change settings of a queue. `overridden` has those for which a policy puts another value in force.
#[utoipa::path(patch, path = "/api/v1/queues/{queue}", request_body = QueueSettingsInput)]
async fn update_queue(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Input(settings): Input<QueueSettingsInput>,
) -> Answer {
    let commit = client
        .update_queue(&queue)
        .setting_values(settings.0.clone())
        .send()
        .await?;
    // The update is done, so a failure of this read must not fail the request.
    let details = client.queue_details(&queue).await.unwrap_or_default();
    let overridden = quorate_json::overridden(&details.overridden(&settings.0));
    changed(json!({ "queue": queue, "overridden": overridden }), &commit)
}

/// Delete a queue with all its messages.
#[utoipa::path(delete, path = "/api/v1/queues/{queue}", params(Conditions))]
async fn delete_queue(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Query(conditions): Query<Conditions>,
) -> Answer {
    let call = client
        .delete_queue(&queue)
        .with_flag(conditions.if_empty == Some(true), DeleteQueue::if_empty)
        .with_flag(conditions.if_unused == Some(true), DeleteQueue::if_unused);
    let deleted = call.send().await?;
    changed(
        json!({ "queue": queue, "deleted": deleted.count }),
        &deleted.commit,
    )
}

/// List the consumers of a queue, of every protocol.
#[utoipa::path(get, path = "/api/v1/queues/{queue}/consumers")]
async fn list_consumers(Caller(client): Caller, Path(queue): Path<String>) -> Answer {
    Ok(Json(quorate_json::consumers(
        &queue,
        &client.list_consumers(&queue).await?,
    )))
}

/// Explain why a queue delivers nothing.
#[utoipa::path(get, path = "/api/v1/queues/{queue}/explain")]
async fn explain_queue(Caller(client): Caller, Path(queue): Path<String>) -> Answer {
    Ok(Json(quorate_json::explanation(
        &client.explain_queue(&queue).await?,
    )))
}

/// Stop delivering the messages of a queue.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/pause")]
async fn pause_queue(Caller(client): Caller, Path(queue): Path<String>) -> Answer {
    changed(json!({ "queue": queue }), &client.pause_queue(&queue).await?)
}

/// Deliver the messages of a queue again.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/resume")]
async fn resume_queue(Caller(client): Caller, Path(queue): Path<String>) -> Answer {
    changed(json!({ "queue": queue }), &client.resume_queue(&queue).await?)
}

/// Remove the messages of a queue, except leased ones.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/purge", request_body = Purge)]
async fn purge_queue(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Input(Purge { states }): Input<Purge>,
) -> Answer {
    let states: Vec<MessageState> = match states {
        Some(states) => states
            .iter()
            .map(|state| state.parse())
            .collect::<Result<_, _>>()?,
        None => vec![MessageState::Ready, MessageState::Delayed],
    };
    let purged = client.purge_queue(&queue).states(states).send().await?;
    changed(json!({ "queue": queue, "purged": purged.count }), &purged.commit)
}
