//! Exit codes and fatal errors.
//!
//! | code | meaning | what to do |
//! | ---: | --- | --- |
//! | 0 | success, or a clean shutdown | |
//! | 1 | an operator command was refused; a demo or bench lost a message | read the error |
//! | 2 | usage or configuration error | correct it; a restart does not help |
//! | 3 | an operator command has an unknown outcome | check whether it was applied, then retry |
//! | 4 | no node is reachable | |
//! | 10 | a disk read, write or sync failed, or the disk is full | check the disk, then restart |
//! | 11 | data is damaged, too new, another node's, superseded or ahead of the leader's; unreadable backup | do not restart |
//! | 12 | the node was removed from its cluster | wipe it and add it as a new node |
//! | 13 | an address is in use or cannot be bound | |
//! | 14 | a bug: a broken invariant | report it; a restart is safe |
//! | 15 | shut down on request, but the drain timed out | |
//! | 16 | any other node failure | read the error |
//! | 130, 143 | a second SIGINT or SIGTERM stopped it immediately | |

use std::env;
use std::error::Error;
use std::fmt;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anstream::eprintln;
use quorate_node::access::without_tokens;
use quorate_node::{Failure, StartError};

use crate::output;

/// How long a node that has stopped waits for its remaining threads. One may hang on a file for ever.
const THREADS_END_WITHIN: Duration = Duration::from_secs(2);

/// The exit codes of `serve`, `dev`, `demo` and `bench`; the operator commands
/// bring their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Exit {
    Failed = 1,
    Usage = 2,
    Storage = 10,
    Data = 11,
    Identity = 12,
    Address = 13,
    Bug = 14,
    DrainTimeout = 15,
    Node = 16,
    Interrupted = 130,
    Terminated = 143,
}

/// An error that ends the program with a non-zero exit code.
#[derive(Debug)]
pub(crate) struct Fatal {
    exit: Exit,
    message: String,
}

impl Fatal {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Self {
        let message: String = message.into();
        Self {
            exit,
            message: without_tokens(&message),
        }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }
}

impl fmt::Display for Fatal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl Error for Fatal {}

impl From<anyhow::Error> for Fatal {
    fn from(error: anyhow::Error) -> Self {
        error
            .downcast()
            .unwrap_or_else(|error| Self::new(Exit::Failed, format!("{error:#}")))
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// Prints a fatal error to standard error and returns the exit code.
pub(crate) fn report(result: Result<(), Fatal>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(fatal) => {
            output::log_last(output::plain(&format!("quorate: {fatal}")));
            fatal.exit.into()
        }
    }
}

/// Like [`report`], and ends the process if it still runs after [`THREADS_END_WITHIN`]. No confirmed data depends on those threads.
pub(crate) fn report_and_end(result: Result<(), Fatal>) -> ExitCode {
    let code = result.as_ref().map_or_else(|fatal| fatal.exit as i32, |()| 0);
    let reported = report(result);
    // Without this thread, the exit only lacks its time limit.
    let _ = thread::Builder::new().name("exit".to_owned()).spawn(move || {
        thread::sleep(THREADS_END_WITHIN);
        now(code)
    });
    reported
}

/// Writes the buffered output, and ends the process without waiting for other threads.
pub(crate) fn now(code: i32) -> ! {
    output::flush();
    std::process::exit(code)
}

/// Replaces this process by one with the same arguments and process id, and more variables. Returns only if that fails.
pub(crate) fn restart_with<'a>(variables: impl IntoIterator<Item = (&'a str, &'a str)>) -> io::Error {
    // The file may have been replaced or deleted since the start.
    let program = env::current_exe().ok().filter(|path| path.exists());
    let mut arguments = env::args_os();
    Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()))
        .arg0(arguments.next().unwrap_or_default())
        .args(arguments)
        .envs(variables)
        .exec()
}

/// Like [`report`], as one JSON object with the fields that the operator commands use.
pub(crate) fn report_as_json(result: Result<(), Fatal>) -> ExitCode {
    let Err(Fatal { exit, message }) = result else {
        return ExitCode::SUCCESS;
    };
    let class = match exit {
        Exit::Usage => "usage",
        Exit::Interrupted | Exit::Terminated => "interrupted",
        _ => "failed",
    };
    eprintln!("{}", serde_json::json!({ "error": class, "message": message }));
    exit.into()
}

/// Converts a startup error to a fatal error with its exit code.
pub(crate) fn not_started(error: &StartError) -> Fatal {
    let exit = match error {
        StartError::Config(_) | StartError::OlderMember(_) | StartError::RecoveryRefused(_) => Exit::Usage,
        StartError::Recovery(_) | StartError::Disk(_) => Exit::Storage,
        StartError::Listen { .. } => Exit::Address,
        StartError::Open(problem) if has_io_error(problem) => Exit::Storage,
        StartError::Open(_) | StartError::Raft(_) | StartError::Backup { .. } => Exit::Data,
    };
    // Joined into one line, so that the last line of a log has the whole error.
    let message = error.to_string();
    let lines: Vec<_> = message.lines().map(str::trim).collect();
    Fatal::new(exit, lines.join("; "))
}

/// Converts the failure of a running node to a fatal error with its exit code.
pub(crate) fn stopped(failure: &Failure) -> Fatal {
    let exit = match failure {
        Failure::Storage(_) | Failure::Replica { .. } => Exit::Storage,
        Failure::Version(_) | Failure::Damaged(_) | Failure::Forked { .. } | Failure::Superseded(_) => {
            Exit::Data
        }
        Failure::OlderMember(_) => Exit::Usage,
        Failure::Removed => Exit::Identity,
        Failure::Consensus(_) | Failure::Recovering(_) => Exit::Node,
    };
    Fatal::new(exit, failure.to_string())
}

/// Whether the cause is an I/O error, as opposed to invalid data on disk.
fn has_io_error(error: &(dyn Error + 'static)) -> bool {
    error.is::<io::Error>() || error.is::<Arc<io::Error>>() || error.source().is_some_and(has_io_error)
}
