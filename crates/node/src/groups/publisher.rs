//! Keeps the publishes of one connection or stream in order when their target is declared again in another placement.
//!
//! A publish that was routed by an outdated root [goes on](super::fence) to the current group, where a later one could be
//! ahead of it. So after a change of placed definitions, a publish waits for its publisher's earlier ones in other placements.
//! If their group does not answer, it waits only until the pipeline has failed those whose target has moved.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use parking_lot::Mutex;
use quorate_core::command::Command;
use quorate_core::ids::ShardId;
use tokio::sync::watch;

use super::RaftGroups;
use super::pipeline::Routing;
use crate::common::error::BrokerError;
use crate::shard::batcher::Sequence;

/// The state of one ordered source of publishes.
#[derive(Debug, Default)]
pub struct Publisher {
    pub(crate) sequence: Sequence,
    channels: Mutex<BTreeMap<u16, Sequence>>,
    unanswered: Mutex<BTreeMap<ShardId, Unanswered>>,
    number: OnceLock<u64>,
}

#[derive(Debug)]
struct Unanswered {
    /// The first group of their placement.
    placement: ShardId,
    /// The log index of the placements by which their routes were last checked.
    revision: u64,
    /// Each has a receiver.
    publishes: watch::Sender<()>,
}

/// Accompanies a publish until it is answered.
pub(crate) struct Routed {
    /// Chooses the partition of messages without a key.
    pub(crate) number: u64,
    pub(crate) routing: Routing,
    _unanswered: watch::Receiver<()>,
}

impl Publisher {
    /// The number that chooses the partition of a connection's messages without a key. The first call sets it.
    pub(crate) fn number(&self, choose: impl FnOnce() -> u64) -> u64 {
        *self.number.get_or_init(choose)
    }

    /// The group of the next publish, once that may be sent.
    pub(crate) async fn route(
        &self,
        groups: &RaftGroups,
        command: &Command,
        number: u64,
    ) -> Result<(ShardId, Routed), BrokerError> {
        let revision = groups.read_root_if_placed(|state| state.placements().changed_at);
        let as_of = Some(groups.regrouped_at());
        let shard = groups.group_of(command, number).await?;
        let placement = self.wait_for_others(groups, shard).await;
        let mut all = self.unanswered.lock();
        let unanswered = all.entry(shard).or_insert_with(|| Unanswered {
            placement,
            revision: 0,
            publishes: watch::Sender::new(()),
        });
        if unanswered.publishes.is_closed() {
            unanswered.revision = revision.unwrap_or(0);
        }
        let routed = Routed {
            number,
            routing: Routing { group: shard, as_of },
            _unanswered: unanswered.publishes.subscribe(),
        };
        Ok((shard, routed))
    }

    /// Waits for the publishes that may yet go on to this group. Returns the first group of its placement.
    pub(crate) async fn wait_for_others(&self, groups: &RaftGroups, shard: ShardId) -> ShardId {
        let located = groups.read_root_if_placed(|state| {
            let all = state.placements();
            (
                all.of_shard(shard).map_or(shard, |it| it.shards[0]),
                all.changed_at,
            )
        });
        let (placement, revision) = located.unwrap_or((shard, 0));
        let mut outdated = Vec::new();
        self.unanswered.lock().retain(|other, it| {
            let is_awaited = it.placement != placement && !it.publishes.is_closed();
            if is_awaited && std::mem::replace(&mut it.revision, revision) != revision {
                outdated.push((*other, it.publishes.clone()));
            }
            is_awaited || it.placement == placement
        });
        for (other, publishes) in outdated {
            tokio::select! {
                biased;
                () = publishes.closed() => {}
                () = async { groups.pipeline(other).wait_for_route_check().await } => {}
            }
        }
        placement
    }

    /// The sequence of a channel's publishes, which a failure in one shard ends for that channel alone. Channel 0, and every channel of
    /// a cluster without placements, has that of the whole publisher.
    pub(crate) fn sequence_of(&self, groups: &RaftGroups, channel: u16) -> Sequence {
        match channel != 0 && groups.has_placements() {
            true => self.channels.lock().entry(channel).or_default().clone(),
            false => self.sequence.clone(),
        }
    }

    /// The next channel with this number starts a new sequence.
    pub(crate) fn close_channel(&self, channel: u16) {
        self.channels.lock().remove(&channel);
    }

    /// The groups that have not answered a publish.
    pub(crate) fn awaited_groups(&self) -> Vec<ShardId> {
        let all = self.unanswered.lock();
        let awaited = all.iter().filter(|(_, it)| !it.publishes.is_closed());
        awaited.map(|(shard, _)| *shard).collect()
    }
}
