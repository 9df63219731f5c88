//! `quorate vhost …`

use clap::{Args, Subcommand};
use serde_json::json;

use crate::exit::{Failure, Subject};
use crate::json;
use crate::options::{Context, Options};

/// Arguments of `vhost`.
#[derive(Debug, Args)]
pub struct VhostArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    command: VhostCommand,
}

#[derive(Debug, Subcommand)]
enum VhostCommand {
    /// Create a vhost, unless it exists
    #[command(after_help = "Example:\n  quorate vhost add shop")]
    Add {
        /// Name of the vhost: 1 to 255 bytes
        name: String,
    },
    /// List all vhosts
    #[command(after_help = "Example:\n  quorate vhost list")]
    List,
    /// Delete a vhost with its queues and exchanges, and close its connections
    #[command(after_help = "Example:\n  quorate vhost delete shop --force")]
    Delete {
        /// Name of the vhost
        name: String,
        /// Delete the vhost even if it holds messages
        #[arg(long)]
        force: bool,
    },
}

pub(crate) async fn run(args: VhostArgs, context: &Context) -> Result<(), Failure> {
    match args.command {
        VhostCommand::Add { name } => add(&name, context).await,
        VhostCommand::List => context.output.names(&context.client.list_vhosts().await?),
        VhostCommand::Delete { name, force } => delete(&name, force, context).await,
    }
}

async fn add(name: &str, context: &Context) -> Result<(), Failure> {
    let declared = context.client.declare_vhost(name).await?;
    context.output.show(
        || {
            json::with_commit(
                json!({ "vhost": name, "created": declared.created }),
                &declared.commit,
            )
        },
        || match declared.created {
            true => format!("vhost {name} created\n"),
            false => format!("vhost {name} exists\n"),
        },
    )
}

async fn delete(name: &str, force: bool, context: &Context) -> Result<(), Failure> {
    let mut call = context.client.delete_vhost(name);
    if force {
        call = call.force();
    }
    let subject = Subject::Vhost(name.to_owned());
    let deleted = call.send_with_partial().await.map_err(Failure::of(subject))?;
    crate::queue::show_deleted("vhost", name, &deleted.into(), context)
}
