//! Makes what a shard numbers by itself unique for clients: message ids name their shard, and positions and redrive ids
//! their partition.

use quorate_core::StateMachine;
use quorate_core::command::{CopyId, Selector};
use quorate_core::event::LeasedBy;
use quorate_core::ids::{MessageId, NodeId, SessionId, ShardId};
use quorate_core::limits::PARTITIONS_MAX;
use quorate_core::outcome::Rejection;

use super::RaftGroups;

/// One shard of a placement, or the root, which is the only partition of an unplaced queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Partition {
    pub(crate) number: u64,
    pub(crate) shard: ShardId,
}

impl Partition {
    pub(crate) fn all(shards: &[ShardId]) -> impl Iterator<Item = Self> {
        (0..).zip(shards).map(|(number, shard)| Self {
            number,
            shard: *shard,
        })
    }

    /// A position or a redrive id as clients see it.
    pub(crate) fn qualify(self, local: u64) -> u64 {
        local * self.stride() + self.number
    }

    /// The number of the partition in a qualified position of this queue, and the position there.
    pub(crate) fn split(self, qualified: u64) -> (u64, u64) {
        (qualified % self.stride(), qualified / self.stride())
    }

    /// Clients see the root's positions as they are.
    fn stride(self) -> u64 {
        match self.shard {
            ShardId::ROOT => 1,
            _ => PARTITIONS_MAX as u64,
        }
    }

    /// None if it is of another partition.
    pub(crate) fn local(self, qualified: u64) -> Option<u64> {
        let (number, local) = self.split(qualified);
        (number == self.number).then_some(local)
    }

    /// None if the message cannot be here. `has_moved`: a move may have brought one of another group.
    pub(crate) fn local_id(self, id: MessageId, has_moved: bool) -> Option<MessageId> {
        Some(id.seen_from(self.shard)).filter(|local| has_moved || !local.is_moved())
    }

    pub(crate) fn local_copy(self, copy: CopyId, has_moved: bool) -> Option<CopyId> {
        Some(CopyId {
            message: self.local_id(copy.message, has_moved)?,
            position: self.local(copy.position)?,
        })
    }

    /// A dedup id may be in any partition, because the group of its message goes first.
    pub(crate) fn local_selector(self, selector: &Selector, has_moved: bool) -> Option<Selector> {
        match selector {
            Selector::Message(id) => self.local_id(*id, has_moved).map(Selector::Message),
            Selector::Copy(copy) => self.local_copy(*copy, has_moved).map(Selector::Copy),
            Selector::DedupId(_) => Some(selector.clone()),
        }
    }

    pub(crate) fn qualify_rejection(self, rejection: &mut Rejection) {
        match rejection {
            Rejection::WrongState { message, .. }
            | Rejection::MessageNotFound {
                message: Selector::Message(message),
                ..
            } => {
                *message = message.in_shard(self.shard);
            }
            Rejection::MessageNotFound {
                message: Selector::Copy(copy),
                ..
            } => {
                (copy.message, copy.position) =
                    (copy.message.in_shard(self.shard), self.qualify(copy.position));
            }
            _ => {}
        }
    }
}

impl RaftGroups {
    /// Replaces the replica that hosts a session by the node of its connection or, once that has ended, of the replica.
    pub(crate) fn name_origin(&self, holder: &mut LeasedBy) {
        if let LeasedBy::Consumer { session, node, .. } = holder {
            let host = self.look_at_placements(|all| {
                let mut replicas = all.shards.values().flat_map(|shard| &shard.replicas);
                replicas
                    .find(|replica| replica.id == Some(*node))
                    .map(|replica| replica.node)
            });
            *node = self.node_of_session(*session).or(host).unwrap_or(*node);
        }
    }

    /// A shard knows only the replica that hosts a session, and the root the node of its connection.
    pub(crate) fn node_of_session(&self, session: SessionId) -> Option<NodeId> {
        self.look_at_root(|state: &StateMachine| Some(state.session(session)?.node))
    }
}
