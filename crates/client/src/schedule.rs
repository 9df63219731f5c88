//! Schedules, which publish a message repeatedly. `docs/schedules.md` has the rules.
//!
//! These types are not at the crate's root, where [`Schedule`](crate::Schedule) is the time of a rescheduled
//! message. Every call is refused with `UPGRADE_PENDING` or `OTHER` while a node runs a release without schedules.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use quorate_proto::v1;

use crate::binding::Destination;
use crate::client::Client;
use crate::error::Result;
use crate::message::{Commit, Message, commit, given, millis, nonzero};
use crate::pages::pages;
use crate::target::Target;
use crate::wire::from_wire;

/// The largest page that the broker returns.
const PAGE_SIZE: u32 = 1_000;

/// A schedule to [set](Client::set_schedule). It needs either [`cron`](Self::cron) or [`every`](Self::every).
///
/// ```no_run
/// use quorate_client::schedule::Schedule;
///
/// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
/// let nightly = Schedule::new("nightly-report", "reports", "{}").cron("30 2 * * *").zone("Europe/Berlin");
/// client.set_schedule(nightly).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq)]
#[must_use]
pub struct Schedule {
    wire: v1::Schedule,
    replace: bool,
}

/// A schedule's definition and state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct ScheduleInfo {
    /// The name, unique in the vhost.
    pub name: String,
    /// The cron expression. `None` if the schedule has an interval.
    pub cron: Option<String>,
    /// The time zone of the cron expression. `None` is UTC.
    pub zone: Option<String>,
    /// The interval. `None` if the schedule has a cron expression.
    #[cfg_attr(feature = "json", serde(rename = "every_ms", serialize_with = "crate::json::optional_millis"), schema(value_type = Option<u64>))]
    pub every: Option<Duration>,
    /// The queue or exchange that it publishes to.
    #[cfg_attr(feature = "json", serde(skip))]
    pub target: Destination,
    /// Whether an occurrence without a route counts as refused.
    pub mandatory: bool,
    /// Whether an occurrence is skipped while the previous message is ready, delayed or leased.
    pub skip_if_pending: bool,
    /// Present only when this one schedule is read by a caller who may see its message.
    pub message: Option<ScheduleMessage>,
    /// The user whose permissions apply to each occurrence. `None` if it was added without a login.
    pub owner: Option<String>,
    /// Whether it is paused.
    pub paused: bool,
    /// An occurrence is due, and waits for this shard, which has no leader.
    #[cfg_attr(feature = "json", serde(skip_serializing_if = "Option::is_none"))]
    pub waiting_for_shard: Option<u32>,
    /// An occurrence has been due for over 5 s, and waits for room or for a leader.
    #[cfg_attr(
        feature = "json",
        serde(skip_serializing_if = "std::ops::Not::not"),
        schema(required = false)
    )]
    pub overdue: bool,
    /// The next planned times, in milliseconds since the Unix epoch: three, one in a list, none while paused.
    pub next_ms: Vec<u64>,
    /// The same times as RFC 3339, with the offset of the schedule's zone.
    pub next_local: Vec<String>,
    /// The occurrences since it was added, by result.
    pub counts: ScheduleCounts,
    /// The latest occurrence.
    pub last: Option<Occurrence>,
    /// The latest refused occurrence.
    pub last_refused: Option<Occurrence>,
}

/// The message of a schedule. Its fields are those of a publish.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct ScheduleMessage {
    /// The body.
    #[cfg_attr(feature = "json", serde(flatten, serialize_with = "crate::json::body"), schema(value_type = crate::json::Body))]
    pub body: Bytes,
    /// The headers. Each occurrence also gets `x-schedule` and `x-scheduled-at`.
    pub headers: BTreeMap<String, String>,
    /// The AMQP properties, as a JSON object.
    #[cfg_attr(feature = "json", serde(rename = "properties", serialize_with = "crate::json::properties"), schema(value_type = Option<crate::json::Properties>))]
    pub properties_json: Option<String>,
    /// The key that an exchange compares with its bindings.
    pub routing_key: Option<String>,
    /// Higher ones are leased first.
    pub priority: u32,
    /// The message group.
    pub group: Option<String>,
    /// An occurrence is skipped while the destination remembers this id.
    pub dedup_id: Option<String>,
    /// Each message becomes ready after this long.
    #[cfg_attr(feature = "json", serde(rename = "delay_ms", serialize_with = "crate::json::optional_millis"), schema(value_type = Option<u64>))]
    pub delay: Option<Duration>,
    /// Each message expires after this long.
    #[cfg_attr(feature = "json", serde(rename = "ttl_ms", serialize_with = "crate::json::optional_millis"), schema(value_type = Option<u64>))]
    pub ttl: Option<Duration>,
}

/// The number of a schedule's occurrences by result, including those of `Client::run_schedule`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct ScheduleCounts {
    /// The message was published.
    pub published: u64,
    /// The previous message was pending, or the dedup id was known.
    pub skipped: u64,
    /// The exchange had no route, and the schedule is not mandatory.
    pub unroutable: u64,
    /// The publish was refused.
    pub refused: u64,
    /// Passed over during outages.
    pub missed: u64,
}

/// The result of a schedule at one planned time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct Occurrence {
    /// The planned time, in milliseconds since the Unix epoch.
    pub planned_ms: u64,
    /// The cluster time of the log entry that decided it.
    pub at_ms: u64,
    /// `published`, `pending`, `duplicate`, `unroutable` or `refused`.
    pub result: String,
    /// The id of the published message.
    pub message_id: Option<String>,
    /// The name of the reason for a refusal.
    pub reason: Option<String>,
    /// The error message of a refusal.
    pub error: Option<String>,
}

/// The result of setting, pausing or resuming a schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduleChanged {
    /// The log entry that applied the request.
    pub commit: Commit,
    /// Whether the call added the schedule.
    pub created: bool,
    /// `None` if it has been deleted since.
    pub schedule: Option<ScheduleInfo>,
}

/// The result of `Client::run_schedule`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct ScheduleRun {
    /// The log entry that applied the request.
    #[cfg_attr(feature = "json", serde(flatten))]
    pub commit: Commit,
    /// Its result is never `refused`: a refusal is the error of the call.
    pub occurrence: Occurrence,
}

impl Schedule {
    /// Returns a schedule that publishes `message` to `target`. The message has up to 1 MiB, and no
    /// [delivery time](Message::deliver_at_ms).
    pub fn new(name: impl Into<String>, target: impl Into<Target>, message: impl Into<Message>) -> Self {
        let mut publish = target.into().request(vec![message.into().wire]);
        let wire = v1::Schedule {
            name: name.into(),
            queue: publish.queue,
            exchange: publish.exchange,
            mandatory: publish.mandatory,
            message: publish.messages.pop(),
            ..Default::default()
        };
        Self { wire, replace: false }
    }

    /// Sets the cron expression, such as `30 2 * * mon-fri` or `@daily`.
    pub fn cron(mut self, expression: impl Into<String>) -> Self {
        self.wire.cron = expression.into();
        self
    }

    /// Sets the IANA time zone of the cron expression, such as `Europe/Berlin`; default UTC.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.wire.zone = zone.into();
        self
    }

    /// Sets a fixed interval: 100 ms to 10 years, in whole milliseconds.
    pub fn every(mut self, interval: Duration) -> Self {
        // Zero would mean that no interval is given.
        self.wire.every_ms = millis(interval).max(1);
        self
    }

    /// Sets the message's AMQP properties, as the JSON object that the HTTP API takes.
    pub fn properties_json(mut self, properties: impl Into<String>) -> Self {
        self.wire.properties = properties.into();
        self
    }

    /// Sets whether an occurrence is skipped while the previous message is ready, delayed or leased.
    pub fn skip_if_pending(mut self, skip: bool) -> Self {
        self.wire.skip_if_pending = skip;
        self
    }

    /// Sets whether a different schedule of this name is replaced, keeping its counts and its pause.
    pub fn replace(self, replace: bool) -> Self {
        Self { replace, ..self }
    }
}

impl Client {
    /// Adds a schedule, with the caller as its owner. Setting an equal schedule again only changes the owner.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `SCHEDULE_CONFLICT`, `INVALID_ARGUMENT`, `QUEUE_NOT_FOUND`,
    /// `EXCHANGE_NOT_FOUND`, `ACCESS_REFUSED` or `LIMIT_EXCEEDED`.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives.
    pub async fn set_schedule(&self, schedule: Schedule) -> Result<ScheduleChanged> {
        let request = v1::SetScheduleRequest {
            request_id: None,
            schedule: Some(schedule.wire),
            replace: schedule.replace,
        };
        let answer = self.call(request).await?;
        Ok(ScheduleChanged {
            commit: commit(answer.commit),
            created: answer.created,
            schedule: answer.schedule.map(Into::into),
        })
    }

    /// Returns a schedule with its message. The read is linearizable.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `SCHEDULE_NOT_FOUND` or `ACCESS_REFUSED`.
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives.
    pub async fn get_schedule(&self, name: impl Into<String>) -> Result<ScheduleInfo> {
        let answer = self.call(v1::GetScheduleRequest { name: name.into() }).await?;
        Ok(answer.schedule.unwrap_or_default().into())
    }

    /// Streams the schedules that the caller may see, ordered by name and without their messages. Each page is a
    /// linearizable read.
    pub fn list_schedules(&self) -> impl Stream<Item = Result<ScheduleInfo>> + Send + Unpin + 'static {
        let client = self.clone();
        pages(String::new(), move |after| {
            let client = client.clone();
            async move {
                let request = v1::ListSchedulesRequest {
                    page_size: PAGE_SIZE,
                    after,
                };
                let page = client.call(request).await?;
                let schedules = page.schedules.into_iter().map(Into::into);
                Ok((schedules.collect(), given(page.next)))
            }
        })
    }

    /// Pauses a schedule. The occurrences during a pause are not published.
    ///
    /// # Errors
    ///
    /// As for [`delete_schedule`](Self::delete_schedule).
    pub async fn pause_schedule(&self, name: impl Into<String>) -> Result<ScheduleChanged> {
        self.set_schedule_paused(name.into(), true).await
    }

    /// Resumes a paused schedule.
    ///
    /// # Errors
    ///
    /// As for [`delete_schedule`](Self::delete_schedule).
    pub async fn resume_schedule(&self, name: impl Into<String>) -> Result<ScheduleChanged> {
        self.set_schedule_paused(name.into(), false).await
    }

    async fn set_schedule_paused(&self, name: String, paused: bool) -> Result<ScheduleChanged> {
        let request = v1::PauseScheduleRequest {
            request_id: None,
            name,
            paused,
        };
        let answer = self.call(request).await?;
        Ok(ScheduleChanged {
            commit: commit(answer.commit),
            created: false,
            schedule: answer.schedule.map(Into::into),
        })
    }

    /// Publishes a schedule's message now, even if the schedule is paused. The next planned time is unchanged.
    ///
    /// # Errors
    ///
    /// As for [`delete_schedule`](Self::delete_schedule) and for [`publish`](Self::publish).
    pub async fn run_schedule(&self, name: impl Into<String>) -> Result<ScheduleRun> {
        let request = v1::RunScheduleRequest {
            request_id: None,
            name: name.into(),
        };
        let answer = self.call(request).await?;
        Ok(ScheduleRun {
            commit: commit(answer.commit),
            occurrence: answer.occurrence.unwrap_or_default().into(),
        })
    }

    /// Deletes a schedule. The messages that it has published stay.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `SCHEDULE_NOT_FOUND` or `ACCESS_REFUSED`.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives.
    pub async fn delete_schedule(&self, name: impl Into<String>) -> Result<Commit> {
        let request = v1::DeleteScheduleRequest {
            request_id: None,
            name: name.into(),
        };
        Ok(commit(self.call(request).await?.commit))
    }
}

impl From<v1::ScheduleInfo> for ScheduleInfo {
    fn from(wire: v1::ScheduleInfo) -> Self {
        let schedule = wire.schedule.unwrap_or_default();
        let duration = |ms| nonzero(ms).map(Duration::from_millis);
        Self {
            name: schedule.name,
            cron: given(schedule.cron),
            zone: given(schedule.zone),
            every: duration(schedule.every_ms),
            target: given(schedule.exchange)
                .map_or(Destination::Queue(schedule.queue), Destination::Exchange),
            mandatory: schedule.mandatory == Some(true),
            skip_if_pending: schedule.skip_if_pending,
            message: schedule.message.map(|message| ScheduleMessage {
                body: message.body,
                headers: message.headers,
                properties_json: given(schedule.properties),
                routing_key: given(message.routing_key),
                priority: message.priority,
                group: given(message.group),
                dedup_id: given(message.dedup_id),
                delay: duration(message.delay_ms),
                ttl: duration(message.ttl_ms),
            }),
            owner: given(wire.owner),
            paused: wire.paused,
            waiting_for_shard: wire.waiting_for_shard,
            overdue: wire.overdue,
            next_ms: wire.next_ms,
            next_local: wire.next_local,
            counts: wire.counts.unwrap_or_default().into(),
            last: wire.last.map(Into::into),
            last_refused: wire.last_refused.map(Into::into),
        }
    }
}

from_wire! {
    ScheduleCounts => ScheduleCounts { published, skipped, unroutable, refused, missed }
    Occurrence => Occurrence { planned_ms, at_ms, result, message_id, reason, error }
}
