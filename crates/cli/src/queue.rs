//! `quorate queue …`

use std::time::Duration;

use clap::{Args, Subcommand};
use futures_util::StreamExt as _;
use quorate_client::monitoring::QueueActivity;
use quorate_client::{Commit, Explanation, MessageState, Partial, QueueInfo, QueueSettings, SideEffect};
use serde_json::{Value, json};

use crate::body::{escaped, escaped_line};
use crate::cluster::history::{HistoryArgs, history};
use crate::connections;
use crate::exit::{Failure, quoted};
use crate::json::monitoring::{Activity, Extended};
use crate::options::{Context, Options};
use crate::queue_settings::{SettingsArgs, settings_pairs, value_text};
use crate::table::{Align, indented, pairs, table};
use crate::timestamp::{ago, now_ms, rough};
use crate::values::{States, bytes, messages, states};
use crate::{hint, json, policy, stream};

/// Arguments of `queue`.
#[derive(Debug, Args)]
pub struct QueueArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    command: QueueCommand,
}

#[derive(Debug, Subcommand)]
enum QueueCommand {
    /// Create a queue, or check that the existing one has these settings
    #[command(
        after_help = "Examples:\n  quorate queue declare jobs --max-deliveries 5 --lease 30s\n  \
        quorate queue declare tenants --group-weight tenant-a=5 --dead-letter failed\n  \
        quorate queue declare events --type stream --max-age 7d --max-bytes 10GiB"
    )]
    Declare {
        /// Name of the queue: 1 to 255 bytes
        queue: String,
        #[command(flatten)]
        settings: Box<SettingsArgs>,
    },
    /// List all queues with their message counts, rates and time to drain
    #[command(after_help = "Example:\n  quorate queue list")]
    List,
    /// Show settings and counts of a queue, its history, or the readers of a stream
    #[command(after_help = "Example:\n  quorate queue show jobs")]
    Show {
        /// Name of the queue
        queue: String,
    },
    /// List the consumers of a queue, across all protocols
    #[command(after_help = "Example:\n  quorate queue consumers jobs")]
    Consumers {
        /// Name of the queue
        queue: String,
    },
    /// Show the message rates and depths of a queue over time
    #[command(after_help = "Example:\n  quorate queue history jobs --range 1h")]
    History {
        /// Name of the queue
        queue: String,
        #[command(flatten)]
        args: HistoryArgs,
    },
    /// Explain why a queue is not delivering messages
    #[command(after_help = "Example:\n  quorate queue explain jobs")]
    Explain {
        /// Name of the queue
        queue: String,
    },
    /// Change settings of a queue
    #[command(
        mut_group("SettingsArgs", |settings| settings.required(true)),
        override_usage = "quorate queue update [OPTIONS] <QUEUE> <--SETTING <VALUE>>...",
        after_help = "Examples:\n  quorate queue update jobs --max-deliveries 10 --backoff-initial 1s\n  \
        quorate queue update jobs --keep-acked 24h --keep-bytes 10GiB",
    )]
    Update {
        /// Name of the queue
        queue: String,
        #[command(flatten)]
        settings: Box<SettingsArgs>,
    },
    /// Pause delivery from a queue; its consumers stay connected
    #[command(after_help = "Example:\n  quorate queue pause jobs")]
    Pause {
        /// Name of the queue
        queue: String,
    },
    /// Resume delivery from a paused queue
    #[command(after_help = "Example:\n  quorate queue resume jobs")]
    Resume {
        /// Name of the queue
        queue: String,
    },
    /// Remove the messages of a queue, except leased ones; its history stays
    #[command(after_help = "Example:\n  quorate queue purge jobs --state delayed,dead")]
    Purge {
        /// Name of the queue
        queue: String,
        /// States of the messages to remove: ready, delayed, dead
        #[arg(long, value_name = "STATE,…", value_parser = states(&["ready", "delayed", "dead"]),
            default_value = "ready,delayed")]
        state: Vec<States>,
    },
    /// Remove the oldest messages of a stream, or empty the history of a queue
    Trim(stream::TrimArgs),
    /// Delete a queue with all its messages
    #[command(after_help = "Example:\n  quorate queue delete jobs --if-empty --if-unused")]
    Delete {
        /// Name of the queue
        queue: String,
        /// Refuse if the queue holds messages in any state
        #[arg(long)]
        if_empty: bool,
        /// Refuse if the queue has consumers
        #[arg(long)]
        if_unused: bool,
    },
}

pub(crate) async fn run(args: QueueArgs, context: &Context) -> Result<(), Failure> {
    match args.command {
        QueueCommand::Declare { queue, settings } => {
            settings.check_new()?;
            declare(&queue, settings.0, context).await
        }
        QueueCommand::List => list(context).await,
        QueueCommand::Show { queue } => show(&queue, context).await,
        QueueCommand::Consumers { queue } => consumers(&queue, context).await,
        QueueCommand::History { queue, args } => history(Some(&queue), args, context).await,
        QueueCommand::Explain { queue } => explain(&queue, context).await,
        QueueCommand::Update { queue, settings } => update(&queue, settings.0, context).await,
        QueueCommand::Pause { queue } => pause(&queue, true, context).await,
        QueueCommand::Resume { queue } => pause(&queue, false, context).await,
        QueueCommand::Purge { queue, state } => {
            purge(
                &queue,
                state.into_iter().flat_map(|states| states.0).collect(),
                context,
            )
            .await
        }
        QueueCommand::Trim(args) => stream::trim(args, context).await,
        QueueCommand::Delete {
            queue,
            if_empty,
            if_unused,
        } => delete(&queue, if_empty, if_unused, context).await,
    }
}

async fn declare(queue: &str, settings: QueueSettings, context: &Context) -> Result<(), Failure> {
    let call = context.client.declare_queue(queue).settings(settings);
    let declared = call.send().await.map_err(Failure::of_queue(queue))?;
    context.output.show(
        || {
            json::with_commit(
                json!({ "queue": queue, "created": declared.created }),
                &declared.commit,
            )
        },
        || match declared.created {
            true => format!("queue {queue} created\n"),
            false => format!("queue {queue} exists, with these settings\n"),
        },
    )
}

async fn list(context: &Context) -> Result<(), Failure> {
    let mut queues = context.client.queue_listing();
    let (mut rows, activities) = (Vec::new(), tokio::sync::OnceCell::new());
    while let Some(queue) = queues.next().await {
        let queue = queue?;
        // Read once the cluster has answered.
        let all = activities
            .get_or_init(|| context.client.queue_activity(None))
            .await;
        let activity = all
            .as_ref()
            .ok()
            .map(|all| all.get(&queue.name).cloned().unwrap_or_default());
        if context.output.is_json() {
            context.output.line(&Extended {
                base: &queue,
                more: activity.as_ref().map(Activity::from),
            })?;
        } else {
            rows.push(row(&queue, activity.as_ref()));
        }
    }
    if context.output.is_json() {
        return Ok(());
    }
    if rows.is_empty() {
        note!("{}", why_no_queues(context).await);
        return Ok(());
    }
    context.output.text(&list_text(&rows))
}

async fn why_no_queues(context: &Context) -> String {
    const VHOSTS_NAMED_MAX: usize = 5;
    let own = context.vhost.as_deref().unwrap_or("/");
    // The hint is true without them.
    let mut others = context.client.list_vhosts().await.unwrap_or_default();
    others.retain(|vhost| vhost != own);
    let create = context.hint("create one with `quorate queue declare NAME`");
    if others.is_empty() {
        return format!("no queues; {create}");
    }
    let named = Vec::from_iter(others.iter().take(VHOSTS_NAMED_MAX).map(|vhost| quoted(vhost)));
    let more = if others.len() > named.len() { ", …" } else { "" };
    escaped_line(&format!(
        "no queues in vhost {own}; list those of another one with --vhost ({}{more}), or {create}",
        named.join(", ")
    ))
}

fn row(queue: &QueueInfo, activity: Option<&QueueActivity>) -> [String; 12] {
    let counts = &queue.counts;
    let known = |cell| {
        if queue.partial.is_some_and(|it| it.age.is_none()) {
            "?".to_owned()
        } else {
            cell
        }
    };
    let [rate_in, rate_out, drain] = activity_cells(queue, activity).map(known);
    let mut about = policy::names(&queue.policies);
    about.extend(queue.paused.then(|| "paused".to_owned()));
    about.extend(queue.partial.map(partial_text));
    let of_queue = |cell| {
        if queue.settings.is_stream() {
            "-".to_owned()
        } else {
            cell
        }
    };
    [
        queue.name.clone(),
        known(counts.ready.to_string()),
        of_queue(known(counts.delayed.to_string())),
        of_queue(known(counts.leased.to_string())),
        of_queue(known(counts.dead.to_string())),
        known(bytes(counts.bytes)),
        of_queue(counts.consumers.to_string()),
        rate_in,
        of_queue(rate_out),
        of_queue(drain),
        queue
            .settings
            .queue_type
            .clone()
            .unwrap_or_else(|| "-".to_owned()),
        about.join(", "),
    ]
}

fn partial_text(partial: Partial) -> String {
    match partial.age {
        Some(age) => format!("a partition does not answer; its counts are {} old", rough(age)),
        None => "a partition does not answer, and is not counted".to_owned(),
    }
}

/// The rates in and out, and the time to drain.
fn activity_cells(queue: &QueueInfo, activity: Option<&QueueActivity>) -> [String; 3] {
    let Some(activity) = activity else {
        return ["-"; 3].map(str::to_owned);
    };
    if activity.partial.is_some() {
        return ["?"; 3].map(str::to_owned);
    }
    let drain = match activity.time_to_drain {
        Some(span) => rough(Duration::from_secs(span.as_secs().max(1))),
        None if queue.counts.ready > 0 => "never".to_owned(),
        None => "-".to_owned(),
    };
    [
        format!("{:.1}", activity.in_per_second),
        format!("{:.1}", activity.out_per_second),
        drain,
    ]
}

fn list_text(rows: &[[String; 12]]) -> String {
    let columns = [
        ("QUEUE", Align::Left),
        ("READY", Align::Right),
        ("DELAYED", Align::Right),
        ("LEASED", Align::Right),
        ("DEAD", Align::Right),
        ("SIZE", Align::Right),
        ("CONSUMERS", Align::Right),
        ("IN/S", Align::Right),
        ("OUT/S", Align::Right),
        ("DRAIN", Align::Right),
        ("TYPE", Align::Left),
        ("ABOUT", Align::Left),
    ];
    table(columns, rows)
}

async fn show(queue: &str, context: &Context) -> Result<(), Failure> {
    let details = context
        .client
        .queue_details(queue)
        .await
        .map_err(Failure::of_queue(queue))?;
    let activity = context.client.queue_activity(Some(queue)).await.ok();
    let activity = activity.map(|mut all| all.remove(queue).unwrap_or_default());
    let is_stream = details.settings.is_stream();
    let has_kept = is_stream || details.settings.keeps_history();
    let kept = match has_kept && details.partial.is_none() {
        true => context.client.stream_info(queue).await.ok(),
        false => None,
    };
    let members = match kept.as_ref().is_some_and(|it| !it.readers.is_empty()) {
        true => (context.client.cluster().status().await).map_or(Vec::new(), |it| it.members),
        false => Vec::new(),
    };
    let json = || {
        let mut value = json!(Extended {
            base: json::DeclaredQueue::from(details.clone()),
            more: activity.as_ref().map(Activity::from),
        });
        if has_kept {
            value[if is_stream { "stream" } else { "history" }] = json!(kept);
        }
        value
    };
    let text = || {
        let mut text = show_text(&details, activity.as_ref(), context.vhost.as_deref(), now_ms());
        if has_kept {
            text += &stream::kept_text(is_stream, kept.as_ref(), &members, now_ms());
        }
        text
    };
    context.output.show(json, text)
}

async fn consumers(queue: &str, context: &Context) -> Result<(), Failure> {
    connections::consumers(queue, context).await?;
    let details = context.client.queue_details(queue);
    if !context.output.is_json() && details.await.is_ok_and(|it| it.settings.is_stream()) {
        let hint = format!(
            "it is a stream; `quorate queue show {}` lists its readers",
            quoted(queue)
        );
        note!("{}", context.hint(&hint));
    }
    Ok(())
}

fn show_text(
    queue: &QueueInfo,
    activity: Option<&QueueActivity>,
    vhost: Option<&str>,
    now_ms: u64,
) -> String {
    let counts = &queue.counts;
    let mut about = vec![("queue", queue.name.clone())];
    if queue.paused {
        about.push((
            "paused",
            hint::with_vhost("no messages are delivered until `quorate queue resume`", vhost),
        ));
    }
    about.extend(queue.partial.map(|partial| ("partial", partial_text(partial))));
    let settings = settings_pairs(&queue.settings);
    about.extend(settings.iter().map(|(name, text)| (name.as_str(), text.clone())));
    let declaration = queue.declaration.clone().unwrap_or_default();
    let flags = [
        (
            declaration.exclusive,
            "exclusive",
            "deleted when its connection ends",
        ),
        (
            declaration.auto_delete,
            "auto-delete",
            "deleted when its last consumer leaves",
        ),
        (
            declaration.transient,
            "transient",
            "declared as not durable, but replicated",
        ),
    ];
    let flags = flags.into_iter().filter(|(is_set, ..)| *is_set);
    about.extend(flags.map(|(_, name, meaning)| (name, meaning.to_owned())));
    let arguments = declaration.arguments.iter();
    about.extend(arguments.map(|(name, value)| ("argument", format!("{name}={value}"))));
    let head = pairs(&about) + &policy::sources_text(&queue.policies);
    if queue.partial.is_some_and(|it| it.age.is_none()) {
        return head;
    }
    let count = |count: u64| count.to_string();
    let [rate_in, rate_out, drain] = activity_cells(queue, activity);
    if queue.settings.is_stream() {
        let totals = pairs(&[
            ("published", format!("{}, now {rate_in}/s", counts.published)),
            ("removed by age", count(counts.expired)),
            ("removed by size", count(counts.dropped)),
            ("trimmed", count(counts.deleted)),
            ("duplicates", count(counts.duplicates)),
        ]);
        return format!("{head}\nsince it was declared\n{}", indented(&totals));
    }
    let oldest = |published: Option<u64>, due: Option<u64>| match (published, due) {
        (Some(published), Some(due)) if due > published => {
            format!(", oldest became due {}", ago(due, now_ms))
        }
        (Some(published), _) => format!(", oldest published {}", ago(published, now_ms)),
        (None, _) => String::new(),
    };
    let dead = match counts.dead_letter_backlog {
        0 => count(counts.dead),
        waiting => format!(
            "{}, of which {waiting} wait for their dead-letter target",
            counts.dead
        ),
    };
    let consumers = match &queue.active_consumer {
        Some(name) => format!("{}, active: {}", counts.consumers, escaped(name.as_bytes())),
        None => count(counts.consumers),
    };
    let ready = oldest(
        queue.oldest_ready_published_at_ms,
        activity.and_then(|it| it.oldest_ready_due_at_ms),
    );
    let leased = oldest(
        queue.oldest_leased_published_at_ms,
        activity.and_then(|it| it.oldest_leased_due_at_ms),
    );
    let holds = pairs(&[
        ("ready", count(counts.ready) + &ready),
        ("delayed", count(counts.delayed)),
        ("leased", count(counts.leased) + &leased),
        ("dead", dead),
        ("size", bytes(counts.bytes)),
        ("groups", count(counts.groups)),
        ("consumers", consumers),
        ("in/s", rate_in),
        ("out/s", rate_out),
        ("drain", drain),
    ]);
    let totals = pairs(&[
        ("published", count(counts.published)),
        ("acked", count(counts.acked)),
        ("expired", count(counts.expired)),
        ("dead-lettered", count(counts.dead_lettered)),
        ("dropped", count(counts.dropped)),
        ("deleted", count(counts.deleted)),
        ("moved", count(counts.moved)),
        ("replaced", count(counts.replaced)),
        ("redelivered", count(counts.redelivered)),
        ("duplicates", count(counts.duplicates)),
    ]);
    let (holds, totals) = (indented(&holds), indented(&totals));
    format!("{head}\nnow\n{holds}\nsince it was declared\n{totals}")
}

async fn explain(queue: &str, context: &Context) -> Result<(), Failure> {
    let call = context.client.explain_queue(queue);
    let explanation = call.await.map_err(Failure::of_queue(queue))?;
    let details = context.client.queue_details(queue);
    if !context.output.is_json()
        && explanation.obstacles.is_empty()
        && details.await.is_ok_and(|it| it.settings.is_stream())
    {
        let text = format!(
            "queue {queue} is a stream with {}; `quorate queue show {}` lists its readers and their lag\n",
            messages(explanation.queue.counts.ready),
            quoted(queue)
        );
        return context.output.text(&context.hint(&text));
    }
    context
        .output
        .show(|| &explanation, || explain_text(&explanation))
}

fn explain_text(explanation: &Explanation) -> String {
    let QueueInfo { name, counts, .. } = &explanation.queue;
    let (ready, delayed, leased, dead) = (counts.ready, counts.delayed, counts.leased, counts.dead);
    let mut kinds = explanation.obstacles.iter().map(|it| &it.kind);
    let held = match kinds.any(|kind| kind == "shard-unavailable") {
        true => "an unknown number of messages".to_owned(),
        false => format!("{ready} ready, {delayed} delayed, {leased} leased, {dead} dead"),
    };
    let (consumers, index) = (counts.consumers, explanation.read_index);
    let mut text = format!("queue {name}: {held}; consumers: {consumers}; as of log index {index}\n");
    if explanation.obstacles.is_empty() {
        text.push_str("nothing blocks delivery\n");
    }
    for obstacle in &explanation.obstacles {
        let told = escaped(obstacle.message.as_bytes());
        text.push_str(&format!("- {}: {told}\n", obstacle.kind));
    }
    text
}

async fn update(queue: &str, settings: QueueSettings, context: &Context) -> Result<(), Failure> {
    let call = context.client.update_queue(queue).settings(settings.clone());
    let updated = context.client.with_side_effects(Some(queue), call.send()).await;
    let (commit, effects) = updated.map_err(Failure::of_queue(queue))?;
    // The update is done, so a failure of this read must not fail the command.
    let details = context.client.queue_details(queue).await;
    let lacks_history = details.as_ref().is_ok_and(|it| !it.settings.keeps_history());
    let history = match lacks_history && settings.sets_history() {
        true => "it has no history of acked messages now; --keep-acked starts one\n",
        false => "",
    };
    let details = details.unwrap_or_default();
    let overridden = details.overridden(&settings);
    let about = json!({ "queue": queue, "overridden": json::overridden(&overridden) });
    let notes = overridden.iter().filter_map(|(setting, source)| {
        let value = value_text(setting.kind, details.settings.get(setting));
        let source = policy::source_text(&details.policies, *source, setting.name)?;
        Some(format!(
            "{source} overrides --{}: {value} is in force\n",
            setting.flag
        ))
    });
    let text = format!("queue {queue} updated\n{}{history}", notes.collect::<String>());
    show_change(json::with_commit(about, &commit), text, &effects, context)
}

async fn pause(queue: &str, paused: bool, context: &Context) -> Result<(), Failure> {
    let (commit, what) = match paused {
        true => (context.client.pause_queue(queue).await, "paused"),
        false => (context.client.resume_queue(queue).await, "resumed"),
    };
    changed(queue, what, &commit.map_err(Failure::of_queue(queue))?, context)
}

fn changed(queue: &str, what: &str, commit: &Commit, context: &Context) -> Result<(), Failure> {
    context.output.show(
        || json::with_commit(json!({ "queue": queue }), commit),
        || format!("queue {queue} {what}\n"),
    )
}

async fn purge(queue: &str, states: Vec<MessageState>, context: &Context) -> Result<(), Failure> {
    let call = context.client.purge_queue(queue).states(states);
    let purged = context.client.with_side_effects(Some(queue), call.send()).await;
    let (purged, effects) = purged.map_err(Failure::of_queue(queue))?;
    let mut about = json!({ "queue": queue, "purged": purged.count });
    if effects.iter().any(|effect| effect.kind == "history-removed") {
        about["history_emptied"] = true.into();
    }
    let text = format!("{} removed from queue {queue}\n", messages(purged.count));
    show_change(json::with_commit(about, &purged.commit), text, &effects, context)
}

/// Shows the result of a change, and after it each of its side effects.
pub(crate) fn show_change(
    mut about: Value,
    mut text: String,
    effects: &[SideEffect],
    context: &Context,
) -> Result<(), Failure> {
    if !effects.is_empty() {
        about["side_effects"] = json!(effects);
    }
    text.extend(
        effects
            .iter()
            .map(|effect| escaped(effect.message.as_bytes()) + "\n"),
    );
    context.output.show(|| about, || text)
}

async fn delete(queue: &str, if_empty: bool, if_unused: bool, context: &Context) -> Result<(), Failure> {
    let mut call = context.client.delete_queue(queue);
    if if_empty {
        call = call.if_empty();
    }
    if if_unused {
        call = call.if_unused();
    }
    let deleted = call.send_with_partial().await.map_err(Failure::of_queue(queue))?;
    show_deleted("queue", queue, &deleted.into(), context)
}

/// `kind` is `queue` or `vhost`.
pub(crate) fn show_deleted(
    kind: &str,
    name: &str,
    result: &json::Deleted,
    context: &Context,
) -> Result<(), Failure> {
    let mut fields = json!(result);
    fields[kind] = name.into();
    let count = match result.partial {
        Some(_) => "an unknown number of messages, because a partition does not answer".to_owned(),
        None => messages(result.deleted),
    };
    let text = || format!("{kind} {name} deleted, with {count}\n");
    context.output.show(|| fields, text)
}

#[cfg(test)]
mod tests {
    use quorate_client::{Obstacle, Overflow, QueueCounts};

    use super::*;
    use crate::test_views::view;

    fn jobs() -> QueueInfo {
        view!(QueueInfo {
            name: "jobs".to_owned(),
            id: 3,
            settings: QueueSettings {
                lease: Some(Duration::from_secs(30)),
                max_deliveries: Some(0),
                dead_letter_queue: Some(String::new()),
                max_length: Some(0),
                max_bytes: Some(1 << 30),
                overflow: Some(Overflow::DropHead),
                message_ttl: Some(Duration::ZERO),
                backoff_initial: Some(Duration::from_secs(1)),
                backoff_max: Some(Duration::from_secs(60)),
                ..Default::default()
            },
            counts: view!(QueueCounts {
                ready: 7,
                dead: 3,
                dead_letter_backlog: 2,
                consumers: 2,
                bytes: 2048,
            }),
            paused: true,
            oldest_ready_published_at_ms: Some(1_000),
            active_consumer: Some("worker 1".to_owned()),
        })
    }

    #[test]
    fn a_queue_is_listed_on_a_line() {
        let expected = "\
QUEUE  READY  DELAYED  LEASED  DEAD     SIZE  CONSUMERS  IN/S  OUT/S  DRAIN  TYPE  ABOUT
jobs       7        0       0     3  2.0 KiB          2   0.0    0.0  never  -     paused
";
        let mut listed = jobs();
        assert_eq!(
            list_text(&[row(&listed, Some(&QueueActivity::default()))]),
            expected
        );
        listed.partial = Some(Partial::default());
        assert_eq!(row(&listed, None)[1..6], ["?"; 5]);
        let mut activity = QueueActivity::default();
        activity.partial = listed.partial.take();
        assert_eq!(row(&listed, Some(&activity))[7..10], ["?"; 3]);
    }

    #[test]
    fn a_queue_is_shown_with_its_limits_in_words() {
        let mut details = jobs();
        let text = show_text(&details, None, None, 91_000);
        for line in [
            "paused            no messages are delivered until `quorate queue resume`",
            "lease             30s (not for AMQP, which has no timeout by default)",
            "max deliveries    unlimited",
            "dead letters to   this queue's dead set",
            "max bytes         1.0 GiB",
            "message ttl       unlimited",
            "backoff           1s doubling to 1m",
            "  ready      7, oldest published 1m 30s ago",
            "  leased     0",
            "  dead       3, of which 2 wait for their dead-letter target",
            "  consumers  2, active: worker 1",
        ] {
            assert!(text.lines().any(|found| found == line), "{line:?} in\n{text}");
        }
        details.partial = Some(Partial::default());
        assert!(!show_text(&details, None, None, 0).contains("  ready "));
    }

    #[test]
    fn an_explanation_names_what_is_in_the_way() {
        let mut explanation = view!(Explanation {
            queue: jobs(),
            obstacles: vec![
                view!(Obstacle {
                    kind: "paused".to_owned(),
                    message: "the queue is paused".to_owned(),
                }),
                view!(Obstacle {
                    kind: "delayed".to_owned(),
                    message: "4 messages are not due yet; the first is in 30 s".to_owned(),
                    messages: 4,
                    until_ms: Some(31_000),
                }),
            ],
            read_index: 9,
        });
        let expected = "\
queue jobs: 7 ready, 0 delayed, 0 leased, 3 dead; consumers: 2; as of log index 9
- paused: the queue is paused
- delayed: 4 messages are not due yet; the first is in 30 s
";
        assert_eq!(explain_text(&explanation), expected);
        let value = json!(explanation);
        assert_eq!(value["obstacles"][1]["until_ms"], 31_000);
        assert_eq!(
            (&value["read_index"], &value["queue"]["name"]),
            (&9.into(), &"jobs".into())
        );
        explanation.obstacles.clear();
        assert!(explain_text(&explanation).ends_with("nothing blocks delivery\n"));
    }

    #[test]
    fn a_queue_in_json() {
        let value = json!(jobs());
        assert_eq!(value["settings"]["lease_ms"], 30_000);
        assert_eq!(value["settings"]["overflow"], "drop-head");
        assert_eq!(value["counts"]["ready"], 7);
        assert_eq!(value["paused"], true);
        assert_eq!(value["oldest_leased_published_at_ms"], serde_json::Value::Null);
    }
}
