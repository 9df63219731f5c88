//! The control and publish lanes: when the next entry is built, and which requests go into it.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use quorate_core::command::{Command, Request};
use tokio::time::Instant;

use super::linger::Linger;
use super::ordering::Undecided;
use super::proposal::{Caller, Waiting};
use crate::common::config::Limits;
use crate::common::error::BrokerError;
use crate::shard::consumer_bias::ConsumerBias;

/// Bytes added to an entry's weight per message, which approximates a message's processing cost. It keeps
/// entries of small messages from taking longer than others.
pub(super) const MESSAGE_BYTES: usize = 2 << 10;
/// The weight, in bytes, of messages that cost about as much as one consensus round.
pub(super) const ROUND_WEIGHT: usize = 160 << 10;
/// Each publish advances the virtual time by at least its weight divided by this. Single calls always start at the current
/// virtual time, and would otherwise starve the streams.
const ADVANCE_DIVISOR: u64 = 16;
/// The batcher is congested when the waiting weight exceeds this many full entries.
pub(super) const CONGESTION_ENTRIES: usize = 16;

/// The two lanes of requests that wait for an entry.
#[derive(Default)]
pub(super) struct Lanes {
    /// The control lane: requests without messages. Served first.
    control: VecDeque<Waiting>,
    /// The publish lane: requests with messages, by their [start](Waiting::start). That is start-time fair queueing (Goyal, Vin,
    /// Cheng, 1996).
    pub(super) publish: VecDeque<Waiting>,
    /// Total weight of both lanes, in bytes.
    pub(super) weight: usize,
    /// The virtual time of the publish lane, in bytes of weight.
    virtual_time: u64,
    linger: Linger,
    pub(super) consumer_bias: ConsumerBias,
}

impl Lanes {
    pub(super) fn join(&mut self, mut waiting: Waiting) {
        self.weight += waiting.weight;
        if waiting.proposal.contents.is_empty() {
            self.control.push_back(waiting);
        } else {
            waiting.start = waiting
                .caller
                .sequence
                .start(self.virtual_time, waiting.weight as u64);
            let place = self.publish.partition_point(|other| other.start <= waiting.start);
            self.publish.insert(place, waiting);
        }
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = Waiting> {
        self.weight = 0;
        self.control.drain(..).chain(self.publish.drain(..))
    }

    /// The maximum number of entries in flight and the maximum weight of one. Under a light load they may be twice as many.
    /// Congestion reduces the number, so that acks commit sooner. The more consumers lag, the lower the weight.
    pub(super) fn allowance(&self, limits: &Limits) -> (usize, usize) {
        if self.is_small() && self.linger.is_load_light() {
            return (2 * limits.entries_in_flight, limits.entry_bytes);
        }
        if self.weight <= limits.entry_bytes * CONGESTION_ENTRIES {
            return (limits.entries_in_flight, limits.entry_bytes);
        }
        match self.consumer_bias.throttle(limits.entry_bytes) {
            None => (limits.entries_in_flight.div_ceil(2), limits.entry_bytes),
            Some(weight) => (1, weight),
        }
    }

    /// Records that `answered` publishers were just confirmed. If they are several, or other requests are waiting, the
    /// next batch waits for those publishers; otherwise two groups would keep alternating, with one round each.
    pub(super) fn on_applied(&mut self, answered: usize, round: Duration, now: Instant) {
        let is_shared = answered > 1 || !self.publish.is_empty() || !self.control.is_empty();
        let expected = if is_shared {
            self.publish.len() + answered
        } else {
            0
        };
        self.linger.on_applied(round, expected, now);
    }

    /// Until when the next batch should wait for more requests, or None to propose it now.
    pub(super) fn linger(&self, in_flight: usize) -> Option<Instant> {
        self.linger
            .until(in_flight, self.publish.len())
            .filter(|_| self.is_small())
    }

    /// Whether all waiting requests together cost less than a round.
    fn is_small(&self) -> bool {
        self.weight + self.control.len() * MESSAGE_BYTES < ROUND_WEIGHT
    }

    /// Whether the front request of either lane is not blocked by an undecided entry.
    pub(super) fn has_next(&self, undecided: &Undecided) -> bool {
        let fronts = [self.control.front(), self.publish.front()];
        fronts
            .into_iter()
            .flatten()
            .any(|waiting| !undecided.holds(&waiting.caller.sequence))
    }
}

/// The requests and contents of one entry.
pub(super) struct Merged {
    pub(super) requests: Vec<Request>,
    pub(super) contents: Vec<Bytes>,
    /// Each with the number of its requests.
    pub(super) callers: Vec<(usize, Caller)>,
    /// How many of the callers publish messages.
    pub(super) publishers: usize,
}

/// Takes as many waiting requests as fit into one entry. The control lane goes first, and gets at most half
/// of the request limit if publishes are waiting too. Each lane is taken in order, up to a request that is
/// blocked by an undecided entry. Requests that have timed out, or whose sequence has failed, are refused.
pub(super) fn merge(lanes: &mut Lanes, undecided: &Undecided, limits: &Limits, now: Instant) -> Merged {
    let mut merged = Merged {
        requests: Vec::new(),
        contents: Vec::new(),
        callers: Vec::new(),
        publishers: 0,
    };
    lanes.linger.on_proposed(lanes.is_small(), now);
    let mut weight = 0;
    let (_, weight_max) = lanes.allowance(limits);
    let control_max = if lanes.publish.is_empty() {
        limits.entry_requests
    } else {
        limits.entry_requests / 2
    };
    for (queue, requests_max) in [
        (&mut lanes.control, control_max),
        (&mut lanes.publish, limits.entry_requests),
    ] {
        while let Some(waiting) = queue.front() {
            // Otherwise a steady stream of acks would starve a large message or frame.
            let is_first_publish = merged.publishers == 0
                && !waiting.proposal.contents.is_empty()
                && weight <= limits.entry_bytes;
            let fits = is_first_publish
                || weight + waiting.weight <= weight_max
                    && merged.requests.len() + waiting.proposal.requests.len() <= requests_max;
            if !fits && !merged.requests.is_empty() || undecided.holds(&waiting.caller.sequence) {
                break;
            }
            let waiting = queue.pop_front().expect("there is a front");
            lanes.weight -= waiting.weight;
            if waiting.caller.sequence.is_broken() {
                waiting.caller.fail(BrokerError::NoLeader);
                continue;
            }
            if waiting.deadline <= now {
                waiting.caller.fail(BrokerError::Overloaded);
                continue;
            }
            weight += waiting.weight;
            if !waiting.proposal.contents.is_empty() {
                merged.publishers += 1;
                let advanced = lanes.virtual_time + waiting.weight as u64 / ADVANCE_DIVISOR;
                lanes.virtual_time = advanced.max(waiting.start);
            }
            merged
                .callers
                .push((waiting.proposal.requests.len(), waiting.caller));
            merged.requests.extend(waiting.proposal.requests);
            merged.contents.extend(waiting.proposal.contents);
        }
    }
    let settled = merged.requests.iter().map(settlement_count).sum();
    lanes.consumer_bias.add(merged.contents.len(), settled);
    merged
}

fn settlement_count(request: &Request) -> usize {
    match &request.command {
        Command::Settle { settlements } | Command::Transact { settlements, .. } => settlements.len(),
        _ => 0,
    }
}
