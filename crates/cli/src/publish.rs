//! `quorate publish`

mod bulk;

use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use quorate_client::{Message, Published, Reason, Target};
use quorate_values::text;
use serde_json::json;
use tokio::time::timeout;

use self::bulk::publish_many;
use crate::exit::{Failure, Subject, quoted};
use crate::input::Pipe;
use crate::interrupts::Interrupts;
use crate::message_options::{BODY_BYTES_MAX, MessageOptions, piped_body, read_body, too_large};
use crate::options::{Context, Options};
use crate::output::write_error;
use crate::timestamp::delivery_time;
use crate::values::size;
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

/// How long the check of the target may delay the first line.
const CHECK_WITHIN: Duration = Duration::from_secs(3);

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
            return publish_many(&args, lines(input::open(path)?, path, None), None, context).await;
        };
        check_target(&args, context).await?;
        stop_at_interrupt(pipe.clone())?;
        return publish_many(
            &args,
            lines(pipe.clone(), path, Some(&pipe)),
            Some(&pipe),
            context,
        )
        .await;
    }
    let is_given = args.message.body.is_some() || args.count.is_some() || args.message.cancel;
    let source = (args.text.as_deref().map(Path::new)).or(args.message.file.as_deref());
    let is_piped = source.map_or(!is_given, |source| source == "-") && Pipe::open(Path::new("-"))?.is_some();
    if is_piped {
        check_target(&args, context).await?;
    }
    let body = given_body(&args)?;
    let body = match args.count {
        Some(count) => {
            let bodies = (1..=count).map(|n| Ok((n, body.clone().unwrap_or_else(|| numbered(n, args.size)))));
            return publish_many(&args, bodies, None, context).await;
        }
        None if args.message.cancel => body.unwrap_or_default(),
        None => body.map_or_else(piped_body, Ok)?,
    };
    let result = publish_one(&args, body.clone(), context).await;
    // Under `consume --exec`, the failure returns the message to its queue.
    if is_piped
        && matches!(result, Err(Failure::Client { .. }))
        && std::env::var_os("QUORATE_MESSAGE_ID").is_none()
    {
        report_saved(save_input(&body, "--file", context)?, context)?;
    }
    result
}

/// Saves the input of a pipe that was not confirmed, if there is any. `options` publish such a file.
fn save_input(input: &[u8], options: &str, context: &Context) -> Result<Option<PathBuf>, Failure> {
    if input.is_empty() {
        return Ok(None);
    }
    let path = Pipe::save(input).map_err(Failure::io("save the input that was not confirmed"))?;
    if !context.output.is_json() {
        let file = quoted(&path.to_string_lossy());
        note!("quorate: saved the input that was read and not confirmed; publish it with {options} {file}");
    }
    Ok(Some(path))
}

/// In JSON, a command that prints no result names that file in a line of its own.
fn report_saved(saved_to: Option<PathBuf>, context: &Context) -> Result<(), Failure> {
    match saved_to.filter(|_| context.output.is_json()) {
        Some(path) => (context.output).line(&json!({ "saved_to": path.to_string_lossy() })),
        None => Ok(()),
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
fn lines(
    input: impl Read,
    path: &Path,
    pipe: Option<&Pipe>,
) -> impl Iterator<Item = Result<(u64, Bytes), Failure>> {
    let lines = text::lines(text::decode(input), BODY_BYTES_MAX as usize);
    let lines = lines.inspect(move |line| {
        if let (Ok(_), Some(pipe)) = (line, pipe) {
            pipe.note_line();
        }
    });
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
}
