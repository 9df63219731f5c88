//! Every count in `docs/limits.md` has a row in the table of budgets, or a reason here why it needs none.

use super::rows::ROWS;

const PAGE: &str = include_str!("../../../../docs/limits.md");

/// A number before one of these words is no count.
const UNITS: [&str; 11] = [
    "to", "KiB", "MiB", "GiB", "bytes", "ms", "s", "minutes", "hours", "years", "days",
];

/// Each reason with the beginnings of the names of its limits.
#[rustfmt::skip]
const WITHOUT_ROW: &[(&str, &[&str])] = &[
    ("the range of a value, which takes the same memory whatever it is", &[
        "Priority", "A time in", "[Rate limit]", "Burst of", "Partitions of a stream", "Message and context values",
    ]),
    ("part of one request, whose memory `rules::memory` and `rules::decoding` check on every protocol", &[
        "Nesting of", "Messages in one", "[Fields]", "Publishes in one", "Data that one", "Copies made by", "[Routing work]",
        "Routing work", "Settlements in one", "Keys in `CC`", "Connections that one", "Frames of a", "Redis command", "Filters of",
        "One request of", "Values in one section", "Those copies",
    ]),
    ("part of one response, of which a fixed number are built at a time", &[
        "Items in a page", "Work of one browse", "Response to a trace", "Bodies that a trace", "Categories of", "Listings, browses",
        "Traces running", "Notes of an", "Queues and exchanges that",
    ]),
    ("work, and nothing that is kept", &[
        "Queues that can dead-letter", "Chain of full", "A pattern with", "Backtracks of", "Steps of a", "A client that has vanished",
    ]),
    ("kept by the row `policies`, whose patterns count toward it", &["States of all"]),
    ("held only during one step of an operator, or an outage of a shard", &[
        "Moves of queues", "Leased messages of a move", "Membership changes", "Backups at a", "Cancelled consumers of",
    ]),
    ("made by nodes and their operators, and not by clients", &[
        "Shards ever", "Connections to the peer", "Log since", "Log entries kept", "[Superseded logs]", "Salvaged nodes", "Node ids",
    ]),
];

#[test]
fn every_count_on_the_page_of_limits_has_a_row() {
    let counts = Vec::from_iter(PAGE.lines().filter_map(name_of_count));
    let of_rows = ROWS.iter().flat_map(|row| row.limits);
    let known = Vec::from_iter(of_rows.chain(WITHOUT_ROW.iter().flat_map(|(_, limits)| *limits)));
    // A name of one word stands for itself alone.
    let names =
        |start: &str, name: &str| name == start || start.contains([' ', '[']) && name.starts_with(start);

    let lacking = counts
        .iter()
        .filter(|name| !known.iter().any(|start| names(start, name)));
    assert_eq!(
        Vec::from_iter(lacking),
        Vec::<&&str>::new(),
        "these need a row in rows.rs"
    );
    let outdated = known
        .iter()
        .filter(|start| !counts.iter().any(|name| names(start, name)));
    assert_eq!(
        Vec::from_iter(outdated),
        Vec::<&&&str>::new(),
        "these are not on the page"
    );
}

/// The name of the limit in a line of a table, if its value has a number without a unit.
fn name_of_count(line: &str) -> Option<&str> {
    let ["", name, value, _, ""] = Vec::from_iter(line.split('|').map(str::trim))[..] else {
        return None;
    };
    let words = value
        .split_whitespace()
        .map(|word| word.trim_matches(['.', ',', ';', ':', '(', ')']));
    let words = Vec::from_iter(words.chain([""]));
    let is_count =
        |pair: &[&str]| pair[0].replace(',', "").parse::<u64>().is_ok() && !UNITS.contains(&pair[1]);
    words.windows(2).any(is_count).then_some(name)
}
