//! Message history, merged from the trace journals of all nodes.

mod kept;

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::{BoxFuture, join_all};
use quorate_proto::v1;
use quorate_proto::v1::trace_request::Message as WireTraced;

use crate::client::Client;
use crate::error::{CallTarget, Error, Result};
use crate::message::{given, nonzero};
use crate::reason::Reason;

/// Selects the messages to trace. A string converts to a message id.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TraceQuery {
    /// The message with this id.
    MessageId(String),
    /// Every message that was published with this dedup id.
    DedupId(String),
    /// Every message with this header that is in a queue or in the recent log. The names `message_id` and
    /// `correlation_id` also match the AMQP properties.
    Header {
        /// The header name.
        name: String,
        /// The header value.
        value: String,
    },
}

/// The merged result of `Client::trace`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct Trace {
    /// The events, grouped by message, and in the order in which they happened within each.
    pub events: Vec<TraceEvent>,
    /// Ranges of log indexes that no responding node has in its journal, between the first and last index
    /// covered.
    pub gaps: Vec<JournalGap>,
    /// Whether a node cut its results short because of a size or time limit.
    pub truncated: bool,
    /// The nodes that responded.
    pub nodes: Vec<TracedNode>,
    /// The address and error of each node for which a query failed.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::failed"), schema(value_type = Vec<crate::json::FailedNode>))]
    pub failed: Vec<(String, Error)>,
}

/// The range of the log that a node's journal covers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = TraceNode))]
pub struct TracedNode {
    /// The address that was queried.
    pub address: String,
    /// The node id.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::id"), schema(value_type = String))]
    pub node_id: u64,
    /// The first log index in the node's journal, or 0 if it has no journal.
    pub begins_at_index: u64,
    /// Cluster time of that entry, milliseconds since the Unix epoch.
    pub begins_at_ms: u64,
    /// The response reflects all log entries up to this index.
    pub read_index: u64,
}

/// An inclusive range of log indexes that is missing from the journals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = TraceGap))]
pub struct JournalGap {
    /// The first missing index.
    pub from: u64,
    /// The last missing index.
    pub to: u64,
}

/// One event in a message's history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct TraceEvent {
    /// The message id.
    pub message_id: String,
    /// The index of the log entry.
    pub log_index: u64,
    /// The event's position among the events of that entry.
    pub ordinal: u32,
    /// Cluster time of the entry, milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The queue name.
    pub queue: String,
    /// `published`, `arrived`, `duplicate`, `due`, `leased`, `extended`,
    /// `nacked`, `lease-expired`, `connection-broke`, `released`, `session-ended`, `rescheduled`,
    /// `died`, `redriven`, `redrive-undone`, `acked`, `expired`,
    /// `dead-lettered`, `dropped`, `deleted` or `moved`.
    pub change: String,
    /// For a lease: the attempt number, starting at 1.
    pub attempt: Option<u32>,
    /// For a lease: its fence.
    pub fence: Option<u64>,
    /// For a push consumer's lease: the session.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::optional_id"), schema(value_type = Option<String>))]
    pub session: Option<u64>,
    /// For a push consumer's lease: the consumer's number within the session.
    pub consumer: Option<u32>,
    /// For a push consumer's lease: the consumer's name.
    pub consumer_name: Option<String>,
    /// For a push consumer's lease: the node that the consumer is connected to.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::optional_id"), schema(value_type = Option<String>))]
    pub node_id: Option<u64>,
    /// For a pulled lease: the client id.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::optional_id"), schema(value_type = Option<String>))]
    pub client: Option<u64>,
    /// For the first lease in a queue, milliseconds since it was due. For an ack, milliseconds since the
    /// lease.
    pub took_ms: Option<u64>,
    /// Why the message became dead or left the queue, if applicable.
    pub reason: Option<String>,
    /// The error that the consumer reported.
    pub error: Option<String>,
    /// The queues that the message went to or came from.
    pub queues: Vec<String>,
    /// The time that the event refers to, such as the end of a lease or a delay, in cluster time
    /// (milliseconds since the Unix epoch).
    pub until_ms: Option<u64>,
    /// The exchange that the message was published to.
    pub exchange: Option<String>,
    /// The dedup id that the message was published with.
    pub dedup_id: Option<String>,
}

/// One node's trace response.
struct NodeTrace {
    address: String,
    answer: v1::TraceResponse,
}

impl Client {
    /// Returns a message's history, even after it has left its queue, as far back as the journals reach.
    /// Queries every known node and merges the results, so one node's journal can fill gaps in another's.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// for event in client.trace("17-0").await?.events {
    ///     println!("{} {} {}", event.at_ms, event.queue, event.change);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails with the first node's error if no node returns a trace: [`Refused`](crate::Error::Refused) with
    /// `INVALID_ARGUMENT`, or [`Unreachable`](crate::Error::Unreachable).
    pub async fn trace(&self, traced: impl Into<TraceQuery>) -> Result<Trace> {
        self.trace_everywhere(traced.into().into_wire()).await
    }

    /// Traces the messages that a text identifies. Tries it as a message id, then as a dedup id, and then as a
    /// [header](TraceQuery::Header), written `name=value` or as the value alone. Returns the first trace with events.
    ///
    /// # Errors
    ///
    /// Same as [`trace`](Self::trace).
    pub async fn search_trace(&self, text: &str) -> Result<Trace> {
        let text = text.trim();
        let mut empty = None;
        for query in
            [WireTraced::MessageId, WireTraced::DedupId, WireTraced::Text].map(|kind| kind(text.to_owned()))
        {
            match self.trace_everywhere(query).await {
                Ok(trace) if trace.events.is_empty() => empty = Some(trace),
                // The text is not of this kind, or the nodes are too old for it.
                Err(error) if error.reason() == Some(Reason::InvalidArgument) => {}
                result => return result,
            }
        }
        empty.ok_or_else(|| Error::Invalid("give an id or a header of the message to trace".to_owned()))
    }

    #[inline(never)]
    fn trace_everywhere(&self, traced: WireTraced) -> BoxFuture<'_, Result<Trace>> {
        Box::pin(async move {
            let (addresses, mut failed) = self.nodes_apart().await;
            let asking = addresses.into_iter().map(|address| {
                let request = traced.clone();
                async move {
                    let answer = self.trace_at(&address, request).await;
                    (address, answer)
                }
            });
            let mut node_traces = Vec::new();
            for (address, answer) in join_all(asking).await {
                match answer {
                    Ok(answer) => node_traces.push(NodeTrace { address, answer }),
                    Err(error) => failed.push((address, error)),
                }
            }
            if node_traces.is_empty() {
                let error = failed.into_iter().map(|(_, error)| error).next();
                return Err(error.unwrap_or_else(|| Error::Unreachable {
                    who: CallTarget::Any,
                    cause: "no node is known".to_owned(),
                    request_id: None,
                }));
            }
            if !matches!(traced, WireTraced::MessageId(_)) {
                self.ask_by_id(&mut node_traces, &mut failed).await;
            }
            Ok(merge(node_traces, failed))
        })
    }

    /// Returns one address per responding node, and the errors of the other nodes.
    async fn nodes_apart(&self) -> (Vec<String>, Vec<(String, Error)>) {
        let (mut addresses, mut failed) = (Vec::new(), Vec::new());
        let mut nodes = BTreeSet::new();
        for (address, status) in self.cluster().status_all().await {
            match status {
                Ok(status) if nodes.insert(status.node_id) => addresses.push(address),
                Ok(_) => {}
                Err(error) => failed.push((address, error)),
            }
        }
        (addresses, failed)
    }

    /// Queries each node by id for the messages that only other nodes found. A node whose journal starts
    /// after a message's publish can find that message only by id.
    async fn ask_by_id(&self, node_traces: &mut [NodeTrace], failed: &mut Vec<(String, Error)>) {
        let found: BTreeSet<String> = node_traces.iter().flat_map(NodeTrace::messages).collect();
        let asking = node_traces.iter_mut().map(|node_trace| {
            let found = &found;
            async move {
                let known: BTreeSet<String> = node_trace.messages().collect();
                for id in found.difference(&known) {
                    let request = WireTraced::MessageId(id.clone());
                    let answer = self.trace_at(&node_trace.address, request).await;
                    let answer = answer.map_err(|error| (node_trace.address.clone(), error))?;
                    node_trace.answer.events.extend(answer.events);
                    node_trace.answer.truncated |= answer.truncated;
                }
                Ok(())
            }
        });
        let results: Vec<Result<(), (String, Error)>> = join_all(asking).await;
        failed.extend(results.into_iter().filter_map(Result::err));
    }

    async fn trace_at(&self, address: &str, traced: WireTraced) -> Result<v1::TraceResponse> {
        let request = v1::TraceRequest {
            message: Some(traced),
        };
        self.caller.call_node(address, request, self.timeout()).await
    }
}

impl NodeTrace {
    fn messages(&self) -> impl Iterator<Item = String> {
        self.answer.events.iter().map(|event| event.message_id.clone())
    }

    /// Returns the inclusive ranges of log indexes in this node's journal, in order.
    fn has(&self) -> Vec<(u64, u64)> {
        if self.answer.begins_at_index == 0 {
            return Vec::new();
        }
        let mut gaps: Vec<_> = self.answer.gaps.iter().map(|gap| (gap.from, gap.to)).collect();
        gaps.sort_unstable();
        let mut has = Vec::new();
        let mut next = self.answer.begins_at_index;
        for (from, to) in gaps {
            if from > next {
                has.push((next, from - 1));
            }
            next = next.max(to.saturating_add(1));
        }
        if next <= self.answer.read_index {
            has.push((next, self.answer.read_index));
        }
        has
    }
}

fn merge(node_traces: Vec<NodeTrace>, failed: Vec<(String, Error)>) -> Trace {
    let gaps = gaps(node_traces.iter().flat_map(NodeTrace::has).collect());
    let mut events = BTreeMap::new();
    let mut nodes = Vec::new();
    let mut truncated = false;
    for NodeTrace { address, answer } in node_traces {
        truncated |= answer.truncated;
        nodes.push(TracedNode {
            address,
            node_id: answer.node_id,
            begins_at_index: answer.begins_at_index,
            begins_at_ms: answer.begins_at_ms,
            read_index: answer.read_index,
        });
        for event in answer.events.into_iter().map(TraceEvent::from) {
            let key = (id_order(&event.message_id), event.log_index, event.ordinal);
            events.entry(key).or_insert(event);
        }
    }
    // Within a log, time follows the index. A message whose queue has moved has events in several logs.
    let mut events = Vec::from_iter(events.into_values());
    events.sort_by_cached_key(|event| (id_order(&event.message_id), event.at_ms));
    Trace {
        events,
        gaps,
        truncated,
        nodes,
        failed,
    }
}

/// Orders ids such as `17-0` and `s3:17-0` by shard, log index and number.
fn id_order(id: &str) -> (bool, Vec<Option<u64>>, String) {
    let numbers = id.split(['s', ':', '-']).map(|number| number.parse().ok());
    (id.starts_with('s'), numbers.collect(), id.to_owned())
}

/// Returns the gaps between ranges of log indexes.
fn gaps(mut spans: Vec<(u64, u64)>) -> Vec<JournalGap> {
    spans.sort_unstable();
    let mut gaps = Vec::new();
    let mut reached: Option<u64> = None;
    for (from, to) in spans {
        if let Some(reached) = reached
            && from > reached + 1
        {
            gaps.push(JournalGap {
                from: reached + 1,
                to: from - 1,
            });
        }
        reached = reached.max(Some(to));
    }
    gaps
}

impl TraceQuery {
    /// Selects by message id.
    pub fn message_id(id: impl Into<String>) -> Self {
        Self::MessageId(id.into())
    }

    /// Selects by the dedup id that the message was published with.
    pub fn dedup_id(id: impl Into<String>) -> Self {
        Self::DedupId(id.into())
    }

    /// Selects by [header](Self::Header).
    pub fn header(name: impl Into<String>, value: impl Into<String>) -> Self {
        Self::Header {
            name: name.into(),
            value: value.into(),
        }
    }

    fn into_wire(self) -> WireTraced {
        match self {
            Self::MessageId(id) => WireTraced::MessageId(id),
            Self::DedupId(id) => WireTraced::DedupId(id),
            Self::Header { name, value } => WireTraced::Header(v1::Header { name, value }),
        }
    }
}

impl From<String> for TraceQuery {
    fn from(message_id: String) -> Self {
        Self::MessageId(message_id)
    }
}

impl From<&str> for TraceQuery {
    fn from(message_id: &str) -> Self {
        Self::message_id(message_id)
    }
}

impl From<&String> for TraceQuery {
    fn from(message_id: &String) -> Self {
        Self::message_id(message_id)
    }
}

impl From<v1::TraceEvent> for TraceEvent {
    fn from(wire: v1::TraceEvent) -> Self {
        let pushed = wire.session != 0;
        Self {
            message_id: wire.message_id,
            log_index: wire.log_index,
            ordinal: wire.ordinal,
            at_ms: wire.at_ms,
            queue: wire.queue,
            change: wire.change,
            attempt: nonzero(wire.attempt),
            fence: nonzero(wire.fence),
            session: nonzero(wire.session),
            consumer: pushed.then_some(wire.consumer),
            consumer_name: given(wire.consumer_name),
            node_id: nonzero(wire.node_id),
            client: nonzero(wire.client),
            took_ms: wire.took_ms,
            reason: given(wire.reason),
            error: given(wire.error),
            queues: wire.queues,
            until_ms: nonzero(wire.until_ms),
            exchange: given(wire.exchange),
            dedup_id: given(wire.dedup_id),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_ordered_by_their_numbers() {
        let ordered = ["9-0", "17-2", "17-10", "s3:9-0", "s3:17-0", "s10:1-0"];
        assert!(ordered.map(id_order).is_sorted());
    }

    fn node_trace(begins: u64, read: u64, gaps: &[(u64, u64)]) -> NodeTrace {
        let gaps = gaps.iter().map(|&(from, to)| v1::JournalGap { from, to });
        NodeTrace {
            address: String::new(),
            answer: v1::TraceResponse {
                begins_at_index: begins,
                read_index: read,
                gaps: gaps.collect(),
                ..Default::default()
            },
        }
    }

    fn merged_gaps(node_traces: Vec<NodeTrace>) -> Vec<(u64, u64)> {
        let trace = merge(node_traces, Vec::new());
        trace.gaps.iter().map(|gap| (gap.from, gap.to)).collect()
    }

    #[test]
    fn a_gap_that_another_node_fills_is_none() {
        assert_eq!(merged_gaps(vec![node_trace(10, 90, &[(20, 40)])]), [(20, 40)]);
        let both = || {
            vec![
                node_trace(10, 90, &[(20, 40), (60, 70)]),
                node_trace(30, 80, &[(65, 80)]),
            ]
        };
        assert_eq!(merged_gaps(both()), [(20, 29), (65, 70)]);
        let mut without = both();
        without.push(node_trace(0, 0, &[]));
        assert_eq!(
            merged_gaps(without),
            [(20, 29), (65, 70)],
            "a node without a journal has no part in it"
        );
        let mut three = both();
        three.push(node_trace(15, 100, &[]));
        assert_eq!(merged_gaps(three), []);
    }

    #[test]
    fn a_journal_that_is_all_gap_has_nothing() {
        assert_eq!(node_trace(10, 20, &[(5, 30)]).has(), []);
        assert_eq!(node_trace(10, 20, &[(10, 12), (20, u64::MAX)]).has(), [(13, 19)]);
    }
}
