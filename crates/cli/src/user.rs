//! `quorate user …`

use std::fmt;
use std::io::{self, IsTerminal as _};

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use quorate_client::{Role, UserInfo};
use serde_json::json;

use crate::exit::Failure;
use crate::input::read_secret;
use crate::json;
use crate::options::{Context, Options};
use crate::table::Align;

const ROLES: [Role; 3] = [Role::User, Role::Monitor, Role::Admin];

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
    /// Add a user
    #[command(after_help = "Example:\n  quorate user add alice --role admin")]
    Add {
        #[command(flatten)]
        credentials: Credentials,
        /// A monitor can read metrics and see all queues, but not their messages; an admin has full access
        #[arg(long, default_value = "user", value_parser = role(), ignore_case = true)]
        role: Role,
        /// Set no password: the user logs in only with a token or a certificate
        #[arg(long)]
        no_password: bool,
    },
    /// List all users
    #[command(after_help = "Example:\n  quorate user list")]
    List,
    /// Change the password of a user; open AMQP connections stay open
    #[command(after_help = "Example:\n  quorate user set-password alice")]
    SetPassword(Credentials),
    /// Change the role of a user
    #[command(after_help = "Example:\n  quorate user set-role alice monitor")]
    SetRole {
        /// Name of the user
        name: String,
        /// New role
        #[arg(value_parser = role(), ignore_case = true)]
        role: Role,
    },
    /// Delete a user and the user's tokens, and close the user's connections
    #[command(after_help = "Example:\n  quorate user delete guest")]
    Delete {
        /// Name of the user
        name: String,
    },
}

#[derive(Args)]
struct Credentials {
    /// Name of the user: 1 to 255 bytes, without a colon
    name: String,
    /// New password: 1 to 1,024 bytes. Flags are visible to other users of this machine [default: --password if there
    /// is no --user, otherwise a line of standard input]
    #[arg(
        long,
        env = "QUORATE_NEW_PASSWORD",
        hide_env_values = true,
        allow_hyphen_values = true,
        value_name = "PASSWORD"
    )]
    new_password: Option<String>,
}

fn role() -> impl TypedValueParser<Value = Role> {
    let named = |name: String| {
        ROLES
            .into_iter()
            .find(|role| name.eq_ignore_ascii_case(role.as_str()))
            .unwrap_or_default()
    };
    PossibleValuesParser::new(ROLES.map(Role::as_str)).map(named)
}

impl UserArgs {
    /// Without `--user`, `--password` can only mean the new one.
    pub(crate) fn take_lone_password(&mut self) {
        if let UserCommand::Add { credentials, .. } | UserCommand::SetPassword(credentials) =
            &mut self.command
            && self.options.login.user.is_none()
            && let Some(password) = self.options.login.password.take()
        {
            credentials.new_password = Some(password);
        }
    }
}

pub(crate) async fn run(args: UserArgs, context: &Context) -> Result<(), Failure> {
    let client = &context.client;
    let (name, commit, done) = match &args.command {
        UserCommand::List => return list(&client.describe_access().await?.users, context),
        UserCommand::Add {
            credentials,
            role,
            no_password,
        } => {
            let password = (!no_password).then(|| credentials.password()).transpose()?;
            (
                &credentials.name,
                client
                    .add_user(&credentials.name, password.as_deref(), *role)
                    .await?,
                "added",
            )
        }
        UserCommand::SetPassword(user) => (
            &user.name,
            client.set_password(&user.name, &user.password()?).await?,
            "has a new password",
        ),
        UserCommand::SetRole { name, role } => (name, client.set_role(name, *role).await?, "has a new role"),
        UserCommand::Delete { name } => (name, client.delete_user(name).await?, "deleted"),
    };
    context.output.show(
        || json::with_commit(json!({ "user": name }), &commit),
        || format!("user {name} {done}\n"),
    )
}

fn list(users: &[UserInfo], context: &Context) -> Result<(), Failure> {
    context.output.list(
        users,
        json::User::clone,
        ["NAME", "ROLE", "PASSWORD"].map(|name| (name, Align::Left)),
        |user| {
            [
                user.name.as_str(),
                user.role.as_str(),
                if user.has_password { "yes" } else { "no" },
            ]
            .map(str::to_owned)
        },
    )
}

impl Credentials {
    fn password(&self) -> Result<String, Failure> {
        if let Some(password) = &self.new_password {
            return Ok(password.clone());
        }
        let _hidden = io::stdin()
            .is_terminal()
            .then(|| HiddenInput::ask(&self.name))
            .transpose()?;
        let line = read_secret(io::stdin()).map_err(Failure::io("read the password from standard input"))?;
        line.filter(|password| !password.is_empty())
            .ok_or_else(no_password)
    }
}

fn no_password() -> Failure {
    Failure::Usage(
        "no password: pipe it to standard input, set QUORATE_NEW_PASSWORD, or give --new-password".to_owned(),
    )
}

/// The terminal does not echo until this is dropped.
struct HiddenInput(#[cfg(unix)] nix::sys::termios::Termios);

#[cfg(unix)]
impl HiddenInput {
    fn ask(user: &str) -> Result<Self, Failure> {
        use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
        let before = tcgetattr(io::stdin()).map_err(|_| no_password())?;
        let mut hidden = before.clone();
        hidden.local_flags.remove(LocalFlags::ECHO);
        hidden.local_flags.insert(LocalFlags::ECHONL);
        tcsetattr(io::stdin(), SetArg::TCSANOW, &hidden).map_err(|_| no_password())?;
        crate::output::write_error(&format!("New password of {user}: "));
        Ok(Self(before))
    }
}

#[cfg(unix)]
impl Drop for HiddenInput {
    fn drop(&mut self) {
        // The error is ignored: the terminal may be gone.
        let _ = nix::sys::termios::tcsetattr(io::stdin(), nix::sys::termios::SetArg::TCSANOW, &self.0);
    }
}

#[cfg(not(unix))]
impl HiddenInput {
    fn ask(_: &str) -> Result<Self, Failure> {
        Err(no_password())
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
