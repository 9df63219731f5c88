//! Keeps the commands of one connection or stream in order when a move takes their queue to another Raft group.
//!
//! A pipeline orders only the commands of its own group. A publish or a settlement that a move has refused goes on to the new
//! group after the move, where a later command could be ahead of it. Two rules prevent that:
//!
//! - A command waits for the earlier ones that are *outdated*: routed before the last move ended, and not answered yet.
//! - A command that a sealed queue accepts, such as a subscribe, or that its caller repeats after the move, such as a purge,
//!   first waits for [all earlier ones](Order::wait_for_answers).
//!
//! A slow group is waited for as long as it has a leader. A group without one delays the others by at most [`SHARD_WITHIN`].
//! Without placements nothing is recorded, and nothing waits.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_core::ids::ShardId;
use tokio::sync::watch;
use tokio::time::timeout;

use super::batch::Item;
use super::{Pipeline, SHARD_WITHIN};
use crate::common::wait;
use crate::groups::RaftGroups;

/// The unanswered publishes and settlements of one connection or stream.
#[derive(Default)]
pub struct Order {
    unanswered: watch::Sender<Unanswered>,
    /// The commands that wait for outdated ones. While there is one, a task passes them on. They have the limits of the pipeline's
    /// commands.
    deferred: Mutex<VecDeque<Deferred>>,
}

#[derive(Default)]
struct Unanswered {
    /// The number of the next command.
    next: u64,
    by_number: BTreeMap<u64, Routing>,
}

/// Where a command was sent.
#[derive(Clone, Copy)]
pub(crate) struct Routing {
    pub(crate) group: ShardId,
    /// [`Broker::regrouped_at`], as read before the group was chosen. None is outdated in any case.
    pub(crate) as_of: Option<u64>,
}

/// The place of a command in an [`Order`]. Dropping it marks the command as answered.
pub(crate) struct Place {
    unanswered: watch::Sender<Unanswered>,
    number: u64,
}

/// What a command waits for: those below this number that were routed before this index.
#[derive(Clone, Copy)]
struct Turn {
    number: u64,
    regrouped_at: u64,
}

struct Deferred {
    turn: Turn,
    pipeline: Arc<Pipeline>,
    item: Item,
}

impl Order {
    /// Waits until the commands so far are answered, except those of groups without a leader.
    pub(crate) async fn wait_for_answers(&self, groups: &RaftGroups) {
        let next = self.unanswered.borrow().next;
        self.wait_while_led(next, |_| true, |group| groups.has_leader(group))
            .await;
    }

    /// Whether a publish or a settlement is not answered yet.
    pub(crate) fn has_unanswered(&self) -> bool {
        !self.unanswered.borrow().by_number.is_empty()
    }

    /// Records a command that its caller submits itself, and waits until it may do so.
    pub(crate) async fn enter(&self, groups: &RaftGroups, routing: Routing) -> Option<Place> {
        let (turn, place) = self.add(groups, Some(routing));
        self.wait_for_turn(turn, |group| groups.has_leader(group)).await;
        place
    }

    /// Passes a command to its pipeline, now or after the outdated ones. `routing` is that of a publish or a settlement.
    pub(super) fn push(
        self: &Arc<Self>,
        groups: &RaftGroups,
        pipeline: Arc<Pipeline>,
        mut item: Item,
        routing: Option<Routing>,
    ) {
        // Commands are numbered under this lock, so none waits for one that is deferred behind it.
        let mut deferred = self.deferred.lock();
        let (turn, place) = self.add(groups, routing);
        item.place = place.map(Arc::new);
        if deferred.is_empty() && turn.has_come(&self.unanswered.borrow()) {
            return pipeline.push(item);
        }
        deferred.push_back(Deferred { turn, pipeline, item });
        if deferred.len() == 1 {
            let runtime = groups.root().consensus.runtime();
            runtime.spawn(self.clone().pass_on_deferred(groups.clone(), turn));
        }
    }

    fn add(&self, groups: &RaftGroups, routing: Option<Routing>) -> (Turn, Option<Place>) {
        let (routing, mut number) = (routing.filter(|_| groups.has_placements()), 0);
        self.unanswered.send_if_modified(|all| {
            number = all.next;
            all.next += 1;
            // The commands of concurrent calls can arrive in another order than they were routed in.
            if let Some(Routing { as_of, .. }) = routing {
                let routed_later = all.by_number.values_mut().rev().take_while(|it| it.as_of > as_of);
                routed_later.for_each(|it| it.as_of = as_of);
            }
            all.by_number.extend(routing.map(|it| (number, it)));
            false
        });
        let place = routing.map(|_| Place {
            unanswered: self.unanswered.clone(),
            number,
        });
        let regrouped_at = groups.regrouped_at();
        (Turn { number, regrouped_at }, place)
    }

    async fn pass_on_deferred(self: Arc<Self>, groups: RaftGroups, mut turn: Turn) {
        loop {
            self.wait_for_turn(turn, |group| groups.has_leader(group)).await;
            let mut deferred = self.deferred.lock();
            let Deferred { pipeline, item, .. } = deferred.pop_front().expect("only this task removes one");
            pipeline.push(item);
            match deferred.front() {
                Some(next) => turn = next.turn,
                None => return,
            }
        }
    }

    /// A group without a leader delays the others once for each move.
    async fn wait_for_turn(&self, turn: Turn, has_leader: impl Fn(ShardId) -> bool) {
        if turn.has_come(&self.unanswered.borrow()) {
            return;
        }
        let has_come = wait_until(&self.unanswered, |all| turn.has_come(all));
        if timeout(SHARD_WITHIN, has_come).await.is_err() {
            let is_outdated = |it: &Routing| it.as_of < Some(turn.regrouped_at);
            self.wait_while_led(turn.number, is_outdated, has_leader).await;
            self.unanswered.send_modify(|all| {
                for (_, earlier) in all.by_number.range_mut(..turn.number) {
                    earlier.as_of = earlier.as_of.max(Some(turn.regrouped_at));
                }
            });
        }
    }

    /// Waits for the answers to the awaited commands below `number`, as long as their groups have leaders.
    async fn wait_while_led(
        &self,
        number: u64,
        is_awaited: impl Fn(&Routing) -> bool,
        has_leader: impl Fn(ShardId) -> bool,
    ) {
        loop {
            let mut groups = {
                let all = self.unanswered.borrow();
                let earlier = all.by_number.range(..number).map(|(_, it)| it);
                BTreeSet::from_iter(earlier.filter(|it| is_awaited(it)).map(|it| it.group))
            };
            groups.retain(|group| has_leader(*group));
            if groups.is_empty() {
                return;
            }
            let is_open = |(_, it): (&u64, &Routing)| is_awaited(it) && groups.contains(&it.group);
            let are_answered = |all: &Unanswered| !all.by_number.range(..number).any(is_open);
            wait::at_most(SHARD_WITHIN, wait_until(&self.unanswered, are_answered)).await;
        }
    }
}

impl Turn {
    /// No command counts as routed later than the next, so the oldest is outdated if any is.
    fn has_come(self, all: &Unanswered) -> bool {
        let oldest = all.by_number.range(..self.number).next();
        oldest.is_none_or(|(_, it)| it.as_of >= Some(self.regrouped_at))
    }
}

impl Place {
    /// The command was passed on to another group.
    pub(super) fn set_group(&self, group: ShardId) {
        self.unanswered.send_modify(|all| {
            all.by_number.entry(self.number).and_modify(|it| it.group = group);
        });
    }

    /// For a command that a move has refused, and that its caller repeats. Makes later commands wait for it, also if the move is
    /// undone, and waits until the earlier ones are answered.
    pub(crate) async fn wait_to_repeat(&self) {
        self.unanswered.send_if_modified(|all| {
            all.by_number.entry(self.number).and_modify(|it| it.as_of = None);
            false
        });
        let is_oldest = |all: &Unanswered| all.by_number.range(..self.number).next().is_none();
        wait_until(&self.unanswered, is_oldest).await;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.unanswered.send_if_modified(|all| {
            all.by_number.remove(&self.number);
            // A waiter that subscribes later sees the removal.
            self.unanswered.receiver_count() > 0
        });
    }
}

async fn wait_until(unanswered: &watch::Sender<Unanswered>, condition: impl FnMut(&Unanswered) -> bool) {
    // Discarded: the caller has the sender.
    drop(unanswered.subscribe().wait_for(condition).await);
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use super::*;

    /// The turn of a command that follows an outdated one, and the place of the outdated one.
    fn after_a_move(order: &Order) -> (Turn, Place) {
        let outdated = Routing {
            group: ShardId::ROOT,
            as_of: Some(1),
        };
        order.unanswered.send_modify(|all| {
            all.by_number.insert(0, outdated);
        });
        let turn = Turn {
            number: 1,
            regrouped_at: 2,
        };
        let unanswered = order.unanswered.clone();
        (
            turn,
            Place {
                unanswered,
                number: 0,
            },
        )
    }

    #[tokio::test(start_paused = true)]
    async fn a_command_does_not_overtake_one_that_a_slow_group_has() {
        let order = Order::default();
        let (turn, place) = after_a_move(&order);
        let mut waiting = pin!(order.wait_for_turn(turn, |_| true));
        assert!(timeout(10 * SHARD_WITHIN, &mut waiting).await.is_err());
        drop(place);
        waiting.await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_group_that_loses_its_leader_ends_the_wait_for_all_later_commands() {
        let (order, is_led) = (Order::default(), Cell::new(true));
        let (turn, _place) = after_a_move(&order);
        let mut waiting = pin!(order.wait_for_turn(turn, |_| is_led.get()));
        assert!(timeout(3 * SHARD_WITHIN, &mut waiting).await.is_err());
        is_led.set(false);
        assert!(timeout(2 * SHARD_WITHIN, waiting).await.is_ok());
        assert!(turn.has_come(&order.unanswered.borrow()));
    }
}
