//! Finds the queues whose messages may be past their delivery limit.
//!
//! From RabbitMQ 4.3 on, the dead letter of a quorum queue keeps its count of attempts. A quorum queue that gets it drops it at any
//! return if that count is above its own limit. A read cannot be undone then, so the routes must tell beforehand.

use std::collections::BTreeSet;

use serde_json::Value;

use super::selection::Queue;
use super::source::Source;

/// Whether the dead letters of a queue may have used attempts that matter to a survey. A delay queue passes them on.
pub(super) fn keep_attempts(queue: &Queue, source: &Source) -> bool {
    queue.version(source).is_none()
        && !source.counts_all_returns()
        && queue.is_quorum()
        && queue.has_dead_letter_exchange()
}

/// The vhosts and names of the queues that the dead letters of these queues can reach with some routing key.
pub(super) fn targets(queues: &[&Queue], bindings: &[Value]) -> BTreeSet<(String, String)> {
    let (mut targets, mut exchanges) = (BTreeSet::new(), Vec::new());
    for queue in queues {
        match queue.text("dead-letter-exchange") {
            Some("") => {
                let name = queue.text("dead-letter-routing-key").unwrap_or(&queue.name);
                targets.insert((queue.vhost.clone(), name.to_owned()));
            }
            name => exchanges.extend(name.map(|name| (queue.vhost.as_str(), name))),
        }
    }
    let mut visited = BTreeSet::new();
    while let Some((vhost, exchange)) = exchanges.pop() {
        if !visited.insert((vhost, exchange)) {
            continue;
        }
        let is_its = |binding: &&Value| binding["vhost"] == vhost && binding["source"] == exchange;
        for binding in bindings.iter().filter(is_its) {
            let destination = binding["destination"].as_str().unwrap_or_default();
            if binding["destination_type"] == "queue" {
                targets.insert((vhost.to_owned(), destination.to_owned()));
            } else {
                exchanges.push((vhost, destination));
            }
        }
    }
    targets
}

#[cfg(test)]
mod tests {
    use serde::Deserialize as _;
    use serde_json::json;

    use super::*;

    #[test]
    fn dead_letters_go_by_their_key_or_through_any_chain_of_exchanges() {
        let queue = |arguments| Queue::deserialize(json!({ "vhost": "/", "arguments": arguments })).unwrap();
        let by_key = queue(json!({ "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "named" }));
        let by_exchange = queue(json!({ "x-dead-letter-exchange": "first" }));
        let bindings = [
            ("/", "first", "exchange", "second"),
            ("/", "second", "exchange", "first"),
            ("/", "second", "queue", "bound"),
            ("/", "", "queue", "unrelated"),
            ("other", "first", "queue", "elsewhere"),
        ];
        let bindings = bindings.map(|(vhost, source, kind, name)| {
            json!({ "vhost": vhost, "source": source, "destination_type": kind, "destination": name })
        });
        let found = targets(&[&by_key, &by_exchange], &bindings);
        assert_eq!(
            Vec::from_iter(found.iter().map(|(_, name)| name)),
            ["bound", "named"]
        );
    }
}
