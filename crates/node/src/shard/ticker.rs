//! Proposes `Tick` entries, which advance cluster time when a deadline is due.
//!
//! Expiry never depends on a node's local clock, only on the timestamps of applied entries. Any entry
//! advances the time; if none arrives, the leader proposes a `Tick` once the state's next deadline has
//! passed.
//!
//! While leases are active, the leader also proposes a `Tick` after [`LEASE_TICK`] without an entry. The next
//! leader extends leases by the time since the last entry, which should be little more than the time without
//! a leader.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::StateMachine;
use quorate_core::command::{Command, Request};
use quorate_core::ids::{Millis, Timestamp};
use tokio::time::Instant;

use crate::shard::Shard;
use crate::shard::batcher::Proposal;

/// Under load the ticker reads the state at most this often, so it may notice a new deadline this much later.
const RESOLUTION: Duration = Duration::from_millis(4);

const LEASE_TICK: Millis = Millis(1_000);

/// When the next entry is needed.
fn next_tick(state: &StateMachine, now: Option<Timestamp>) -> Option<Timestamp> {
    let quiet_from = state.now().after(LEASE_TICK);
    // Checking for leases iterates over the queues, so it is done only once the log is idle.
    let for_leases = now.is_none_or(|now| now < quiet_from || state.has_leases());
    state
        .next_deadline()
        .into_iter()
        .chain(for_leases.then_some(quiet_from))
        .min()
}

pub(crate) async fn run(shard: Arc<Shard>) {
    let dispatch = shard.dispatch().clone();
    let mut leadership = shard.consensus.leadership();
    loop {
        let now = shard.clock.now();
        let next = shard.consensus.with_state(|state| next_tick(state, now));
        let left = time_until(&shard, next, now);
        if !left.is_zero() {
            tokio::select! {
                biased;
                () = dispatch.applied.notified() => tokio::time::sleep(left.min(RESOLUTION)).await,
                changed = leadership.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(left) => {}
            }
            continue;
        }
        let tick = Request {
            id: None,
            command: Command::Tick,
        };
        let proposal = Proposal {
            requests: vec![tick],
            contents: Vec::new(),
        };
        let deadline = Instant::now() + Duration::from_secs(1);
        if shard.batcher.propose(proposal, deadline).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// How long the leader may sleep before it must act at the cluster time `next`. `now` is the time of its clock.
pub(crate) fn time_until(shard: &Shard, next: Option<Timestamp>, now: Option<Timestamp>) -> Duration {
    match (next, now) {
        (Some(next), Some(now)) => on_tokios_clock(shard, next.since(now)),
        // This node leads, but cluster time is not known yet.
        (Some(_), None) if shard.is_leading() => RESOLUTION,
        // Nothing is due, or another node leads.
        _ => Duration::MAX,
    }
}

/// How long to sleep until this much cluster time has passed. This node's clock
/// may run at another speed than that of its runtime.
fn on_tokios_clock(shard: &Shard, left: Millis) -> Duration {
    let clock = shard.consensus.clock();
    let then = clock.now().checked_add(Duration::from_millis(left.0));
    then.map_or(Duration::MAX, |then| clock.until(then))
}
