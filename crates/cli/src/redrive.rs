//! `quorate redrive` and `quorate redrive undo`

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use futures_util::Stream;
use quorate_client::{Error, MessageFilter, MessageInfo, MessageState, OperateResult, Reason, RedriveBatch};
use quorate_values::Rate;
use serde_json::{Value, json};

use crate::exit::{Failure, quoted};
use crate::filter::FilterArgs;
use crate::hint::vhost_flag;
use crate::interrupts::Interrupts;

use crate::options::{Context, Options};
use crate::reconcile::Reconciliation;
use crate::values::messages;
use crate::{json, placement};

/// Arguments of `redrive`.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "Examples:\n  quorate redrive jobs --reason max-deliveries --older-than 5m --max 1000 --rate 50/s\n  \
        quorate redrive failed --header tenant=acme --to jobs\n  quorate redrive undo jobs 1234"
)]
pub struct RedriveArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    command: Option<RedriveCommand>,
    /// Queue that holds the dead letters. Messages in its dead set become ready at their original position; dead
    /// letters from other queues return to those queues
    #[arg(required = true)]
    queue: Option<String>,
    /// Maximum number of messages to redrive
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max: Option<u64>,
    /// Maximum rate, such as 50/s or 10/min
    #[arg(long)]
    rate: Option<Rate>,
    /// Send all messages to this queue instead
    #[arg(long, value_name = "QUEUE")]
    to: Option<String>,
    #[command(flatten)]
    filter: FilterArgs,
}

#[derive(Debug, Subcommand)]
enum RedriveCommand {
    /// Undo a redrive for the messages that are still waiting
    #[command(after_help = "Example:\n  quorate redrive undo jobs 1234")]
    Undo {
        /// Queue that the messages were redriven to
        queue: String,
        /// Number that the redrive printed
        redrive: u64,
    },
}

/// How often progress is shown.
pub(crate) const PROGRESS_PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of refusals kept for the JSON output.
const REFUSALS_MAX: usize = 1_000;
/// Maximum number of refusals in the text output.
const REFUSALS_SHOWN: usize = 10;

/// The stream of batch results of a redrive.
trait Batches: Stream<Item = Result<RedriveBatch, Error>> + Unpin {}

impl<S: Stream<Item = Result<RedriveBatch, Error>> + Unpin> Batches for S {}

/// The accumulated result of a redrive.
#[derive(Debug, Default)]
struct Tally {
    redriven: u64,
    refused: u64,
    /// The first refusals, up to [`REFUSALS_MAX`].
    refusals: Vec<OperateResult>,
    /// The redrive's number, which `undo` takes.
    redrive: Option<u64>,
    /// The queues that received messages.
    queues: BTreeSet<String>,
    /// The queue has several partitions, so there is no undo.
    is_partitioned: bool,
    /// The vhost that was given.
    vhost: Option<String>,
    /// The error that stopped the redrive early.
    stopped: Option<Error>,
    interrupted: bool,
}

pub(crate) async fn run(args: RedriveArgs, context: &Context) -> Result<(), Failure> {
    if let Some(RedriveCommand::Undo { queue, redrive }) = args.command {
        return undo(&queue, redrive, context).await;
    }
    let queue = args.queue.unwrap_or_default();
    let filter = args.filter.filter();
    let selected = count_selected(&queue, &filter, args.max, context).await;
    if let Err(error @ Error::Unreachable { .. }) = selected {
        return Err(Failure::of_queue(&queue)(error));
    }
    warn_of_leased(&queue, &filter, context).await;
    let mut redrive = context.client.redrive(&queue).filter(filter);
    if let Some(to) = args.to {
        redrive = redrive.to(to);
    }
    if let Some(max) = args.max {
        redrive = redrive.max(max);
    }
    if let Some(rate) = args.rate {
        redrive = redrive.rate_per(rate.count, rate.period);
    }
    let interrupts = Interrupts::listen()?;
    let mut tally = follow(redrive.batches_until(interrupts.first()), interrupts, context).await?;
    // After an error or an interrupt, further calls would delay the result.
    if tally.redriven > 0 && tally.stopped.is_none() && !tally.interrupted {
        tally.is_partitioned = placement::is_partitioned(&queue, context).await;
    }
    match tally {
        // No message was processed, so the error is the whole result.
        Tally {
            stopped: Some(error),
            redriven: 0,
            refused: 0,
            ..
        } => Err(Failure::of_queue(&queue)(error)),
        tally => tell(tally, selected, &queue, context),
    }
}

/// The queue's own count of the dead letters that the redrive should take.
async fn count_selected(
    queue: &str,
    filter: &MessageFilter,
    max: Option<u64>,
    context: &Context,
) -> Result<u64, Error> {
    let (max, mut count, mut next) = (max.unwrap_or(u64::MAX), 0, Some(0));
    while let Some(from) = next.filter(|_| count < max) {
        let browse = context.client.browse(queue).filter(filter.clone()).from(from);
        let page = browse.dead_letter_group_page().await?;
        (count, next) = (count + page.total, page.next);
    }
    Ok(count.min(max))
}

/// Their consumers decide what becomes of them. It counts one page, and an error here is also one of the redrive.
async fn warn_of_leased(queue: &str, filter: &MessageFilter, context: &Context) {
    let leased = context
        .client
        .browse(queue)
        .filter(filter.clone().state(MessageState::Leased));
    let Ok(page) = leased.page().await else { return };
    let is_letter = |message: &&MessageInfo| message.lease.is_some() && message.dead_letter.is_some();
    let count = page.messages.iter().filter(is_letter).count();
    if count > 0 && !context.output.is_json() {
        let more = if page.next.is_some() { " or more" } else { "" };
        note!("quorate: warning: the redrive leaves out {count}{more} leased dead letters");
    }
}

/// Reads batches and prints progress until the redrive ends or is interrupted.
async fn follow(
    mut batches: impl Batches,
    mut interrupts: Interrupts,
    context: &Context,
) -> Result<Tally, Failure> {
    let mut tally = Tally {
        vhost: context.vhost.clone(),
        ..Tally::default()
    };
    let mut shown = Instant::now();
    while !tally.interrupted {
        match interrupts.next_batch(&mut batches, &mut tally.interrupted).await {
            None => break,
            Some(Ok(batch)) => tally.add(batch),
            Some(Err(error)) if error.reason() == Some(Reason::ShuttingDown) && tally.interrupted => {}
            Some(Err(error)) => tally.stopped = Some(error),
        }
        if !context.output.is_json() && shown.elapsed() >= PROGRESS_PAUSE {
            note!("{} redriven, {} refused", tally.redriven, tally.refused);
            shown = Instant::now();
        }
    }
    Ok(tally)
}

impl Tally {
    fn add(&mut self, batch: RedriveBatch) {
        self.redriven += batch.redriven;
        self.refused += batch.refused.len() as u64;
        let room = REFUSALS_MAX.saturating_sub(self.refusals.len());
        self.refusals.extend(batch.refused.into_iter().take(room));
        self.redrive = batch.redrive;
        self.queues.extend(batch.queues);
    }

    /// The undo commands, one for each queue that received messages.
    fn undo(&self) -> Vec<String> {
        let Some(redrive) = self.redrive.filter(|_| !self.is_partitioned) else {
            return Vec::new();
        };
        let (queues, vhost) = (self.queues.iter(), vhost_flag(self.vhost.as_deref()));
        queues
            .map(|queue| format!("quorate redrive undo {} {redrive}{vhost}", quoted(queue)))
            .collect()
    }
}

/// Prints the result and the undo commands.
fn tell(tally: Tally, selected: Result<u64, Error>, queue: &str, context: &Context) -> Result<(), Failure> {
    context
        .output
        .show(|| tally_json(&tally, queue), || tally_text(&tally, queue))?;
    if let Some(error) = tally.stopped {
        return Err(Failure::of_queue(queue)(error));
    }
    if tally.interrupted {
        return Err(Failure::Interrupted);
    }
    let mut counts = with_refused(tally.refused);
    counts.accepted = tally.redriven;
    match selected {
        Ok(count) => counts.source = count,
        Err(error) => counts.lack_count(&format!(
            "the dead letters could not be counted before the redrive: {error}"
        )),
    }
    counts.miss(
        counts.unexplained(),
        "expired, or went to another client, before the redrive reached them",
    );
    counts.check()
}

fn with_refused(refused: u64) -> Reconciliation {
    let mut counts = Reconciliation::default();
    counts.miss(
        refused,
        if refused == 1 {
            "was refused and not moved"
        } else {
            "were refused and not moved"
        },
    );
    counts
}

fn tally_json(tally: &Tally, queue: &str) -> Value {
    json!({
        "queue": queue,
        "redriven": tally.redriven,
        "refused": tally.refused,
        "refusals": json::Operated::all(&tally.refusals, "redriven"),
        "redrive": tally.redrive,
        "queues": tally.queues,
        "undo": tally.undo(),
    })
}

fn tally_text(tally: &Tally, queue: &str) -> String {
    let mut text = format!("{} redriven from queue {queue}\n", messages(tally.redriven));
    text.push_str(&refusals_text(tally.refused, &tally.refusals));
    for command in tally.undo() {
        text.push_str(&format!("to undo it: {command}\n"));
    }
    text
}

fn refusals_text(refused: u64, refusals: &[OperateResult]) -> String {
    let mut text = String::new();
    if refused > 0 {
        text.push_str(&format!("{} refused:\n", messages(refused)));
    }
    for refusal in refusals.iter().take(REFUSALS_SHOWN) {
        if let Err(error) = &refusal.result {
            text.push_str(&format!("  {}: {error}\n", refusal.message_id));
        }
    }
    let unseen = refused.saturating_sub(REFUSALS_SHOWN as u64);
    if unseen > 0 {
        text.push_str(&format!("  and {unseen} more\n"));
    }
    text
}

async fn undo(queue: &str, redrive: u64, context: &Context) -> Result<(), Failure> {
    let report = context.client.undo_redrive_with_report(queue, redrive).await;
    let report = report.map_err(Failure::of_queue(queue))?;
    let text = || {
        let undone = messages(report.undone.count);
        format!("redrive undone for {undone} in queue {queue}\n")
            + &refusals_text(report.refused, &report.refusals)
    };
    context
        .output
        .show(|| json::Undone::new(queue, redrive, &report), text)?;
    match report.stopped {
        Some(error) => Err(Failure::of_queue(queue)(error)),
        None => with_refused(report.refused).check(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_views::view;

    fn refused(message_id: &str) -> OperateResult {
        view!(OperateResult {
            message_id: message_id.to_owned(),
            result: Err(Error::Invalid("queue later is full".to_owned())),
        })
    }

    fn batch(redriven: u64, queues: &[&str], refused: Vec<OperateResult>) -> RedriveBatch {
        view!(RedriveBatch {
            redrive: Some(1_234),
            redriven,
            queues: queues.iter().map(|queue| (*queue).to_owned()).collect(),
            refused,
        })
    }

    #[test]
    fn a_redrive_tells_what_was_done_and_how_to_undo_it() {
        let mut tally = Tally::default();
        tally.add(batch(1_000, &["my jobs", "jobs"], Vec::new()));
        tally.add(batch(0, &[], vec![refused("17-0")]));
        tally.add(batch(1, &["jobs"], (0..10).map(|_| refused("18-0")).collect()));
        let text = tally_text(&tally, "failed");
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines[0], "1001 messages redriven from queue failed");
        assert_eq!(lines[1], "11 messages refused:");
        assert!(
            lines[2].starts_with("  17-0: ") && lines[2].ends_with("queue later is full"),
            "{text}"
        );
        assert_eq!(
            lines[12..],
            [
                "  and 1 more",
                "to undo it: quorate redrive undo jobs 1234",
                "to undo it: quorate redrive undo 'my jobs' 1234",
            ]
        );

        let value = tally_json(&tally, "failed");
        assert_eq!(
            (&value["redriven"], &value["refused"]),
            (&1_001.into(), &11.into())
        );
        assert_eq!(value["redrive"], 1_234);
        assert_eq!(value["queues"], json!(["jobs", "my jobs"]));
        assert_eq!(value["refusals"][0]["message_id"], "17-0");
    }

    #[test]
    fn what_did_nothing_needs_no_undo() {
        let mut tally = Tally::default();
        assert_eq!(
            tally_text(&tally, "jobs"),
            "0 messages redriven from queue jobs\n"
        );
        tally.add(batch(0, &[], vec![refused("17-0")]));
        assert_eq!(tally.undo(), [""; 0]);
    }
}
