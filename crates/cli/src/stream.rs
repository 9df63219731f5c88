//! `quorate queue trim`, and the text that shows a stream or a history.

use std::time::Duration;

use clap::{ArgGroup, Args};
use quorate_client::{Member, StreamInfo, StreamStart};
use serde_json::json;

use crate::connections::node_text;
use crate::exit::Failure;
use crate::json;
use crate::options::Context;
use crate::readers::readers_table;
use crate::table::{Align, indented, pairs, table};
use crate::timestamp::{at, ms_ago};
use crate::values::{bytes, duration, messages};

/// Arguments of `queue trim`.
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("which").required(true).args(["before", "older_than", "all"]),
    after_help = "Examples:\n  quorate queue trim events --before 1000\n  quorate queue trim events --older-than 1d\n  \
    quorate queue trim jobs --all"
)]
pub(crate) struct TrimArgs {
    /// Name of the stream, or of a queue with a history
    queue: String,
    /// Remove the messages with lower offsets
    #[arg(long, value_name = "OFFSET")]
    before: Option<u64>,
    /// Remove the messages that entered the stream longer ago than this, by this machine's clock
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    older_than: Option<Duration>,
    /// Remove all messages of a stream, or all acked messages that a queue has kept
    #[arg(long)]
    all: bool,
}

pub(crate) async fn trim(args: TrimArgs, context: &Context) -> Result<(), Failure> {
    let before = match (args.before, args.older_than) {
        (Some(offset), _) => StreamStart::Offset(offset),
        (_, Some(age)) => StreamStart::AtMs(ms_ago(age)),
        _ => StreamStart::Next,
    };
    let queue = &args.queue;
    let removed = context.client.trim_stream(queue, before).await;
    let removed = removed.map_err(Failure::of_queue(queue))?;
    let mut value = json!(json::Trimmed::from(removed));
    value["queue"] = queue.as_str().into();
    let text = || format!("{} trimmed from queue {queue}\n", messages(removed.count));
    context.output.show(|| value, text)
}

/// The sections of `queue show` for a stream or a history. `info` is None if it could not be read.
pub(crate) fn kept_text(
    is_stream: bool,
    info: Option<&StreamInfo>,
    members: &[Member],
    now_ms: u64,
) -> String {
    let (title, oldest, newest) = match is_stream {
        true => ("stream", "oldest", "newest"),
        false => ("history of acked messages", "reaches back to", "latest ack"),
    };
    let Some(info) = info else {
        return format!("\n{title}\n  unknown, because it could not be read\n");
    };
    let mut lines = vec![
        ("messages", info.messages.to_string()),
        ("size", bytes(info.bytes)),
    ];
    let mut add = |name, value: Option<String>| lines.extend(value.map(|value| (name, value)));
    let first_offset = info.first_offset.filter(|_| info.messages > 0);
    add("first offset", first_offset.map(|it| it.to_string()));
    add("next offset", info.next_offset.map(|it| it.to_string()));
    add(oldest, info.oldest_at_ms.map(|ms| at(ms, now_ms)));
    add(newest, info.newest_at_ms.map(|ms| at(ms, now_ms)));
    let text = format!("\n{title}\n{}", indented(&pairs(&lines)));
    let stored = match &info.named_readers[..] {
        [] => String::new(),
        readers => format!("\nstored offsets\n{}", indented(&readers_table(readers, now_ms))),
    };
    match is_stream {
        true => format!(
            "{text}\nreaders\n{}{stored}",
            indented(&readers_text(info, members))
        ),
        false => text,
    }
}

fn readers_text(info: &StreamInfo, members: &[Member]) -> String {
    let columns = [
        ("NAME", Align::Left),
        ("NODE", Align::Left),
        ("OFFSET", Align::Right),
        ("LAG", Align::Right),
    ];
    let rows = Vec::from_iter(info.readers.iter().map(|reader| {
        let name = if reader.name.is_empty() { "-" } else { &reader.name };
        let node = members.iter().find(|it| it.node_id == reader.node_id);
        [
            name.to_owned(),
            node_text(reader.node_id, node.map_or("", |it| &it.name)),
            reader.offset.to_string(),
            reader.lag.to_string(),
        ]
    }));
    let missing = "readers may be missing: a node has not answered, or there are too many to list\n";
    match (rows.is_empty(), info.lacks_readers) {
        (true, false) => "none\n".to_owned(),
        (true, true) => missing.to_owned(),
        (false, false) => table(columns, &rows),
        (false, true) => table(columns, &rows) + missing,
    }
}
