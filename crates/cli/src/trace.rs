//! `quorate trace`: shows the history of a message from the nodes' journals.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{ArgGroup, Args};
use quorate_client::{MessageDetails, Trace, TraceEvent, TraceQuery, TracedNode};

use crate::body::{escaped, escaped_line};
use crate::exit::Failure;
use crate::json;
use crate::options::{Context, Options};
use crate::status::silence_text;
use crate::table::{Align, indented, table};
use crate::timestamp::{lease_end_text, rough, timestamp_text};
use crate::values::header;

/// A trace needs no leader, so it waits only this long for the bodies, which do.
const KEPT_WITHIN: Duration = Duration::from_secs(3);

/// Arguments of `trace`.
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("which").required(true).args(["id", "dedup_id", "header", "message_id", "correlation_id"]),
    after_help = "Examples:\n  quorate trace 17-0\n  quorate trace --dedup-id order-9\n  quorate trace --header order=9"
)]
pub struct TraceArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    /// Message id, dedup id, AMQP message id or correlation id, a header's value, or NAME=VALUE
    id: Option<String>,
    /// Trace every message that was published with this dedup id
    #[arg(long)]
    dedup_id: Option<String>,
    /// Trace every message with this header that is in a queue or in the recent log
    #[arg(long, value_name = "NAME=VALUE", value_parser = header)]
    header: Option<(String, String)>,
    /// As --header, for the AMQP message id
    #[arg(long)]
    message_id: Option<String>,
    /// As --header, for the AMQP correlation id
    #[arg(long)]
    correlation_id: Option<String>,
}

pub(crate) async fn run(args: TraceArgs, context: &Context) -> Result<(), Failure> {
    let client = &context.client;
    let property = |name: &str, value: Option<String>| Some((name.to_owned(), value?));
    let header = args
        .header
        .or(property("message_id", args.message_id))
        .or(property("correlation_id", args.correlation_id));
    let (name, trace) = if let Some(id) = args.dedup_id {
        (
            format!("a message with dedup id {id}"),
            client.trace(TraceQuery::DedupId(id)).await?,
        )
    } else if let Some((name, value)) = header {
        (
            format!("a message with {name}={value}"),
            client.trace(TraceQuery::Header { name, value }).await?,
        )
    } else {
        let id = args.id.unwrap_or_default();
        (format!("message {id}"), client.search_trace(&id).await?)
    };
    if trace.events.is_empty() {
        return Err(nothing(&trace, &name));
    }
    let kept = context.patient_client(KEPT_WITHIN).kept_messages(&trace).await;
    let json = || json::TraceWithKept::new(trace.clone(), kept.as_deref().ok());
    context.output.show(json, || match &kept {
        Ok(kept) => trace_text(&trace, kept),
        Err(error) => trace_text(&trace, &[]) + &format!("no bodies were looked up: {error}\n"),
    })
}

/// The failure for a trace that found no events.
fn nothing(trace: &Trace, name: &str) -> Failure {
    let reach = match earliest(trace) {
        Some(node) => format!("; the journals begin at {}", begin_text(node)),
        None => "; no node keeps a journal".to_owned(),
    };
    let silent = match trace.failed.is_empty() {
        true => "",
        false => " Nodes that did not answer may know more: see `quorate cluster status`.",
    };
    let limit = match trace.truncated {
        true => " The search stopped at its time limit.",
        false => "",
    };
    Failure::NotFound {
        message: format!("no journal has events of {name}{reach}"),
        advice: format!(
            "`quorate browse QUEUE` lists the messages of a queue. Headers and AMQP ids are found only in queues \
            and in the recent log.{limit}{silent}"
        ),
    }
}

/// The node whose journal reaches back the furthest.
fn earliest(trace: &Trace) -> Option<&TracedNode> {
    let with_journal = trace.nodes.iter().filter(|node| node.begins_at_index > 0);
    with_journal.min_by_key(|node| node.begins_at_index)
}

/// Where a journal begins. The first entries of a cluster have no time yet.
fn begin_text(node: &TracedNode) -> String {
    match node.begins_at_ms {
        0 => format!("log index {}", node.begins_at_index),
        ms => format!("log index {} ({})", node.begins_at_index, timestamp_text(ms)),
    }
}

/// One timeline per message, earliest first, followed by the range and gaps of the journals.
fn trace_text(trace: &Trace, kept: &[MessageDetails]) -> String {
    let mut timelines: BTreeMap<(u64, &str), Vec<&TraceEvent>> = BTreeMap::new();
    let mut begins: BTreeMap<&str, u64> = BTreeMap::new();
    for event in &trace.events {
        let begin = *begins.entry(&event.message_id).or_insert(event.log_index);
        timelines
            .entry((begin, &event.message_id))
            .or_default()
            .push(event);
    }
    let known = trace.nodes.iter();
    let addresses: Addresses<'_> = known.map(|node| (node.node_id, node.address.as_str())).collect();
    let mut text = String::new();
    for ((_, message_id), events) in &timelines {
        text.push_str(&format!("message {message_id}\n"));
        text.push_str(&indented(&timeline_text(events, &addresses)));
        let own = kept.iter().filter(|it| it.info.message_id == *message_id);
        text.extend(own.map(|message| indented(&kept_text(message))));
        text.push('\n');
    }
    text.push_str(&reach_text(trace));
    text
}

/// Where a message is kept, its headers and its body.
fn kept_text(
    MessageDetails {
        info, acked_at_ms, ..
    }: &MessageDetails,
) -> String {
    let mut text = match acked_at_ms {
        Some(_) => format!(
            "kept in the history of queue {} as {}\n",
            info.queue,
            info.copy_id()
        ),
        None => format!("kept in stream {} at offset {}\n", info.queue, info.position),
    };
    for (name, value) in &info.headers {
        text.push_str(&format!(
            "header {}={}\n",
            escaped_line(name),
            escaped_line(value)
        ));
    }
    text + "body\n" + &indented(&escaped(info.body.as_deref().unwrap_or_default()))
}

/// Client addresses of the nodes that answered, by node id.
type Addresses<'a> = BTreeMap<u64, &'a str>;

fn timeline_text(events: &[&TraceEvent], addresses: &Addresses<'_>) -> String {
    let columns = [
        ("TIME", Align::Left),
        ("AFTER", Align::Right),
        ("INDEX", Align::Right),
        ("WHAT", Align::Left),
        ("QUEUE", Align::Left),
        ("ATTEMPT", Align::Right),
        ("ABOUT", Align::Left),
    ];
    let mut before = None;
    let rows: Vec<_> = events
        .iter()
        .map(|event| {
            let after = before.map(|before| event.at_ms.saturating_sub(before));
            before = Some(event.at_ms);
            [
                timestamp_text(event.at_ms),
                after.map_or_else(String::new, |ms| format!("+{}", rough(Duration::from_millis(ms)))),
                event.log_index.to_string(),
                event.change.clone(),
                event.queue.clone(),
                event
                    .attempt
                    .map_or_else(String::new, |attempt| attempt.to_string()),
                about_text(event, addresses),
            ]
        })
        .collect();
    table(columns, &rows)
}

/// The ABOUT column: consumer, reason, destination and deadline.
fn about_text(event: &TraceEvent, addresses: &Addresses<'_>) -> String {
    let mut parts = Vec::new();
    match (event.session, event.client) {
        (Some(session), _) => parts.push(format!(
            "by {} of session {session} at node {}",
            consumer_text(event),
            node_text(event.node_id.unwrap_or(0), addresses)
        )),
        (None, Some(client)) => parts.push(format!("pulled by client {client}")),
        (None, None) => {}
    }
    parts.extend(event.took_ms.map(|ms| match event.change.as_str() {
        "acked" => format!("{} after the lease began", rough(Duration::from_millis(ms))),
        _ => format!("{} after it was due", rough(Duration::from_millis(ms))),
    }));
    parts.extend(
        event
            .exchange
            .as_ref()
            .map(|exchange| format!("exchange {exchange}")),
    );
    parts.extend(
        event
            .dedup_id
            .as_ref()
            .map(|id| format!("dedup-id={}", escaped_line(id))),
    );
    parts.extend(event.reason.as_ref().map(|reason| escaped_line(reason)));
    parts.extend(
        event
            .error
            .as_ref()
            .map(|error| format!("\"{}\"", escaped_line(error))),
    );
    if !event.queues.is_empty() {
        let direction = if event.change == "arrived" { "from" } else { "to" };
        parts.push(format!("{direction} {}", event.queues.join(", ")));
    }
    parts.extend(event.until_ms.map(|until| match event.change.as_str() {
        "leased" | "extended" => lease_end_text(event.at_ms, until),
        _ => format!("ready from {}", timestamp_text(until)),
    }));
    parts.join(", ")
}

/// A node by its address, or by its id if it did not answer.
fn node_text(node_id: u64, addresses: &Addresses<'_>) -> String {
    let address = addresses.get(&node_id).filter(|address| !address.is_empty());
    address.map_or_else(|| node_id.to_string(), ToString::to_string)
}

fn consumer_text(event: &TraceEvent) -> String {
    let number = event.consumer.unwrap_or(0);
    match &event.consumer_name {
        Some(name) => format!("consumer {number} ({})", escaped_line(name)),
        None => format!("consumer {number}"),
    }
}

/// The range that the journals cover, their gaps, and the nodes that did not respond.
fn reach_text(trace: &Trace) -> String {
    let mut text = String::new();
    let from = earliest(trace);
    let to = trace.nodes.iter().map(|node| node.read_index).max();
    if let (Some(from), Some(to)) = (from, to) {
        text.push_str(&format!("the journals cover {} to {to}\n", begin_text(from)));
    }
    for gap in &trace.gaps {
        text.push_str(&format!(
            "gap: no journal has log index {} to {}, so events in that range are missing\n",
            gap.from, gap.to
        ));
    }
    if trace.truncated {
        text.push_str("the result is truncated: trace one message by its id\n");
    }
    for (address, error) in &trace.failed {
        text.push_str(&format!("{}\n", silence_text(address, error)));
    }
    text
}

#[cfg(test)]
mod tests {
    use quorate_client::{CallTarget, Error, JournalGap};

    use super::*;
    use crate::test_views::view;

    fn event(message_id: &str, log_index: u64, at_ms: u64, change: &str) -> TraceEvent {
        view!(TraceEvent {
            message_id: message_id.to_owned(),
            log_index,
            at_ms,
            queue: "jobs".to_owned(),
            change: change.to_owned(),
        })
    }

    fn node(begins_at_index: u64) -> TracedNode {
        view!(TracedNode {
            address: "h:1".to_owned(),
            node_id: 3,
            begins_at_index,
            begins_at_ms: 100,
            read_index: 120,
        })
    }

    fn trace() -> Trace {
        let events = vec![
            view!(TraceEvent {
                exchange: Some("orders".to_owned()),
                dedup_id: Some("order-9".to_owned()),
                ..event("100-0", 100, 1_000, "published")
            }),
            view!(TraceEvent {
                attempt: Some(1),
                session: Some(7),
                consumer: Some(1),
                node_id: Some(3),
                consumer_name: Some("worker".to_owned()),
                took_ms: Some(250),
                until_ms: Some(31_000),
                ..event("100-0", 101, 1_250, "leased")
            }),
            view!(TraceEvent {
                error: Some("no\nsuch picture".to_owned()),
                until_ms: Some(4_000),
                ..event("100-0", 102, 4_000, "nacked")
            }),
            view!(TraceEvent {
                reason: Some("max-deliveries".to_owned()),
                error: Some("no\nsuch picture".to_owned()),
                queues: vec!["failed".to_owned()],
                ..event("100-0", 102, 4_000, "dead-lettered")
            }),
            view!(TraceEvent {
                queue: "failed".to_owned(),
                queues: vec!["jobs".to_owned()],
                ..event("100-0", 102, 4_000, "arrived")
            }),
            view!(TraceEvent {
                client: Some(5),
                attempt: Some(2),
                ..event("99-0", 99, 500, "leased")
            }),
        ];
        view!(Trace {
            events,
            gaps: vec![view!(JournalGap { from: 40, to: 50 })],
            truncated: true,
            nodes: vec![node(0), node(17)],
            failed: vec![(
                "h:2".to_owned(),
                Error::Unreachable {
                    who: CallTarget::Node("h:2".to_owned()),
                    cause: "connection refused".to_owned(),
                    request_id: None,
                },
            )],
        })
    }

    #[test]
    fn a_trace_is_a_timeline_for_each_message() {
        let expected = "\
message 99-0
  TIME                      AFTER  INDEX  WHAT    QUEUE  ATTEMPT  ABOUT
  1970-01-01T00:00:00.500Z            99  leased  jobs         2  pulled by client 5

message 100-0
  TIME                          AFTER  INDEX  WHAT           QUEUE   ATTEMPT  ABOUT
  1970-01-01T00:00:01.000Z               100  published      jobs             exchange orders, dedup-id=order-9
  1970-01-01T00:00:01.250Z     +250ms    101  leased         jobs          1  by consumer 1 (worker) of session 7 at node h:1, 250ms after it was due, until 1970-01-01T00:00:31.000Z
  1970-01-01T00:00:04.000Z  +2s 750ms    102  nacked         jobs             \"no\\nsuch picture\", ready from 1970-01-01T00:00:04.000Z
  1970-01-01T00:00:04.000Z        +0s    102  dead-lettered  jobs             max-deliveries, \"no\\nsuch picture\", to failed
  1970-01-01T00:00:04.000Z        +0s    102  arrived        failed           from jobs

the journals cover log index 17 (1970-01-01T00:00:00.100Z) to 120
gap: no journal has log index 40 to 50, so events in that range are missing
the result is truncated: trace one message by its id
h:2 does not answer: connection refused
";
        assert_eq!(trace_text(&trace(), &[]), expected);
    }

    #[test]
    fn a_node_that_did_not_answer_is_named_by_its_id() {
        let addresses = Addresses::from([(3, "h:1")]);
        assert_eq!(
            (node_text(3, &addresses), node_text(4, &addresses)),
            ("h:1".to_owned(), "4".to_owned())
        );
    }

    #[test]
    fn a_trace_in_json_has_every_fact() {
        let value = serde_json::json!(trace());
        assert_eq!(
            value["events"][1]["session"], "7",
            "it has more digits than JSON keeps"
        );
        assert_eq!(value["events"][3]["queues"][0], "failed");
        assert_eq!(value["gaps"][0]["from"], 40);
        assert_eq!(value["nodes"][1]["begins_at_index"], 17);
        assert_eq!(value["failed"][0]["address"], "h:2");
    }

    #[test]
    fn what_no_journal_knows_is_said_with_how_far_they_reach() {
        let failure = nothing(&trace(), "message 1-0");
        let Failure::NotFound { message, advice } = failure else {
            panic!("{failure:?}")
        };
        assert_eq!(
            message,
            "no journal has events of message 1-0; the journals begin at log index 17 (1970-01-01T00:00:00.100Z)"
        );
        assert!(advice.contains("did not answer"), "{advice}");

        let whole = view!(TracedNode {
            begins_at_ms: 0,
            ..node(1)
        });
        assert_eq!(begin_text(&whole), "log index 1");

        let failure = nothing(&Trace::default(), "message 1-0");
        let Failure::NotFound { message, .. } = failure else {
            panic!("{failure:?}")
        };
        assert_eq!(
            message,
            "no journal has events of message 1-0; no node keeps a journal"
        );
    }
}
