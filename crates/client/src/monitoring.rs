//! Findings, rates, history and cluster events.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use quorate_proto::v1;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::wire::from_wire;

/// The [kinds](Event::kind) of events. Later releases may add some.
pub const EVENT_KINDS: &[&str] = &[
    "election",
    "alarm",
    "member",
    "move",
    "connection-closed",
    "connection-ended",
];

/// Nodes that report the same change within this time have seen one event.
const SAME_EVENT_WITHIN_MS: u64 = 10_000;

/// The queues, exchanges and schedules that need attention.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct Findings {
    /// By severity, and then the most messages first.
    pub findings: Vec<Finding>,
    /// The number of findings left out because the response is limited to 4 MiB.
    #[cfg_attr(feature = "json", serde(rename = "findings_omitted"))]
    pub omitted: u64,
}

/// One reason why a queue, an exchange or a schedule needs attention.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct Finding {
    /// Its vhost.
    pub vhost: String,
    /// The queue's name. Empty if the finding is of an exchange or a schedule.
    pub queue: String,
    /// The exchange's name, if the finding is of one.
    #[cfg_attr(feature = "json", serde(skip_serializing_if = "Option::is_none"))]
    pub exchange: Option<String>,
    /// The schedule's name, if the finding is of one.
    #[cfg_attr(feature = "json", serde(skip_serializing_if = "Option::is_none"))]
    pub schedule: Option<String>,
    /// Of a queue: `full`, `stuck-consumer`, `paused`, `no-consumer`, `dead-letters`, `dropping`, `unlimited-stream`, `reader-behind` or
    /// `history-trimmed`. Of an exchange: `unroutable`. Of a schedule: `schedule-refused` or `schedule-unroutable`. Later
    /// releases may add kinds.
    pub kind: String,
    /// The number of messages affected.
    pub messages: u64,
    /// What is wrong, as the words that follow the name.
    pub problem: String,
    /// What to do about it.
    pub repair: String,
}

/// The rates of a queue over the last 5 to 10 seconds, and the ages of its messages.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct QueueActivity {
    /// Messages that entered.
    pub in_per_second: f64,
    /// Messages that left in any way, or entered a dead set.
    pub out_per_second: f64,
    /// How long the backlog lasts at these rates. `None` if there is none, or the queue does not shrink.
    pub time_to_drain: Option<Duration>,
    /// When the ready message that has waited longest became due, in cluster time.
    pub oldest_ready_due_at_ms: Option<u64>,
    /// When the message that has been leased the longest became due.
    pub oldest_leased_due_at_ms: Option<u64>,
    /// Set if the rates leave out a partition that does not answer. The time to drain is then unknown.
    pub partial: Option<crate::Partial>,
}

/// How far a history reaches back. It parses from `10m`, `1h` and `1d` or `24h`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Range {
    /// In steps of 10 seconds.
    #[default]
    TenMinutes,
    /// In steps of a minute.
    Hour,
    /// In steps of 15 minutes.
    Day,
}

/// Rates and depths over time.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct History {
    /// The node that took the samples.
    pub node_name: String,
    /// The time between two samples.
    #[cfg_attr(feature = "json", serde(rename = "step_ms", serialize_with = "crate::json::millis"), schema(value_type = u64))]
    pub step: Duration,
    /// Oldest first. The steps in which the node was down or had no leader are missing.
    pub samples: Vec<Sample>,
}

/// One step of a history. Rates are averages over the step, and depths are those at its end.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = HistorySample))]
pub struct Sample {
    /// The end of the step, in cluster time (milliseconds since the Unix epoch).
    pub at_ms: u64,
    /// Messages that entered.
    pub in_per_second: f64,
    /// Messages that left in any way, or entered a dead set.
    pub out_per_second: f64,
    /// Messages that were acked.
    pub acked_per_second: f64,
    /// Messages that were leased again.
    pub redelivered_per_second: f64,
    /// Ready messages.
    pub ready: u64,
    /// Delayed messages.
    pub delayed: u64,
    /// Leased messages.
    pub leased: u64,
    /// Dead messages.
    pub dead: u64,
    /// Messages that were dropped as unroutable. Only the total of a caller with the role `monitor` has it.
    pub unroutable_per_second: Option<f64>,
}

/// The events of all nodes.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = ClusterEvents))]
pub struct Events {
    /// Newest first.
    pub events: Vec<Event>,
    /// The address and error of each member that did not respond.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::failed"), schema(value_type = Vec<crate::json::FailedNode>))]
    pub failed: Vec<(String, Error)>,
}

/// Something that happened to the cluster or to a connection.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = ClusterEvent))]
pub struct Event {
    /// When it was seen, by the node's clock, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The node that saw it first.
    pub node_name: String,
    /// `election`, `alarm`, `member`, `move`, `connection-closed` (by the node) or `connection-ended`.
    pub kind: String,
    /// What happened. It may contain control characters.
    pub message: String,
}

impl QueueActivity {
    /// When the next ready message or the longest leased one became due, whichever is earlier.
    #[must_use]
    pub fn oldest_due_at_ms(&self) -> Option<u64> {
        self.oldest_ready_due_at_ms
            .into_iter()
            .chain(self.oldest_leased_due_at_ms)
            .min()
    }
}

impl Client {
    /// Lists the queues, exchanges and schedules that need attention, in all vhosts that the caller may see.
    ///
    /// # Errors
    ///
    /// [`Unreachable`](Error::Unreachable) if there is no leader.
    pub async fn findings(&self) -> Result<Findings> {
        Ok(self.call(v1::ListFindingsRequest {}).await?.into())
    }

    /// Returns the activity of one queue, or of all in the vhost, by name. Queues with the default value are left out.
    ///
    /// # Errors
    ///
    /// [`Refused`](Error::Refused) with `QUEUE_NOT_FOUND`. [`Unreachable`](Error::Unreachable) if there is no leader.
    pub async fn queue_activity(&self, queue: Option<&str>) -> Result<BTreeMap<String, QueueActivity>> {
        let mut request = v1::ListQueueActivityRequest {
            queue: queue.map(str::to_owned),
            page_size: 1_000,
            after: String::new(),
        };
        let mut all = BTreeMap::new();
        loop {
            let page = self.call(request.clone()).await?;
            all.extend(page.queues.into_iter().map(|(name, wire)| (name, wire.into())));
            if page.next.is_empty() {
                return Ok(all);
            }
            request.after = page.next;
        }
    }

    /// Returns the history of a queue, or the sum over the queues of all vhosts that the caller may see. It comes from the
    /// node that has the most samples, because a node loses them when it restarts. Works without a leader.
    ///
    /// # Errors
    ///
    /// [`Refused`](Error::Refused) with `QUEUE_NOT_FOUND`. Fails if no node responds.
    pub async fn history(&self, queue: Option<&str>, range: Range) -> Result<History> {
        let range = match range {
            Range::TenMinutes => v1::HistoryRange::TenMinutes,
            Range::Hour => v1::HistoryRange::Hour,
            Range::Day => v1::HistoryRange::Day,
        };
        let request = v1::GetHistoryRequest {
            queue: queue.map(str::to_owned),
            range: range.into(),
        };
        let answers = self.call_responsive(request).await?.answers;
        // The samples of a node that is cut off are complete but old.
        let end = |answer: &v1::GetHistoryResponse| answer.samples.last().map_or(0, |sample| sample.at_ms);
        let newest = answers.iter().map(|(_, answer)| end(answer)).max().unwrap_or(0);
        let current = answers
            .into_iter()
            .filter(|(_, answer)| newest - end(answer) <= answer.step_ms);
        let (node_name, answer) = current
            .max_by_key(|(_, answer)| (answer.samples.len(), end(answer)))
            .unwrap_or_default();
        let samples = answer.samples.into_iter().map(Sample::from);
        Ok(History {
            node_name,
            step: Duration::from_millis(answer.step_ms),
            samples: samples.collect(),
        })
    }

    /// Lists the newest `count_max` events of these [kinds](EVENT_KINDS), or of all if none is given. An event that several
    /// nodes saw is listed once. Works without a leader.
    ///
    /// # Errors
    ///
    /// Fails if no node responds.
    pub async fn events(&self, kinds: &[String], count_max: usize) -> Result<Events> {
        let all = self.call_responsive(v1::ListEventsRequest {}).await?;
        let mut events = Vec::new();
        for (node_name, answer) in all.answers {
            let wanted = answer
                .events
                .into_iter()
                .filter(|wire| kinds.is_empty() || kinds.contains(&wire.kind));
            events.extend(wanted.map(|wire| Event {
                at_ms: wire.at_ms,
                node_name: node_name.clone(),
                kind: wire.kind,
                message: wire.message,
            }));
        }
        merge(&mut events);
        events.truncate(count_max);
        Ok(Events {
            events,
            failed: all.failed,
        })
    }
}

/// Keeps the first report of each event, and sorts the newest first. The text of an election has its term, so it never repeats.
fn merge(events: &mut Vec<Event>) {
    events.sort_by_key(|event| event.at_ms);
    let mut kept = BTreeMap::<String, (u64, String)>::new();
    events.retain(|event| {
        let is_repeated = kept.get(&event.message).is_some_and(|(at_ms, node_name)| {
            event.kind == "election"
                || (*node_name != event.node_name && event.at_ms - at_ms < SAME_EVENT_WITHIN_MS)
        });
        if !is_repeated {
            kept.insert(event.message.clone(), (event.at_ms, event.node_name.clone()));
        }
        !is_repeated
    });
    events.reverse();
}

impl FromStr for Range {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<Self, Self::Err> {
        match text {
            "10m" => Ok(Self::TenMinutes),
            "1h" => Ok(Self::Hour),
            "1d" | "24h" => Ok(Self::Day),
            _ => Err("give 10m, 1h or 1d"),
        }
    }
}

from_wire! {
    ListFindingsResponse => Findings { findings, omitted }
    Finding => Finding { vhost, queue, exchange, schedule, kind, messages, problem, repair }
    QueueActivity => QueueActivity {
        in_per_second, out_per_second, time_to_drain = drain_ms, oldest_ready_due_at_ms, oldest_leased_due_at_ms, partial
    }
    HistorySample => Sample {
        at_ms, in_per_second, out_per_second, acked_per_second, redelivered_per_second, ready, delayed, leased, dead,
        unroutable_per_second
    }
}
