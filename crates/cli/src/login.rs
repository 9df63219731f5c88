//! The login and TLS options of commands that connect to a cluster.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::{fmt, io};

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use quorate_client::{Builder, Tls};

use crate::cluster_secret;
use crate::input::read_secret;

const HEADING: &str = "Login and TLS";

/// Options of every command that calls a cluster.
#[derive(Clone, Args)]
pub struct LoginOptions {
    // It comes first, because clap takes each value out of the matches when it fills a field.
    #[command(flatten)]
    flags: GivenFlags,
    /// Log in as this user
    #[arg(long, env = "QUORATE_USER", value_name = "NAME", global = true, help_heading = HEADING)]
    pub(crate) user: Option<String>,
    /// Password of that user. Flags are visible to other users of this machine [env: QUORATE_PASSWORD]
    #[arg(long, allow_hyphen_values = true, global = true, help_heading = HEADING)]
    pub(crate) password: Option<String>,
    /// Read the password from the first line of this file
    #[arg(long, env = "QUORATE_PASSWORD_FILE", value_name = "FILE", global = true, help_heading = HEADING)]
    password_file: Option<PathBuf>,
    /// Log in with an API token or an identity provider's token, unless --user is given
    #[arg(long, env = "QUORATE_API_TOKEN", hide_env_values = true, value_name = "TOKEN", global = true, help_heading = HEADING)]
    api_token: Option<String>,
    /// Read the token from the first line of this file, and again when that token has ended
    #[arg(long, visible_alias = "token-file", env = "QUORATE_API_TOKEN_FILE", value_name = "FILE", global = true, help_heading = HEADING)]
    api_token_file: Option<PathBuf>,
    /// Log in as the operator, who has all rights, with the cluster secret in this file or in QUORATE_CLUSTER_SECRET, unless a user or a
    /// token is given
    #[arg(long, env = "QUORATE_CLUSTER_SECRET_FILE", value_name = "FILE", global = true, help_heading = HEADING)]
    cluster_secret_file: Option<PathBuf>,
    /// Use TLS, and trust this CA. An endpoint https://HOST:PORT uses the system's CAs instead
    #[arg(long, env = "QUORATE_TLS_CA", value_name = "FILE", global = true, help_heading = HEADING)]
    tls_ca: Option<PathBuf>,
    /// Present this client certificate; its common name is the user, unless another login is given
    #[arg(long, env = "QUORATE_TLS_CERT", value_name = "FILE", global = true, help_heading = HEADING)]
    tls_cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, env = "QUORATE_TLS_KEY", value_name = "FILE", global = true, help_heading = HEADING)]
    tls_key: Option<PathBuf>,
}

/// Which logins are on the command line, and not only in the environment.
#[derive(Clone)]
struct GivenFlags {
    user: bool,
    api_token: bool,
    api_token_file: bool,
    cluster_secret_file: bool,
}

impl LoginOptions {
    /// Whether any of them names a login or a certificate.
    #[must_use]
    pub fn is_given(&self) -> bool {
        let files = [
            &self.api_token_file,
            &self.cluster_secret_file,
            &self.tls_ca,
            &self.tls_cert,
        ];
        self.user.is_some() || self.api_token.is_some() || files.iter().any(|file| file.is_some())
    }

    /// Applies these options to a client builder.
    ///
    /// # Errors
    ///
    /// If an option lacks its counterpart, or a file cannot be used. The error names the option or file.
    pub fn apply(&self, mut client: Builder) -> Result<Builder, String> {
        if let Some(tls) = self.tls()? {
            client = client.tls(tls);
        }
        // A login from the flags takes the place of one from the environment.
        let is_file_a_flag = self.flags.api_token_file;
        let is_token_a_flag = self.flags.api_token;
        let is_user_a_flag = self.flags.user || self.password.is_some();
        if self.flags.cluster_secret_file && !(is_user_a_flag || is_token_a_flag || is_file_a_flag) {
            return self.with_cluster_secret(client);
        }
        let user = self
            .user
            .as_deref()
            .filter(|_| is_user_a_flag || !(is_file_a_flag || is_token_a_flag));
        let api_token = self
            .api_token
            .clone()
            .filter(|_| is_token_a_flag || !is_file_a_flag);

        if let Some(user) = user.filter(|user| !user.is_empty()) {
            // Clap does not read this variable, so that `user add` can tell a flag from it.
            let password = self
                .password
                .clone()
                .or_else(|| std::env::var("QUORATE_PASSWORD").ok());
            let password = secret(password, self.password_file.as_deref())?;
            let missing =
                "--user needs a password: set QUORATE_PASSWORD, or give --password-file or --password";
            return Ok(client.password(user, password.ok_or(missing)?));
        }
        if self.password.is_some() {
            return Err("--password needs --user".to_owned());
        }
        let Some(token) = secret(api_token.clone(), self.api_token_file.as_deref())? else {
            return self.with_cluster_secret(client);
        };
        Ok(match &self.api_token_file {
            // A pipe can be read only once.
            Some(file) if file.is_file() && api_token.is_none_or(|token| token.is_empty()) => {
                with_token_file(client, token, file.clone())
            }
            _ => client.api_token(&token),
        })
    }

    /// Without a cluster secret, the client stays as it is.
    fn with_cluster_secret(&self, client: Builder) -> Result<Builder, String> {
        Ok(match cluster_secret(self.cluster_secret_file.as_deref())? {
            Some(secret) => client.api_token(&secret.operator_token()),
            None => client,
        })
    }

    fn tls(&self) -> Result<Option<Tls>, String> {
        let tls = match &self.tls_ca {
            Some(ca) => Tls::with_ca(read(ca)?).map_err(|error| format!("{}: {error}", ca.display()))?,
            None if self.tls_cert.is_some() || self.tls_key.is_some() => Tls::with_system_roots(),
            None => return Ok(None),
        };
        match (&self.tls_cert, &self.tls_key) {
            (Some(cert), Some(key)) => tls
                .identity(read(cert)?, read(key)?)
                .map(Some)
                .map_err(|error| format!("{}: {error}", cert.display())),
            (None, None) => Ok(Some(tls)),
            _ => Err("--tls-cert and --tls-key must be given together".to_owned()),
        }
    }
}

impl FromArgMatches for GivenFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_flag = |id| {
            let has_value = matches
                .get_raw(id)
                .into_iter()
                .flatten()
                .any(|value| !value.is_empty());
            has_value && matches.value_source(id) == Some(ValueSource::CommandLine)
        };
        Ok(Self {
            user: is_flag("user"),
            api_token: is_flag("api_token"),
            api_token_file: is_flag("api_token_file"),
            cluster_secret_file: is_flag("cluster_secret_file"),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// It adds no option of its own.
impl Args for GivenFlags {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

/// Logs in with `first`, which is the file's present token, and later with what the file has then.
fn with_token_file(client: Builder, first: String, file: PathBuf) -> Builder {
    let first = Mutex::new(Some(first));
    client.token_callback(move || {
        let first = first.lock().unwrap_or_else(PoisonError::into_inner).take();
        let token = secret(first, Some(&file)).map_err(io::Error::other);
        std::future::ready(token.map(Option::unwrap_or_default))
    })
}

fn secret(given: Option<String>, file: Option<&Path>) -> Result<Option<String>, String> {
    match (given.filter(|given| !given.is_empty()), file) {
        (None, Some(file)) => std::fs::File::open(file)
            .and_then(read_secret)
            .map_err(|error| format!("{}: {error}", file.display())),
        (given, _) => Ok(given),
    }
}

pub(crate) fn read(file: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(file).map_err(|error| format!("{}: {error}", file.display()))
}

/// Leaves out the secrets.
impl fmt::Debug for LoginOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoginOptions")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}
