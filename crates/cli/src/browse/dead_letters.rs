//! `quorate browse --by-error`: the groups of a queue's dead letters.

use quorate_client::{DeadLetterGroup, DeadLetterGroups};

use crate::body::escaped_line;
use crate::exit::Failure;
use crate::options::Context;
use crate::table::{Align, table};
use crate::timestamp::{ago, now_ms};
use crate::values::messages;

const COLUMNS: [(&str, Align); 5] = [
    ("MESSAGES", Align::Right),
    ("ORIGIN", Align::Left),
    ("REASON", Align::Left),
    ("LATEST", Align::Right),
    ("ERROR", Align::Left),
];

/// Prints the largest `limit` groups.
pub(super) fn show(found: &DeadLetterGroups, limit: u64, context: &Context) -> Result<(), Failure> {
    let shown = || {
        found
            .groups
            .iter()
            .take(usize::try_from(limit).unwrap_or(usize::MAX))
    };
    if context.output.is_json() {
        for group in shown() {
            context.output.line(group)?;
        }
    } else {
        context
            .output
            .text(&table(COLUMNS, &shown().map(row).collect::<Vec<_>>()))?;
    }
    let others = found.total - shown().map(|group| group.count).sum::<u64>();
    if others > 0 {
        note!(
            "{} in further groups: raise --limit, or filter by --origin or --reason",
            messages(others)
        );
    }
    Ok(())
}

fn row(group: &DeadLetterGroup) -> [String; 5] {
    [
        group.count.to_string(),
        escaped_line(&group.origin_queue),
        group.reason.clone(),
        ago(group.latest_at_ms, now_ms()),
        escaped_line(group.common_error.as_ref().unwrap_or(&group.error_pattern)),
    ]
}
