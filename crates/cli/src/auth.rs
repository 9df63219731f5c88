//! `quorate auth …`

use clap::{Args, Subcommand};
use serde_json::json;

use crate::exit::Failure;
use crate::json;
use crate::options::{Context, Options};

/// Arguments of `auth`.
#[derive(Debug, Args)]
pub struct AuthArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    command: AuthCommand,
}

#[derive(Debug, Subcommand)]
enum AuthCommand {
    /// Require logins on all nodes, also on loopback and with --open, and disable guest. Requires an admin with a password
    #[command(after_help = "Example:\n  quorate auth enable")]
    Enable,
    /// Stop requiring logins: a client without one has full access. Nodes on a network need --open first
    #[command(after_help = "Example:\n  quorate auth disable --user alice")]
    Disable,
    /// Show whether clients need a login
    #[command(after_help = "Example:\n  quorate auth status")]
    Status,
}

pub(crate) async fn run(args: AuthArgs, context: &Context) -> Result<(), Failure> {
    let client = &context.client;
    let (enabled, commit) = match args.command {
        AuthCommand::Enable => (true, Some(client.set_auth_enabled(true).await?)),
        AuthCommand::Disable => (false, Some(client.set_auth_enabled(false).await?)),
        AuthCommand::Status => (client.describe_access().await?.auth_enabled, None),
    };
    context.output.show(
        || {
            commit
                .iter()
                .fold(json!({ "enabled": enabled }), json::with_commit)
        },
        || match (commit.is_some(), enabled) {
            (true, true) => "authentication is enabled\n".to_owned(),
            (false, true) => {
                "clients need a login, by a rule of the cluster or because the leader listens on a network without --open\n"
                    .to_owned()
            }
            (_, false) => "authentication is disabled\n".to_owned(),
        },
    )
}
