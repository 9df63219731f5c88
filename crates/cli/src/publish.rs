//! `quorate publish`

use std::collections::VecDeque;
use std::io::{ErrorKind, IsTerminal as _, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use futures_util::FutureExt as _;
use quorate_client::{Confirm, Message, Published, Reason, Target};
use quorate_values::text;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::exit::{Class, Failure, Subject, quoted};
use crate::input::Pipe;
use crate::interrupts::Interrupts;
use crate::message_options::{BODY_BYTES_MAX, MessageOptions, piped_body, read_body, too_large};
use crate::options::{Context, Options};
use crate::output::write_error;
use crate::timestamp::delivery_time;
use crate::values::{messages, size};
use crate::{input, json};

/// Arguments of `publish`.
#[derive(Debug, Args)]
#[command(
    override_usage = "quorate publish [OPTIONS] <QUEUE|--exchange <EXCHANGE>> [BODY]",
    after_help = "Examples:\n  quorate publish jobs 'resize 17.png' --header trace=a1b2\n  \
        quorate publish jobs --lines --file jobs.jsonl\n  \
        quorate publish jobs --body 'invoice 9' --dedup-id invoice-9 --group tenant-a --delay 10s\n  \
        quorate publish --exchange orders --routing-key eu.paid --body 'order 9'"
)]
pub struct PublishArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    /// Queue to publish to
    #[arg(required_unless_present = "exchange")]
    queue: Option<String>,
    /// Message body; - is standard input [default: standard input, if that is not a terminal]
    #[arg(value_name = "BODY", conflicts_with_all = ["exchange", "body", "file", "size", "lines"])]
    text: Option<String>,
    #[command(flatten)]
    message: MessageOptions,
    /// Publish each line of --file or standard input as a message, except blank lines
    #[arg(long, conflicts_with_all = ["body", "count", "dedup_id"])]
    lines: bool,
    /// Publish this many messages: copies of the given body, or numbered messages if there is none
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Pad numbered messages to this size, such as 1KiB
    #[arg(long, value_name = "SIZE", value_parser = size, requires = "count", conflicts_with_all = ["body", "file"])]
    size: Option<u64>,
    /// Delay delivery until this time: RFC 3339, or Unix seconds or milliseconds
    #[arg(long, value_name = "TIME", value_parser = delivery_time)]
    deliver_at: Option<u64>,
}

/// Maximum number of confirms kept before the oldest is awaited. The publisher's own window limits the messages in
/// flight.
const CONFIRMS_KEPT: usize = 4_096;

/// How long the check of the target may delay the first line.
const CHECK_WITHIN: Duration = Duration::from_secs(3);

/// How often a bulk publish reports its progress.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);

pub(crate) async fn run(args: PublishArgs, context: &Context) -> Result<(), Failure> {
    let mut result = publish(args, context).await;
    if let Err(Failure::Client { error, subject }) = &mut result
        && error.reason() == Some(Reason::QueueNotFound)
        && let Some(Subject::Queue(name)) = subject
        && context.client.describe_exchange(name.as_str()).await.is_ok()
    {
        *subject = Some(Subject::ExchangeAsQueue(name.clone()));
    }
    result
}

async fn publish(mut args: PublishArgs, context: &Context) -> Result<(), Failure> {
    // With --exchange, the only positional argument is the body.
    if args.message.exchange.is_some() && args.queue.is_some() {
        if args.message.body.is_some() || args.message.file.is_some() || args.count.is_some() || args.lines {
            return Err(Failure::Usage("give either a queue or --exchange".to_owned()));
        }
        args.text = args.queue.take();
    }
    if args.size.is_some_and(|size| size > BODY_BYTES_MAX) {
        return Err(too_large("a message"));
    }
    if args.message.cancel {
        check_replaces(&args, context).await?;
    }
    if args.lines {
        let path = args.message.file.as_deref().unwrap_or(Path::new("-"));
        let Some(pipe) = Pipe::open(path)? else {
            return publish_many(&args, lines(input::open(path)?, path), None, context).await;
        };
        check_target(&args, context).await?;
        stop_at_interrupt(pipe.clone())?;
        return publish_many(&args, lines(pipe.clone(), path), Some(&pipe), context).await;
    }
    let is_given = args.message.body.is_some() || args.count.is_some() || args.message.cancel;
    let source = (args.text.as_deref().map(Path::new)).or(args.message.file.as_deref());
    if source.map_or(!is_given, |source| source == "-") && Pipe::open(Path::new("-"))?.is_some() {
        check_target(&args, context).await?;
    }
    let body = given_body(&args)?;
    match args.count {
        Some(count) => {
            let bodies = (1..=count).map(|n| Ok((n, body.clone().unwrap_or_else(|| numbered(n, args.size)))));
            publish_many(&args, bodies, None, context).await
        }
        None if args.message.cancel => publish_one(&args, body.unwrap_or_default(), context).await,
        None => publish_one(&args, body.map_or_else(piped_body, Ok)?, context).await,
    }
}

/// What is read from a pipe is gone for its writer, so nothing is read for a target that is missing.
async fn check_target(args: &PublishArgs, context: &Context) -> Result<(), Failure> {
    let subject = args.subject();
    let describe = async {
        match &subject {
            Subject::Queue(queue) => context.client.describe_queue(queue).await.map(drop),
            _ => context.client.describe_exchange(subject.name()).await.map(drop),
        }
    };
    match timeout(CHECK_WITHIN, describe).await {
        // A publish needs neither the permission to describe, nor a leader in every partition.
        Ok(Err(error)) if !matches!(error.reason(), Some(Reason::AccessRefused | Reason::NoLeader)) => {
            Err(Failure::of(subject)(error))
        }
        _ => Ok(()),
    }
}

fn stop_at_interrupt(pipe: Pipe) -> Result<(), Failure> {
    let mut interrupts = Interrupts::listen()?;
    tokio::spawn(async move {
        interrupts.next().await;
        note!("quorate: waiting for the confirms of the lines that were sent");
        pipe.stop();
    });
    Ok(())
}

/// Another queue would enqueue a cancel, unless it is a delay queue and passes it on. A user who may not see the queue's settings is not stopped.
async fn check_replaces(args: &PublishArgs, context: &Context) -> Result<(), Failure> {
    if let Subject::Queue(queue) = args.subject()
        && let Ok(details) = context.client.queue_details(&queue).await
        && details.settings.dedup_mode.as_deref() != Some("replace")
        && !is_delay_queue(&details.settings)
    {
        return Err(Failure::Usage(format!(
            "--cancel needs a queue whose --dedup-mode is replace, and {queue} has another mode; `quorate message delete` removes a message from any queue"
        )));
    }
    Ok(())
}

fn is_delay_queue(settings: &quorate_client::QueueSettings) -> bool {
    let targets = [&settings.dead_letter_queue, &settings.dead_letter_exchange];
    settings.message_ttl.is_some_and(|ttl| !ttl.is_zero())
        && targets.into_iter().flatten().any(|name| !name.is_empty())
}

fn given_body(args: &PublishArgs) -> Result<Option<Bytes>, Failure> {
    match args.text.as_deref() {
        Some("-") => read_body(Path::new("-")).map(Some),
        Some(text) => Ok(Some(text.to_owned().into())),
        None => args.message.given_body(),
    }
}

/// The lines that are not blank, with their numbers and without their line ends.
fn lines(input: impl Read, path: &Path) -> impl Iterator<Item = Result<(u64, Bytes), Failure>> {
    let lines = text::lines(text::decode(input), BODY_BYTES_MAX as usize);
    (1..).zip(lines).filter_map(move |(number, line)| match line {
        Ok(line) if line.trim_ascii().is_empty() => None,
        Ok(line) => Some(Ok((number, line.into()))),
        Err(error) if error.kind() == ErrorKind::FileTooLarge => {
            Some(Err(too_large(&format!("line {number}"))))
        }
        Err(error) => Some(Err(input::failed(path)(error))),
    })
}

async fn publish_one(args: &PublishArgs, body: Bytes, context: &Context) -> Result<(), Failure> {
    let call = (context.client).publish_with_details(args.target(), [message(args, body)]);
    let details = call.await.map_err(Failure::of(args.subject()))?;
    let published = &details.published;
    context.output.show(
        || {
            let mut value = json!(json::messages::Published::from(&details));
            let subject = args.subject();
            value[subject.kind()] = subject.name().into();
            json::with_commit(value, &published.commit)
        },
        || format!("{}\n", published.message_id()),
    )?;
    if !context.output.is_json() {
        let note = match (details.replacements.first(), args.message.cancel) {
            (Some(replacement), true) => format!("cancelled message {}\n", replacement.replaced_message_id),
            (Some(replacement), false) => format!("replaced message {}\n", replacement.replaced_message_id),
            (None, true) if published.duplicate().is_none() && published.unroutable.is_empty() => {
                "no message with this dedup id was waiting\n".to_owned()
            }
            (None, _) => context.hint(&note(&args.subject(), published)),
        };
        write_error(&note);
    }
    Ok(())
}

/// A note for a duplicate or unroutable message; otherwise empty.
fn note(subject: &Subject, published: &Published) -> String {
    if let Some(state) = published.duplicate() {
        return format!(
            "a duplicate: {subject} already has this dedup id; the id above is that of the original message, which is {state}\n"
        );
    }
    if !published.unroutable.is_empty() {
        return format!(
            "no route: no binding of {subject} matches, so the message was dropped; see `quorate exchange show {}`\n",
            quoted(subject.name())
        );
    }
    String::new()
}

/// Publishes numbered bodies in order, until one fails or cannot be read. Those that were sent by then are still
/// confirmed and reported. If they come from a pipe, the others that were read are saved.
async fn publish_many(
    args: &PublishArgs,
    bodies: impl Iterator<Item = Result<(u64, Bytes), Failure>>,
    pipe: Option<&Pipe>,
    context: &Context,
) -> Result<(), Failure> {
    let publisher = context.client.publisher(args.target()).start();
    let (mut tally, mut confirms, mut input) = (
        Tally {
            unit: if args.lines { "line" } else { "message" },
            ..Tally::default()
        },
        VecDeque::<(u64, Bytes, Confirm)>::new(),
        Ok(()),
    );
    let (start, mut reported) = (Instant::now(), Instant::now());
    let shows_progress = !context.output.is_json() && (args.lines || std::io::stderr().is_terminal());
    let (mut next_number, mut unsent) = (1, Vec::new());
    for (number, body) in bodies.map_while(|body| body.map_err(|failure| input = Err(failure)).ok()) {
        while let (must_wait, Some((number, body, confirm))) =
            (confirms.len() > CONFIRMS_KEPT, confirms.front_mut())
        {
            let Some(result) = (if must_wait {
                Some(confirm.await)
            } else {
                confirm.now_or_never()
            }) else {
                break;
            };
            tally.add(*number, body, result);
            confirms.pop_front();
        }
        if tally.first_error.is_some() || pipe.is_some_and(Pipe::is_stopped) {
            tally.first_unsent.get_or_insert(number);
            let Some(pipe) = pipe else { break };
            // Only the lines that are buffered follow.
            pipe.stop();
            unsent.push(body);
            continue;
        }
        confirms.push_back((number, body.clone(), publisher.send(message(args, body)).await));
        next_number = number + 1;
        if shows_progress && reported.elapsed() >= PROGRESS_EVERY {
            note!("{} published, at {} {number}", tally.published, tally.unit);
            reported = Instant::now();
        }
    }
    if input.is_err() {
        tally.first_unsent = Some(next_number);
    }
    for (number, body, confirm) in confirms {
        tally.add(number, &body, confirm.await);
    }
    publisher.close().await;
    let elapsed = start.elapsed();
    tally.unconfirmed.append(&mut unsent);
    if pipe.is_some() {
        tally.save_unconfirmed(context)?;
    }
    match tally.first_error {
        // Nothing was published, so the first error is the whole result.
        Some(error) if tally.published == 0 && (tally.unknown == 0 || error.may_have_applied()) => {
            if let Some(path) = tally.saved_to.filter(|_| context.output.is_json()) {
                context
                    .output
                    .line(&json!({ "saved_to": path.to_string_lossy() }))?;
            }
            return Err(Failure::of(args.subject())(error));
        }
        _ => {}
    }
    context.output.show(
        || tally.to_json(&args.subject(), elapsed),
        || tally.to_text(&args.subject(), elapsed),
    )?;
    match &tally.first_error {
        None if pipe.is_some_and(Pipe::is_stopped) => Err(Failure::Interrupted),
        None => input.inspect_err(|_| {
            if let Some(stop) = tally.stop_text()
                && tally.published > 0
                && !context.output.is_json()
            {
                note!("{stop}");
            }
        }),
        Some(error) => Err(Failure::Partly {
            class: tally.worst,
            message: tally.failure_text(error),
        }),
    }
}

/// Counts the outcomes of a bulk publish.
struct Tally {
    /// Confirmed messages, including duplicates and unroutable ones.
    published: u64,
    duplicates: u64,
    unroutable: u64,
    failed: u64,
    unknown: u64,
    worst: Class,
    first_error: Option<quorate_client::Error>,
    /// The number of the line or message that had the first error.
    first_failed: u64,
    /// Messages that were already sent when the first error arrived, and were published.
    published_after_error: u64,
    /// The number of the line or message before which the command stopped.
    first_unsent: Option<u64>,
    /// The bodies that have failed or were not sent, and the file to which they were saved.
    unconfirmed: Vec<Bytes>,
    saved_to: Option<PathBuf>,
    /// `line` or `message`.
    unit: &'static str,
}

impl Default for Tally {
    fn default() -> Self {
        Self {
            published: 0,
            duplicates: 0,
            unroutable: 0,
            failed: 0,
            unknown: 0,
            worst: Class::Ok,
            first_error: None,
            first_failed: 0,
            published_after_error: 0,
            first_unsent: None,
            unconfirmed: Vec::new(),
            saved_to: None,
            unit: "message",
        }
    }
}

impl Tally {
    fn add(&mut self, number: u64, body: &Bytes, result: quorate_client::Result<Published>) {
        match result {
            Ok(published) => {
                self.published += 1;
                self.published_after_error += u64::from(self.first_error.is_some());
                self.duplicates += published.duplicates.len() as u64;
                self.unroutable += published.unroutable.len() as u64;
            }
            Err(error) => {
                if error.may_have_applied() {
                    self.unknown += 1;
                } else {
                    self.failed += 1;
                }
                self.unconfirmed.push(body.clone());
                self.worst = self.worst.max(Class::of(&error));
                if self.first_error.is_none() {
                    (self.first_error, self.first_failed) = (Some(error), number);
                }
            }
        }
    }

    fn save_unconfirmed(&mut self, context: &Context) -> Result<(), Failure> {
        if self.unconfirmed.is_empty() {
            return Ok(());
        }
        let path =
            Pipe::save(&self.unconfirmed).map_err(Failure::io("save the lines that were not confirmed"))?;
        if !context.output.is_json() {
            let file = quoted(&path.to_string_lossy());
            note!(
                "quorate: saved the lines that were read and not confirmed; publish them with --lines --file {file}"
            );
        }
        self.saved_to = Some(path);
        Ok(())
    }

    fn failure_text(&self, first: &quorate_client::Error) -> String {
        let failed = (self.failed, "certainly not published");
        let unknown = (self.unknown, "with an unknown outcome");
        let parts: Vec<_> = [failed, unknown]
            .into_iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, what)| format!("{} {what}", messages(count)))
            .collect();
        let mut text = format!(
            "{}; the first error, at {} {}: {first}",
            parts.join(", "),
            self.unit,
            self.first_failed
        );
        if self.published_after_error > 0 {
            text.push_str(&format!(
                "; {} published after it",
                messages(self.published_after_error)
            ));
        }
        if let Some(stop) = self.stop_text() {
            text.push_str(&format!("; {stop}"));
        }
        text
    }

    fn stop_text(&self) -> Option<String> {
        let number = self.first_unsent?;
        Some(format!(
            "stopped: nothing was sent from {} {number} on",
            self.unit
        ))
    }

    fn to_json(&self, subject: &Subject, elapsed: Duration) -> Value {
        json!({
            subject.kind(): subject.name(),
            "published": self.published,
            "duplicates": self.duplicates,
            "unroutable": self.unroutable,
            "failed": self.failed,
            "unknown": self.unknown,
            "first_failed": self.first_error.as_ref().map(|_| self.first_failed),
            "published_after_error": self.published_after_error,
            "first_unsent": self.first_unsent,
            "saved_to": self.saved_to.as_ref().map(|path| path.to_string_lossy()),
            "elapsed_ms": json::millis(elapsed),
        })
    }

    fn to_text(&self, subject: &Subject, elapsed: Duration) -> String {
        let seconds = elapsed.as_secs_f64();
        let rate = self.published as f64 / seconds.max(0.001);
        let mut text = format!(
            "{} published to {subject} in {seconds:.1} s ({rate:.0}/s)\n",
            messages(self.published)
        );
        for (count, what) in [
            (self.duplicates, "skipped as duplicates"),
            (self.unroutable, "dropped as unroutable"),
        ] {
            if count > 0 {
                text.push_str(&format!("{count} of them {what}\n"));
            }
        }
        text
    }
}

impl PublishArgs {
    fn subject(&self) -> Subject {
        self.message.subject(self.queue.as_deref())
    }

    fn target(&self) -> Target {
        self.message.target(self.queue.as_deref())
    }
}

fn message(args: &PublishArgs, body: Bytes) -> Message {
    let message = args.message.message(body);
    match args.deliver_at {
        Some(at_ms) => message.deliver_at_ms(at_ms),
        None => message,
    }
}

/// A body such as `message 17`, padded with dots to `size`.
fn numbered(n: u64, size: Option<u64>) -> Bytes {
    let mut body = format!("message {n}").into_bytes();
    if let Some(size) = size.and_then(|size| usize::try_from(size).ok()) {
        body.resize(size.max(body.len()), b'.');
    }
    body.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbered_messages_are_filled_but_never_cut() {
        assert_eq!(numbered(7, None), "message 7");
        assert_eq!(numbered(7, Some(12)), "message 7...");
        assert_eq!(numbered(7, Some(1)), "message 7");
    }

    #[test]
    fn an_empty_id_is_not_taken_for_none() {
        for option in ["--dedup-id=", "--group="] {
            let line = ["publish", "jobs", "--body", "a", option];
            let parsed = PublishArgs::augment_args(clap::Command::new("publish")).try_get_matches_from(line);
            assert_eq!(parsed.unwrap_err().exit_code(), 2, "{option}");
        }
    }

    #[test]
    fn a_failure_tells_only_of_what_there_was() {
        let error = quorate_client::Error::Invalid("x".to_owned());
        let tally = |failed, unknown| Tally {
            failed,
            unknown,
            first_failed: 7,
            ..Tally::default()
        };
        assert_eq!(
            tally(3, 0).failure_text(&error),
            "3 messages certainly not published; the first error, at message 7: invalid: x"
        );
        assert_eq!(
            tally(1, 2).failure_text(&error),
            "1 message certainly not published, 2 messages with an unknown outcome; the first error, at message 7: \
             invalid: x"
        );
    }

    #[test]
    fn what_did_not_become_a_message_is_counted_apart() {
        let tally = Tally {
            published: 1_000,
            duplicates: 999,
            unroutable: 1,
            ..Tally::default()
        };
        let (orders, elapsed) = (Subject::Exchange("orders".to_owned()), Duration::from_secs(2));
        let expected = "\
1000 messages published to exchange orders in 2.0 s (500/s)
999 of them skipped as duplicates
1 of them dropped as unroutable
";
        assert_eq!(tally.to_text(&orders, elapsed), expected);
        let value = tally.to_json(&orders, elapsed);
        assert_eq!(
            (&value["exchange"], &value["duplicates"]),
            (&"orders".into(), &999.into())
        );
    }
}
