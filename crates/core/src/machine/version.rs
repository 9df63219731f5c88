//! The machine version: which commands, rules and encodings are in force.
//!
//! A log starts at version 1. [`Command::Upgrade`] raises the version for the entries after its own, so every node
//! changes rules at the same index, and replaying an old log reproduces its original results and hashes.
//!
//! Versions up to [the floor](MachineVersion::FLOOR) are released and frozen, so a new command, rule or shape needs a later one.
//! The module `legacy` lists the rules that each version has ended.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::command::{Command, Verdict};

/// A version of the state machine. It is also the first byte of a batch and of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MachineVersion(pub u8);

impl MachineVersion {
    /// The first release, and the version of data and peers that name none.
    pub(crate) const V1: Self = Self(1);
    /// Release 0.6.0.
    pub const V6: Self = Self(6);
    /// Release 0.7.0.
    pub const V7: Self = Self(7);
    /// The version of the last release. Below it, a Raft group only replays its log, until its leader's first entry
    /// upgrades it.
    pub const FLOOR: Self = Self::V6;
    /// This program applies every version from 1 to this one.
    pub const NEWEST: Self = Self::V7;

    /// This version, if this program can apply it.
    ///
    /// # Errors
    ///
    /// If it cannot.
    pub fn supported(self) -> Result<Self, UnsupportedVersion> {
        if (Self::V1..=Self::NEWEST).contains(&self) {
            Ok(self)
        } else {
            Err(UnsupportedVersion(self))
        }
    }
}

impl Default for MachineVersion {
    fn default() -> Self {
        Self::V1
    }
}

impl fmt::Display for MachineVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An entry or a snapshot was written under a version that this program cannot apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the data has machine version {0}, and this program supports 1 to {newest}; run a newer release of quorate on this node",
    newest = MachineVersion::NEWEST
)]
pub struct UnsupportedVersion(pub MachineVersion);

impl Verdict {
    /// RabbitMQ's rejection without a requeue, as the version in force has it.
    #[must_use]
    pub fn rejection(in_force: MachineVersion, reason: String) -> Self {
        match in_force < MachineVersion::V7 {
            true => Self::DeadLetter { reason },
            false => Self::Reject { reason },
        }
    }
}

impl Command {
    /// The command that stands in for this one while an older version is in force: the one that an earlier release
    /// proposed. A command that has none stays as it is.
    #[must_use]
    pub fn under(self, in_force: MachineVersion) -> Self {
        match self {
            Self::ChangeReaderAs {
                queue,
                reader,
                change,
                ..
            } if in_force < MachineVersion::V7 => Self::ChangeReader {
                queue,
                reader,
                change,
            },
            other => other,
        }
    }
}
