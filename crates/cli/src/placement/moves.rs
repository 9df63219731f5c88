//! `quorate placement move`

use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use quorate_client::placement::{EndedMove, MoveBuilder, MoveMember, MovePlan, RunningMove};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::body::escaped_line;
use crate::exit::{Class, Failure};
use crate::interrupts::Interrupts;
use crate::json;
use crate::json::monitoring::Extended;
use crate::options::Context;
use crate::table::{Align, table, wrapped};
use crate::timestamp::rough;
use crate::values::{bytes, duration, messages};

/// The pause between two requests for the progress, and the timeout of each. That doubles with each failure, up to the maximum.
const POLL_EVERY: Duration = Duration::from_millis(100);
const POLL_WITHIN: Duration = Duration::from_secs(2);
const POLL_WITHIN_MAX: Duration = Duration::from_secs(16);
/// For how long the progress may be unreadable, unless `--timeout` is given. That outlasts a restart of all nodes.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
/// The pause between two lines of progress, unless they go to a terminal.
const LINE_EVERY: Duration = Duration::from_secs(2);
const HOW_TO_GO_ON: &str =
    "repeat the command to follow it, or undo it with `quorate placement move --cancel`";

#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("selection").args(["queues", "exchange", "all", "cancel"]).required(true).multiple(true),
    override_usage = "quorate placement move [QUEUE]... [--exchange <NAME>]... --to <PLACEMENT> [OPTIONS]\n       \
                      quorate placement move --all --to <PLACEMENT> [OPTIONS]\n       \
                      quorate placement move --cancel"
)]
pub(super) struct MoveArgs {
    /// Queues to move, with the exchanges, dead-letter targets and other queues that are linked to them
    #[arg(value_name = "QUEUE")]
    queues: Vec<String>,
    /// Exchange to move, with all that is linked to it; may be repeated
    #[arg(long, value_name = "NAME")]
    exchange: Vec<String>,
    /// Move all queues and exchanges of the vhost, and make the target its default placement
    #[arg(long, conflicts_with_all = ["queues", "exchange"])]
    all: bool,
    /// Name of the target placement, or root for none
    #[arg(long, value_name = "PLACEMENT", required_unless_present = "cancel", value_parser = NonEmptyStringValueParser::new())]
    to: Option<String>,
    /// Print what would move, the estimated pause and what changes, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Refuse the move if its estimated pause is longer, and undo it if it lasts longer [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    max_pause: Option<Duration>,
    /// Skip the check that the nodes of the target can take the messages
    #[arg(long)]
    force: bool,
    /// Undo the running move, in whichever vhost it is
    #[arg(long, conflicts_with_all = ["queues", "exchange", "all", "to", "dry_run", "max_pause", "force"])]
    cancel: bool,
}

pub(super) async fn run(args: MoveArgs, context: &Context) -> Result<(), Failure> {
    let Some(to) = args.to else {
        return cancel(context).await;
    };
    let mut call = context.client.move_queues(&to).force(args.force);
    call = args.queues.into_iter().fold(call, MoveBuilder::queue);
    call = args.exchange.into_iter().fold(call, MoveBuilder::exchange);
    if args.all {
        call = call.all();
    }
    if let Some(pause) = args.max_pause {
        call = call.max_pause(pause);
    }
    if args.dry_run {
        let plan = call.dry_run().await?;
        return context.output.show(|| &plan, || dry_run_text(&plan, &to));
    }
    let mut interrupts = Interrupts::listen()?;
    tokio::select! {
        result = carry_out(call, &to, context) => result,
        () = interrupts.next() => Err(unknown(format!("interrupted, but a move that has begun goes on; {HOW_TO_GO_ON}"))),
    }
}

/// A sentence about a running move, for the commands that show placements.
pub(crate) fn running_text(running: &RunningMove) -> String {
    let RunningMove {
        selection, vhost, to, ..
    } = running;
    escaped_line(&format!(
        "Moving {selection} of vhost {vhost} to {to}: {}.",
        progress_text(running)
    ))
}

async fn carry_out(call: MoveBuilder, to: &str, context: &Context) -> Result<(), Failure> {
    let plan = call
        .start()
        .await
        .map_err(|error| match error.may_have_applied() {
            true => unknown(format!("{error}; the move may have begun: {HOW_TO_GO_ON}")),
            false => error.into(),
        })?;
    let is_empty = plan.members.is_empty();
    if !is_empty && !context.output.is_json() {
        note!("moving {}{}", summary(&plan, to), changes_text(&plan).trim_end());
    }
    let ended = match plan.id {
        Some(id) => Some(follow(id, context).await?),
        None => None,
    };
    if let Some(reason) = ended.as_ref().and_then(|it| it.undone.as_ref()) {
        return Err(Failure::Partly {
            class: Class::Refused,
            message: format!("the move was undone, and the queues are where they were: {reason}"),
        });
    }
    let paused = ended.map_or_default(|it| it.paused);
    context.output.show(
        || Extended {
            base: &plan,
            more: Some(json!({ "paused_ms": paused.as_millis() })),
        },
        || match is_empty {
            true => nothing_text(&plan, to),
            false => format!(
                "moved {} to {to}, with a pause of {}\n",
                members_text(&plan),
                rough(paused)
            ),
        },
    )
}

/// Shows the progress until the move has ended.
async fn follow(id: u64, context: &Context) -> Result<EndedMove, Failure> {
    let mut within = POLL_WITHIN;
    let outage_max = context.timeout.unwrap_or(OUTAGE_MAX);
    let mut line = (!context.output.is_json()).then(ProgressLine::new);
    let mut answered_at = Instant::now();
    loop {
        let client = context.client.with_timeout(within);
        let text = match client.move_status().await {
            Ok(status) => {
                if let Some(ended) = status.ended(id)? {
                    return Ok(ended.clone());
                }
                answered_at = Instant::now();
                status.running.as_ref().map_or_default(progress_text)
            }
            // The move was accepted, so this must not read as "not applied".
            Err(error)
                if answered_at.elapsed() >= outage_max || error.refusal().is_some_and(|it| !it.retryable) =>
            {
                return Err(unknown(format!(
                    "the outcome of the move cannot be read: {error}; {HOW_TO_GO_ON}"
                )));
            }
            Err(_) => {
                let left = outage_max.saturating_sub(answered_at.elapsed());
                within = (2 * within).min(left).clamp(POLL_WITHIN, POLL_WITHIN_MAX);
                "waiting for a leader, which continues the move".to_owned()
            }
        };
        if let Some(line) = &mut line {
            line.show(&text);
        }
        sleep(POLL_EVERY).await;
    }
}

async fn cancel(context: &Context) -> Result<(), Failure> {
    let ended = context.client.cancel_move().await?;
    let cancelled = ended.as_ref().is_some_and(|it| it.undone.is_some());
    let (start, last) = match ended {
        Some(_) if cancelled => ("the move", ended),
        Some(_) => ("too late to cancel: the move", ended),
        // The move may have ended just before, or by an attempt of this call whose response was lost.
        None => (
            "no move is running; the last move",
            context.client.move_status().await?.last,
        ),
    };
    let text = last.as_ref().map_or("no move is running".to_owned(), |last| {
        let EndedMove {
            selection,
            vhost,
            to,
            undone,
            ..
        } = last;
        let end = undone
            .as_ref()
            .map_or("is done".to_owned(), |reason| format!("was undone: {reason}"));
        format!("{start} of {selection} of vhost {vhost} to {to} {end}")
    });
    context.output.show(
        || json::MoveCancelled { cancelled, last },
        || escaped_line(&text) + "\n",
    )
}

fn unknown(message: String) -> Failure {
    Failure::Partly {
        class: Class::Unknown,
        message,
    }
}

fn dry_run_text(plan: &MovePlan, to: &str) -> String {
    if plan.members.is_empty() {
        return nothing_text(plan, to);
    }
    let columns = [
        ("KIND", Align::Left),
        ("NAME", Align::Left),
        ("PLACEMENT", Align::Left),
        ("MESSAGES", Align::Right),
        ("SIZE", Align::Right),
        ("LEASED", Align::Right),
    ];
    let row = |it: &MoveMember| {
        let [messages, size, leased] = match it.kind.as_str() {
            "queue" => [it.messages.to_string(), bytes(it.bytes), it.leased.to_string()],
            _ => ["-"; 3].map(str::to_owned),
        };
        [
            it.kind.clone(),
            escaped_line(&it.name),
            escaped_line(&it.from),
            messages,
            size,
            leased,
        ]
    };
    let mut text = table(columns, &Vec::from_iter(plan.members.iter().map(row)));
    if let more @ 1.. = (plan.queues + plan.exchanges).saturating_sub(plan.members.len() as u64) {
        text += &format!("and {more} more\n");
    }
    text += &format!("\nwould move {}", summary(plan, to));
    if plan.estimated_pause > plan.max_pause {
        let seconds = (2 * plan.estimated_pause.as_millis()).div_ceil(1_000);
        text += &format!(", which needs --max-pause {seconds}s");
    }
    text + &changes_text(plan)
}

fn nothing_text(plan: &MovePlan, to: &str) -> String {
    format!("nothing is left to move to {to}{}", changes_text(plan))
}

fn summary(plan: &MovePlan, to: &str) -> String {
    let (members, pause) = (members_text(plan), rough(plan.estimated_pause));
    let (messages, size) = (messages(plan.messages), bytes(plan.bytes));
    format!("{members} to {to}: {messages} ({size}), with an estimated pause of {pause}")
}

fn members_text(plan: &MovePlan) -> String {
    let counts = [(plan.queues, "queue"), (plan.exchanges, "exchange")].into_iter();
    let counts = counts.filter(|(count, _)| *count > 0);
    let counts = counts.map(|(count, noun)| format!("{count} {noun}{}", if count == 1 { "" } else { "s" }));
    Vec::from_iter(counts).join(" and ")
}

/// It ends the line before it.
fn changes_text(plan: &MovePlan) -> String {
    let lines = plan.changes.iter().map(|it| {
        format!(
            "- {}\n",
            wrapped(&escaped_line(it)).trim_end().replace('\n', "\n  ")
        )
    });
    "\n".to_owned() + &lines.collect::<String>()
}

fn progress_text(running: &RunningMove) -> String {
    let total = messages(running.messages.max(running.copied.unwrap_or_default()));
    let copied = match running.copied {
        Some(copied) => format!("{copied} of {total} copied"),
        None => format!("{total} to copy"),
    };
    let attempt = match running.copies {
        0 | 1 => String::new(),
        copies => format!(" in attempt {copies}"),
    };
    format!("{copied}{attempt}, paused for {}", rough(running.paused))
}

/// Progress on standard error. On a terminal it is one line, which is erased at the end.
struct ProgressLine {
    is_terminal: bool,
    shown_at: Instant,
}

impl ProgressLine {
    fn new() -> Self {
        Self {
            is_terminal: io::stderr().is_terminal(),
            shown_at: Instant::now(),
        }
    }

    fn show(&mut self, text: &str) {
        if self.is_terminal {
            let _ = write!(io::stderr(), "\r{text}\x1b[K");
        } else if !text.is_empty() && self.shown_at.elapsed() >= LINE_EVERY {
            note!("{text}");
            self.shown_at = Instant::now();
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.show("");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_that_is_unknown_is_not_shown_as_zero() {
        let mut running = RunningMove::default();
        (running.messages, running.paused) = (10, Duration::from_secs(3));
        assert_eq!(progress_text(&running), "10 messages to copy, paused for 3s");
        (running.copied, running.copies) = (Some(12), 2);
        assert_eq!(
            progress_text(&running),
            "12 of 12 messages copied in attempt 2, paused for 3s"
        );
    }
}
