//! The `--log-engine` option of `serve`, `dev`, `demo` and `bench`.

use clap::{Args, ValueEnum};
use quorate_test_cluster::Builder;
use serde::Serialize;

/// [`quorate_node::LogEngine`] on the command line and in the configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LogEngine {
    /// A sled database
    Sled,
    /// Append-only files: faster, with fewer bytes written to disk
    Segments,
}

impl From<LogEngine> for quorate_node::LogEngine {
    fn from(engine: LogEngine) -> Self {
        match engine {
            LogEngine::Sled => Self::Sled,
            LogEngine::Segments => Self::Segments,
        }
    }
}

/// The option of the commands that start a local cluster.
#[derive(Debug, Args)]
pub(crate) struct LogEngineArgs {
    /// Storage engine for the Raft log of the started nodes; an existing data directory keeps its engine [default:
    /// sled]
    #[arg(
        long,
        env = "QUORATE_LOG_ENGINE",
        hide_env_values = true,
        value_name = "ENGINE"
    )]
    pub(crate) log_engine: Option<LogEngine>,
}

impl LogEngineArgs {
    /// Passes the engine to the nodes, if one was named.
    pub(crate) fn apply(&self, builder: Builder) -> Builder {
        match self.log_engine {
            Some(engine) => builder.log_engine(quorate_node::LogEngine::from(engine).name()),
            None => builder,
        }
    }
}
