//! The behaviours of imported queues that differ from those in the RabbitMQ that wrote the file, and can cost or hold up a message.
//!
//! Released programs rely on them, so an import names them and does not change them.

use serde_json::Value;

use super::format::{File, Queue};

const DEDUPLICATION: &str = "every queue drops a message whose x-deduplication-header it has seen within 5 minutes; \
                             a policy with \"dedup_window_ms\": 0 turns that off";
const HEADERS: &str = "the headers x-dedup-id, x-group and x-delay drop, hold back and delay messages on every queue; \
                       rename them if they mean something else";
const CONSUMER_TIMEOUT: &str = "a consumer that hangs keeps its messages unless its queue has a consumer timeout; \
                                `quorate serve --amqp-consumer-timeout 30m` gives RabbitMQ's default";
const DELIVERY_LIMIT: &str = "a quorum queue without a delivery limit redelivers a message for ever; \
                              a policy with \"delivery-limit\": 20 gives RabbitMQ's default";
const NACKS: &str = "basic.nack and a consumer timeout count towards a delivery limit; \
                     raise the limit of a queue whose consumers nack messages that have not failed";
const PRIORITIES: &str = "a quorum queue has two priorities, unless it is declared with x-max-priority";

/// None for a file that RabbitMQ has not written.
pub(super) fn notes(file: &File) -> Vec<String> {
    let Some(version) = version(file).filter(|_| !file.is_own() && !file.queues.is_empty()) else {
        return Vec::new();
    };
    let has_quorum = file.queues.iter().any(is_quorum);
    let notes = [
        (DEDUPLICATION, true),
        (HEADERS, true),
        (CONSUMER_TIMEOUT, version < (4, 3) || has_quorum),
        (DELIVERY_LIMIT, version >= (4, 0) && has_quorum),
        (NACKS, version >= (4, 3) && has_quorum),
        (PRIORITIES, version >= (4, 3) && has_quorum),
    ];
    let (major, minor) = version;
    let applying = notes.into_iter().filter(|(_, applies)| *applies);
    Vec::from_iter(applying.map(|(note, _)| format!("unlike in RabbitMQ {major}.{minor}, {note}")))
}

fn version(file: &File) -> Option<(u32, u32)> {
    let mut parts = file.others.get("rabbit_version")?.as_str()?.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

fn is_quorum(queue: &Queue) -> bool {
    let declared = queue.arguments.get("x-queue-type").and_then(Value::as_str);
    declared.or(queue.kind.as_deref()) == Some("quorum")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(fields: &str, kind: &str) -> usize {
        let json = format!(r#"{{{fields} "queues": [{{"name": "jobs", "type": "{kind}"}}]}}"#);
        notes(&File::parse(&json).unwrap()).len()
    }

    #[test]
    fn the_notes_follow_the_version_and_the_queue_types() {
        for (version, of_classic, of_quorum) in
            [("3.10.8", 3, 3), ("4.2.5", 3, 4), ("4.10.0", 2, 6), ("x", 0, 0)]
        {
            let fields = format!(r#""rabbit_version": "{version}","#);
            assert_eq!(
                [count(&fields, "classic"), count(&fields, "quorum")],
                [of_classic, of_quorum]
            );
        }
        assert_eq!(
            count(
                r#""rabbit_version": "4.2.0", "product_name": "Quorate","#,
                "quorum"
            ),
            0
        );
    }
}
