//! `quorate replay`

use std::time::Instant;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use quorate_client::{Error, Reason, Replay, Replayed};
use quorate_values::Rate;
use serde_json::{Value, json};

use crate::exit::{Failure, quoted};
use crate::filter::FilterArgs;
use crate::interrupts::Interrupts;
use crate::options::{Context, Options};
use crate::reconcile::Reconciliation;
use crate::redrive::PROGRESS_PAUSE;
use crate::timestamp::{at, ms_ago, now_ms};
use crate::values::{bytes, messages, span};

/// Arguments of `replay`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  quorate replay jobs --newer-than 2h --header tenant=acme --dry-run\n  \
    quorate replay jobs --newer-than 2h --header tenant=acme --rate 50/s\n  quorate replay events --to staging"
)]
pub struct ReplayArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    /// Queue that keeps its acked messages (`queue update --keep-acked`), or a stream
    queue: String,
    /// Publish to this queue instead; required for a stream
    #[arg(long, value_name = "QUEUE", value_parser = NonEmptyStringValueParser::new())]
    to: Option<String>,
    /// Maximum rate, such as 50/s or 10/min
    #[arg(long)]
    rate: Option<Rate>,
    /// Stop after this many messages, and print the command that continues
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max: Option<u64>,
    /// Only count the messages
    #[arg(long)]
    dry_run: bool,
    /// Continue at the cursor that an earlier replay has printed. Give the same target and filters, without the times: the cursor has them
    #[arg(long = "continue", value_name = "CURSOR", value_parser = NonEmptyStringValueParser::new())]
    cursor: Option<String>,
    #[command(flatten)]
    filter: FilterArgs,
}

/// The options whose values are not printed.
const SECRETS: [&str; 2] = ["--password", "--api-token"];

/// The options that a cursor replaces.
const IN_CURSOR: [&str; 3] = ["--continue", "--newer-than", "--older-than"];

/// A replay that runs.
struct Report<'a> {
    args: &'a ReplayArgs,
    context: &'a Context,
    done: Replayed,
    /// Why it may lack messages that the user expects.
    warnings: Vec<String>,
}

pub(crate) async fn run(args: ReplayArgs, context: &Context) -> Result<(), Failure> {
    let mut report = Report {
        args: &args,
        context,
        done: Replayed::default(),
        warnings: Vec::new(),
    };
    report.done.cursor.clone_from(&args.cursor);
    if args.cursor.is_some() && (args.filter.newer_than.is_some() || args.filter.older_than.is_some()) {
        report.warn(
            "a continued replay keeps the times of its start, so the times given now have no effect"
                .to_owned(),
        );
    }
    report.check_reach().await?;
    let result = report.follow().await.and_then(|()| report.check_complete());
    // An error before the broker's first answer is the whole result.
    if report.done.remaining.is_none() {
        return result;
    }
    let command = (report.done.cursor.as_deref()).map(|cursor| {
        let words = std::env::args_os()
            .skip(1)
            .map(|it| it.to_string_lossy().into_owned());
        continuation(words, &args.options, cursor)
    });
    let json = || {
        let mut value = report.json();
        (value["continue"], value["warnings"]) = (json!(command), json!(report.warnings));
        value
    };
    let shown = context.output.show(json, || report.text(command.as_deref()));
    if let (Err(_), Some(command)) = (&shown, &command) {
        note!("quorate: the replay has stopped; to continue: {command}");
        return result.and(shown).map_err(|failure| match failure {
            // That would exit with 0.
            Failure::OutputClosed => Failure::Interrupted,
            other => other,
        });
    }
    result.and(shown)
}

impl ReplayArgs {
    fn replay(&self, context: &Context) -> Replay {
        let mut replay = context.client.replay(&self.queue).filter(self.filter.filter());
        if let Some(to) = &self.to {
            replay = replay.to(to);
        }
        if let Some(max) = self.max {
            replay = replay.max(max);
        }
        if let Some(rate) = self.rate {
            replay = replay.rate_per(rate.count, rate.period);
        }
        if let Some(cursor) = &self.cursor {
            replay = replay.resume(cursor);
        }
        if self.dry_run {
            replay = replay.dry_run();
        }
        replay
    }
}

impl Report<'_> {
    /// Warns if `--newer-than` asks for more than the queue has kept.
    async fn check_reach(&mut self) -> Result<(), Failure> {
        let ReplayArgs {
            queue,
            filter,
            cursor,
            ..
        } = self.args;
        let Some(age) = filter.newer_than.filter(|_| cursor.is_none()) else {
            return Ok(());
        };
        let info = self.context.client.stream_info(queue).await;
        match info.map_err(Failure::of_queue(queue))?.oldest_at_ms {
            Some(oldest) if oldest <= ms_ago(age) => {}
            Some(oldest) => self.warn(format!(
                "the messages that queue {queue} has kept reach back only to {}, not {}",
                at(oldest, now_ms()),
                span(age)
            )),
            None => self.warn(format!("queue {queue} has no kept messages")),
        }
        Ok(())
    }

    /// Shows progress until the replay ends or is interrupted.
    async fn follow(&mut self) -> Result<(), Failure> {
        let (output, mut interrupts) = (self.context.output, Interrupts::listen()?);
        let mut progress = self.args.replay(self.context).progress_until(interrupts.first());
        let (mut is_interrupted, mut shown_at) = (false, None::<Instant>);
        while let Some(done) = interrupts.next_batch(&mut progress, &mut is_interrupted).await {
            let before = std::mem::replace(&mut self.done, done);
            if self.done.has_missed && !before.has_missed {
                self.warn(
                    "retention, a trim, a restore or a recovery has removed messages before the replay reached them"
                        .to_owned(),
                );
            }
            let is_failure = |error: &Error| !is_interrupted || error.reason() != Some(Reason::ShuttingDown);
            if let Some(error) = self.done.stopped.take().filter(is_failure) {
                if error.may_have_applied() && before.cursor.is_some() && !self.args.dry_run {
                    self.warn(
                        "one more batch may have been published; a continued replay repeats it".to_owned(),
                    );
                }
                // The broker refuses the cursor, as after a move.
                if error.reason() == Some(Reason::InvalidArgument) {
                    self.done.cursor = None;
                }
                return Err(Failure::of_queue(&self.args.queue)(error));
            }
            let Some(cursor) = &self.done.cursor else {
                return Ok(());
            };
            if is_interrupted {
                break;
            }
            let is_due = shown_at.map_or(!self.args.dry_run, |at| at.elapsed() >= PROGRESS_PAUSE);
            if output.is_json() && !self.args.dry_run && (is_due || self.done.cursor != before.cursor) {
                output.line(&self.json())?;
            } else if is_due && !output.is_json() {
                note!("{}; --continue {cursor}", self.progress_text());
            }
            if is_due || shown_at.is_none() {
                shown_at = Some(Instant::now());
            }
        }
        match is_interrupted {
            true => Err(Failure::Interrupted),
            false => Ok(()),
        }
    }

    /// Fails if the replay has skipped removed messages, so that a script does not take it for complete.
    fn check_complete(&self) -> Result<(), Failure> {
        // The broker has compared each batch that it read with what the target accepted.
        let mut counts = Reconciliation::default();
        if self.done.has_missed && !self.args.dry_run {
            counts.lack_count(
                "the replay lacks the messages that were removed; starting it again does not bring them back",
            );
        }
        counts.check()
    }

    fn warn(&mut self, warning: String) {
        if !self.context.output.is_json() {
            note!("quorate: warning: {warning}");
        }
        self.warnings.push(warning);
    }

    fn target(&self) -> &str {
        self.args.to.as_ref().unwrap_or(&self.args.queue)
    }

    fn json(&self) -> Value {
        let mut value = json!(self.done);
        (value["queue"], value["to"]) = (json!(self.args.queue), json!(self.target()));
        value["dry_run"] = self.args.dry_run.into();
        value["waits_for"] = json!(self.done.waits_for.as_ref().map(|it| &it.message));
        value
    }

    fn progress_text(&self) -> String {
        let verb = if self.args.dry_run { "found" } else { "replayed" };
        let mut parts = vec![format!("{} {verb}", self.done.replayed)];
        parts.extend(
            self.done
                .remaining
                .map(|count| format!("{count} left to examine")),
        );
        parts.extend((self.done.waits_for.as_ref()).map(|it| format!("waiting, because {}", it.message)));
        parts.join(", ")
    }

    fn text(&self, command: Option<&str>) -> String {
        let verb = if self.args.dry_run {
            "would be replayed"
        } else {
            "replayed"
        };
        let (count, size) = (messages(self.done.replayed), bytes(self.done.bytes));
        let rest = command.map(|command| format!("to continue: {command}\n"));
        format!("{count} {verb} to queue {} ({size})\n", self.target()) + &rest.unwrap_or_default()
    }
}

/// The command line `words` with another cursor and without secrets. The cluster and the vhost are added if variables named them.
fn continuation(mut words: impl Iterator<Item = String>, options: &Options, cursor: &str) -> String {
    let name = |word: &str| word.split('=').next().unwrap_or_default().to_owned();
    let (mut kept, mut last, mut comment) = (vec!["quorate".to_owned()], Vec::new(), String::new());
    while let Some(word) = words.next() {
        let option = name(&word);
        if word == "--" {
            last.extend(std::iter::once(word).chain(&mut words));
        } else if IN_CURSOR.contains(&option.as_str()) || SECRETS.contains(&option.as_str()) {
            if option == word {
                words.next();
            }
            if SECRETS.contains(&option.as_str()) {
                comment = format!("  # and give {option} again");
            }
        } else {
            kept.push(word);
        }
    }
    let endpoint = options.endpoint.as_ref().map(|all| all.join(","));
    for (option, value) in [("--endpoint", &endpoint), ("--vhost", &options.vhost)] {
        if !kept.iter().any(|word| name(word) == option) {
            kept.extend(value.as_ref().map(|value| format!("{option}={value}")));
        }
    }
    kept.extend(["--continue".to_owned(), cursor.to_owned()]);
    Vec::from_iter(kept.iter().chain(&last).map(|word| quoted(word))).join(" ") + &comment
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Program {
        #[command(flatten)]
        options: Options,
    }

    #[test]
    fn the_command_that_continues_has_one_cursor_and_no_secret() {
        let options = Program::parse_from(["quorate", "--endpoint", "a:1", "--vhost", "my shop"]).options;
        let words = "replay|--endpoint|a:1|--continue=1|--newer-than|2h|--password|s3cret|--error||--header|a=$(b)|--|-jobs";
        assert_eq!(
            continuation(words.split('|').map(str::to_owned), &options, "2"),
            r"quorate replay --endpoint a:1 --error '' --header 'a=$(b)' '--vhost=my shop' --continue 2 -- -jobs  # and give --password again"
        );
    }
}
