//! Computes the next [`Share`] of each partition of a queue from their use.
//!
//! A share is lowered in one round and raised elsewhere in a later one, from what the read shows as free. So the shares
//! never add up to more than the limit. A partition that was not read keeps an equal part, and counts as empty.

use serde::{Deserialize, Serialize};

use super::share::{Droppable, EQUAL_RATE, PartitionUse, Share, TRIMMED_MAX};
use crate::command::{Overflow, Settings};
use crate::ids::QueueId;
use crate::machine::state_machine::StateMachine;
use crate::queue::Tally;

/// One round for one queue. Its vectors are in the order of the uses.
#[derive(Debug, Default)]
pub struct Division {
    /// The shares to set first. None leaves one as it is.
    pub first: Vec<Option<Share>>,
    /// The raised shares. They may be set only if all of `first` were, which proves that the read is still current.
    pub raised: Vec<Option<Share>>,
    /// What a queue that drops holds above its limits.
    pub excess: Option<Excess>,
}

/// Messages and bytes to drop. A format between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Excess(Tally);

/// One partition's part of one limit.
#[derive(Clone, Copy)]
struct Part {
    share: u32,
    /// Its share, or more while it holds leases from a larger one.
    occupied: u32,
    wanted: u32,
}

impl StateMachine {
    /// In the root: divides the limits of a queue among the partitions that were read.
    #[must_use]
    pub fn divide(&self, queue: QueueId, uses: &[PartitionUse]) -> Division {
        let settings = self.queues.get(&queue).map(|queue| &queue.head.settings);
        settings.map_or_else(Division::default, |settings| divide(settings, uses))
    }
}

fn divide(settings: &Settings, uses: &[PartitionUse]) -> Division {
    let (live, ready) = live_and_ready(uses);
    let rates = Vec::from_iter(uses.iter().map(|it| {
        let share = it.share.rate.unwrap_or(EQUAL_RATE);
        let wanted = if it.uses_rate && it.ready.count > 0 {
            u32::MAX
        } else {
            1
        };
        Part {
            share,
            occupied: share,
            wanted,
        }
    }));
    let leases = Vec::from_iter(uses.iter().map(|it| {
        let share = it.share.leased.unwrap_or(it.leased_part);
        let wanted = u32::try_from(it.ready.count + u64::from(it.leased)).unwrap_or(u32::MAX);
        Part {
            share,
            occupied: share.max(it.leased),
            wanted,
        }
    }));
    let next_rates = next_shares(EQUAL_RATE * uses.len() as u32, &rates);
    let next_leases = next_shares(uses.iter().map(|it| it.leased_part).sum(), &leases);

    let rejects = settings.limits_length() && settings.length_overflow() == Overflow::Reject;
    let (mut first, mut raised) = (Vec::new(), Vec::new());
    for (place, it) in uses.iter().enumerate() {
        let (rate, leased) = (rates[place].share, leases[place].share);
        let with = |next_rate: u32, next_leased: u32| Share {
            rate: Some(next_rate).filter(|next| *next != rate).or(it.share.rate),
            leased: Some(next_leased)
                .filter(|next| *next != leased && it.leased_part > 0)
                .or(it.share.leased),
            live_elsewhere: if rejects {
                live.minus(it.live)
            } else {
                Tally::default()
            },
            ready_elsewhere: if rejects {
                ready.minus(it.ready)
            } else {
                Tally::default()
            },
            ..it.share
        };
        let lowered = with(next_rates[place].min(rate), next_leases[place].min(leased));
        let next = with(next_rates[place], next_leases[place]);
        first.push(lowered);
        raised.push((next != lowered).then_some(Share {
            version: next.version + 1,
            ..next
        }));
    }
    let has_raise = raised.iter().any(Option::is_some);
    let first = first.into_iter().zip(uses);
    Division {
        first: first
            .map(|(share, it)| (has_raise || share != it.share).then_some(share))
            .collect(),
        raised,
        excess: Excess::of(settings, uses),
    }
}

fn live_and_ready(uses: &[PartitionUse]) -> (Tally, Tally) {
    let sum = |of: fn(&PartitionUse) -> Tally| uses.iter().map(of).fold(Tally::default(), Tally::plus);
    (sum(|it| it.live), sum(|it| it.ready))
}

/// Moves the shares toward a max-min fair division of `total`, unless every partition has what it wants.
fn next_shares(total: u32, parts: &[Part]) -> Vec<u32> {
    let sum = |of: fn(&Part) -> u32| parts.iter().map(|part| u64::from(of(part))).sum::<u64>();
    if parts.iter().all(|part| part.wanted <= part.share) && sum(|part| part.share) <= total.into() {
        return parts.iter().map(|part| part.share).collect();
    }
    let mut by_want = Vec::from_iter(0..parts.len());
    by_want.sort_by_key(|place| parts[*place].wanted);
    let (mut targets, mut left) = (vec![0; parts.len()], total);
    for (served, place) in by_want.iter().enumerate() {
        targets[*place] = parts[*place].wanted.min(left / (parts.len() - served) as u32);
        left -= targets[*place];
    }
    for (served, place) in by_want.iter().enumerate() {
        let spare = left / (parts.len() - served) as u32;
        (targets[*place], left) = (targets[*place] + spare, left - spare);
    }
    let mut free = u64::from(total).saturating_sub(sum(|part| part.occupied)) as u32;
    let next = |(part, target): (&Part, u32)| {
        let share = target.min(part.occupied.saturating_add(free));
        free -= share.saturating_sub(part.occupied);
        share
    };
    parts.iter().zip(targets).map(next).collect()
}

impl Excess {
    /// What a queue with these settings drops when its partitions have these uses.
    #[must_use]
    pub fn of(settings: &Settings, uses: &[PartitionUse]) -> Option<Self> {
        let (live, ready) = live_and_ready(uses);
        let above = |held: u64, limit: Option<u64>| limit.map_or(0, |limit| held.saturating_sub(limit));
        let drops = settings.length_overflow() == Overflow::DropHead;
        let dropping = |limit| Some(limit).filter(|limit| *limit != 0 && drops);
        let excess = Tally::new(
            above(live.count, dropping(settings.length_max)).max(above(ready.count, settings.ready_max)),
            above(live.bytes, dropping(settings.bytes_max)).max(above(ready.bytes, settings.ready_bytes_max)),
        );
        (settings.overflow == Overflow::DropHead && excess != Tally::default()).then_some(Self(excess))
    }

    /// The positions to drop in each partition, given its droppable messages: the oldest of all partitions.
    #[must_use]
    pub fn choose(self, partitions: &[Vec<Droppable>]) -> Vec<Vec<u64>> {
        let all = partitions.iter().enumerate();
        let mut all =
            Vec::from_iter(all.flat_map(|(place, messages)| messages.iter().map(move |it| (place, it))));
        all.sort_by_key(|(_, it)| it.published_at);
        let (mut chosen, mut is_needed) = (vec![Vec::new(); partitions.len()], self.needs());
        for (place, it) in all
            .into_iter()
            .take(TRIMMED_MAX)
            .take_while(|(_, it)| is_needed(it))
        {
            chosen[place].push(it.position);
        }
        chosen
    }

    /// A predicate that holds for each message until those before it cover the excess.
    pub(super) fn needs(self) -> impl FnMut(&Droppable) -> bool {
        let mut left = self.0;
        move |message| {
            let is_needed = left != Tally::default();
            left.count = left.count.saturating_sub(1);
            left.bytes = left.bytes.saturating_sub(message.bytes.into());
            is_needed
        }
    }
}
