//! Formats a schedule as a table row or in full detail.

use quorate_client::Destination;
use quorate_client::schedule::{Occurrence, ScheduleInfo, ScheduleMessage};

use crate::body::escaped;
use crate::message_text::property_lines;
use crate::table::{Align, indented, pairs};
use crate::timestamp::{ago, ahead, timestamp_text};
use crate::values::{bytes, span};

pub(super) const COLUMNS: [(&str, Align); 11] = [
    ("NAME", Align::Left),
    ("TARGET", Align::Left),
    ("TIMING", Align::Left),
    ("NEXT", Align::Left),
    ("STATE", Align::Left),
    ("PUBLISHED", Align::Right),
    ("SKIPPED", Align::Right),
    ("UNROUTABLE", Align::Right),
    ("REFUSED", Align::Right),
    ("MISSED", Align::Right),
    ("LAST", Align::Left),
];

pub(super) fn row(info: &ScheduleInfo) -> [String; 11] {
    let last = info.last.as_ref().map(|last| match &last.reason {
        Some(reason) => format!("REFUSED: {reason}"),
        None => last.result.clone(),
    });
    [
        info.name.clone(),
        target(info),
        timing(info),
        info.next_local.first().map_or("-", String::as_str).to_owned(),
        state(info),
        info.counts.published.to_string(),
        info.counts.skipped.to_string(),
        info.counts.unroutable.to_string(),
        info.counts.refused.to_string(),
        info.counts.missed.to_string(),
        last.unwrap_or_else(|| "-".to_owned()),
    ]
}

/// All fields of a schedule, one per line, followed by its message.
pub(super) fn details(info: &ScheduleInfo, now_ms: u64) -> String {
    let counts = &info.counts;
    let mandatory = if info.mandatory { ", mandatory" } else { "" };
    let pending = if info.skip_if_pending { "skip" } else { "publish" };
    let mut lines = vec![
        ("schedule", info.name.clone()),
        ("target", target(info) + mandatory),
        ("timing", timing(info)),
        ("if pending", pending.to_owned()),
        ("owner", info.owner.clone().unwrap_or_else(|| "none".to_owned())),
        ("state", state(info)),
    ];
    lines.extend(next_lines(info, now_ms));
    lines.push((
        "occurrences",
        format!(
            "{} published, {} skipped, {} unroutable, {} refused, {} missed",
            counts.published, counts.skipped, counts.unroutable, counts.refused, counts.missed
        ),
    ));
    let earlier_refusal = info
        .last_refused
        .as_ref()
        .filter(|_| info.last_refused != info.last);
    for (name, occurrence) in [("last", info.last.as_ref()), ("last refused", earlier_refusal)] {
        lines.extend(occurrence.map(|occurrence| {
            let (planned, ago) = (
                timestamp_text(occurrence.planned_ms),
                ago(occurrence.at_ms, now_ms),
            );
            (name, format!("{planned}, {ago}: {}", result(occurrence)))
        }));
    }
    let message = info.message.as_ref().map_or_else(
        || "hidden: only the owner and users with read permission on the target see it\n".to_owned(),
        message,
    );
    format!("{}\nmessage\n{}", pairs(&lines), indented(&message))
}

/// The next planned times in the schedule's zone, one per line.
pub(super) fn next_times(info: &ScheduleInfo, now_ms: u64) -> String {
    pairs(&next_lines(info, now_ms).collect::<Vec<_>>())
}

pub(super) fn result(occurrence: &Occurrence) -> String {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    match occurrence.result.as_str() {
        "published" => format!("published as message {}", text(&occurrence.message_id)),
        "pending" => "skipped, because the previous message was pending".to_owned(),
        "duplicate" => "skipped, because the dedup id was known".to_owned(),
        "unroutable" => "dropped, because no binding matched".to_owned(),
        "refused" => format!(
            "refused with {}: {}",
            text(&occurrence.reason),
            text(&occurrence.error)
        ),
        other => other.to_owned(),
    }
}

fn next_lines(info: &ScheduleInfo, now_ms: u64) -> impl Iterator<Item = (&'static str, String)> {
    let times = info.next_local.iter().zip(&info.next_ms);
    times.enumerate().map(move |(index, (local, &ms))| {
        let name = if index == 0 { "next" } else { "then" };
        (name, format!("{local}, {}", ahead(ms, now_ms)))
    })
}

fn message(message: &ScheduleMessage) -> String {
    let fields = [
        ("routing key", message.routing_key.clone()),
        ("priority", Some(message.priority.to_string())),
        ("group", message.group.clone()),
        ("dedup id", message.dedup_id.clone()),
        ("delay", message.delay.map(span)),
        ("ttl", message.ttl.map(span)),
    ];
    let mut lines: Vec<_> = fields
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)))
        .collect();
    let headers = message.headers.iter();
    lines.extend(headers.map(|(name, value)| ("header", format!("{name}={value}"))));
    lines.extend(property_lines(
        message.properties_json.as_deref(),
        &message.headers,
    ));
    lines.push(("body", bytes(message.body.len() as u64)));
    pairs(&lines) + &indented(&escaped(&message.body))
}

fn target(info: &ScheduleInfo) -> String {
    match &info.target {
        Destination::Queue(name) => format!("queue {name}"),
        Destination::Exchange(name) => format!("exchange {name}"),
    }
}

fn timing(info: &ScheduleInfo) -> String {
    match &info.cron {
        Some(cron) => format!("{cron} ({})", info.zone.as_deref().unwrap_or("UTC")),
        None => format!("every {}", span(info.every.unwrap_or_default())),
    }
}

fn state(info: &ScheduleInfo) -> String {
    match info.waiting_for_shard {
        Some(shard) => format!("waiting for shard {shard}"),
        None if info.paused => "paused".to_owned(),
        None if info.overdue => "overdue".to_owned(),
        None => "active".to_owned(),
    }
}
