//! `quorate permission …`

use clap::{ArgGroup, Args, Subcommand};
use quorate_client::{Permissions, TopicPermissions};
use serde_json::{Value, json};

use crate::exit::Failure;
use crate::json;
use crate::options::{Context, Options};
use crate::table::Align;

/// Arguments of `permission`.
#[derive(Debug, Args)]
pub struct PermissionArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    command: PermissionCommand,
}

#[derive(Debug, Subcommand)]
enum PermissionCommand {
    /// Replace the permissions of a user in the vhost given by --vhost
    ///
    /// A pattern is an unanchored regular expression over the names of queues and exchanges. An omitted pattern matches
    /// nothing.
    #[command(
        after_help = "Example:\n  quorate permission set alice --vhost shop --write '^orders$' --read '.*'"
    )]
    #[command(group = ArgGroup::new("patterns").required(true).multiple(true))]
    Set {
        /// Name of the user
        name: String,
        /// Names that the user may declare, change and delete
        #[arg(long, value_name = "PATTERN", group = "patterns")]
        configure: Option<String>,
        /// Names that the user may publish to, or use as the target of a binding, a move or dead letters
        #[arg(long, value_name = "PATTERN", group = "patterns")]
        write: Option<String>,
        /// Names that the user may consume, browse, trace and purge, or use as the source of a binding
        #[arg(long, value_name = "PATTERN", group = "patterns")]
        read: Option<String>,
        /// Default pattern for --configure, --write and --read
        #[arg(long, value_name = "PATTERN", group = "patterns")]
        all: Option<String>,
    },
    /// Remove a user's access to the vhost given by --vhost, and close the user's connections to it
    #[command(after_help = "Example:\n  quorate permission clear alice --vhost shop")]
    Clear {
        /// Name of the user
        name: String,
    },
    /// List the permissions of all users in all vhosts
    #[command(after_help = "Example:\n  quorate permission list")]
    List,
    /// Restrict the routing keys that a user may use on a topic exchange
    ///
    /// A pattern is an unanchored regular expression over routing keys. An omitted pattern matches nothing.
    #[command(
        after_help = "Example:\n  quorate permission set-topic alice orders --write '^eu\\.' --read '.*'"
    )]
    #[command(group = ArgGroup::new("patterns").required(true).multiple(true))]
    SetTopic {
        /// Name of the user
        name: String,
        /// Name of the exchange
        exchange: String,
        /// Routing keys that the user may publish with
        #[arg(long, value_name = "PATTERN", group = "patterns")]
        write: Option<String>,
        /// Routing keys that the user may bind with
        #[arg(long, value_name = "PATTERN", group = "patterns")]
        read: Option<String>,
    },
    /// Allow a user every routing key on a topic exchange again
    #[command(after_help = "Example:\n  quorate permission clear-topic alice orders")]
    ClearTopic {
        /// Name of the user
        name: String,
        /// Name of the exchange
        exchange: String,
    },
    /// List the topic permissions of all users in all vhosts
    #[command(after_help = "Example:\n  quorate permission list-topics")]
    ListTopics,
}

pub(crate) async fn run(args: PermissionArgs, context: &Context) -> Result<(), Failure> {
    let (name, permissions) = match args.command {
        PermissionCommand::List => return list(context).await,
        PermissionCommand::ListTopics => return list_topics(context).await,
        PermissionCommand::ClearTopic { name, exchange } => {
            return set_topic(&name, &exchange, None, context).await;
        }
        PermissionCommand::SetTopic {
            name,
            exchange,
            write,
            read,
        } => {
            let [write, read] = [write, read].map(Option::unwrap_or_default);
            return set_topic(&name, &exchange, Some(TopicPermissions { write, read }), context).await;
        }
        PermissionCommand::Clear { name } => (name, None),
        PermissionCommand::Set {
            name,
            configure,
            write,
            read,
            all,
        } => {
            let [configure, write, read] =
                [configure, write, read].map(|pattern| pattern.or(all.clone()).unwrap_or_default());
            (
                name,
                Some(Permissions {
                    configure,
                    write,
                    read,
                }),
            )
        }
    };
    let (vhost, done) = (
        context.vhost.as_deref().unwrap_or("/"),
        if permissions.is_some() { "set" } else { "cleared" },
    );
    let commit = context.client.set_permissions(&name, vhost, permissions).await?;
    context.output.show(
        || json::with_commit(json!({ "user": name, "vhost": vhost }), &commit),
        || format!("permissions of user {name} in vhost {vhost} {done}\n"),
    )
}

async fn list(context: &Context) -> Result<(), Failure> {
    let users = context.client.describe_access().await?.users;
    let all = users.iter().flat_map(|user| {
        user.permissions
            .iter()
            .map(|(vhost, granted)| (&user.name, vhost, granted))
    });
    context.output.list(
        &all.collect::<Vec<_>>(),
        |(user, vhost, granted)| json::permissions(user, vhost, granted),
        ["USER", "VHOST", "CONFIGURE", "WRITE", "READ"].map(|name| (name, Align::Left)),
        |(
            user,
            vhost,
            Permissions {
                configure,
                write,
                read,
            },
        )| {
            [*user, *vhost, configure, write, read].map(|cell| {
                if cell.is_empty() {
                    "-".to_owned()
                } else {
                    cell.clone()
                }
            })
        },
    )
}

async fn set_topic(
    user: &str,
    exchange: &str,
    permissions: Option<TopicPermissions>,
    context: &Context,
) -> Result<(), Failure> {
    let vhost = context.vhost.as_deref().unwrap_or("/");
    let done = if permissions.is_some() { "set" } else { "cleared" };
    let commit = context
        .client
        .set_topic_permissions(user, vhost, exchange, permissions)
        .await?;
    context.output.show(
        || {
            json::with_commit(
                json!({ "user": user, "vhost": vhost, "exchange": exchange }),
                &commit,
            )
        },
        || format!("topic permissions of user {user} on exchange {exchange} in vhost {vhost} {done}\n"),
    )
}

async fn list_topics(context: &Context) -> Result<(), Failure> {
    let users = context.client.describe_access().await?.users;
    let cell = |value: &Value| {
        value
            .as_str()
            .filter(|text| !text.is_empty())
            .unwrap_or("-")
            .to_owned()
    };
    context.output.list(
        &users
            .iter()
            .flat_map(json::topic_permissions)
            .map(|it| json!(it))
            .collect::<Vec<_>>(),
        Value::clone,
        ["USER", "VHOST", "EXCHANGE", "WRITE", "READ"].map(|name| (name, Align::Left)),
        |row| ["user", "vhost", "exchange", "write", "read"].map(|field| cell(&row[field])),
    )
}
