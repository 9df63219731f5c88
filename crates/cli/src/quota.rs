//! `quorate quota …`

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use quorate_client::{Quota, QuotaOwner};
use serde_json::json;

use crate::exit::Failure;
use crate::json;
use crate::options::{Context, Options};
use crate::table::Align;
use crate::values;

/// Arguments of `quota`.
#[derive(Debug, Args)]
pub struct QuotaArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    command: QuotaCommand,
}

#[derive(Debug, Subcommand)]
enum QuotaCommand {
    /// Replace the quota of a vhost or a user. An omitted limit is unlimited
    #[command(after_help = "Example:\n  quorate quota set vhost shop --queues 100 --bytes 10GiB")]
    #[command(group = ArgGroup::new("limits").required(true).multiple(true))]
    Set {
        #[command(flatten)]
        owner: Owner,
        /// Maximum number of connections per node
        #[arg(long, value_name = "N", group = "limits")]
        connections: Option<u64>,
        /// Maximum number of AMQP channels per node
        #[arg(long, value_name = "N", group = "limits")]
        channels: Option<u64>,
        /// Maximum number of queues. A queue counts for the user who declared it
        #[arg(long, value_name = "N", group = "limits")]
        queues: Option<u64>,
        /// Maximum total size of the messages in those queues
        #[arg(long, value_name = "SIZE", value_parser = values::size, group = "limits")]
        bytes: Option<u64>,
    },
    /// Remove the quota of a vhost or a user
    #[command(after_help = "Example:\n  quorate quota clear user alice")]
    Clear(Owner),
    /// List all quotas
    #[command(after_help = "Example:\n  quorate quota list")]
    List,
}

#[derive(Debug, Args)]
struct Owner {
    /// Whether the quota applies to a vhost or a user
    #[arg(value_enum, ignore_case = true)]
    kind: Kind,
    /// Name of the vhost or user
    name: String,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Kind {
    Vhost,
    User,
}

pub(crate) async fn run(args: QuotaArgs, context: &Context) -> Result<(), Failure> {
    let (Owner { kind, name }, quota, done) = match args.command {
        QuotaCommand::List => return list(context).await,
        QuotaCommand::Clear(owner) => (owner, Quota::default(), "cleared"),
        QuotaCommand::Set {
            owner,
            connections,
            channels,
            queues,
            bytes,
        } => (
            owner,
            Quota {
                connections,
                channels,
                queues,
                bytes,
            },
            "set",
        ),
    };
    let owner = match kind {
        Kind::Vhost => QuotaOwner::Vhost(name),
        Kind::User => QuotaOwner::User(name),
    };
    let commit = context.client.set_quota(owner.clone(), quota).await?;
    let (kind, name) = json::quota_owner(&owner);
    context.output.show(
        || json::with_commit(json!({ kind: name }), &commit),
        || format!("quota of {kind} {name} {done}\n"),
    )
}

async fn list(context: &Context) -> Result<(), Failure> {
    context.output.list(
        &context.client.describe_access().await?.quotas,
        json::quota,
        [
            ("OF", Align::Left),
            ("CONNECTIONS", Align::Right),
            ("CHANNELS", Align::Right),
            ("QUEUES", Align::Right),
            ("BYTES", Align::Right),
        ],
        |(owner, quota)| {
            let (kind, name) = json::quota_owner(owner);
            let [connections, channels, queues] =
                [quota.connections, quota.channels, quota.queues].map(|max| max.map(|max| max.to_string()));
            [
                Some(format!("{kind} {name}")),
                connections,
                channels,
                queues,
                quota.bytes.map(values::bytes),
            ]
            .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
        },
    )
}
