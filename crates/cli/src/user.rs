//! `quorate user …`

use std::fmt;
use std::io::{self, BufRead as _, IsTerminal as _, Read as _};

use clap::{Args, Subcommand};
use serde_json::json;

use crate::exit::Failure;
use crate::json;
use crate::options::{Context, Options};

/// Most bytes that are read from standard input. The broker refuses a password long before.
const INPUT_BYTES_MAX: u64 = 64 * 1024;

/// Arguments of `user`.
#[derive(Debug, Args)]
pub struct UserArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(Debug, Subcommand)]
enum UserCommand {
    /// Add a user who can log in over AMQP
    #[command(after_help = "Example:\n  quorate user add alice --password s3cret")]
    Add(Credentials),
    /// List all users
    #[command(after_help = "Example:\n  quorate user list")]
    List,
    /// Change the password of a user; open connections stay
    #[command(after_help = "Example:\n  quorate user set-password guest --password s3cret")]
    SetPassword(Credentials),
    /// Delete a user, and close that user's connections
    #[command(after_help = "Example:\n  quorate user delete guest")]
    Delete {
        /// Name of the user
        name: String,
    },
}

#[derive(Args)]
struct Credentials {
    /// Name of the user: 1 to 255 bytes
    name: String,
    /// 1 to 1,024 bytes. Other users of this machine can see a flag [default: the first line of standard input]
    #[arg(
        long,
        env = "QUORATE_NEW_PASSWORD",
        hide_env_values = true,
        allow_hyphen_values = true
    )]
    password: Option<String>,
}

pub(crate) async fn run(args: UserArgs, context: &Context) -> Result<(), Failure> {
    let client = &context.client;
    let (name, commit, done) = match &args.command {
        UserCommand::List => return context.output.names(&client.list_users().await?),
        UserCommand::Add(user) => (
            &user.name,
            client.add_user(&user.name, user.password()?).await?,
            "added",
        ),
        UserCommand::SetPassword(user) => {
            let commit = client.set_password(&user.name, user.password()?).await?;
            (&user.name, commit, "has a new password")
        }
        UserCommand::Delete { name } => (name, client.delete_user(name).await?, "deleted"),
    };
    context.output.show(
        || json::with_commit(json!({ "user": name }), &commit),
        || format!("user {name} {done}\n"),
    )
}

impl Credentials {
    fn password(&self) -> Result<String, Failure> {
        if let Some(password) = &self.password {
            return Ok(password.clone());
        }
        let mut line = String::new();
        // A terminal would echo the password.
        if !io::stdin().is_terminal() {
            let read = io::stdin().lock().take(INPUT_BYTES_MAX).read_line(&mut line);
            read.map_err(Failure::io("read the password from standard input"))?;
        }
        match line.lines().next() {
            Some(password) if !password.is_empty() => Ok(password.to_owned()),
            _ => Err(Failure::Usage(
                "no password: pipe it to standard input, set QUORATE_NEW_PASSWORD, or give --password"
                    .to_owned(),
            )),
        }
    }
}

/// Leaves out the password.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}
