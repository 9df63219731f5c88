//! Holds the commands of a source that a move or the [fence](crate::groups::fence) has refused, and its later ones, until the move has
//! ended and this node has caught up. They then go on in order, each to its current group. Other sources are not delayed.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use quorate_core::command::Command;
use quorate_core::ids::ShardId;

use super::batch::Item;
use super::turns::Source;
use super::{Pipeline, SHARD_WITHIN};
use crate::common::error::BrokerError;
use crate::groups::RaftGroups;

/// The refused commands of one source, which takes no turns meanwhile.
pub(super) struct Hold {
    pub(super) source: Source,
    /// Of the move.
    pub(super) id: u64,
    pub(super) items: Vec<Item>,
}

/// The holds that one batch begins.
pub(super) type Holds = BTreeMap<Source, Hold>;

impl Item {
    /// Whether later commands of its source may be waiting behind it. Any other has a caller that waits for the move itself.
    pub(super) fn can_be_held(&self) -> bool {
        let has_own_source = matches!(self.source, Source::Connection(_) | Source::Settlements);
        self.sender.routed.is_some() || self.caller.is_none() && has_own_source
    }

    /// Its parts, by the groups that they belong to now. A publish that no longer fits into one is refused.
    fn route(mut self, groups: &RaftGroups, shard: ShardId) -> Vec<(ShardId, Self)> {
        match (&mut self.command, &self.sender.routed) {
            (Some(command), Some(routed)) => match groups.known_group_of(command, routed.number) {
                Ok(group) => vec![(group, self)],
                Err(rejection) => {
                    self.respond(Err(rejection.into()));
                    Vec::new()
                }
            },
            (Some(Command::Settle { settlements }), _) => {
                let (source, weight, place) = (self.source, self.weight, self.place.clone());
                let parts = groups.split_settlements(std::mem::take(settlements));
                // Only the settlement of a single lease has a caller that waits.
                let items =
                    std::iter::once(self).chain(std::iter::repeat_with(|| Self::new(source, weight).0));
                let part = |((group, _, settlements), mut item): (_, Self)| {
                    item.command = Some(Command::Settle { settlements });
                    item.place.clone_from(&place);
                    (group, item)
                };
                parts.into_iter().zip(items).map(part).collect()
            }
            _ => vec![(shard, self)],
        }
    }
}

impl Pipeline {
    /// Passes a publish or a settlement on to another group.
    fn pass_on(groups: &RaftGroups, group: ShardId, item: Item) {
        item.place.iter().for_each(|place| place.set_group(group));
        // Only the root's leader takes a native client's request id, so that client repeats the publish there.
        match group == ShardId::ROOT && item.sender.id.is_some() {
            true => item.fail(BrokerError::NoLeader),
            false => groups.pipeline(group).push(item),
        }
    }

    /// Frees the buffer space of a source's commands, because it may be held for long. It gets no more until then.
    pub(super) fn begin_hold(&self, hold: &mut Hold) {
        self.held.send_if_modified(|sources| sources.insert(hold.source));
        hold.items
            .extend(self.with_turns(|turns| turns.take(hold.source)));
        hold.items.iter_mut().for_each(Item::free_space);
    }

    pub(super) async fn wait_while_held(&self, source: Source) {
        if self.held.borrow().contains(&source) {
            // Discarded: the sender is in `self`.
            drop(
                self.held
                    .subscribe()
                    .wait_for(|held| !held.contains(&source))
                    .await,
            );
        }
    }

    pub(super) async fn end_hold(
        &self,
        groups: &RaftGroups,
        shard: ShardId,
        Hold {
            source,
            id,
            mut items,
        }: Hold,
    ) {
        // Discarded: if the node stops, the commands fail like all others.
        drop(groups.wait_for_move(id).await);
        items.extend(self.with_turns(|turns| turns.take(source)));
        let (mut staying, mut others) = (Vec::new(), BTreeSet::new());
        for (group, item) in items.into_iter().flat_map(|item| item.route(groups, shard)) {
            if group == shard {
                staying.push(item);
            } else {
                others.insert(group);
                Self::pass_on(groups, group, item);
            }
        }
        // The end of a session must not overtake its acks.
        let applied = others.into_iter().map(|group| {
            let (barrier, applied) = Item::new(source, 0);
            groups.pipeline(group).push(barrier);
            applied
        });
        // Discarded: a group that does not answer must not hold up this one for longer.
        drop(tokio::time::timeout(SHARD_WITHIN, join_all(applied)).await);
        self.with_turns(|turns| turns.put_back(source, staying));
        self.held.send_if_modified(|sources| sources.remove(&source));
        self.ready.notify_one();
    }
}
