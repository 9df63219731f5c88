//! `quorate browse` and `quorate delayed`: list messages without changing their state.

mod dead_letters;

use clap::{Args, Subcommand};
use quorate_client::{Browse, GetMessage, MessageDetails, MessageFilter, MessageState};

use crate::exit::Failure;
use crate::filter::FilterArgs;
use crate::json;
use crate::message_text::{list_text, message_text};
use crate::options::{Context, Options};
use crate::timestamp::now_ms;
use crate::values::{States, client_address, messages, states};

/// Arguments of `browse`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  quorate browse jobs --state dead --older-than 5m\n  \
    quorate browse jobs --header tenant=acme --body\n  quorate browse jobs --state acked --newer-than 2h\n  \
    quorate browse failed --by-error"
)]
pub struct BrowseArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    /// Queue or stream to browse
    queue: String,
    /// Only messages in these states: ready, delayed, leased, dead; or acked, for the queue's history [default: all but acked]
    #[arg(long, value_name = "STATE,…", value_parser = states(&["ready", "delayed", "leased", "dead", "acked"]),
        help_heading = "Which messages")]
    state: Vec<States>,
    /// Count all dead letters by origin queue, reason and error instead of listing messages
    #[arg(long, conflicts_with = "body")]
    by_error: bool,
    /// Also show properties, headers and body
    #[arg(long)]
    body: bool,
    /// Leave out the partitions that do not answer, rather than fail
    #[arg(long)]
    skip_unavailable: bool,
    #[command(flatten)]
    view: ViewArgs,
    #[command(flatten)]
    part: PartArgs,
    #[command(flatten)]
    filter: FilterArgs,
    /// Only messages that were redriven by the redrive with this number
    #[arg(long, value_name = "REDRIVE")]
    redrive: Option<u64>,
}

/// Arguments of `delayed`.
#[derive(Debug, Args)]
pub struct DelayedArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    command: DelayedCommand,
}

#[derive(Debug, Subcommand)]
enum DelayedCommand {
    /// List the delayed messages of a queue, earliest first
    #[command(after_help = "Example:\n  quorate delayed list reminders")]
    List {
        /// Name of the queue
        queue: String,
        /// Maximum number of messages to show
        #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..))]
        limit: u64,
    },
}

/// Selects the node whose state is read.
#[derive(Debug, Args)]
pub(crate) struct ViewArgs {
    /// Read the local state of any node; works without a leader, but may be stale
    #[arg(long, conflicts_with = "at")]
    local: bool,
    /// Read the local state of the node at this client address
    #[arg(long, value_name = "HOST:PORT", value_parser = client_address)]
    at: Option<String>,
}

/// Paging options.
#[derive(Debug, Args)]
struct PartArgs {
    /// Maximum number of messages to show
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    limit: u64,
    /// Continue from this position, as printed after the previous page
    #[arg(long, value_name = "POSITION", default_value_t = 0, hide_default_value = true)]
    from: u64,
    /// The queue that --from belongs to, as printed with it; a later queue with its name is refused
    #[arg(long, value_name = "ID", default_value_t = 0, hide_default_value = true)]
    queue_id: u64,
}

/// The largest page that a node returns, in messages.
const PAGE_SIZE_MAX: u32 = 1_000;

/// Some messages of a queue.
struct Part {
    messages: Vec<MessageDetails>,
    /// The position of the next page, if there is one.
    next: Option<u64>,
    queue_id: u64,
    read_index: u64,
}

pub(crate) async fn run(args: BrowseArgs, context: &Context) -> Result<(), Failure> {
    let mut filter = args
        .filter
        .filter()
        .states(args.state.into_iter().flat_map(|states| states.0));
    if let Some(redrive) = args.redrive {
        filter = filter.redrive(redrive);
    }
    let mut browse = args
        .view
        .browse(context.client.browse(&args.queue).filter(filter));
    if args.skip_unavailable {
        browse = browse.skip_unavailable();
    }
    if args.by_error {
        let found = browse
            .from(args.part.from)
            .queue_id(args.part.queue_id)
            .dead_letter_groups()
            .await;
        let found = found.map_err(Failure::of_queue(&args.queue))?;
        note_skipped(&found.skipped_shards);
        return dead_letters::show(&found, args.part.limit, context);
    }
    if args.body {
        browse = browse.with_content();
    }
    let part = args
        .part
        .read(browse)
        .await
        .map_err(Failure::of_queue(&args.queue))?;
    show(&part, &args.queue, context)
}

pub(crate) async fn delayed(args: DelayedArgs, context: &Context) -> Result<(), Failure> {
    let DelayedCommand::List { queue, limit } = args.command;
    let filter = MessageFilter::new().state(MessageState::Delayed);
    let browse = context.client.browse(&queue).filter(filter);
    let (part, later) = soonest(browse, limit).await.map_err(Failure::of_queue(&queue))?;
    show(&part, &queue, context)?;
    if later > 0 {
        note!("{} more due later: a higher --limit shows them", messages(later));
    }
    Ok(())
}

/// Returns up to `limit` messages with the earliest delivery times, and the number omitted. Browsing is ordered by
/// position, so this reads every page.
async fn soonest(browse: Browse, limit: u64) -> Result<(Part, u64), quorate_client::Error> {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let mut part = Part {
        messages: Vec::new(),
        next: Some(0),
        queue_id: 0,
        read_index: 0,
    };
    let mut later = 0;
    while let Some(from) = part.next {
        let page = browse
            .clone()
            .page_size(PAGE_SIZE_MAX)
            .from(from)
            .queue_id(part.queue_id)
            .detailed_page()
            .await?;
        later += keep_soonest(&mut part.messages, page.messages, limit) as u64;
        (part.next, part.queue_id) = (page.next, page.queue_id);
        part.read_index = page.read_index;
    }
    Ok((part, later))
}

/// Merges `more` into `kept` by delivery time, truncates to `limit`, and returns the number dropped.
fn keep_soonest(kept: &mut Vec<MessageDetails>, more: Vec<MessageDetails>, limit: usize) -> usize {
    kept.extend(more);
    kept.sort_by_key(|message| message.info.ready_at_ms);
    let dropped = kept.len().saturating_sub(limit);
    kept.truncate(limit);
    dropped
}

impl ViewArgs {
    pub(crate) fn get(&self, get: GetMessage) -> GetMessage {
        match &self.at {
            Some(endpoint) => get.at(endpoint),
            None if self.local => get.local(),
            None => get,
        }
    }

    fn browse(&self, browse: Browse) -> Browse {
        match &self.at {
            Some(endpoint) => browse.at(endpoint),
            None if self.local => browse.local(),
            None => browse,
        }
    }
}

impl PartArgs {
    /// Reads pages until the limit or the end of the queue.
    async fn read(&self, browse: Browse) -> Result<Part, quorate_client::Error> {
        let mut part = Part {
            messages: Vec::new(),
            next: Some(self.from),
            queue_id: self.queue_id,
            read_index: 0,
        };
        while let Some(from) = part.next {
            let left = self.limit.saturating_sub(part.messages.len() as u64);
            if left == 0 {
                break;
            }
            let size = u32::try_from(left).map_or(PAGE_SIZE_MAX, |left| left.min(PAGE_SIZE_MAX));
            let page = browse
                .clone()
                .page_size(size)
                .from(from)
                .queue_id(part.queue_id)
                .detailed_page()
                .await?;
            note_skipped(&page.skipped_shards);
            part.messages.extend(page.messages);
            (part.next, part.queue_id) = (page.next, page.queue_id);
            part.read_index = page.read_index;
        }
        Ok(part)
    }
}

fn note_skipped(shards: &[u32]) {
    for shard in shards {
        note!("shard {shard} does not answer, and its messages are left out");
    }
}

fn show(part: &Part, queue: &str, context: &Context) -> Result<(), Failure> {
    if context.output.is_json() {
        for message in &part.messages {
            let mut value = serde_json::json!(json::Message::from(message));
            value["read_index"] = part.read_index.into();
            value["next"] = part.next.into();
            value["queue_id"] = part.queue_id.to_string().into();
            context.output.line(&value)?;
        }
        return Ok(());
    }
    context.output.text(&part_text(part, now_ms()))?;
    if let Some(next) = part.next {
        let id = part.queue_id;
        note!(
            "there may be more in queue {queue}: to continue, repeat the command with --from {next} --queue-id {id}"
        );
    }
    Ok(())
}

fn part_text(part: &Part, now_ms: u64) -> String {
    let with_content = part.messages.iter().any(|message| message.info.body.is_some());
    let mut text = match with_content {
        true => {
            let shown = part.messages.iter().map(|message| message_text(message, now_ms));
            shown.map(|text| text + "\n").collect()
        }
        false if part.messages.is_empty() => String::new(),
        false => list_text(&part.messages, now_ms),
    };
    let count = messages(part.messages.len() as u64);
    text.push_str(&format!("{count}, as of log index {}\n", part.read_index));
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message_text::tests::message;
    use crate::test_views::view;

    #[test]
    fn a_schedule_begins_with_what_is_due_first_wherever_it_stands() {
        let due = |at_ms| {
            MessageDetails::from(view!(quorate_client::MessageInfo {
                ready_at_ms: Some(at_ms),
                ..message(MessageState::Delayed)
            }))
        };
        let mut kept = Vec::new();
        assert_eq!(keep_soonest(&mut kept, vec![due(9), due(4), due(7)], 2), 1);
        assert_eq!(keep_soonest(&mut kept, vec![due(8), due(1)], 2), 2);
        let times: Vec<_> = kept.iter().map(|message| message.info.ready_at_ms).collect();
        assert_eq!(times, [Some(1), Some(4)]);
    }

    #[test]
    fn nothing_is_said_to_be_nothing() {
        let part = Part {
            messages: Vec::new(),
            next: None,
            queue_id: 0,
            read_index: 42,
        };
        assert_eq!(part_text(&part, 0), "0 messages, as of log index 42\n");
    }
}
