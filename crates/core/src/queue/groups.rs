//! Message groups: ordered delivery within a group, and fair scheduling between groups.
//!
//! Within a group, messages are delivered strictly by position. A message keeps its group *busy* while it is leased or
//! waits for a retry, and the group delivers another only while it has fewer such messages than the queue's
//! `group_concurrency`. With a concurrency of one, a message is not delivered until the one ahead of it is finally
//! settled. A message that its publisher scheduled for later does not block its group.
//!
//! Groups whose first messages have the same priority share turns by weight, using start-time fair queueing (Goyal,
//! Vin, Cheng, 1996). The queue has a virtual time, and each group has a *pass*: the virtual time of its next turn. The
//! group with the lowest pass goes first. Its turn advances the virtual time to that pass, and its own pass by a stride
//! that is inversely proportional to its weight. A group that was idle or busy does not catch up, and a new group
//! starts one stride ahead. So neither a group that waited nor one that is recreated with each message can starve the
//! others. Messages without a group count as one more group, with unlimited concurrency.
//!
//! A group whose [bucket](crate::rate_limit) is empty is *throttled*, and takes no turns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::order::Place;
use super::pages::Pages;
use super::record::{Record, State};
use super::{Head, Queue};
use crate::command::Settings;
use crate::ids::Timestamp;
use crate::rate_limit::Bucket;

/// The virtual time that one turn costs a group of weight 1. Divided by the highest weight it is still exact to a
/// thousandth; 64 bits last for 10^13 turns.
const STRIDE: u64 = 1 << 20;

/// The groups of a queue that have messages or a bucket. `heads` is state; the rest follows from it, the records and
/// the buckets.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Groups {
    /// By number, from 1.
    pub(crate) heads: Pages<GroupHead>,
    numbers: BTreeMap<Arc<str>, u32>,
    /// Numbers below the highest that no group has.
    free: BTreeSet<u32>,
    indexes: BTreeMap<u32, GroupIndex>,
    /// Groups that can deliver a message, by turn.
    open: BTreeSet<GroupTurn>,
    /// Those that have a ready message and are busy, by its position.
    blocked: BTreeSet<(u64, u32)>,
    /// Ready messages of those.
    waiting: u64,
    /// Those that have a ready message and lack only a token, by when they get one.
    throttled: BTreeSet<(Timestamp, u32)>,
    /// Ready messages of those.
    waiting_for_tokens: u64,
    /// The number of groups that have a bucket and no messages.
    pub(super) idle: u64,
    /// The messages of all groups.
    members: u64,
}

/// What is persisted of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupHead {
    name: Arc<str>,
    /// Virtual time of its next turn, if that has not passed.
    pass: u64,
}

/// The sort key of a group's next turn; lower comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GroupTurn {
    /// Of its first message.
    level: u64,
    pass: u64,
    number: u32,
}

/// The index of one group's messages.
#[derive(Debug, Default, PartialEq, Eq)]
struct GroupIndex {
    /// Messages in any state.
    members: u64,
    /// Those that are leased or wait for a retry.
    busy: u32,
    /// Positions of the ready ones, and their levels.
    ready: BTreeMap<u64, u64>,
    bucket: Option<Bucket>,
    rank: GroupRank,
}

/// A group's rank among the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum GroupRank {
    /// It has nothing ready.
    #[default]
    Idle,
    Open(GroupTurn),
    /// With the position of its first ready message.
    Blocked(u64),
    /// With the time of its next token.
    Throttled(Timestamp),
}

impl Groups {
    pub(crate) fn is_empty(&self) -> bool {
        self.indexes.is_empty()
    }

    pub(crate) fn empty_count(&self) -> u64 {
        self.idle
    }

    /// The number of groups that have messages.
    pub(crate) fn count(&self) -> u64 {
        self.indexes.len() as u64 - self.idle
    }

    /// The number of messages in all groups.
    pub(crate) fn members(&self) -> u64 {
        self.members
    }

    /// Groups that have a ready message and are busy, and their ready messages.
    pub(crate) fn blocked(&self) -> (u64, u64) {
        (self.blocked.len() as u64, self.waiting)
    }

    /// The ready messages of throttled groups, and when the first of those groups gets a token.
    pub(crate) fn throttled(&self) -> (u64, Option<Timestamp>) {
        (
            self.waiting_for_tokens,
            self.throttled.first().map(|(until, _)| *until),
        )
    }

    fn counted(queue: &Queue) -> Self {
        let (heads, records) = (&queue.groups.heads, &queue.records);
        let mut groups = Self {
            heads: heads.clone(),
            ..Self::default()
        };
        for (number, head) in heads.iter() {
            let number = u32::try_from(number).expect("numbers of groups are below 2^32");
            groups.numbers.insert(Arc::clone(&head.name), number);
        }
        if groups.numbers.is_empty() {
            return groups;
        }
        for (number, bucket) in queue.all_buckets().filter(|(number, _)| *number != 0) {
            groups.indexes.entry(number).or_default().bucket = Some(bucket);
            groups.idle += 1;
        }
        for (_, record) in records.iter().filter(|(_, record)| record.group != 0) {
            groups.count_in(record.group);
        }
        let highest = groups.highest();
        groups.free = (1..highest)
            .filter(|number| !groups.indexes.contains_key(number))
            .collect();
        groups
    }

    /// Whether every group has a unique name, and messages or a bucket.
    pub(crate) fn are_sound(&self) -> bool {
        let numbers = self.heads.iter().map(|(number, _)| number);
        let named = self.numbers.len() == self.indexes.len();
        named && numbers.eq(self.indexes.keys().map(|number| u64::from(*number)))
    }

    /// There is a group of that number, or it is none.
    pub(crate) fn knows(&self, number: u32) -> bool {
        number == 0 || self.heads.get(u64::from(number)).is_some()
    }

    /// The name of a group; empty for those that have none.
    pub(crate) fn name(&self, number: u32) -> Arc<str> {
        let head = self.heads.get(u64::from(number));
        head.map_or_else(Arc::default, |head| Arc::clone(&head.name))
    }

    /// Number of the group of that name, if there is one; 0 of no name.
    pub(crate) fn number(&self, name: &str) -> Option<u32> {
        if name.is_empty() {
            return Some(0);
        }
        self.numbers.get(name).copied()
    }

    /// A message enters: finds the group's number, or the lowest free one.
    fn join(&mut self, name: &str, head: &Head) -> u32 {
        if name.is_empty() {
            return 0;
        }
        let number = match self.number(name) {
            Some(number) => number,
            None => self.found(name, head),
        };
        self.count_in(number);
        number
    }

    fn found(&mut self, name: &str, head: &Head) -> u32 {
        let number = self.free.pop_first().unwrap_or_else(|| self.highest() + 1);
        let name: Arc<str> = name.into();
        self.numbers.insert(Arc::clone(&name), number);
        let pass = head.virtual_time.saturating_add(stride(&head.settings, &name));
        self.heads.insert(u64::from(number), GroupHead { name, pass });
        number
    }

    fn highest(&self) -> u32 {
        self.indexes.last_key_value().map_or(0, |(number, _)| *number)
    }

    fn count_in(&mut self, number: u32) {
        let group_index = self.indexes.entry(number).or_default();
        self.idle -= u64::from(group_index.members == 0 && group_index.bucket.is_some());
        group_index.members += 1;
        self.members += 1;
    }

    /// Counts a removed message, which must already be unindexed.
    pub(crate) fn leave(&mut self, number: u32) {
        if number == 0 {
            return;
        }
        self.members -= 1;
        let group_index = self.group_index_mut(number);
        group_index.members -= 1;
        match (group_index.members, group_index.bucket) {
            (0, None) => self.delete(number),
            (0, Some(_)) => self.idle += 1,
            (1.., _) => {}
        }
    }

    /// Follows a change of a group's bucket. Only a group with messages, or one that was [added for
    /// it](Queue::group_for_bucket), gets its first one.
    pub(crate) fn set_bucket(&mut self, number: u32, bucket: Option<Bucket>, settings: &Settings) {
        self.update(number, settings, |group_index| group_index.bucket = bucket);
        if bucket.is_none() && self.indexes[&number].members == 0 {
            self.idle -= 1;
            self.delete(number);
        }
    }

    fn delete(&mut self, number: u32) {
        self.indexes.remove(&number);
        let head = self.heads.remove(u64::from(number));
        self.numbers
            .remove(&head.expect("every group in the books is there").name);
        self.free.insert(number);
        let highest = self.highest();
        while self.free.last().is_some_and(|last| *last > highest) {
            self.free.pop_last();
        }
    }

    /// Adds a message to its group's index.
    pub(super) fn enlist(&mut self, position: u64, record: &Record, head: &Head) {
        self.update(record.group, &head.settings, |group_index| {
            if is_busy_with(record) {
                group_index.busy += 1;
            } else if record.state == State::Ready {
                let level = Place::of(record, position, &head.settings).level(&head.settings);
                group_index.ready.insert(position, level);
            }
        });
    }

    /// Removes a message from its group's index.
    pub(crate) fn strike(&mut self, position: u64, record: &Record, head: &Head) {
        self.update(record.group, &head.settings, |group_index| {
            if is_busy_with(record) {
                group_index.busy -= 1;
            } else if record.state == State::Ready {
                group_index.ready.remove(&position);
            }
        });
    }

    /// Changes a group's index and recomputes its rank.
    fn update(&mut self, number: u32, settings: &Settings, change: impl FnOnce(&mut GroupIndex)) {
        let group_index = self.group_index_mut(number);
        let (waited, waited_for_tokens) = group_index.waiting();
        change(group_index);
        self.settle(number, settings);
        let (waiting, waiting_for_tokens) = self.indexes[&number].waiting();
        self.waiting = self.waiting - waited + waiting;
        self.waiting_for_tokens = self.waiting_for_tokens - waited_for_tokens + waiting_for_tokens;
    }

    /// Recomputes a group's rank after its index or the settings changed.
    fn settle(&mut self, number: u32, settings: &Settings) {
        let group_index = &self.indexes[&number];
        let rank = match group_index.ready.first_key_value() {
            None => GroupRank::Idle,
            Some((position, _)) if group_index.busy >= settings.group_concurrency => {
                GroupRank::Blocked(*position)
            }
            Some((_, level)) => match &group_index.bucket {
                Some(bucket) if bucket.is_empty => GroupRank::Throttled(bucket.deadline),
                _ => GroupRank::Open(GroupTurn {
                    level: *level,
                    pass: self.head(number).pass,
                    number,
                }),
            },
        };
        let before = group_index.rank;
        if rank == before {
            return;
        }
        match before {
            GroupRank::Idle => {}
            GroupRank::Open(turn) => drop(self.open.remove(&turn)),
            GroupRank::Blocked(position) => drop(self.blocked.remove(&(position, number))),
            GroupRank::Throttled(until) => drop(self.throttled.remove(&(until, number))),
        }
        match rank {
            GroupRank::Idle => {}
            GroupRank::Open(turn) => drop(self.open.insert(turn)),
            GroupRank::Blocked(position) => drop(self.blocked.insert((position, number))),
            GroupRank::Throttled(until) => drop(self.throttled.insert((until, number))),
        }
        self.group_index_mut(number).rank = rank;
    }

    /// Recomputes everything that depends on the settings.
    pub(super) fn reorder(&mut self, records: &Pages<Record>, settings: &Settings) {
        for number in self.indexes.keys().copied().collect::<Vec<_>>() {
            self.update(number, settings, |group_index| {
                for (position, level) in &mut group_index.ready {
                    let record = records.get(*position).expect("ready messages are there");
                    *level = Place::of(record, *position, settings).level(settings);
                }
            });
        }
    }

    fn head(&self, number: u32) -> &GroupHead {
        self.heads
            .get(u64::from(number))
            .expect("numbers are not kept longer than the groups")
    }

    fn group_index_mut(&mut self, number: u32) -> &mut GroupIndex {
        self.indexes
            .get_mut(&number)
            .expect("numbers are not kept longer than the groups")
    }
}

impl Queue {
    /// The next message to deliver that is no [suspect](crate::delivery::poison), if any can be delivered.
    pub(crate) fn next_unsuspected(&self) -> Option<u64> {
        let ungrouped = self.next_ungrouped();
        let Some(turn) = self.groups.open.first() else {
            return ungrouped.map(|place| place.position);
        };
        match ungrouped {
            Some(place) if self.ungrouped_turn(&place) < *turn => Some(place.position),
            _ => self.groups.indexes[&turn.number].first_ready(),
        }
    }

    /// The ready message to evict first, if any: the next to deliver, or else the first that waits for a token or
    /// for its group.
    pub(crate) fn first_droppable(&self) -> Option<u64> {
        let blocked = || self.groups.blocked.first().map(|(position, _)| *position);
        let throttled = || self.groups.indexes[&self.groups.throttled.first()?.1].first_ready();
        let suspect = || self.suspects().next();
        self.next_ready()
            .or_else(suspect)
            .or_else(throttled)
            .or_else(blocked)
    }

    fn ungrouped_turn(&self, first: &Place) -> GroupTurn {
        GroupTurn {
            level: first.level(&self.head.settings),
            pass: self.head.ungrouped_pass,
            number: 0,
        }
    }

    /// For a move: the number and the name of each group from this number on, and how far its pass is ahead of the virtual
    /// time. The messages without a group have the number 0.
    pub(crate) fn turns_from(&self, start: u64) -> impl Iterator<Item = (u64, Arc<str>, u64)> {
        let ungrouped =
            (start == 0 && !self.groups.is_empty()).then(|| (0, Arc::default(), self.head.ungrouped_pass));
        let groups = self.groups.heads.iter_from(start);
        (ungrouped.into_iter())
            .chain(groups.map(|(number, head)| (number, Arc::clone(&head.name), head.pass)))
            .map(|(number, name, pass)| (number, name, pass.saturating_sub(self.head.virtual_time)))
    }

    /// Puts the pass of a group this far ahead of the virtual time, if the queue has that group.
    pub(crate) fn set_turn(&mut self, group: &str, lead: u64) {
        let pass = self.head.virtual_time.saturating_add(lead);
        let Some(number) = self.groups.number(group) else {
            return;
        };
        match self.groups.heads.get_mut(u64::from(number)) {
            Some(head) => {
                head.pass = pass;
                self.groups.settle(number, &self.head.settings);
            }
            None => self.head.ungrouped_pass = pass,
        }
    }

    /// Charges a turn to the group of a message that is being delivered.
    pub(crate) fn take_turn(&mut self, position: u64) {
        if self.groups.is_empty() {
            return;
        }
        let record = self.records.get(position).expect("the caller saw it");
        let group = record.group;
        let Head {
            settings,
            virtual_time,
            ungrouped_pass,
            ..
        } = &mut self.head;
        let (pass, stride) = match self.groups.heads.get_mut(u64::from(group)) {
            Some(head) => {
                let stride = stride(settings, &head.name);
                (&mut head.pass, stride)
            }
            None => (ungrouped_pass, STRIDE),
        };
        *virtual_time = (*virtual_time).max(*pass);
        *pass = virtual_time.saturating_add(stride);
        debug_assert!(
            group == 0
                || is_busy_with(record)
                || self.groups.indexes[&group].busy < self.head.settings.group_concurrency,
            "group {group} is busy"
        );
    }

    /// Adds a message to a group, or to none if the name is empty. Returns the group's number in this queue.
    pub(crate) fn join_group(&mut self, name: &str) -> u32 {
        self.groups.join(name, &self.head)
    }

    /// The number of a group that is about to get a bucket. Adds the group if it has no messages.
    pub(crate) fn group_for_bucket(&mut self, name: &str) -> u32 {
        self.groups.number(name).unwrap_or_else(|| {
            let number = self.groups.found(name, &self.head);
            self.groups.indexes.insert(number, GroupIndex::default());
            self.groups.idle += 1;
            number
        })
    }

    /// Recounts group membership after the records and group heads were restored. Every record's group must have a
    /// head. The messages are not indexed by state yet.
    pub(crate) fn count_groups(&mut self) {
        self.groups = Groups::counted(self);
    }

    /// The groups recomputed from records and heads, for the invariant check.
    pub(crate) fn recounted_groups(&self) -> Groups {
        let mut groups = Groups::counted(self);
        if groups.is_empty() {
            return groups;
        }
        for (position, record) in self.records.iter().filter(|(_, record)| record.group != 0) {
            groups.enlist(position, record, &self.head);
        }
        groups
    }
}

impl GroupIndex {
    /// Ready messages that wait for others of the group, and those that wait for a token.
    fn waiting(&self) -> (u64, u64) {
        match self.rank {
            GroupRank::Blocked(_) => (self.ready.len() as u64, 0),
            GroupRank::Throttled(_) => (0, self.ready.len() as u64),
            GroupRank::Idle | GroupRank::Open(_) => (0, 0),
        }
    }

    fn first_ready(&self) -> Option<u64> {
        self.ready.first_key_value().map(|(position, _)| *position)
    }
}

/// It is leased, or was and waits for a retry or for isolated delivery.
fn is_busy_with(record: &Record) -> bool {
    match record.state {
        State::Leased(_) => true,
        State::Delayed { .. } => record.grants > 0,
        State::Ready => record.suspect().is_some(),
        State::Dead { .. } => false,
    }
}

fn stride(settings: &Settings, group: &str) -> u64 {
    let weight = settings.group_weights.get(group).copied().unwrap_or(1);
    STRIDE / u64::from(weight.max(1))
}
