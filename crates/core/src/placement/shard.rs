//! The commands that bring a group what a node has learnt from other groups.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Import, Share};
use crate::command::LocatedLetters;
use crate::delivery::session::Ending;
use crate::ids::QueueId;
use crate::machine::state_machine::{Contents, StateMachine};
use crate::outcome::{Outcome, Reply};

/// Persisted: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardChange {
    /// Replaces shares. Refused as a whole unless each has the version of the one that it replaces.
    SetShares(BTreeMap<QueueId, Share>),
    /// Drops those of the messages at these positions that are ready, because the partitions together exceed a limit.
    Trim(QueueId, Vec<u64>),
    /// The group continues from one replica, which may lack entries that clients have seen, so its sessions end. The root
    /// applies this too.
    Recovered,
    /// A part of the copy of a move. The root applies this too.
    Import(Box<Import>),
    /// Routes dead letters whose targets the leader has looked up in the root.
    RouteLetters(Box<LocatedLetters>),
}

impl StateMachine {
    pub(crate) fn change_shard(&mut self, change: &ShardChange, contents: Contents<'_>) -> Outcome {
        match change {
            ShardChange::SetShares(shares) => self.set_shares(shares)?,
            ShardChange::Trim(queue, positions) => self.trim(*queue, positions),
            ShardChange::Import(import) => self.import(import, contents)?,
            ShardChange::RouteLetters(located) => {
                return self.route_letters(located.queue, &located.letters, &located.locations);
            }
            ShardChange::Recovered => {
                for session in Vec::from_iter(self.sessions.by_id.keys().copied()) {
                    self.end_session(session, Ending::Interrupted);
                }
            }
        }
        Ok(Reply::Done)
    }
}

/// For logs.
impl fmt::Display for ShardChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SetShares(shares) => write!(f, "set the shares of {} queues", shares.len()),
            Self::Trim(_, positions) => write!(f, "drop {} messages at a limit", positions.len()),
            Self::Import(import) => write!(f, "import {} messages of a move", import.contents()),
            Self::RouteLetters(located) => write!(f, "route {} dead letters", located.letters.len()),
            Self::Recovered => f.write_str("end the sessions from before a recovery"),
        }
    }
}
