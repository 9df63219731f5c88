//! The machine version: which commands, rules and encodings are in force.
//!
//! A log starts at version 1. [`Command::Upgrade`] raises the version for the entries after its own, so every node
//! changes rules at the same index, and replaying an old log reproduces its original results and hashes.
//!
//! | version | change | branch |
//! | --- | --- | --- |
//! | 2 | settings are encoded as tagged fields | `batch`, `snapshot` |
//! | 2 | the state hash covers the codes of rejections, not their texts | `hash` |
//! | 2 | the response to a lease request is limited in bytes | `assign` |
//! | 2 | a message keeps a limited part of its headers for its dead-letter exchange | `publish`, `dead_letter` |
//! | 2 | routing counts against the dead letters that one entry sends | `dead_letter` |
//! | 2 | a message may have any priority up to 255 | `publish` |
//! | 3 | isolation needs an attempt limit, and is bounded in time | `poison` |
//! | 3 | an outage deletes no durable queue | `lifetime` |
//! | 3 | a queue is not idle while a lease call waits | `lifetime` |
//! | 3 | a dead-letter exchange can route by the `x-first-death-*` and `x-last-death-*` headers | `publish`, `dead_letter` |
//! | 3 | a history keeps the exchange of a repeated death | `history` |
//! | 3 | a message may have more bytes of headers | `publish` |
//! | 3 | an unroutable message has an event | `publish` |
//! | 3 | a queue with a single active consumer may serve gets | `single_active` |
//! | 3 | an unroutable dead letter is not dropped if it came before its dead-letter exchange was set | `queues` |
//! | 3 | a queue keeps the times at which its messages became due | `due_times` |
//! | 4 | a queue keeps the delivery times of its delayed messages, which follow the wall offset | `wall_time` |
//! | 4 | messages share the fields that their dead-letter exchange needs, and the leader reads those that are missing | `publish`, `dead_letter` |
//! | 4 | waiting dead letters outlive their queue | `dead_letter` |
//! | 4 | the route of one message is limited in steps | `exchange::route` |
//! | 4 | the copies of a dead letter wait at a quota or an alarm | `dead_letter` |
//! | 4 | an exchange of type `x-delayed-message` routes when the delay ends | `exchange::delay` |
//! | 4 | a vhost's policies share a limit of states, and of steps for each name; a sweep counts those steps, and vhosts take turns in it | `policy` |
//! | 4 | an entry delivers or drops a limited number of ready messages | `assign` |
//! | 4 | an entry returns a limited number of the leases of ended sessions | `session` |
//! | 4 | extending a lease does not change the order in which queues are served | `settle` |
//! | 4 | each partition has the whole of a limit on length or bytes | `placement` |
//! | 4 | no lifetime rule deletes a placed queue while one of its shards is unavailable | `lifetime` |
//! | 4 | a deleted placed queue with a dead-letter target becomes a backlog queue | `dead_letter` |
//! | 4 | a new queue or exchange takes the placement of what it is linked to, and no declare or change of policies links two placements | `placement`, `policy` |
//! | 4 | the delete of a placement makes sessions check their groups | `placement` |
//! | 4 | schedules count toward byte quotas | `quota` |
//! | 4 | in a quorum queue, a new consumer of higher priority displaces the single active one | `single_active` |
//! | 5 | a consumer whose lease has expired gets less until it settles one | `timed_out` |
//! | 5 | a global parameter is the default queue type of vhosts without one | `vhost` |
//! | 5 | a full target holds up only its own dead letters | `dead_letter` |
//! | 5 | the limit on the bytes of ready messages counts only their bodies | `state_machine` |
//! | 5 | a subscriber's credit, and a changed one, may be up to a million | `session` |
//! | 5 | the pause of a move extends TTLs | `placement::seal` |
//! | 5 | a shard refuses a publish whose route a move may have removed | `placement::seal` |
//! | 5 | a recovered state records its fork | `fork` |
//! | 5 | a shard that is being recovered gets no other replicas | `placement::change` |
//! | 5 | a new queue stores its type, which may be stream | `queues`, `stream` |
//! | 6 | a transaction may have more messages, settlements and copies | `transact` |
//! | 6 | a subscriber whose lease has expired is paused | `timed_out` |
//! | 6 | a move carries the buckets of rate limits and the state of consumers, and each dedup id once | `placement::transfer` |
//! | 6 | an import is refused if its shard has never had one of its queues | `placement::transfer` |
//! | 6 | a move of exchanges copies their dedup ids, also without queues, and the root keeps none of a placed exchange | `placement::moves` |
//! | 6 | the recovery of a shard undoes a move from or to it | `placement::moves` |
//! | 6 | an entry extends a limited number of TTLs by the pause of a move | `placement::ttl` |
//! | 6 | discarding the source of a move does not mark its dedup ids as deleted | `pending_deletes` |
//! | 6 | the declare of a policy's target waits until the policy has been applied | `placement::rules` |
//! | 6 | in a shard, a dead letter waits until the root has confirmed that its missing targets do not exist | `dead_letter::locate` |
//! | 6 | undoing a redrive puts no message into a queue that is moving, or in another placement | `operate` |
//! | 6 | a delay queue remembers which of its messages are cancels | `publish` |
//! | 6 | a moved stream keeps its offsets also if its target is recovered during the copy | `stream` |
//! | 7 | the name of a reader belongs to a user, and a reset or a delete returns the former offset | `stream::readers` |
//! | 7 | the record of the set-up has room beyond the limit on global parameters | `access` |
//!
//! Each branch compares with a constant of [`MachineVersion`] and has a row here. Versions 1 to 6 are
//! released and frozen, so a new command, rule or shape needs a later one.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::command::Command;
use crate::limits::{CREDIT_MAX, UNLIMITED_CREDIT};

/// A version of the state machine. It is also the first byte of a batch and of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MachineVersion(pub u8);

impl MachineVersion {
    /// The first release, and the version of data and peers that name none.
    pub(crate) const V1: Self = Self(1);
    /// Release 0.2.0.
    pub(crate) const V2: Self = Self(2);
    /// Release 0.3.0.
    pub(crate) const V3: Self = Self(3);
    /// Release 0.4.0.
    pub(crate) const V4: Self = Self(4);
    /// Release 0.5.0.
    pub(crate) const V5: Self = Self(5);
    /// Release 0.6.0.
    pub const V6: Self = Self(6);
    /// Release 0.7.0.
    pub const V7: Self = Self(7);
    /// The version of the last release. Below it, a Raft group only replays its log, until its leader's first entry
    /// upgrades it.
    pub const FLOOR: Self = Self::V6;
    /// This program applies every version from 1 to this one.
    pub const NEWEST: Self = Self::V7;

    /// The highest credit of [`Command::Subscribe`] and [`Command::SetCredit`].
    pub(crate) fn credit_max(self) -> u32 {
        if self >= Self::V5 {
            UNLIMITED_CREDIT
        } else {
            CREDIT_MAX
        }
    }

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
