//! The dedup id of a message that a consumer publishes again.
//!
//! Frameworks retry a message by publishing it with all its headers, the dedup id included. That is a new attempt and no
//! duplicate. So the headers that count attempts become part of the id, and a second publish of one attempt still has the same id.

use amq_protocol::types::{AMQPValue, FieldArray, FieldTable};
use quorate_node::types::ATTEMPT_SEPARATOR;

use crate::table::{as_integer, field, label, string, text};

/// The counter that Spring AMQP and hand-written retry loops raise.
const RETRY_COUNTS: [&str; 2] = ["retry_count", "retry-count"];
/// Spring's `RepublishMessageRecoverer` adds it to a message that has failed.
const STACK_TRACE: &str = "x-exception-stacktrace";

/// `id` is that of the message's header. A first attempt keeps it.
pub(super) fn dedup_id(id: String, headers: &FieldTable) -> String {
    if id.is_empty() {
        return id;
    }
    let retry_count = RETRY_COUNTS.iter().find_map(|name| count(headers, name));
    let marks = [
        celery_retry(headers),
        retry_count.map(|count| format!("retry_count={count}")),
        deaths(headers).map(|count| format!("deaths={count}")),
        headers.contains_key(STACK_TRACE).then(|| "failed".to_owned()),
    ];
    let marks = Vec::from_iter(marks.into_iter().flatten());
    match marks.is_empty() {
        true => id,
        false => label(&string(&format!("{id}{ATTEMPT_SEPARATOR}{}", marks.join(",")))),
    }
}

/// The task's id is part of it, because a later task may get the same dedup id while the retries of this one are remembered.
fn celery_retry(headers: &FieldTable) -> Option<String> {
    let retries = count(headers, "retries").filter(|_| headers.contains_key("task"))?;
    Some(format!("task={},retries={retries}", text(field(headers, "id")?)))
}

/// How often the message was dead-lettered, if at all.
fn deaths(headers: &FieldTable) -> Option<i64> {
    let entries = field(headers, "x-death").and_then(AMQPValue::as_array);
    let entries = entries.into_iter().flat_map(FieldArray::as_slice);
    let counts = entries
        .filter_map(AMQPValue::as_field_table)
        .map(|entry| count(entry, "count").unwrap_or(1));
    counts.reduce(i64::saturating_add)
}

/// None unless it is above zero.
fn count(table: &FieldTable, name: &str) -> Option<i64> {
    field(table, name).and_then(as_integer).filter(|count| *count > 0)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::table::table;

    fn id_of(headers: &[(&str, AMQPValue)]) -> String {
        dedup_id("order-1".to_owned(), &table(headers.iter().cloned()))
    }

    fn celery(task_id: &str, retries: i32) -> String {
        id_of(&[
            ("task", string("charge")),
            ("id", string(task_id)),
            ("retries", AMQPValue::LongInt(retries)),
        ])
    }

    fn dead_letter(counts: &[i64]) -> String {
        let entry = |count: &i64| AMQPValue::FieldTable(table([("count", AMQPValue::LongLongInt(*count))]));
        id_of(&[(
            "x-death",
            AMQPValue::FieldArray(Vec::from_iter(counts.iter().map(entry)).into()),
        )])
    }

    #[test]
    fn a_first_attempt_keeps_its_id() {
        let unrelated = id_of(&[
            ("retries", AMQPValue::LongInt(3)),
            ("retry_count", AMQPValue::LongInt(0)),
        ]);
        for id in [celery("a", 0), celery("b", 0), dead_letter(&[]), unrelated] {
            assert_eq!(id, "order-1");
        }
    }

    #[test]
    fn each_retry_has_an_id_of_its_own() {
        let ids = [
            celery("a", 0),
            celery("a", 1),
            celery("a", 2),
            celery("b", 1),
            dead_letter(&[1]),
            dead_letter(&[1, 1]),
            dead_letter(&[i64::MAX, 1]),
            id_of(&[("retry_count", AMQPValue::LongLongInt(1))]),
            id_of(&[(STACK_TRACE, string("at Listener.onMessage"))]),
        ];
        assert_eq!(BTreeSet::from_iter(&ids).len(), ids.len(), "{ids:?}");
        assert_eq!(ids[1], "order-1#quorate-attempt:task=a,retries=1");
    }

    #[test]
    fn a_retry_gets_no_id_without_one_and_none_that_is_too_long() {
        let headers = table([("retry_count", AMQPValue::LongInt(1))]);
        assert_eq!(dedup_id(String::new(), &headers), "");
        let [one, other] = ["a", "b"].map(|letter| dedup_id(letter.repeat(255), &headers));
        assert!(one.len() <= 255 && one != other, "{one}");
    }
}
