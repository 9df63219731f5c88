//! Compares the end of a run with RabbitMQ's own counts. A difference is a problem, and so is a count that RabbitMQ does not give.

use serde_json::Value;

use super::changes::exchange_label;
use super::drain::{Drain, Problem, ProblemKind};
use super::report::{Report, Row};
use super::selection::{Queue, Selection};
use crate::exit::{Class, Failure};
use crate::timestamp::timestamp_text;
use crate::values::messages;

const NOT_REPORTED: &str =
    "RabbitMQ does not report its messages; check that it runs there, and that statistics are enabled";

/// RabbitMQ's queues, in the order of their ids.
type Listing<'a> = Result<&'a [Queue], &'a Failure>;

/// The corrected count of what is left of a queue, and why it differs. None if RabbitMQ's totals agree with the drain's count.
pub(super) fn unseen(drain: &Drain, totals: Listing<'_>) -> Option<(Option<u64>, Problem)> {
    let listed = match find(&drain.queue, totals) {
        Ok(listed) => listed?,
        Err(problem) => return Some((None, problem)),
    };
    let (left, withheld_count) = (drain.left?, listed.withheld_count().unwrap_or(0));
    let (count, text) = match (listed.messages, listed.messages_unacknowledged) {
        (_, Some(held @ 1..)) => (
            Some(left + held + withheld_count),
            format!("its consumers there hold {held}; stop them, and run this command again"),
        ),
        _ if withheld_count > 0 => (Some(left + withheld_count), withheld(withheld_count, listed)),
        (Some(count), _) if count <= left => return None,
        (Some(count), _) => (
            Some(count),
            "it has new messages, or no leader on RabbitMQ; run this command again".to_owned(),
        ),
        (None, _) => (None, NOT_REPORTED.to_owned()),
    };
    Some((count, Problem::new(ProblemKind::Blocked, text)))
}

/// Describes the messages of [`Queue::withheld_count`].
pub(super) fn withheld(count: u64, queue: &Queue) -> String {
    let delayed = queue.messages_delayed.unwrap_or(0).min(count);
    let until =
        (queue.last_delayed_at).map_or_default(|at| format!(", the last until {}", timestamp_text(at)));
    let of_delayed = format!(
        "RabbitMQ delays {}{until}; keep --follow running until then",
        messages(delayed)
    );
    match (delayed, count - delayed) {
        (0, others) => dead_letters(others),
        (_, 0) => of_delayed,
        (_, others) => format!("{of_delayed}; and {}", dead_letters(others)),
    }
}

fn dead_letters(count: u64) -> String {
    format!(
        "RabbitMQ holds back {}, such as dead letters that wait for their target; on RabbitMQ, bind a queue that has room to \
         its dead-letter exchange, and use --follow until RabbitMQ has tried them again",
        messages(count)
    )
}

/// Corrects the count of a stream whose copy seems complete. `oldest` is the first offset that RabbitMQ delivers.
pub(super) fn compare_stream(drain: &mut Drain, oldest: Result<Option<u64>, Problem>, listing: Listing<'_>) {
    let Some(copy) = drain.stream.as_mut().filter(|_| drain.left == Some(0)) else {
        return;
    };
    let blocked = |text| Problem::new(ProblemKind::Blocked, text);
    if let Ok(Some(oldest)) = oldest {
        copy.observe_oldest(oldest);
    }
    let missing = find(&drain.queue, listing).and_then(|listed| {
        // RabbitMQ 3.10 does not report the segments. It does not skip a compressed batch either, but closes the connection.
        let counts = listed.and_then(|it| Some((it.messages?, it.segments.unwrap_or(u64::MAX))));
        let (count, segments) = counts.ok_or_else(|| blocked(NOT_REPORTED.to_owned()))?;
        Ok(copy.missing_count(count, segments, oldest?))
    });
    (drain.left, drain.problem) = match missing {
        Ok(0) => return,
        Ok(count) => {
            let text = format!(
                "{count} of the entries that RabbitMQ counts have no copy here; they are messages in compressed batches, which \
                 RabbitMQ does not deliver over AMQP, records of its own such as the offsets of stream clients, messages above a limit, or messages \
                 that came after the copy; keep the stream on RabbitMQ until you know which"
            );
            (Some(count), Some(blocked(text)))
        }
        Err(problem) => (None, Some(problem)),
    };
    drain.before = drain.left.map(|left| left + drain.moved);
}

/// None for a queue that was deleted.
fn find<'a>(queue: &Queue, listing: Listing<'a>) -> Result<Option<&'a Queue>, Problem> {
    let queues = listing.map_err(|failure| Problem::new(ProblemKind::Failed, failure.message()))?;
    let place = queues.binary_search_by_key(&queue.id(), Queue::id);
    Ok(place.ok().map(|place| &queues[place]))
}

/// Reports the queues that the run has not moved and that may have messages. Only the totals of a classic queue are current.
pub(super) fn report_other_queues(totals: Result<Vec<Queue>, Failure>, report: &mut Report) {
    let queues = match totals {
        Ok(queues) => queues,
        Err(failure) => return uncounted("queues", &failure, report),
    };
    for queue in queues {
        if (queue.is_quorum() || queue.messages != Some(0)) && !report.has_row(&queue) {
            let text = "was not moved, because it is new or exclusive; run this command again";
            report.problem(Class::Refused, format!("{} {text}", queue.label()));
            report.add(Row::of(&queue, None));
        }
    }
}

/// Reports the exchanges of the delayed-message plugin that may have messages.
pub(super) async fn report_delayed_exchanges(selection: &Selection<'_>, report: &mut Report) {
    let read = async {
        let nodes: Vec<Value> = selection.source.get("nodes?columns=name").await?;
        Ok((nodes.len(), selection.exchanges().await?))
    };
    let (node_count, exchanges) = match read.await {
        Ok(read) => read,
        Err(failure) => return uncounted("exchanges", &failure, report),
    };
    for exchange in exchanges {
        if let Some(text) = delayed(&exchange, node_count) {
            report.problem(Class::Refused, format!("{}: {text}", exchange_label(&exchange)));
        }
    }
}

/// Each node of RabbitMQ keeps and counts only the messages that were published through it.
fn delayed(exchange: &Value, node_count: usize) -> Option<String> {
    match exchange["messages_delayed"].as_u64() {
        _ if exchange["type"] != "x-delayed-message" => None,
        Some(0) if node_count == 1 => None,
        Some(count @ 1..) => Some(format!(
            "it delays at least {}; keep --follow running until the last is due",
            messages(count)
        )),
        _ => Some(
            "RabbitMQ does not count the messages that wait in it on all nodes; keep --follow running for its longest delay \
             after its last publish, and then delete it on RabbitMQ"
                .to_owned(),
        ),
    }
}

fn uncounted(kind: &str, failure: &Failure, report: &mut Report) {
    let text = format!("RabbitMQ's {kind} could not be counted: {}", failure.message());
    report.problem(Class::Unreachable, text);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn delayed_messages_are_not_called_dead_letters() {
        let queue = json!({ "messages_delayed": 2, "last_delayed_at": 1_800_000_000_000_u64 });
        let queue = serde_json::from_value(queue).unwrap();
        let text = withheld(2, &queue);
        assert!(
            text.starts_with("RabbitMQ delays 2 messages, the last until 2027-01-15"),
            "{text}"
        );
        assert!(!text.contains("dead letters") && withheld(3, &queue).contains("holds back 1 message"));
    }

    #[test]
    fn a_delayed_exchange_is_empty_only_if_the_only_node_says_so() {
        let is_empty = |count: Option<u64>, node_count| {
            let exchange = json!({ "type": "x-delayed-message", "messages_delayed": count });
            delayed(&exchange, node_count).is_none()
        };
        assert!(is_empty(Some(0), 1));
        assert!(!is_empty(Some(2), 1) && !is_empty(Some(0), 3) && !is_empty(None, 1));
        assert_eq!(delayed(&json!({ "type": "topic" }), 3), None);
    }
}
