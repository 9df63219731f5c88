//! Divides a consumer's prefetch among the partitions of its queue.
//!
//! A partition *occupies* its credit, or its unsettled deliveries if those are more, and the partitions together never
//! occupy more than the prefetch. So credit is lowered first, and raised elsewhere only when the host has reported that
//! it is free. Credit moves to the partitions that have a backlog: half of it at first, and all if the backlog lasts. If it
//! does not suffice for all of them, they take turns. Only this consumer's credit moves, so no other consumer is affected when one comes or goes.
//!
//! A partition that has had no leader for [`LEND_AFTER`] occupies nothing, because its deliveries may long be settled. So
//! the consumer goes on with the others, and may hold that partition's deliveries in addition to its prefetch.
//!
//! The consumer is added again after each attach, because a node that the session has left may have changed or closed it.
//!
//! While a partition has suspects of poison, only one partition at a time is occupied, so that a break is blamed on the
//! messages of that one alone.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_core::command::Command;
use quorate_core::ids::{ConsumerId, ShardId};
use quorate_mutants::mutant;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::hosted::Shared;
use crate::common::error::BrokerError;
use crate::groups::wire::Usage;

/// As a prefetch, it ends the task.
pub(super) const CANCELLED: u32 = u32::MAX;

/// How long a partition keeps credit that another one with a backlog lacks.
pub(super) const TURN: Duration = Duration::from_millis(100);

/// A prefetch that suffices for every partition is divided anew this often, and sooner only if a backlog waits for credit.
const DIVIDE_EVERY: Duration = Duration::from_millis(500);

/// Longer than an election.
pub(super) const LEND_AFTER: Duration = Duration::from_secs(2);

/// How long a new consumer waits for all partitions, before it starts with those that have answered.
const WAIT_FOR_ALL: Duration = Duration::from_secs(2);

/// A consumer of a placed queue.
pub(super) struct Consumer {
    pub(super) id: ConsumerId,
    pub(super) shards: Vec<ShardId>,
    /// The commands that add it to a shard, given its first credit. The last one alone adds it again.
    pub(super) commands: Box<dyn Fn(u32) -> Vec<Command> + Send>,
    /// Gets the [prefetch that is in force](prefetch_in_force).
    pub(super) granted: watch::Sender<u32>,
}

/// The consumer in one partition.
#[derive(Clone, Copy, Debug)]
struct Share {
    step: Step,
    /// Of the attach in which the consumer was added.
    epoch: u64,
    usage: Usage,
    /// It has had a backlog since the credit was last divided.
    had_backlog: bool,
    /// When its current backlog was first reported.
    backlog_since: Option<Instant>,
    /// Since when its shard has had no leader. It then reports nothing, and must neither get credit nor stop the others.
    leaderless_since: Option<Instant>,
    /// When its credit last rose from zero.
    turn_began: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// The consumer is not in the shard yet.
    Absent,
    /// A command for this credit is in flight.
    Setting(u32),
    /// That was applied at this index, and the host has not reported it yet.
    Set(u32, u64),
    /// `usage` is current.
    Known,
    /// The shard has lost the queue, and the root cancels the consumer; or it has ended this attach, and another follows.
    Refused,
}

pub(super) async fn run(
    shared: Arc<Shared>,
    consumer: Consumer,
    mut prefetch: watch::Receiver<u32>,
    done: oneshot::Sender<Result<(), BrokerError>>,
) {
    let (began, is_single, session) = (Instant::now(), consumer.shards.len() == 1, shared.id);
    let absent = Share {
        step: Step::Absent,
        epoch: 0,
        usage: Usage::default(),
        had_backlog: false,
        backlog_since: None,
        leaderless_since: None,
        turn_began: None,
    };
    let (mut shares, mut done) = (vec![absent; consumer.shards.len()], Some(done));
    let (mut attachments, mut in_flight) = (shared.reports.subscribe(), FuturesUnordered::new());
    let (mut targets, mut divided) = (vec![0; shares.len()], None::<(Instant, u32)>);
    loop {
        let wake_at = {
            // The borrow is held while commands are submitted, so that they precede a cancel.
            let (total, attached, now) = (
                prefetch.borrow_and_update(),
                attachments.borrow_and_update(),
                Instant::now(),
            );
            if *total == CANCELLED {
                return;
            }
            let submit = |place: usize, share: &mut Share, credit, commands: Vec<Command>| {
                share.step = Step::Setting(credit);
                let submit = |command| shared.requester.submit_own(consumer.shards[place], Some(command));
                let last = Vec::from_iter(commands.into_iter().map(submit))
                    .pop()
                    .expect("there is a command");
                in_flight.push(async move { (place, last.with_position().await) });
            };
            for (place, (share, shard)) in shares.iter_mut().zip(&consumer.shards).enumerate() {
                let is_led = shared.requester.groups().link(*shard).leader().is_some();
                share.leaderless_since = share.leaderless_since.or(Some(now)).filter(|_| !is_led);
                let Some(attachment) = attached.get(shard) else {
                    continue;
                };
                let is_outdated = share.epoch != attachment.epoch && !matches!(share.step, Step::Setting(_));
                if share.step == Step::Absent || is_outdated {
                    (share.epoch, share.usage.occupied) = (attachment.epoch, share.occupied());
                    let credit = if is_single { *total } else { 0 };
                    let mut commands = (consumer.commands)(credit);
                    if share.step != Step::Absent {
                        commands.drain(..commands.len() - 1);
                    }
                    submit(place, share, credit, commands);
                } else if let Some(usage) = attachment.consumers.get(&consumer.id) {
                    share.observe(*usage, attachment.index, now);
                }
            }
            let known = shares.iter().filter(|share| share.step == Step::Known).count();
            if let Some(done) =
                done.take_if(|_| known == shares.len() || known > 0 && now >= began + WAIT_FOR_ALL)
            {
                #[expect(clippy::let_underscore_must_use, reason = "the caller has stopped waiting")]
                let _ = done.send(Ok(()));
            }
            let isolates = shares.iter().any(|share| share.usage.isolates && share.is_led());
            let occupied_places = Vec::from_iter(
                (0..shares.len())
                    .filter(|place| isolates && shares[*place].occupied() > 0 && shares[*place].is_led()),
            );
            let is_ample = !isolates && *total as usize >= 2 * shares.len();
            let next_division = divided
                .filter(|(_, of)| is_ample && *of == *total)
                .map(|(at, _)| at + DIVIDE_EVERY);
            let is_due = next_division.is_none_or(|at| now >= at);
            if done.is_none() && (is_due || waits_for_credit(&shares, &targets, now)) {
                targets = match isolates {
                    true => Vec::from_iter(divide(1, &shares, now).into_iter().map(|all| all * *total)),
                    false => divide(*total, &shares, now),
                };
            }
            if done.is_none() && is_due {
                shares
                    .iter_mut()
                    .for_each(|share| share.had_backlog = share.usage.has_backlog);
                divided = is_ample.then_some((now, *total));
            }
            // After a resume or a lower prefetch, it can be above the prefetch.
            let mut all_occupied: u32 = shares.iter().map(|share| share.counted(now)).sum();
            for (place, (share, target)) in shares.iter_mut().zip(&targets).enumerate() {
                let Usage {
                    credit: before,
                    occupied,
                    ..
                } = share.usage;
                let credit = if is_single {
                    *total
                } else if mutant!("credit-raised-first") {
                    *target
                } else if occupied_places.iter().any(|other| *other != place) {
                    0
                } else {
                    (*target).min(total.saturating_sub(all_occupied - share.counted(now)))
                };
                if done.is_none() && share.step == Step::Known && credit != before {
                    all_occupied += credit.saturating_sub(occupied);
                    share.turn_began = if before == 0 { Some(now) } else { share.turn_began };
                    let set = Command::SetCreditInEpoch {
                        session,
                        epoch: share.epoch,
                        consumer: consumer.id,
                        credit,
                    };
                    submit(place, share, credit, vec![set]);
                }
            }
            consumer.granted.send_replace(prefetch_in_force(&shares, now));
            let is_waiting =
                done.is_some() || shares.iter().any(|share| share.had_backlog || !share.is_led());
            is_waiting.then(|| now + if is_ample { TURN } else { TURN / 2 })
        };
        tokio::select! {
            biased;
            Some((place, answer)) = in_flight.next() => {
                let share = &mut shares[place];
                match (answer, share.step) {
                    (Ok(_), Step::Setting(credit)) if is_single => {
                        (share.step, share.usage.credit) = (Step::Known, credit);
                    }
                    (Ok((position, _)), Step::Setting(credit)) => share.step = Step::Set(credit, position.index),
                    (Err(refused @ BrokerError::Rejected(_)), _) => match done.take_if(|done| !done.is_closed()) {
                        // Discarded: the caller has stopped waiting.
                        Some(done) => return drop(done.send(Err(refused))),
                        None => share.step = Step::Refused,
                    },
                    (_, step) => {
                        share.usage.occupied = Share { step, ..*share }.occupied();
                        share.step = Step::Absent;
                    }
                }
            }
            changed = prefetch.changed() => if changed.is_err() { return },
            _ = attachments.changed() => {}
            () = tokio::time::sleep_until(wake_at.unwrap_or(began)), if wake_at.is_some() => {}
        }
    }
}

impl Share {
    fn credit_max(&self) -> u32 {
        match self.step {
            Step::Setting(credit) => credit.max(self.usage.credit),
            Step::Set(credit, _) => credit,
            Step::Known => self.usage.credit,
            Step::Absent | Step::Refused => 0,
        }
    }

    /// Takes a host's report, unless it may be older than the last command.
    fn observe(&mut self, usage: Usage, index: u64, now: Instant) {
        match self.step {
            Step::Set(credit, at) if usage.credit == credit || index >= at => self.step = Step::Known,
            Step::Known => {}
            _ => return,
        }
        self.usage = usage;
        self.had_backlog |= usage.has_backlog;
        self.backlog_since = self.backlog_since.or(Some(now)).filter(|_| usage.has_backlog);
    }

    fn is_led(&self) -> bool {
        self.leaderless_since.is_none()
    }

    fn has_lasting_backlog(&self, now: Instant) -> bool {
        self.is_led() && self.backlog_since.is_some_and(|since| now >= since + TURN)
    }

    fn occupied(&self) -> u32 {
        match self.step {
            Step::Setting(credit) | Step::Set(credit, _) => credit.max(self.usage.occupied),
            Step::Absent | Step::Known | Step::Refused => self.usage.occupied,
        }
    }

    /// What it occupies of the prefetch, as far as that is unavailable to the others.
    fn counted(&self, now: Instant) -> u32 {
        match self.leaderless_since {
            Some(since) if now >= since + LEND_AFTER => 0,
            _ => self.occupied(),
        }
    }

    /// Whether its shard has a leader and the consumer, so that it can use credit.
    fn is_present(&self) -> bool {
        self.is_led() && (!matches!(self.step, Step::Absent | Step::Setting(0)) || self.turn_began.is_some())
    }
}

/// The most leases that the consumer can have after a further delivery.
fn prefetch_in_force(shares: &[Share], now: Instant) -> u32 {
    let all: u32 = shares.iter().map(|share| share.counted(now)).sum();
    let delivering = shares
        .iter()
        .filter(|share| share.is_led() && share.credit_max() > 0);
    let leases = delivering.map(|share| all - share.counted(now) + share.credit_max());
    leases.max().unwrap_or(0)
}

/// Whether a partition has a backlog and no credit, or a lasting backlog while another has credit and no backlog.
fn waits_for_credit(shares: &[Share], targets: &[u32], now: Instant) -> bool {
    let mut parts = shares.iter().zip(targets);
    let has_spare = parts
        .clone()
        .any(|(share, target)| !share.had_backlog && *target > 0);
    parts.any(|(share, target)| {
        share.usage.has_backlog && *target == 0 || has_spare && share.has_lasting_backlog(now)
    })
}

/// The credit that each partition should have. Half of the prefetch is spread evenly, so that a new message is delivered
/// at once, and the rest follows the backlog. A lasting backlog gets all, because a client may ack only when it has its
/// whole prefetch.
fn divide(prefetch: u32, shares: &[Share], now: Instant) -> Vec<u32> {
    let present = Vec::from_iter((0..shares.len()).filter(|place| shares[*place].is_present()));
    let base = match shares.iter().any(|share| share.has_lasting_backlog(now)) {
        true => 0,
        false => prefetch / (2 * present.len().max(1) as u32),
    };
    let has_backlog = |place: &usize| shares[*place].had_backlog && !mutant!("credit-not-moved");
    let mut takers = Vec::from_iter(present.iter().copied().filter(has_backlog));
    if takers.is_empty() {
        takers.clone_from(&present);
    }
    let (mut targets, rest) = (vec![0; shares.len()], prefetch - base * present.len() as u32);
    present.iter().for_each(|place| targets[*place] = base);
    if (rest as usize) < takers.len() {
        // First those whose turn lasts, and then those that have waited longest.
        takers.sort_by_key(|place| {
            let Share {
                usage, turn_began, ..
            } = shares[*place];
            let is_over = has_backlog(place) && turn_began.is_none_or(|at| now >= at + TURN);
            (
                usage.credit == 0 && shares[*place].occupied() == usage.occupied || is_over,
                turn_began,
            )
        });
    }
    add_evenly(rest, &takers, &mut targets);
    targets
}

/// Adds `credit` to the targets of the `takers`, in equal parts. The first takers get the remainder.
pub(super) fn add_evenly(credit: u32, takers: &[usize], targets: &mut [u32]) {
    let count = takers.len() as u32;
    for (rank, place) in (0..).zip(takers) {
        targets[*place] += credit / count + u32::from(rank < credit % count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each partition has a credit, maybe a backlog, and the age of its last turn in milliseconds.
    fn shares(partitions: &[(u32, bool, u64)]) -> (Vec<Share>, Instant) {
        let now = Instant::now() + Duration::from_secs(60);
        let share = |&(credit, has_backlog, age): &(u32, bool, u64)| Share {
            step: Step::Known,
            epoch: 1,
            usage: Usage {
                credit,
                occupied: credit,
                has_backlog,
                isolates: false,
            },
            had_backlog: has_backlog,
            backlog_since: has_backlog.then_some(now),
            leaderless_since: None,
            turn_began: Some(now - Duration::from_millis(age)),
        };
        (partitions.iter().map(share).collect(), now)
    }

    fn divided(prefetch: u32, partitions: &[(u32, bool, u64)]) -> Vec<u32> {
        let (shares, now) = shares(partitions);
        divide(prefetch, &shares, now)
    }

    #[test]
    fn a_lasting_backlog_gets_the_whole_prefetch_unless_its_shard_has_no_leader() {
        let (mut shares, now) = shares(&[(5, false, 0), (20, true, 0), (5, false, 0)]);
        assert!(!waits_for_credit(&shares, &[5, 20, 5], now));
        assert!(waits_for_credit(&shares, &[5, 20, 5], now + TURN));
        assert_eq!(divide(30, &shares, now + TURN), [0, 30, 0]);
        shares[1].leaderless_since = Some(now);
        assert_eq!(divide(30, &shares, now + TURN), [15, 0, 15]);
    }

    #[test]
    fn half_of_an_ample_prefetch_follows_the_backlog() {
        assert_eq!(divided(31, &[(0, false, 0); 3]), [11, 10, 10]);
        assert_eq!(
            divided(30, &[(10, false, 0), (10, true, 0), (10, false, 0)]),
            [5, 20, 5]
        );
    }

    #[test]
    fn partitions_with_a_backlog_take_turns_at_a_prefetch_of_one() {
        assert_eq!(
            divided(1, &[(1, true, 10), (0, true, 300), (0, true, 500)]),
            [1, 0, 0]
        );
        assert_eq!(
            divided(1, &[(1, true, 150), (0, true, 300), (0, true, 500)]),
            [0, 0, 1]
        );
        assert_eq!(
            divided(1, &[(1, false, 10), (0, true, 300), (0, false, 500)]),
            [0, 1, 0]
        );
    }

    #[test]
    fn credit_stays_where_it_is_without_a_backlog() {
        assert_eq!(
            divided(1, &[(0, false, 900), (1, false, 200), (0, false, 500)]),
            [0, 1, 0]
        );
    }
}
