//! Schedules. The leader checks their timing and their message.

use std::future::ready;

use axum::Json;
use axum::extract::Path;
use futures_util::{StreamExt as _, TryStreamExt as _};
use quorate_client::Target;
use quorate_client::schedule::{Schedule, ScheduleInfo};
use quorate_json::{self as json, Position};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};

use super::new_message::{NewMessage, no_single_target};
use super::{Answer, Routes, routes};
use crate::caller::Caller;
use crate::input::{Input, Query, With as _, duration};

const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: usize = 1_000;

/// A schedule, with a `cron` or an `every_ms`, and a `queue` or an `exchange`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ScheduleInput {
    /// A cron expression, such as `30 2 * * mon-fri` or `@daily`.
    cron: Option<String>,
    /// The IANA time zone of `cron`, such as `Europe/Berlin`; UTC if not given.
    zone: Option<String>,
    /// A fixed interval of at least 100 ms.
    every_ms: Option<u64>,
    /// The queue, which must exist.
    queue: Option<String>,
    /// The exchange that routes each message, which must exist.
    exchange: Option<String>,
    /// False counts an occurrence that the exchange routes to no queue as unroutable, and not as refused. If not given, it is as in a
    /// publish, or as in the existing schedule unless that is replaced.
    mandatory: Option<bool>,
    /// Skip an occurrence while the previous message is ready, delayed or leased.
    #[serde(default)]
    skip_if_pending: bool,
    /// Up to 1 MiB, and without `deliver_at_ms`.
    message: NewMessage,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Replace {
    /// Replace a different schedule of this name, keeping its counts and its pause.
    #[serde(default)]
    replace: bool,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Page {
    /// Only those whose name contains this, in any case.
    search: Option<String>,
    /// Only those whose last occurrence was refused.
    #[serde(default)]
    refused: bool,
    /// The `next` of the page before.
    from: Option<String>,
    /// Most schedules: 1 to 1,000; 100 if not given.
    limit: Option<usize>,
}

/// A page of the schedules of a vhost.
#[derive(Serialize, ToSchema)]
struct ScheduleList {
    /// In the order of their names, without their messages.
    schedules: Vec<json::Schedule>,
    /// The `from` of the next page. Null on the last page.
    next: Option<String>,
}

/// The result of deleting a schedule.
#[derive(Serialize, ToSchema)]
struct ScheduleDeleted {
    #[serde(flatten)]
    position: Position,
    /// The schedule's name.
    schedule: String,
}

pub(super) fn routes() -> Routes {
    routes! {
        list_schedules as LIST_SCHEDULES,
        show_schedule as GET_SCHEDULE,
        set_schedule as SET_SCHEDULE,
        delete_schedule as DELETE_SCHEDULE,
        pause_schedule as PAUSE_SCHEDULE,
        resume_schedule as PAUSE_SCHEDULE,
        run_schedule as RUN_SCHEDULE,
    }
}

/// List the schedules of the vhost that the caller may see.
#[utoipa::path(get, path = "/api/v1/schedules", params(Page))]
async fn list_schedules(Caller(client): Caller, Query(page): Query<Page>) -> Answer<ScheduleList> {
    let limit = page.limit.unwrap_or(PAGE_SIZE_DEFAULT).clamp(1, PAGE_SIZE_MAX);
    let (from, search) = (
        page.from.unwrap_or_default(),
        page.search.unwrap_or_default().to_lowercase(),
    );
    let is_wanted = |it: &ScheduleInfo| {
        let is_refused = it.last.as_ref().is_some_and(|last| last.reason.is_some());
        it.name >= from && (is_refused || !page.refused) && it.name.to_lowercase().contains(&search)
    };
    let mut schedules: Vec<_> = client
        .list_schedules()
        .try_filter(|it| ready(is_wanted(it)))
        .map_ok(|it| json::Schedule::from(&it))
        .take(limit + 1)
        .try_collect()
        .await?;
    let next = schedules.get(limit).map(|it| it.info.name.clone());
    schedules.truncate(limit);
    Ok(Json(ScheduleList { schedules, next }))
}

/// Show a schedule with its next three times, its counts and its message.
#[utoipa::path(get, path = "/api/v1/schedules/{name}")]
async fn show_schedule(Caller(client): Caller, Path(name): Path<String>) -> Answer<json::Schedule> {
    Ok(Json((&client.get_schedule(name).await?).into()))
}

/// Add a schedule, or check that an equal one exists. The caller becomes its owner.
#[utoipa::path(put, path = "/api/v1/schedules/{name}", params(Replace), request_body = ScheduleInput)]
async fn set_schedule(
    Caller(client): Caller,
    Path(name): Path<String>,
    Query(Replace { replace }): Query<Replace>,
    Input(mut input): Input<ScheduleInput>,
) -> Answer<json::ScheduleChanged> {
    let target = match (input.queue, input.exchange) {
        (Some(queue), None) => Target::queue(queue),
        (None, Some(exchange)) => Target::exchange(exchange)
            .with_flag(input.mandatory == Some(true), Target::mandatory)
            .with_flag(input.mandatory == Some(false), Target::allow_unroutable),
        _ => return Err(no_single_target()),
    };
    let properties = input
        .message
        .properties
        .take()
        .map(|it| Value::from(it.into_map()).to_string());
    let schedule = Schedule::new(name, target, input.message.into_client_message()?)
        .with(properties, Schedule::properties_json)
        .with(input.cron, Schedule::cron)
        .with(input.zone, Schedule::zone)
        .with(duration(input.every_ms), Schedule::every)
        .skip_if_pending(input.skip_if_pending)
        .replace(replace);
    Ok(Json((&client.set_schedule(schedule).await?).into()))
}

/// Delete a schedule. The messages that it has published stay.
#[utoipa::path(delete, path = "/api/v1/schedules/{name}")]
async fn delete_schedule(Caller(client): Caller, Path(name): Path<String>) -> Answer<ScheduleDeleted> {
    let commit = client.delete_schedule(&name).await?;
    Ok(Json(ScheduleDeleted {
        position: commit,
        schedule: name,
    }))
}

/// Pause a schedule. The occurrences during the pause are not published.
#[utoipa::path(post, path = "/api/v1/schedules/{name}/pause")]
async fn pause_schedule(Caller(client): Caller, Path(name): Path<String>) -> Answer<json::ScheduleChanged> {
    Ok(Json((&client.pause_schedule(name).await?).into()))
}

/// Resume a paused schedule.
#[utoipa::path(post, path = "/api/v1/schedules/{name}/resume")]
async fn resume_schedule(Caller(client): Caller, Path(name): Path<String>) -> Answer<json::ScheduleChanged> {
    Ok(Json((&client.resume_schedule(name).await?).into()))
}

/// Publish the message of a schedule now, even if it is paused. Its next time is unchanged.
#[utoipa::path(post, path = "/api/v1/schedules/{name}/run")]
async fn run_schedule(Caller(client): Caller, Path(name): Path<String>) -> Answer<json::ScheduleRun> {
    Ok(Json(client.run_schedule(name).await?))
}
