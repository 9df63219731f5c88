//! Keeps the publishes of one connection or stream in order when their target is declared again in another placement.
//!
//! A publish that was routed by an outdated root [goes on](Broker::rerouted) to the current group, where a later one could be
//! ahead of it. So after a change of placed definitions, a publish waits for its publisher's earlier ones in other placements.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_core::command::Command;
use quorate_core::ids::ShardId;
use tokio::sync::watch;

use super::Broker;
use crate::error::BrokerError;
use crate::shard::batcher::Sequence;

/// The state of one ordered source of publishes.
#[derive(Debug, Default)]
pub struct Publisher {
    pub(super) sequence: Sequence,
    /// By the first group of their placement.
    unanswered: Mutex<BTreeMap<ShardId, Unanswered>>,
}

#[derive(Clone, Debug, Default)]
struct Unanswered {
    /// The revision by which the oldest was routed.
    revision: u64,
    /// Each has a receiver.
    publishes: watch::Sender<()>,
}

/// Accompanies a publish until it is answered.
pub(crate) struct Routed {
    /// Chooses the partition of messages without a key.
    pub(crate) number: u64,
    _unanswered: watch::Receiver<()>,
}

impl Publisher {
    /// The group of the next publish, once that may be sent.
    pub(crate) async fn route(
        &self,
        broker: &Broker,
        command: &Command,
        number: u64,
    ) -> Result<(ShardId, Routed), BrokerError> {
        let (_, revision) = locate(broker, ShardId::ROOT);
        let shard = broker.group_of(command, number).await?;
        let placement = self.wait_for_others(broker, shard).await;
        let mut all = self.unanswered.lock();
        let unanswered = all.entry(placement).or_default();
        if unanswered.publishes.is_closed() {
            unanswered.revision = revision;
        }
        let _unanswered = unanswered.publishes.subscribe();
        Ok((shard, Routed { number, _unanswered }))
    }

    /// Waits for the publishes that may yet go on to this group. Returns the first group of its placement.
    pub(super) async fn wait_for_others(&self, broker: &Broker, shard: ShardId) -> ShardId {
        let (placement, revision) = locate(broker, shard);
        let outdated = |all: &mut BTreeMap<ShardId, Unanswered>| {
            all.retain(|other, it| *other == placement || !it.publishes.is_closed());
            let outdated = all
                .iter()
                .filter(|(other, it)| **other != placement && it.revision != revision);
            Vec::from_iter(outdated.map(|(_, it)| it.publishes.clone()))
        };
        let outdated = outdated(&mut self.unanswered.lock());
        for publishes in outdated {
            publishes.closed().await;
        }
        placement
    }
}

/// The first group of a group's placement, and a revision that changes with the definitions of any placement.
fn locate(broker: &Broker, shard: ShardId) -> (ShardId, u64) {
    let found = broker.look_for_placement(|state| {
        let all = state.placements();
        let revisions = all.by_name.values().map(|it| it.revision);
        (
            all.of_shard(shard).map_or(shard, |it| it.shards[0]),
            revisions.fold(0, u64::wrapping_add),
        )
    });
    found.unwrap_or((shard, 0))
}
