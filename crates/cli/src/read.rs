//! `quorate read`

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use futures_util::FutureExt as _;
use quorate_client::{Error, StreamItem, StreamReader, StreamStart};
use quorate_values::{StreamPlace, stream_place};
use serde_json::json;

use crate::consume::closed;
use crate::exit::{Failure, Subject};
use crate::interrupts::Interrupts;
use crate::options::{Context, Options};
use crate::output::Output;
use crate::pipe::Pipe;
use crate::{body, json};

/// Arguments of `read`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  quorate read events\n  quorate read events --from 1h --filter eu --json\n  \
    quorate read events --from last --follow\n  quorate read events --reader billing --follow"
)]
pub struct ReadArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    /// Stream to read
    queue: String,
    /// Where to begin: first, last, next (which implies --follow), an offset, an age such as 1h, or a time
    #[arg(long, value_name = "START", default_value = "first", value_parser = start)]
    from: StreamStart,
    /// Continue after the last message that was printed under this name; --from then applies only to the first start
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    reader: Option<String>,
    /// Wait for more messages at the end of the stream, instead of exiting
    #[arg(long, short)]
    follow: bool,
    /// Stop after this many messages
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Only messages whose header x-stream-filter-value has this value; may be repeated
    #[arg(long, value_name = "VALUE")]
    filter: Vec<String>,
    /// With --filter: also the messages without that header
    #[arg(long, requires = "filter")]
    match_unfiltered: bool,
}

/// Messages that have arrived together are written in parts of about this many bytes.
const WRITE_BYTES: usize = 32 << 10;

struct Printer<'a> {
    queue: &'a str,
    follows: bool,
    output: Output,
    /// Standard output, if it is a pipe.
    pipe: Option<&'a Pipe>,
    reader: StreamReader,
    /// The messages that are still to be printed.
    left: u64,
    unwritten: Vec<u8>,
    /// They are written when they have this many bytes.
    write_bytes: usize,
    /// The offset after the lines that have been written.
    written_to: u64,
    /// Of the last message among the unwritten lines.
    last_offset: Option<u64>,
}

pub(crate) async fn run(args: ReadArgs, context: &Context) -> Result<(), Failure> {
    let (output, follows) = (context.output, args.follow || args.from == StreamStart::Next);
    let name = format!("quorate read, process {}", std::process::id());
    let mut read = (context.client.read_stream(&args.queue).from(args.from))
        .filter(args.filter)
        .name(name);
    if let Some(name) = &args.reader {
        read = read.reader(name);
    }
    if args.match_unfiltered {
        read = read.match_unfiltered();
    }
    if output.is_json() {
        read = read.with_properties();
    }
    if !follows {
        read = read.until_end();
    }
    let of_stream = Failure::of(Subject::Stream(args.queue.clone()));
    let reader = read.open().await.map_err(of_stream)?;
    if let Some(name) = args.reader.as_ref().filter(|_| reader.is_waiting()) {
        note!("quorate: another reader {name:?} is active; waiting until it ends");
    }
    let (mut interrupts, pipe) = (Interrupts::listen()?, Pipe::of(output));
    let mut printer = Printer {
        queue: &args.queue,
        follows,
        output,
        pipe: pipe.as_ref(),
        written_to: reader.offset(),
        reader,
        left: args.count.unwrap_or(u64::MAX),
        unwritten: Vec::new(),
        // The program behind a pipe may take all that is in it, and use only the first lines.
        write_bytes: if args.reader.is_some() && pipe.is_some() {
            1
        } else {
            WRITE_BYTES
        },
        last_offset: None,
    };
    let (result, is_interrupted) = tokio::select! {
        biased;
        () = interrupts.next() => (Ok(()), true),
        printed = printer.print() => (printed, false),
        () = closed(pipe.as_ref()) => (Err(Failure::OutputClosed), false),
    };
    let has_lost_nodes = matches!(
        result,
        Err(Failure::Client {
            error: Error::Unreachable { .. },
            ..
        })
    );
    if args.reader.is_some() && !has_lost_nodes {
        let closed = tokio::select! {
            closed = printer.reader.close() => closed.map_err(Failure::of_queue(&args.queue)),
            () = interrupts.next() => {
                note!("quorate: the offset may not be stored, so the next reader may repeat messages");
                Err(Failure::Interrupted)
            }
        };
        return result.and(closed);
    }
    if (is_interrupted || has_lost_nodes) && args.reader.is_none() && !output.is_json() {
        note!(
            "quorate: to continue, repeat the command with --from {}",
            printer.written_to
        );
    }
    result
}

impl Printer<'_> {
    async fn print(&mut self) -> Result<(), Failure> {
        let (is_json, is_terminal) = (self.output.is_json(), self.output.is_terminal());
        while self.left > 0 {
            let before = self.reader.offset();
            let has_room = self.unwritten.len() < self.write_bytes;
            let item = match has_room.then(|| self.reader.next().now_or_never()).flatten() {
                Some(item) => item,
                None => {
                    self.write(before).await?;
                    self.reader.next().await
                }
            };
            let line = match item {
                None => break,
                Some(Ok(StreamItem::Message(message))) => {
                    (self.left, self.last_offset) = (self.left - 1, Some(message.offset));
                    match is_json {
                        true => json_line(&json!(json::StreamMessage::from(message))),
                        false => body::line(&message.body, is_terminal),
                    }
                }
                Some(Ok(StreamItem::Missed(offsets))) if is_json => {
                    json_line(&json!({ "missed": json::Missed::from(offsets) }))
                }
                Some(Ok(StreamItem::Missed(offsets))) => {
                    self.write(before).await?;
                    note!(
                        "quorate: missed offsets {} to {} of stream {}: they were removed before they were read, or a recovery \
                         has skipped them",
                        offsets.start,
                        offsets.end - 1,
                        self.queue
                    );
                    continue;
                }
                Some(Err(error @ Error::Unreachable { .. })) if self.follows => {
                    note!("quorate: {error}; trying again");
                    continue;
                }
                Some(Err(error)) => {
                    self.write(before).await?;
                    return Err(Failure::of_queue(self.queue)(error));
                }
            };
            self.unwritten.extend(line);
        }
        self.write(self.reader.offset()).await
    }

    /// Writes the lines of the messages before `offset`.
    async fn write(&mut self, offset: u64) -> Result<(), Failure> {
        match self.pipe {
            _ if self.unwritten.is_empty() => {}
            Some(pipe) => pipe.send(&self.unwritten).await?,
            None => self.output.bytes(&self.unwritten)?,
        }
        self.unwritten.clear();
        self.written_to = offset;
        if let Some(offset) = self.last_offset.take() {
            self.reader.ack(offset);
        }
        // A reader that never waits would keep an interrupt from being seen.
        tokio::task::yield_now().await;
        Ok(())
    }
}

fn json_line(value: &serde_json::Value) -> Vec<u8> {
    (json::text(value) + "\n").into_bytes()
}

pub(crate) fn start(text: &str) -> Result<StreamStart, String> {
    Ok(match stream_place(text)? {
        StreamPlace::First => StreamStart::First,
        StreamPlace::Last => StreamStart::Last,
        StreamPlace::Next => StreamStart::Next,
        StreamPlace::Offset(offset) => StreamStart::Offset(offset),
        StreamPlace::AtMs(at) => StreamStart::AtMs(at),
    })
}
