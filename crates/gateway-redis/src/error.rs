//! Error replies. Clients choose their exception by the first word.

use std::fmt::Display;

use quorate_node::access::without_tokens;
use quorate_node::{BrokerError, Reason};

/// The text of an error reply.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Error(pub(crate) String);

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    pub(crate) fn new(text: impl Display) -> Self {
        Self(without_tokens(&format!("ERR {text}")))
    }

    pub(crate) fn arguments(command: &[u8]) -> Self {
        Self::new(format_args!(
            "wrong number of arguments for '{}' command",
            shown(command)
        ))
    }

    pub(crate) fn subcommand(command: &[u8], subcommand: &[u8]) -> Self {
        Self::new(format_args!(
            "unknown subcommand or wrong number of arguments for '{}|{}'",
            shown(command),
            shown(subcommand)
        ))
    }
}

impl From<BrokerError> for Error {
    fn from(error: BrokerError) -> Self {
        match error.reason() {
            Reason::LoginRefused => Self(format!("WRONGPASS {error}")),
            Reason::AccessRefused => Self(without_tokens(&format!("NOPERM {error}"))),
            reason => Self::new(format_args!("{} {error}", reason.name())),
        }
    }
}

/// A command's name within an error.
pub(crate) fn shown(word: &[u8]) -> String {
    without_tokens(&String::from_utf8_lossy(&word[..word.len().min(64)])).to_lowercase()
}
