//! `quorate permission …`

use clap::{ArgGroup, Args, Subcommand};
use quorate_client::Permissions;
use serde_json::json;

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
    /// Replace what a user may do in the vhost of --vhost
    ///
    /// A pattern is a regular expression over the names of queues and exchanges. It is not anchored. One that is left out matches nothing.
    #[command(
        after_help = "Example:\n  quorate permission set alice --vhost shop --write '^orders$' --read '.*'"
    )]
    #[command(group = ArgGroup::new("patterns").required(true).multiple(true))]
    Set {
        /// Name of the user
        name: String,
        /// Declare, change and delete
        #[arg(long, value_name = "PATTERN", group = "patterns")]
        configure: Option<String>,
        /// Publish, and be the target of a binding, a move or a dead letter
        #[arg(long, value_name = "PATTERN", group = "patterns")]
        write: Option<String>,
        /// Consume, browse, trace and purge, and be the source of a binding
        #[arg(long, value_name = "PATTERN", group = "patterns")]
        read: Option<String>,
        /// The pattern for those of the three that are left out
        #[arg(long, value_name = "PATTERN", group = "patterns")]
        all: Option<String>,
    },
    /// Close the vhost of --vhost to a user, and end that user's connections to it
    #[command(after_help = "Example:\n  quorate permission clear alice --vhost shop")]
    Clear {
        /// Name of the user
        name: String,
    },
    /// List the permissions of all users in all vhosts
    #[command(after_help = "Example:\n  quorate permission list")]
    List,
}

pub(crate) async fn run(args: PermissionArgs, context: &Context) -> Result<(), Failure> {
    let (name, permissions) = match args.command {
        PermissionCommand::List => return list(context).await,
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
