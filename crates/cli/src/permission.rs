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
