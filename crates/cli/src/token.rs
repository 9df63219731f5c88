//! `quorate token …`

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;

use crate::exit::Failure;
use crate::json;
use crate::options::{Context, Options};
use crate::table::Align;
use crate::timestamp::timestamp_text;
use crate::values::positive_duration;

/// Arguments of `token`.
#[derive(Debug, Args)]
pub struct TokenArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    command: TokenCommand,
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    /// Create an API token with the permissions of a user, and print it. It cannot be shown again
    #[command(after_help = "Example:\n  quorate token create alice deploy --ttl 30d")]
    Create {
        /// User that the token logs in as
        #[arg(value_name = "USER")]
        owner: String,
        /// Name of the token, for `list` and `revoke`
        name: String,
        /// Time until the token expires [default: never]
        #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
        ttl: Option<Duration>,
    },
    /// List all tokens, without their secrets
    #[command(after_help = "Example:\n  quorate token list")]
    List,
    /// Delete a token, and close the connections that logged in with it
    #[command(after_help = "Example:\n  quorate token revoke alice deploy")]
    Revoke {
        /// User who owns the token
        #[arg(value_name = "USER")]
        owner: String,
        /// Name of the token
        name: String,
    },
}

pub(crate) async fn run(args: TokenArgs, context: &Context) -> Result<(), Failure> {
    let Context { client, output, .. } = context;
    match args.command {
        TokenCommand::Create { owner, name, ttl } => {
            let token = client.create_token(&owner, &name, ttl).await?;
            output.show(
                || json!({ "user": owner, "name": name, "token": token }),
                || format!("{token}\n"),
            )
        }
        TokenCommand::List => output.list(
            &client.describe_access().await?.tokens,
            Clone::clone,
            ["USER", "NAME", "EXPIRES"].map(|name| (name, Align::Left)),
            |token| {
                [
                    token.user.clone(),
                    token.name.clone(),
                    token
                        .expires_at_ms
                        .map_or_else(|| "never".to_owned(), timestamp_text),
                ]
            },
        ),
        TokenCommand::Revoke { owner, name } => {
            let commit = client.revoke_token(&owner, &name).await?;
            output.show(
                || json::with_commit(json!({ "user": owner, "name": name }), &commit),
                || format!("token {name} of user {owner} revoked\n"),
            )
        }
    }
}
