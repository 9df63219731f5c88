//! `quorate read`

use std::collections::VecDeque;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use futures_util::FutureExt as _;
use quorate_client::{Error, StreamItem, StreamReader, StreamStart};
use quorate_values::{StreamPlace, stream_place};
use serde_json::json;
use tokio::time::timeout;

use crate::exit::{Class, Failure, Subject};
use crate::interrupts::{Interrupts, READER_GRACE};
use crate::options::{Context, Options};
use crate::output::Output;
use crate::sink::Sink;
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
    /// The stream that the offset in --from belongs to, as printed at an interrupt; a later stream with its name is refused
    #[arg(long, value_name = "ID", conflicts_with = "reader")]
    stream_id: Option<u64>,
    /// Continue after the last message that was printed and read under this name; --from then applies only to the first start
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
/// The same for a named reader that writes to a file, where each part takes a sync.
const SYNC_BYTES: usize = 4 << 20;
/// 1 January 1970, as in `date +%Y%m%d`.
const DATE_OF_DIGITS_MIN: u64 = 19_700_101;

struct Printer<'a> {
    queue: &'a str,
    follows: bool,
    output: Output,
    sink: &'a Sink,
    is_named: bool,
    reader: StreamReader,
    /// The messages that are still to be printed.
    left: u64,
    unwritten: Vec<u8>,
    /// They are written when they have this many bytes.
    write_bytes: usize,
    /// The offset after the lines that are known to be read.
    read_to: u64,
    /// For each later write, its end among the bytes of the sink, and the offset after its lines.
    unread: VecDeque<(u64, u64)>,
    /// Of a named reader's last written message, until that is taken.
    unacked: Option<u64>,
    /// Of the last message among the unwritten lines.
    last_offset: Option<u64>,
    /// How many offsets were gone before they were read.
    missed: u64,
}

pub(crate) async fn run(args: ReadArgs, context: &Context) -> Result<(), Failure> {
    let (output, follows) = (context.output, args.follow || args.from == StreamStart::Next);
    let (sink, is_named) = (Sink::open(output)?, args.reader.is_some());
    if is_named {
        sink.prepare_for_acks()?;
    }
    check_offset(&args, context).await?;
    let name = format!("quorate read, process {}", std::process::id());
    let mut read = (context.client.read_stream(&args.queue).from(args.from))
        .filter(args.filter)
        .name(name);
    match (args.stream_id, args.from) {
        (Some(id), StreamStart::Offset(offset)) => read = read.resume(id, offset),
        (Some(_), _) => return Err(Failure::Usage("--stream-id needs an offset in --from".to_owned())),
        (None, _) => {}
    }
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
    let mut interrupts = Interrupts::listen()?;
    let mut printer = Printer {
        queue: &args.queue,
        follows,
        output,
        sink: &sink,
        is_named,
        read_to: reader.offset(),
        unread: VecDeque::new(),
        unacked: None,
        reader,
        left: args.count.unwrap_or(u64::MAX),
        unwritten: Vec::new(),
        write_bytes: match is_named {
            true if sink.has_reader() => 1,
            true if sink.is_file() => SYNC_BYTES,
            _ => WRITE_BYTES,
        },
        last_offset: None,
        missed: 0,
    };
    let (result, is_interrupted) = tokio::select! {
        biased;
        () = interrupts.next() => (Ok(()), true),
        printed = printer.print() => (printed, false),
        () = sink.closed() => (Err(Failure::OutputClosed), false),
    };
    // Discarded: a message that is not taken stays unacked, and the next reader gets it.
    let _ = timeout(READER_GRACE, printer.ack_when_taken()).await;
    let result = match result {
        Ok(()) | Err(Failure::OutputClosed) => printer.check_complete().and(result),
        failed => failed,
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
        let offset = printer.advance_read();
        let id = printer.reader.stream_id();
        note!("quorate: to continue, repeat the command with --from {offset} --stream-id {id}");
    }
    result
}

/// A reader waits for an offset beyond the end. One that may be meant as a date or a Unix time is refused instead.
async fn check_offset(args: &ReadArgs, context: &Context) -> Result<(), Failure> {
    let StreamStart::Offset(offset @ DATE_OF_DIGITS_MIN..) = args.from else {
        return Ok(());
    };
    let info = context.client.stream_info(&args.queue).await;
    match info
        .map_err(Failure::of(Subject::Stream(args.queue.clone())))?
        .next_offset
    {
        Some(next) if offset > next => Err(Failure::Usage(format!(
            "--from {offset} is an offset beyond the end of stream {}, whose next offset is {next}; write a time like \
             2026-12-24T18:00:00Z or @1798135200",
            args.queue
        ))),
        _ => Ok(()),
    }
}

impl Printer<'_> {
    async fn print(&mut self) -> Result<(), Failure> {
        let (is_json, is_terminal) = (self.output.is_json(), self.sink.is_terminal());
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
            if let Some(Ok(StreamItem::Missed(offsets))) = &item {
                self.missed += offsets.end - offsets.start;
            }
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

    /// The stored offset passes a gap, so this run is the only one that can report it.
    fn check_complete(&self) -> Result<(), Failure> {
        match self.missed {
            missed if missed == 0 || !self.is_named => Ok(()),
            missed => Err(Failure::Partly {
                class: Class::Refused,
                message: format!(
                    "the output lacks {missed} of the offsets of stream {}",
                    self.queue
                ),
            }),
        }
    }

    /// Writes the lines of the messages before `offset`.
    async fn write(&mut self, offset: u64) -> Result<(), Failure> {
        self.sink.write(&self.unwritten).await?;
        self.unwritten.clear();
        if self.is_named {
            self.unacked = self.last_offset.take();
            self.ack_when_taken().await?;
        } else {
            self.unread.push_back((self.sink.written_bytes(), offset));
            self.advance_read();
        }
        // A reader that never waits would keep an interrupt from being seen.
        tokio::task::yield_now().await;
        Ok(())
    }

    /// It may be called again after it was dropped.
    async fn ack_when_taken(&mut self) -> Result<(), Failure> {
        if let Some(offset) = self.unacked {
            let taken = self.sink.taken().await;
            self.unacked = None;
            taken?;
            self.reader.ack(offset);
        }
        Ok(())
    }

    /// Returns the offset of the first line that may be unread.
    fn advance_read(&mut self) -> u64 {
        let read_bytes = self.sink.read_bytes();
        while let Some((_, offset)) = self.unread.pop_front_if(|(end, _)| *end <= read_bytes) {
            self.read_to = offset;
        }
        self.read_to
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
