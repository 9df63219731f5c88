//! `quorate reader`

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use quorate_client::{NamedReaderInfo, StreamStart};
use serde_json::json;

use crate::body::escaped;
use crate::exit::{Failure, Subject};
use crate::options::{Context, Options};
use crate::table::{Align, table};
use crate::timestamp::{ago, now_ms};
use crate::{json, read};

/// Arguments of `reader`.
#[derive(Debug, Args)]
pub struct ReaderArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    command: ReaderCommand,
}

#[derive(Debug, Subcommand)]
enum ReaderCommand {
    /// List the stored offsets of a stream, with their lags
    #[command(after_help = "Example:\n  quorate reader list events")]
    List {
        /// Name of the stream
        queue: String,
    },
    /// Set the offset at which a reader continues, also if it is new or active
    #[command(
        after_help = "Examples:\n  quorate reader reset events billing --to first\n  quorate reader reset events billing --to 2h"
    )]
    Reset {
        #[command(flatten)]
        name: ReaderName,
        /// The next message that it gets: first, last, next, an offset, an age such as 1h, or a time
        #[arg(long, value_name = "START", value_parser = read::start)]
        to: StreamStart,
    },
    /// Delete the stored offset of a reader that is not active
    #[command(after_help = "Example:\n  quorate reader delete events billing")]
    Delete(ReaderName),
}

#[derive(Debug, Args)]
struct ReaderName {
    /// Name of the stream
    queue: String,
    /// Name of the reader
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    reader: String,
}

pub(crate) async fn run(args: ReaderArgs, context: &Context) -> Result<(), Failure> {
    let of_stream = |queue: &str| Failure::of(Subject::Stream(queue.to_owned()));
    match args.command {
        ReaderCommand::List { queue } => {
            let info = context.client.stream_info(&queue).await;
            let readers = info.map_err(of_stream(&queue))?.named_readers;
            let text = || match readers.is_empty() {
                true => format!("stream {queue} has no stored offsets\n"),
                false => readers_table(&readers, now_ms()),
            };
            context
                .output
                .show(|| json!({ "queue": queue, "readers": readers }), text)
        }
        ReaderCommand::Reset {
            name: ReaderName { queue, reader },
            to,
        } => {
            let reset = context.client.reset_reader(&queue, &reader, to).await;
            let reset = reset.map_err(of_stream(&queue))?;
            let value = json!({ "queue": queue, "reader": reader, "offset": reset.offset });
            let text = || {
                format!(
                    "reader {reader:?} of stream {queue} continues at offset {}\n",
                    reset.offset
                )
            };
            context
                .output
                .show(|| json::with_commit(value, &reset.commit), text)
        }
        ReaderCommand::Delete(ReaderName { queue, reader }) => {
            let commit = context.client.delete_reader(&queue, &reader).await;
            let commit = commit.map_err(of_stream(&queue))?;
            let value = json!({ "queue": queue, "reader": reader });
            let text = || format!("reader {reader:?} of stream {queue} deleted\n");
            context.output.show(|| json::with_commit(value, &commit), text)
        }
    }
}

pub(crate) fn readers_table(readers: &[NamedReaderInfo], now_ms: u64) -> String {
    let columns = [
        ("READER", Align::Left),
        ("STATE", Align::Left),
        ("OFFSET", Align::Right),
        ("LAG", Align::Right),
        ("STORED", Align::Left),
        ("OWNER", Align::Left),
    ];
    let rows = Vec::from_iter(readers.iter().map(|reader| {
        let state = if reader.is_active { "active" } else { "away" };
        let warning = if reader.is_overtaken { ", overtaken" } else { "" };
        [
            escaped(reader.name.as_bytes()),
            format!("{state}{warning}"),
            reader.offset.to_string(),
            reader.lag.to_string(),
            ago(reader.stored_at_ms, now_ms),
            escaped(reader.owner.as_deref().unwrap_or("-").as_bytes()),
        ]
    }));
    table(columns, &rows)
}
