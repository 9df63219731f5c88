//! Converts schedules and their occurrences.

use quorate_node::broker::{NewSchedule, Publication, ScheduleView};
use quorate_node::schedule::cron_timing;
use quorate_node::types::{
    Millis, Next, Occurrence, OccurrenceResult, ScheduleName, Target, Timing, VhostName,
};
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;
use quorate_rabbitmq::message::{set_properties, to_json};

use super::named;
use super::publish::{publication, target};
use crate::error::invalid;

/// Bounds the memory for parsing the properties. The limit of the headers in them is lower.
const PROPERTIES_TEXT_BYTES_MAX: usize = 1024 * 1024;

pub(crate) fn schedule_name(vhost: &VhostName, name: &str) -> Result<ScheduleName, BrokerError> {
    named("name", name, |name| ScheduleName::in_vhost(vhost, name))
}

pub(crate) fn new_schedule(
    broker: &Broker,
    vhost: &VhostName,
    wire: v1::Schedule,
) -> Result<NewSchedule, BrokerError> {
    let name = schedule_name(vhost, &wire.name)?;
    let timing = timing(&wire)?;
    let target = target(vhost, &wire.queue, &wire.exchange, wire.mandatory)?;
    let mut message = publication(wire.message.unwrap_or_default())?;
    if wire.properties.len() > PROPERTIES_TEXT_BYTES_MAX {
        return Err(invalid(
            "properties",
            format!("at most {PROPERTIES_TEXT_BYTES_MAX} bytes"),
        ));
    }
    if !wire.properties.is_empty() {
        let properties = serde_json::from_str(&wire.properties)
            .map_err(|error| invalid("properties", format!("is not a JSON object: {error}")))?;
        set_properties(broker, &mut message, properties)
            .map_err(|error| error.into_refusal(|problem| invalid("properties", problem)))?;
    }
    Ok(NewSchedule {
        name,
        timing,
        target,
        message,
        skip_if_pending: wire.skip_if_pending,
    })
}

fn timing(wire: &v1::Schedule) -> Result<Timing, BrokerError> {
    match (wire.cron.is_empty(), wire.every_ms) {
        (false, 0) => cron_timing(&wire.cron, &wire.zone),
        (false, _) => Err(invalid(
            "every_ms",
            "a schedule has a cron expression or an interval, not both",
        )),
        (true, 0) => Err(invalid(
            "cron",
            "a schedule needs a cron expression, or an interval above zero",
        )),
        (true, _) if !wire.zone.is_empty() => Err(invalid("zone", "only a cron expression has a time zone")),
        (true, every_ms) => Ok(Timing::Every(Millis(every_ms))),
    }
}

pub(crate) fn schedule_info(view: ScheduleView) -> v1::ScheduleInfo {
    let (refusal, schedule) = (view.last_refusal(), view.schedule);
    let mut wire = v1::Schedule {
        name: schedule.name.to_string(),
        skip_if_pending: schedule.definition.skip_if_pending,
        properties: view.message.as_ref().and_then(properties).unwrap_or_default(),
        message: view.message.map(message),
        ..v1::Schedule::default()
    };
    match schedule.definition.timing.clone() {
        Timing::Every(interval) => wire.every_ms = interval.0,
        Timing::Cron { expression, zone } => (wire.cron, wire.zone) = (expression, zone),
    }
    match &schedule.definition.publish.target {
        Target::Queue(name)
        | Target::Import(name)
        | Target::Replay(name)
        | Target::Replayed { queue: name, .. } => wire.queue = name.to_string(),
        Target::Exchange { name, mandatory } => {
            (wire.exchange, wire.mandatory) = (name.to_string(), Some(*mandatory));
        }
        Target::ExchangeWithKeys { name, .. } => wire.exchange = name.to_string(),
    }
    let (next_ms, next_local) = view.upcoming.into_iter().map(|(at, local)| (at.0, local)).unzip();
    let past = |past| occurrence(past, refusal.as_ref());
    v1::ScheduleInfo {
        schedule: Some(wire),
        owner: schedule
            .owner
            .as_ref()
            .map_or_else(String::new, |owner| owner.name.to_string()),
        paused: schedule.next == Next::Paused,
        overdue: view.is_overdue,
        waiting_for_shard: view.waiting_for.map(|shard| shard.0.into()),
        next_ms,
        next_local,
        counts: Some(v1::ScheduleCounts {
            published: schedule.counts.published,
            skipped: schedule.counts.skipped,
            unroutable: schedule.counts.unroutable,
            refused: schedule.counts.refused,
            missed: schedule.counts.missed,
        }),
        last: schedule.last.map(past),
        last_refused: schedule.last_refused.as_ref().map(|(refused, _)| past(*refused)),
    }
}

/// `refusal` is the reason and the message of the schedule's last refusal.
pub(crate) fn occurrence(occurrence: Occurrence, refusal: Option<&(String, String)>) -> v1::Occurrence {
    let refusal = refusal.filter(|_| occurrence.result == OccurrenceResult::Refused);
    let (reason, error) = refusal.cloned().unwrap_or_default();
    v1::Occurrence {
        planned_ms: occurrence.planned.0,
        at_ms: occurrence.at.0,
        result: occurrence.result.name().to_owned(),
        message_id: match occurrence.result {
            OccurrenceResult::Published(id) => id.to_string(),
            _ => String::new(),
        },
        reason,
        error,
    }
}

fn message(message: Publication) -> v1::OutgoingMessage {
    let content = message.content;
    v1::OutgoingMessage {
        body: content.body,
        headers: content.headers.into(),
        delay_ms: message.delay.0,
        ttl_ms: message.ttl.0,
        deliver_at_ms: message.deliver_at.0,
        priority: content.priority.into(),
        group: content.group,
        dedup_id: content.dedup_id,
        routing_key: content.routing_key,
    }
}

fn properties(message: &Publication) -> Option<String> {
    let encoded = Some(&message.content.amqp_properties).filter(|encoded| !encoded.is_empty())?;
    Some(serde_json::Value::from(to_json(encoded).ok()?).to_string())
}
