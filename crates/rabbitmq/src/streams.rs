//! The arguments of streams, and of their consumers.

use amq_protocol::types::{AMQPValue, FieldTable};
use quorate_node::broker::StreamFilter;
use quorate_node::types::{
    Millis, QueueType, Settings, SettingsPatch, Start, Timestamp, VhostName, check_reader_name, parse_max_age,
};

use crate::arguments::{
    DEAD_LETTER_STRATEGY, DEDUP_WINDOW, Invalid, MAX_AGE, MAX_BYTES, Reader, Result, invalid,
};
use crate::declared;
use crate::table::{as_integer, as_str, field, text};

/// An argument of a consumer, and the header of a delivery.
pub const OFFSET: &str = "x-stream-offset";
/// The argument with the filter values that a consumer selects.
pub const FILTER: &str = "x-stream-filter";
/// The argument that also selects the messages without a filter value.
pub const MATCH_UNFILTERED: &str = "x-stream-match-unfiltered";
/// The argument with the name of a stored offset.
pub const READER: &str = "x-stream-reader";
/// LavinMQ's: the consumer tag is the reader's name.
const TRACKING: &str = "x-stream-automatic-offset-tracking";
pub(crate) const INITIAL_OFFSET: &str = "x-stream-initial-offset";
/// A recovered cluster continues its streams at offsets of 2^47 and more, which must be above those of the lost ones.
const INITIAL_OFFSET_MAX: i64 = 1 << 46;
const SEGMENT_SIZE: &str = "x-stream-max-segment-size-bytes";
const CLUSTER_SIZE: &str = "x-initial-cluster-size";

/// The arguments that a stream shares with other queues.
const SHARED: [&str; 2] = [MAX_BYTES, DEDUP_WINDOW];
/// Those that only other queues have, besides the ones that [`Reader::shared_settings`] reads.
const OF_OTHER_QUEUES: [&str; 8] = [
    DEAD_LETTER_STRATEGY,
    "x-max-priority",
    "x-queue-mode",
    "x-queue-version",
    "x-queue-master-locator",
    "x-quorum-initial-group-size",
    "x-max-in-memory-length",
    "x-max-in-memory-bytes",
];

/// The arguments of a stream's consumer.
#[derive(Clone, Debug, Default)]
pub struct ConsumerOptions {
    /// Where it begins, unless it has a stored offset.
    pub start: Start,
    /// Which messages it gets.
    pub filter: StreamFilter,
    /// The name of its stored offset.
    pub reader: Option<String>,
}

/// The settings of a stream that is declared over AMQP. As in RabbitMQ, only a new one refuses the arguments of other queues.
pub(crate) fn settings(vhost: &VhostName, table: &FieldTable, is_new: bool) -> Result<SettingsPatch> {
    let mut arguments = Reader::new(table);
    let placement = arguments.placement()?;
    arguments.integer::<u8>("x-stream-filter-size-bytes", 16..=255)?;
    let initial_offset = arguments.integer::<u64>(INITIAL_OFFSET, 0..=INITIAL_OFFSET_MAX)?;
    arguments.read.clear();

    let given = arguments.shared_settings(vhost)?;
    let is_refused = |name: &&str| {
        OF_OTHER_QUEUES.contains(name) || arguments.read.contains_key(*name) && !SHARED.contains(name)
    };
    let mut names = table.into_iter().map(|(name, _)| name.as_str());
    if let Some(name) = names.find(is_refused).filter(|_| is_new) {
        let problem = "a stream does not have it; limit a stream by x-max-age or x-max-length-bytes";
        return Err(invalid(name, problem));
    }
    arguments.read.retain(|name, _| SHARED.contains(&name.as_str()));
    // They have no effect, but a redeclare compares them.
    arguments.integer::<u64>(SEGMENT_SIZE, 0..=3_000_000_000)?;
    arguments.integer::<u64>(CLUSTER_SIZE, 1..=i64::MAX)?;
    let locators = ["client-local", "balanced", "random", "least-leaders"];
    arguments.choice("x-queue-leader-locator", &locators.map(|it| (it, ())))?;
    Ok(SettingsPatch {
        queue_type: Some(QueueType::Stream),
        max_age: arguments.max_age()?,
        bytes_max: given.stream_bytes_max(),
        dedup_window: given.dedup_window,
        placement,
        offset_min: initial_offset.filter(|offset| is_new && *offset > 0),
        declared_arguments: Some(declared::stored(table)),
        arguments: Some(arguments.read),
        ..SettingsPatch::default()
    })
}

/// Whether a declare has an argument whose meaning depends on whether the queue is a stream.
#[must_use]
pub fn has_queue_arguments(table: &FieldTable) -> bool {
    [MAX_AGE, SEGMENT_SIZE, CLUSTER_SIZE]
        .iter()
        .any(|name| table.contains_key(name))
}

/// Whether [`fit_to_native`] compares this argument with a setting.
pub(crate) fn is_limit(name: &str) -> bool {
    name == MAX_AGE || SHARED.contains(&name)
}

/// Changes a redeclare so that another spelling of the same `x-max-age`, such as `24h` for `1D`, does not conflict.
pub(crate) fn keep_spelling(redeclare: &mut SettingsPatch, existing: &Settings) {
    if let Some(asked) = redeclare
        .arguments
        .as_mut()
        .and_then(|asked| asked.get_mut(MAX_AGE))
        && let Some(is) = existing.arguments.get(MAX_AGE)
        && parse_max_age(is) == parse_max_age(asked)
    {
        asked.clone_from(is);
    }
}

/// Refuses a redeclare whose limits differ from the settings of a natively declared stream, which has no arguments to compare.
/// Then removes from the redeclare each argument that does not conflict; the state machine refuses any that remain.
pub(crate) fn fit_to_native(redeclare: &mut SettingsPatch, existing: &Settings) -> Result<()> {
    let (is, mut asked) = (existing.declared(), Settings::default().patched(redeclare));
    if !is.is_stream() || !is.arguments.is_empty() || asked.arguments.is_empty() {
        return Ok(());
    }
    let window = redeclare.dedup_window.unwrap_or(is.dedup_window);
    for (name, is, asked, unit) in [
        (MAX_AGE, is.max_age.0, asked.max_age.0, "ms"),
        (MAX_BYTES, is.bytes_max, asked.bytes_max, "bytes"),
        (DEDUP_WINDOW, is.dedup_window.0, window.0, "ms"),
    ] {
        if is != asked {
            let [is, asked] = [is, asked].map(|value| match value {
                0 => "none".to_owned(),
                _ => format!("{value} {unit}"),
            });
            return Err(Invalid(format!(
                "inequivalent arg '{name}' for the stream: is {is}, asked {asked}"
            )));
        }
    }
    // A stream that was declared with a table of arguments cannot get further ones.
    let table = declared::parsed(is.declared_arguments.as_deref());
    let is_added = |name: &str| table.as_ref().is_some_and(|table| !table.contains_key(name));
    asked
        .arguments
        .retain(|name, _| !is_limit(name) && is_added(name));
    redeclare.arguments = Some(asked.arguments);
    Ok(())
}

/// One of a consumer's arguments that only a stream takes.
#[must_use]
pub fn consumer_argument(table: &FieldTable) -> Option<&'static str> {
    [OFFSET, FILTER, MATCH_UNFILTERED, READER, TRACKING]
        .into_iter()
        .find(|name| table.contains_key(name))
}

/// Reads the arguments of a stream's consumer. `tag` is the one that its client has given, and `now` is the wall time.
pub fn consumer(table: &FieldTable, tag: &str, now: Timestamp) -> Result<ConsumerOptions> {
    if table.contains_key("x-priority") {
        let problem = "each consumer of a stream gets every message, so none has a priority";
        return Err(invalid("x-priority", problem));
    }
    let expected = "first, last, next, an offset, a timestamp, or an age such as 30s, 5m, 1h or 7D";
    let start = Reader::new(table).get(OFFSET, expected, |value| start(value, now))?;
    Ok(ConsumerOptions {
        start: start.unwrap_or_default(),
        filter: filter(table)?,
        reader: reader(table, tag)?,
    })
}

fn reader(table: &FieldTable, tag: &str) -> Result<Option<String>> {
    let mut arguments = Reader::new(table);
    let name = arguments.get(READER, "a name of 1 to 255 bytes", |value| {
        as_str(value).filter(|name| check_reader_name(name).is_ok())
    })?;
    let tracks = arguments.get(TRACKING, "true or false", |value| {
        text(value).to_ascii_lowercase().parse().ok()
    })?;
    match (name, tracks) {
        (None, Some(true)) if tag.is_empty() || is_generated_by_pika(tag) => Err(invalid(
            TRACKING,
            "the consumer tag names the stored offset, so give a fixed one, or use x-stream-reader",
        )),
        (None, Some(true)) => Ok(Some(tag.to_owned())),
        (name, _) => Ok(name.map(str::to_owned)),
    }
}

/// Such a tag is a new name at each start, so its reader would skip what was published meanwhile.
fn is_generated_by_pika(tag: &str) -> bool {
    let parts = tag.strip_prefix("ctag").and_then(|rest| rest.split_once('.'));
    parts.is_some_and(|(channel, random)| channel.parse::<u16>().is_ok() && random.len() == 32)
}

fn start(value: &AMQPValue, now: Timestamp) -> Option<Start> {
    if let AMQPValue::Timestamp(seconds) = value {
        // The later half of the range would overflow when it is converted to the cluster's time.
        let millis = seconds.saturating_mul(1_000).min(u64::MAX / 4);
        return Some(Start::At(Timestamp(millis)));
    }
    if let Some(offset) = as_integer(value) {
        return Some(u64::try_from(offset).map_or(Start::First, Start::Offset));
    }
    Some(match text(value).as_str() {
        "first" => Start::First,
        "last" => Start::Last,
        "next" => Start::Next,
        _ => {
            let Millis(age) = parse_max_age(as_str(value)?)?;
            Start::At(Timestamp(now.0.saturating_sub(age)))
        }
    })
}

/// As in RabbitMQ, only strings count, and an empty filter value is the same as none.
fn filter(table: &FieldTable) -> Result<StreamFilter> {
    let given = match field(table, FILTER) {
        Some(AMQPValue::FieldArray(values)) => values.as_slice(),
        Some(value @ AMQPValue::LongString(_)) => std::slice::from_ref(value),
        _ => return Ok(StreamFilter::default()),
    };
    let strings = given.iter().filter(|it| it.as_long_string().is_some());
    let mut filter = StreamFilter {
        values: strings.map(text).collect(),
        match_unfiltered: field(table, MATCH_UNFILTERED) == Some(&AMQPValue::Boolean(true)),
    };
    if filter.values.is_empty() {
        return Err(invalid(FILTER, "the list has no string"));
    }
    filter.match_unfiltered |= filter.values.contains("");
    filter.values.extend(filter.match_unfiltered.then(String::new));
    Ok(filter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generated_consumer_tag_names_no_reader() {
        let mut table = FieldTable::default();
        table.insert(TRACKING.into(), AMQPValue::Boolean(true));
        assert!(reader(&table, "").is_err());
        assert!(reader(&table, "ctag1.0f8a3c5e9b7d4f1a8c2e6b0d4a7f3e19").is_err());
        assert_eq!(reader(&table, "ctag1.billing").unwrap().unwrap(), "ctag1.billing");
    }
}
