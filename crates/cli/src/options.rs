//! The options that all commands share, and the client built from them.

use std::time::Duration;

use clap::Args;
use quorate_client::Client;

use crate::exit::Failure;
use crate::hint;
use crate::login::LoginOptions;
use crate::output::Output;
use crate::values::{duration, endpoints};

/// Where `quorate dev` and a default configuration listen.
pub(crate) const ENDPOINTS_DEFAULT: [&str; 3] = ["127.0.0.1:7400", "127.0.0.1:7410", "127.0.0.1:7420"];

/// Shorter than the client library's default, because the command line is interactive.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// Options of every command.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// Client addresses of nodes, separated by commas; one reachable node is enough [default:
    /// 127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420]
    #[arg(
        long,
        env = "QUORATE_ENDPOINT",
        value_name = "HOST:PORT,…",
        value_delimiter = ',',
        global = true
    )]
    pub(crate) endpoint: Option<Vec<String>>,

    /// Vhost of the queues and exchanges [default: /]
    #[arg(long, env = "QUORATE_VHOST", value_name = "NAME", global = true)]
    pub(crate) vhost: Option<String>,

    /// Print JSON instead of text: one object, or one per line
    #[arg(long, global = true)]
    pub(crate) json: bool,

    /// Timeout of a request, including its retries [default: 10s, plus the time for large messages; 5m for `cluster add`, `recover`, `backup` and `snapshot`].
    /// It also limits how long a command waits for replicas of shards
    #[arg(long, value_name = "DURATION", value_parser = duration, global = true)]
    pub(crate) timeout: Option<Duration>,

    #[command(flatten)]
    pub(crate) login: LoginOptions,
}

/// The client, output and options that a command runs with.
pub(crate) struct Context {
    pub(crate) client: Client,
    pub(crate) output: Output,
    /// The value of `--vhost`, if given.
    pub(crate) vhost: Option<String>,
    /// No endpoints were given, so the defaults are used.
    pub(crate) endpoints_guessed: bool,
    /// The value of `--timeout`, if given.
    pub(crate) timeout: Option<Duration>,
}

impl Options {
    pub(crate) fn in_vhost(&self, vhost: &str) -> Self {
        Self {
            vhost: Some(vhost.to_owned()),
            ..self.clone()
        }
    }
}

impl Context {
    pub(crate) fn new(options: &Options) -> Result<Self, Failure> {
        Self::with_base_timeout(options, TIMEOUT_DEFAULT)
    }

    /// `base` applies without `--timeout`, and is extended for large messages.
    pub(crate) fn with_base_timeout(options: &Options, base: Duration) -> Result<Self, Failure> {
        let given = options
            .endpoint
            .as_deref()
            .map(endpoints)
            .transpose()
            .map_err(Failure::Usage)?;
        if given.as_ref().is_some_and(Vec::is_empty) {
            // An unset variable in a script must not select the default cluster.
            return Err(Failure::Usage(
                "--endpoint or QUORATE_ENDPOINT is empty".to_owned(),
            ));
        }
        let endpoints_guessed = given.is_none();
        let endpoints = given.unwrap_or_else(|| ENDPOINTS_DEFAULT.map(str::to_owned).to_vec());
        let client = options
            .login
            .apply(Client::builder())
            .map_err(Failure::Usage)?
            .endpoints(endpoints)
            .vhost(options.vhost.as_deref().unwrap_or("/"));
        let client = match options.timeout {
            Some(timeout) => client.timeout(timeout),
            None => client.base_timeout(base),
        };
        let client = client.connect_lazy()?;
        Ok(Self {
            client,
            output: Output::new(options.json),
            vhost: options.vhost.clone(),
            endpoints_guessed,
            timeout: options.timeout,
        })
    }

    /// A text that suggests commands, with the vhost added to them.
    pub(crate) fn hint(&self, text: &str) -> String {
        hint::with_vhost(text, self.vhost.as_deref())
    }

    /// A client for slow operations: it uses `timeout` unless `--timeout` was given.
    pub(crate) fn patient_client(&self, timeout: Duration) -> Client {
        match self.timeout {
            Some(_) => self.client.clone(),
            None => self.client.with_timeout(timeout),
        }
    }
}
