//! `quorate migrate`: moves the definitions and the queued messages of a running RabbitMQ to this cluster.
//!
//! A message is acked on RabbitMQ only after this cluster has stored it, so a failure can duplicate messages. It loses only
//! a message in transit that is at RabbitMQ's delivery limit. A stream is copied, and RabbitMQ keeps its messages.
//!
//! | module | purpose |
//! | --- | --- |
//! | `address` | the URLs of RabbitMQ |
//! | `source` | its management API, and its AMQP port |
//! | `selection` | the queues and definitions that the options select |
//! | `check` | what will not work here |
//! | `changes` | what changes the order or the timing of messages |
//! | `transfer` | runs the drains of all queues |
//! | `drain` | moves the messages of one queue |
//! | `reader` | takes and settles them on RabbitMQ |
//! | `survey` | finds the version of AMQP over which each was published |
//! | `obstacles` | what keeps a survey from working |
//! | `dead_letters` | the queues whose messages may be past their delivery limit |
//! | `connections`, `channel`, `session` | the rounds over 0-9-1 and over 1.0 |
//! | `taken` | a message of either version |
//! | `copy` | replaces a message that has no attempt left |
//! | `delays` | leaves waiting messages there until they are due |
//! | `stream` | the progress and the offsets of the copy of a stream |
//! | `pace` | how many it takes at a time |
//! | `remainder` | what RabbitMQ still counts at the end |
//! | `report` | the result |

mod address;
mod changes;
mod channel;
mod check;
mod connections;
mod copy;
mod dead_letters;
mod delays;
mod drain;
mod obstacles;
mod pace;
mod reader;
mod remainder;
mod report;
mod selection;
mod session;
mod source;
mod stream;
mod survey;
mod taken;
mod transfer;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use quorate_client::{ImportReport, Reason};

use self::address::Address;
use self::report::Report;
use self::selection::{QueuePattern, Selection};
use self::source::{Login, Source};
use self::taken::Version;
use self::transfer::Transfer;
use crate::definitions::{REQUEST_BYTES_MAX, import_text};
use crate::exit::Failure;
use crate::options::{Context, Options};

/// How long a run without `--follow` waits for a broker that does not answer, unless `--timeout` is given.
const FAILED_FOR: Duration = Duration::from_secs(30);

/// Arguments of `migrate`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Without --vhost it moves all vhosts. Without --timeout it waits 30s for a broker that does not answer.
It exits with 1 if a message stays on RabbitMQ or cannot be counted, or a definition is skipped, and is safe to run again.
Messages in delay queues stay on RabbitMQ until they are due, and --follow then moves them.
Streams are copied: RabbitMQ keeps their messages, and the output says which offsets they have here.

Examples:
  quorate migrate --from http://admin:secret@rabbit:15672 --dry-run
  quorate migrate --from https://admin@rabbit:15671 --vhost shop --follow")]
pub struct MigrateArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    /// RabbitMQ's management URL with an administrator's login. The password may be in QUORATE_FROM_PASSWORD instead
    #[arg(long, env = "QUORATE_FROM", hide_env_values = true, value_name = "URL")]
    from: Address,
    /// Say what will not work here, and change nothing
    #[arg(long, conflicts_with = "follow")]
    dry_run: bool,
    /// Move only the messages of this queue, or of those that match this regular expression; may be repeated
    #[arg(long, value_name = "PATTERN")]
    queue: Vec<QueuePattern>,
    /// Go on with new messages and new queues until Ctrl-C
    #[arg(long)]
    follow: bool,
    /// Move the messages of this queue, or of those that match, although they seem to wait for their TTL. The TTL starts again here;
    /// may be repeated
    #[arg(long, value_name = "PATTERN")]
    restart_ttl: Vec<QueuePattern>,
    /// All messages were published over this version of AMQP, so read each only once
    #[arg(long, value_name = "VERSION")]
    published_over: Option<Version>,
    /// Import no definitions, so that users and policies that were changed here stay as they are
    #[arg(long)]
    no_definitions: bool,
    /// Import the definitions, and move no messages
    #[arg(long, conflicts_with_all = ["no_definitions", "follow", "queue"])]
    no_messages: bool,
    /// RabbitMQ's AMQP port, such as amqps://rabbit:5671, if it is mapped or behind a proxy. A login in it replaces that of --from
    /// [default: the port that RabbitMQ reports]
    #[arg(long, value_name = "URL")]
    from_amqp: Option<Address>,
    /// The CA of RabbitMQ's certificates [default: the system's CAs]
    #[arg(long, value_name = "FILE")]
    from_ca: Option<PathBuf>,
    /// Present this client certificate to RabbitMQ
    #[arg(long, value_name = "FILE", requires = "from_key")]
    from_cert: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<PathBuf>,
}

pub(crate) async fn run(args: MigrateArgs, context: &Context) -> Result<(), Failure> {
    let source = Source::connect(&args).await?;
    // An earlier run may have imported them.
    let args = with_imported_login(args, &source).await?;
    let selection = Selection::new(&args, &source).await?;
    let queues = selection.queues().await?;
    selection.check_found(&queues)?;
    // The vhost of --vhost may not exist here yet.
    let root = in_vhost(&args.options, "/")?;
    let mut report = Report::new(&source.overview.rabbitmq_version, context.output, args.dry_run);
    check::broker(&selection, &queues, &mut report).await?;
    changes::note_all(&selection, &queues, &mut report).await?;
    if args.no_definitions {
        // Like an import, it fails without the role `admin`.
        root.client.describe_access().await?;
    } else {
        let definitions = selection.definitions(&mut report).await?.to_string();
        if args.dry_run && definitions.len() > REQUEST_BYTES_MAX {
            report.note("the definitions are too large for a dry run, and were not checked".to_owned());
        } else {
            report.imported(import(definitions, args.dry_run, &root).await?)?;
        }
    }
    if args.no_messages {
        source.close_idle().await;
        return report.finish();
    }
    let args = with_imported_login(args.clone(), &source).await?;
    let root = in_vhost(&args.options, "/")?;
    let queues = report.without_immovable(queues);
    if args.dry_run {
        check::backlog(&args.options, &root, &selection, queues, &mut report).await?;
    } else {
        Transfer::new(&args, &selection, &root)
            .run(queues, &mut report)
            .await?;
    }
    report.finish()
}

/// Imported users require logins. A command that began without one goes on as the administrator whose definitions it has read.
async fn with_imported_login(mut args: MigrateArgs, source: &Source) -> Result<MigrateArgs, Failure> {
    let is_refused = async |args: &MigrateArgs| {
        let asked = in_vhost(&args.options, "/")?.client.describe_access().await;
        Ok::<_, Failure>(asked.is_err_and(|error| error.reason() == Some(Reason::LoginRefused)))
    };
    let given = args.clone();
    if is_refused(&args).await? {
        let Login { user, password } = source.management_login.clone();
        (args.options.login.user, args.options.login.password) = (Some(user), Some(password));
        if is_refused(&args).await? {
            return Ok(given);
        }
    }
    Ok(args)
}

fn in_vhost(options: &Options, vhost: &str) -> Result<Context, Failure> {
    Context::with_base_timeout(&options.in_vhost(vhost), FAILED_FOR)
}

async fn import(definitions: String, dry_run: bool, root: &Context) -> Result<ImportReport, Failure> {
    import_text(definitions, "RabbitMQ's definitions", dry_run, root).await
}
