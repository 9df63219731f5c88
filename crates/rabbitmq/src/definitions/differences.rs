//! The behaviours of imported queues that differ from those in the RabbitMQ that wrote the file, and can cost or hold up a message.
//!
//! Released programs rely on them, so an import names them and does not change them.

use serde_json::Value;

use super::format::{File, Queue};
use super::plan::OldSource;

const HEADERS: &str = "the headers x-dedup-id, x-group and x-delay drop, hold back and delay messages on every queue; \
                       rename them if they mean something else";
const CONSUMER_TIMEOUT: &str = "a consumer that hangs keeps its messages unless its queue has a consumer timeout; \
                                `quorate serve --amqp-consumer-timeout 30m` gives RabbitMQ's default";

/// None for a file that RabbitMQ has not written.
pub(super) fn notes(file: &File) -> Vec<String> {
    let Some(version) = version(file).filter(|_| !file.is_own() && !file.queues.is_empty()) else {
        return Vec::new();
    };
    let has_timeout = version < (4, 3) || file.queues.iter().any(is_quorum);
    let notes = [HEADERS]
        .into_iter()
        .chain(has_timeout.then_some(CONSUMER_TIMEOUT));
    let (major, minor) = version;
    Vec::from_iter(notes.map(|note| format!("unlike in RabbitMQ {major}.{minor}, {note}")))
}

/// Some if the file's quorum queues keep the rules that they had.
pub(super) fn old_source(file: &File) -> Option<OldSource> {
    let version = version(file).filter(|version| *version < (4, 3))?;
    Some(OldSource {
        has_default_limit: version >= (4, 0) && !file.is_own(),
    })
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
    fn a_quorum_queue_keeps_the_rules_of_its_source() {
        for (fields, has_default_limit) in [
            (r#""rabbit_version": "3.13.7""#, Some(false)),
            (r#""rabbit_version": "4.2.5""#, Some(true)),
            (
                r#""rabbit_version": "4.2.0", "product_name": "Quorate""#,
                Some(false),
            ),
            (r#""rabbit_version": "4.3.0""#, None),
            (r#""queues": []"#, None),
        ] {
            let source = old_source(&File::parse(&format!("{{{fields}}}")).unwrap());
            assert_eq!(
                source.map(|source| source.has_default_limit),
                has_default_limit,
                "{fields}"
            );
        }
    }

    #[test]
    fn the_notes_follow_the_version_and_the_queue_types() {
        for (version, of_classic, of_quorum) in
            [("3.10.8", 2, 2), ("4.2.5", 2, 2), ("4.10.0", 1, 2), ("x", 0, 0)]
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
