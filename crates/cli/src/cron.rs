//! `quorate cron …`

mod text;

use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use futures_util::TryStreamExt as _;
use quorate_client::Reason;
use quorate_client::schedule::{Schedule, ScheduleChanged};
use serde_json::{Map, Value, json};

use crate::exit::{Failure, Subject, quoted};
use crate::json;
use crate::message_options::{MessageOptions, piped_body};
use crate::options::{Context, Options};
use crate::timestamp::now_ms;
use crate::values::positive_duration;

/// Arguments of `cron`.
#[derive(Debug, Args)]
pub struct CronArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    command: CronCommand,
}

#[derive(Debug, Subcommand)]
enum CronCommand {
    /// Add a schedule, which publishes a message repeatedly with your permissions
    #[command(
        override_usage = "quorate cron add [OPTIONS] <NAME> <--queue <QUEUE>|--exchange <EXCHANGE>> \
            <--at <EXPRESSION>|--every <DURATION>>",
        after_help = "Examples:\n  \
        quorate cron add nightly-report --queue reports --at '30 2 * * *' --zone Europe/Berlin --body '{}'\n  \
        quorate cron add poll --queue jobs --every 1s --body tick --skip-if-pending\n  \
        quorate cron add digest --exchange mail --routing-key digest --at @daily --file digest.json --replace"
    )]
    Add(Box<AddArgs>),
    /// List the schedules of the vhost
    #[command(after_help = "Example:\n  quorate cron list")]
    List,
    /// Show a schedule with its message, its next times and its last refusal
    #[command(after_help = "Example:\n  quorate cron show nightly-report")]
    Show(Name),
    /// Pause a schedule; the occurrences during the pause are not published
    #[command(after_help = "Example:\n  quorate cron pause nightly-report")]
    Pause(Name),
    /// Resume a paused schedule
    #[command(after_help = "Example:\n  quorate cron resume nightly-report")]
    Resume(Name),
    /// Publish a schedule's message now, even if it is paused; its next time is unchanged
    #[command(after_help = "Example:\n  quorate cron run nightly-report")]
    Run(Name),
    /// Delete a schedule; the messages that it has published stay
    #[command(after_help = "Example:\n  quorate cron delete nightly-report")]
    Delete(Name),
}

#[derive(Debug, Args)]
struct Name {
    /// Name of the schedule
    name: String,
}

#[derive(Debug, Args)]
struct AddArgs {
    /// Name of the schedule: 1 to 255 bytes
    name: String,
    /// Accepted only to explain the mistake, which is usually an expression without quotes.
    #[arg(hide = true)]
    surplus: Vec<String>,
    /// Cron expression, in quotes: minute, hour, day, month and weekday, such as '30 2 * * mon-fri', or @daily
    #[arg(long, value_name = "EXPRESSION", value_parser = NonEmptyStringValueParser::new())]
    at: Option<String>,
    /// IANA time zone of --at, such as Europe/Berlin [default: UTC]
    // An empty value would mean UTC, and usually comes from an unset variable in a script.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    zone: Option<String>,
    /// Fixed interval, instead of --at: at least 100ms
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    every: Option<Duration>,
    /// Skip an occurrence while the previous message is ready, delayed or leased
    #[arg(long)]
    skip_if_pending: bool,
    /// Replace a different schedule of this name, keeping its counts and its pause
    #[arg(long)]
    replace: bool,
    /// Queue to publish to
    #[arg(long, conflicts_with_all = ["exchange", "routing_key", "mandatory", "allow_unroutable"])]
    queue: Option<String>,
    #[command(flatten)]
    message: MessageOptions,
    /// AMQP content type, such as application/json
    #[arg(long, value_name = "TYPE", value_parser = NonEmptyStringValueParser::new())]
    content_type: Option<String>,
    /// AMQP properties as a JSON object, such as '{"correlation_id":"7","headers":{"retries":0}}'
    #[arg(long, value_name = "JSON", value_parser = properties)]
    properties: Option<Map<String, Value>>,
}

pub(crate) async fn run(args: CronArgs, context: &Context) -> Result<(), Failure> {
    let (client, output) = (&context.client, context.output);
    match args.command {
        CronCommand::Add(args) => add(&args, context).await,
        CronCommand::List => {
            let schedules: Vec<_> = client.list_schedules().try_collect().await?;
            output.list(
                &schedules,
                |info| json::Schedule::from(info),
                text::COLUMNS,
                text::row,
            )
        }
        CronCommand::Show(Name { name }) => {
            let info = client.get_schedule(&name).await.map_err(failed(&name))?;
            output.show(|| json::Schedule::from(&info), || text::details(&info, now_ms()))
        }
        CronCommand::Pause(Name { name }) => {
            let changed = client.pause_schedule(&name).await.map_err(failed(&name))?;
            show_change(&name, "paused", &changed, context)
        }
        CronCommand::Resume(Name { name }) => {
            let changed = client.resume_schedule(&name).await.map_err(failed(&name))?;
            show_change(&name, "resumed", &changed, context)
        }
        CronCommand::Run(Name { name }) => {
            let run = client.run_schedule(&name).await.map_err(failed(&name))?;
            output.show(
                || &run,
                || format!("schedule {name}: {}\n", text::result(&run.occurrence)),
            )
        }
        CronCommand::Delete(Name { name }) => {
            let commit = client.delete_schedule(&name).await.map_err(failed(&name))?;
            output.show(
                || json::with_commit(json!({ "name": name }), &commit),
                || format!("schedule {name} deleted\n"),
            )
        }
    }
}

async fn add(args: &AddArgs, context: &Context) -> Result<(), Failure> {
    let set = context.client.set_schedule(args.schedule()?).await;
    let changed = set.map_err(|error| match error.reason() {
        Some(Reason::QueueNotFound | Reason::ExchangeNotFound) => {
            Failure::of(args.message.subject(args.queue.as_deref()))(error)
        }
        _ => failed(&args.name)(error),
    })?;
    let done = match (changed.created, args.replace) {
        (true, _) => "added",
        (false, true) => "replaced",
        (false, false) => "exists, with this definition",
    };
    show_change(&args.name, done, &changed, context)
}

fn show_change(name: &str, done: &str, changed: &ScheduleChanged, context: &Context) -> Result<(), Failure> {
    let text = || {
        let next = match &changed.schedule {
            Some(info) if info.paused => context.hint(&format!(
                "`quorate cron resume {}` ends the pause\n",
                quoted(name)
            )),
            Some(info) => text::next_times(info, changed.commit.cluster_time_ms),
            None => String::new(),
        };
        format!("schedule {name} {done}\n{next}")
    };
    context.output.show(|| json::ScheduleChanged::from(changed), text)
}

fn failed(name: &str) -> impl Fn(quorate_client::Error) -> Failure {
    Failure::of(Subject::Schedule(name.to_owned()))
}

impl AddArgs {
    fn schedule(&self) -> Result<Schedule, Failure> {
        // Before the body, which may wait for standard input.
        self.check().map_err(Failure::Usage)?;
        let properties = self.properties_json()?;
        let body = self.message.given_body()?.map_or_else(piped_body, Ok)?;
        let target = self.message.target(self.queue.as_deref());
        let schedule = Schedule::new(&self.name, target, self.message.message(body))
            .cron(self.at.clone().unwrap_or_default())
            .zone(self.zone.clone().unwrap_or_default())
            .properties_json(properties)
            .skip_if_pending(self.skip_if_pending)
            .replace(self.replace);
        Ok(match self.every {
            Some(interval) => schedule.every(interval),
            None => schedule,
        })
    }

    /// Explains the common mistakes, for which clap would only name the arguments.
    fn check(&self) -> Result<(), String> {
        let is_one_field = |at: &String| !at.contains([' ', '@']);
        let problem = match (self.surplus.first(), &self.at, self.every) {
            (Some(_), Some(at), _) if is_one_field(at) => {
                "put the expression in quotes, as in --at '30 2 * * *'; without them the shell splits it and \
                 replaces each * with file names"
            }
            (Some(word), ..) => {
                return Err(format!(
                    "unexpected argument {word:?}: only the name stands alone; use --queue, --at and --body for the \
                     rest, and put a value with spaces in quotes"
                ));
            }
            (None, None, None) => {
                "say when to publish: --at '30 2 * * *' with a cron expression, or --every 5m"
            }
            (None, Some(_), Some(_)) => "give either --at or --every, not both",
            (None, None, Some(_)) if self.zone.is_some() => {
                "--zone applies only to --at, because an interval is the same in every zone; for a time of day, \
                 write --at '30 2 * * *'"
            }
            _ if self.queue.is_none() && self.message.exchange.is_none() => {
                "say where to publish: --queue QUEUE or --exchange EXCHANGE"
            }
            _ => return Ok(()),
        };
        Err(problem.to_owned())
    }

    /// Empty if there are none.
    fn properties_json(&self) -> Result<String, Failure> {
        let mut properties = self.properties.clone().unwrap_or_default();
        if let Some(content_type) = self.content_type.as_deref()
            && properties
                .insert("content_type".to_owned(), content_type.into())
                .is_some()
        {
            let problem = "give the content type either with --content-type or in --properties";
            return Err(Failure::Usage(problem.to_owned()));
        }
        Ok(match properties.is_empty() {
            true => String::new(),
            false => Value::from(properties).to_string(),
        })
    }
}

/// Parses with the HTTP API's schema, which refuses a misspelt name.
fn properties(text: &str) -> Result<Map<String, Value>, String> {
    let object: Map<_, _> =
        serde_json::from_str(text).map_err(|error| format!("not a JSON object: {error}"))?;
    serde_json::from_value(object.into())
        .map(json::Properties::into_map)
        .map_err(|error| error.to_string())
}
