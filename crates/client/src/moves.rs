//! Moves of queues and exchanges to another placement. [`placement`](crate::placement) exports these types.

use std::time::Duration;

use quorate_proto::v1;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::message::millis;
use crate::wire::from_wire;

/// The pause between two requests of [`Client::wait_for_move`].
const POLL_EVERY: Duration = Duration::from_millis(100);

/// Builder for a move; see [`Client::move_queues`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens until `start` or `dry_run` is called"]
pub struct MoveBuilder {
    client: Client,
    request: v1::MoveQueuesRequest,
}

/// The queues and exchanges of a move, and its consequences.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct MovePlan {
    /// The id of the move that has begun. There is none for a dry run, or if nothing is left to move.
    pub id: Option<u64>,
    /// Queues first, by name. Of more than 1,000, those with the most messages.
    pub members: Vec<MoveMember>,
    /// The number of all its queues.
    pub queues: u64,
    /// The number of all its exchanges.
    pub exchanges: u64,
    /// The messages of those queues, in any state.
    pub messages: u64,
    /// The bytes of those messages.
    pub bytes: u64,
    /// For how long the clients of those queues will wait.
    #[cfg_attr(feature = "json", serde(rename = "estimated_pause_ms", serialize_with = "crate::json::millis"), schema(value_type = u64))]
    pub estimated_pause: Duration,
    /// A move with a longer estimated pause is refused, and one that lasts longer is undone.
    #[cfg_attr(feature = "json", serde(rename = "max_pause_ms", serialize_with = "crate::json::millis"), schema(value_type = u64))]
    pub max_pause: Duration,
    /// What clients and operators can notice afterwards, in sentences.
    pub changes: Vec<String>,
}

/// A queue or an exchange of a move.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct MoveMember {
    /// `queue` or `exchange`.
    pub kind: String,
    /// Its name.
    pub name: String,
    /// Its placement before the move, or `root`.
    pub from: String,
    /// Messages in any state. 0 for an exchange.
    pub messages: u64,
    /// The bytes of those messages.
    pub bytes: u64,
    /// Those that are leased. They keep their tokens.
    pub leased: u64,
}

/// The running move of queues, and the last one that has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct MoveStatus {
    /// One runs at a time.
    pub running: Option<RunningMove>,
    /// The cluster keeps no earlier ones.
    pub last: Option<EndedMove>,
}

/// A move of queues that is running.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct RunningMove {
    /// Later moves have higher ids.
    pub id: u64,
    /// The vhost of its queues and exchanges.
    pub vhost: String,
    /// What was asked for, in words, such as `queue jobs`.
    pub selection: String,
    /// A placement, or `root`.
    pub to: String,
    /// For how long its queues have been paused.
    #[cfg_attr(feature = "json", serde(rename = "paused_ms", serialize_with = "crate::json::millis"), schema(value_type = u64))]
    pub paused: Duration,
    /// The messages that were counted just before it began.
    pub messages: u64,
    /// The messages of the current copy so far. It can exceed that count. Only the leader knows it.
    pub copied: Option<u64>,
    /// The copies that were started. Each failure and each new leader starts another.
    pub copies: u32,
}

/// A move of queues that has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct EndedMove {
    /// Later moves have higher ids.
    pub id: u64,
    /// The vhost of its queues and exchanges.
    pub vhost: String,
    /// What was asked for, in words, such as `queue jobs`.
    pub selection: String,
    /// A placement, or `root`.
    pub to: String,
    /// For how long its queues were paused.
    #[cfg_attr(feature = "json", serde(rename = "paused_ms", serialize_with = "crate::json::millis"), schema(value_type = u64))]
    pub paused: Duration,
    /// Why it was undone. There is no reason if it is done.
    pub undone: Option<String>,
}

/// How a move has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MoveOutcome {
    /// Its queues and exchanges are in the new placement.
    Done,
    /// They are where they were, for this reason.
    Undone(String),
}

impl Client {
    /// Moves queues and exchanges of this client's vhost, with all that is linked to them, to a placement or to `root`.
    /// Their clients stay connected, and wait while the messages are copied. It needs the role `admin`.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// if let Some(id) = client.move_queues("big").queue("jobs").start().await?.id {
    ///     println!("{:?}", client.wait_for_move(id).await?);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn move_queues(&self, to: impl Into<String>) -> MoveBuilder {
        let request = v1::MoveQueuesRequest {
            vhost: self.caller.config.vhost.clone(),
            to: to.into(),
            ..Default::default()
        };
        MoveBuilder {
            client: self.clone(),
            request,
        }
    }

    /// Waits until a move has ended, across leader changes.
    ///
    /// # Errors
    ///
    /// Those of [`move_status`](Self::move_status) and [`MoveStatus::ended`]. The move goes on, and the call can be repeated.
    pub async fn wait_for_move(&self, id: u64) -> Result<MoveOutcome> {
        loop {
            if let Some(ended) = self.move_status().await?.ended(id)? {
                return Ok(ended.outcome());
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    /// Undoes the running move of any vhost, and returns it as it has ended: it may be [done](MoveOutcome::Done) after all.
    /// Returns `None` if no move is running.
    ///
    /// # Errors
    ///
    /// [`Refused`](Error::Refused) with `ACCESS_REFUSED` without the role `admin`. [`Unknown`](Error::Unknown) or
    /// [`Unreachable`](Error::Unreachable) if no response arrives.
    pub async fn cancel_move(&self) -> Result<Option<EndedMove>> {
        Ok(self.call(v1::CancelMoveRequest {}).await?.ended.map(Into::into))
    }

    /// Returns the running move and the last one, of any vhost. The read is linearizable.
    ///
    /// # Errors
    ///
    /// [`Refused`](Error::Refused) with `ACCESS_REFUSED` without the role `monitor`.
    /// [`Unreachable`](Error::Unreachable) if no response arrives.
    pub async fn move_status(&self) -> Result<MoveStatus> {
        Ok(self.call(v1::GetMoveStatusRequest {}).await?.into())
    }
}

impl MoveBuilder {
    /// Adds a queue. A move names at most 1,000 queues and exchanges.
    pub fn queue(mut self, name: impl Into<String>) -> Self {
        self.request.queues.push(name.into());
        self
    }

    /// Adds an exchange.
    pub fn exchange(mut self, name: impl Into<String>) -> Self {
        self.request.exchanges.push(name.into());
        self
    }

    /// Moves the whole vhost instead of named queues and exchanges, and makes the target its default placement.
    pub fn all(mut self) -> Self {
        self.request.all = true;
        self
    }

    /// Sets the longest pause. A move with a longer estimate is refused, and one that lasts longer is
    /// undone. Default: 10 s.
    pub fn max_pause(mut self, pause: Duration) -> Self {
        self.request.max_pause_ms = Some(millis(pause));
        self
    }

    /// With `true`, skips the check that the target's nodes can take the messages.
    pub fn force(mut self, is_forced: bool) -> Self {
        self.request.force = is_forced;
        self
    }

    /// Describes the move, and changes nothing.
    ///
    /// # Errors
    ///
    /// As for [`start`](Self::start), but neither a long pause nor a running move is refused.
    pub async fn dry_run(mut self) -> Result<MovePlan> {
        self.request.dry_run = true;
        self.start().await
    }

    /// Begins the move, and returns without [waiting](Client::wait_for_move) for its end. If the same move is running, the
    /// result has its id.
    ///
    /// # Errors
    ///
    /// [`Refused`](Error::Refused) with `INVALID_ARGUMENT` if the pause is too long, `PLACEMENT_CONFLICT` while another move
    /// runs, `CROSS_PLACEMENT` if the target cannot hold one of the queues, `UPGRADE_PENDING`, or a reason for an unknown name.
    /// [`Unknown`](Error::Unknown) or [`Unreachable`](Error::Unreachable) if no response arrives.
    pub async fn start(self) -> Result<MovePlan> {
        Ok(self.client.call_slow(self.request).await?.into())
    }
}

impl MoveStatus {
    /// Returns the move with this id if it has ended, and `None` while it runs.
    ///
    /// # Errors
    ///
    /// [`Unknown`](Error::Unknown) if it is neither the running nor the last move.
    pub fn ended(&self, id: u64) -> Result<Option<&EndedMove>> {
        match (&self.running, &self.last) {
            (_, Some(last)) if last.id == id => Ok(Some(last)),
            (Some(running), _) if running.id == id => Ok(None),
            _ => Err(Error::Unknown {
                action: "move queues",
                cause: format!(
                    "move {id} is not running, and the cluster keeps only the outcome of the last move"
                ),
                request_id: None,
            }),
        }
    }
}

impl EndedMove {
    /// Returns whether it is done or was undone.
    #[must_use]
    pub fn outcome(&self) -> MoveOutcome {
        self.undone.clone().map_or(MoveOutcome::Done, MoveOutcome::Undone)
    }
}

from_wire! {
    MoveQueuesResponse => MovePlan {
        id = move_id, members, queues, exchanges, messages, bytes, estimated_pause = estimated_pause_ms, max_pause = max_pause_ms, changes
    }
    MoveMember => MoveMember { kind, name, from, messages, bytes, leased }
    GetMoveStatusResponse => MoveStatus { running, last }
    RunningMove => RunningMove { id, vhost, selection, to, paused = paused_ms, messages, copied, copies }
    EndedMove => EndedMove { id, vhost, selection, to, paused = paused_ms, undone }
}
