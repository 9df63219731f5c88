//! Divides a consumer's prefetch among the partitions of its queue. It does no IO: [a task](super::credit) does.
//!
//! A partition *occupies* its credit, or its unsettled deliveries if those are more, and the partitions together never
//! occupy more than the prefetch. So credit is lowered first, and raised elsewhere only when the host has reported that
//! it is free. Credit moves to the partitions that have a backlog: half of it at first, and all if the backlog lasts. If it
//! does not suffice for all of them, they take turns. Only this consumer's credit moves, so no other consumer is affected when one comes or goes.
//!
//! A partition that has had no leader for [`LEND_AFTER`](super::division::LEND_AFTER) occupies nothing, because its deliveries may long
//! be settled. So the consumer goes on with the others, and may hold that partition's deliveries in addition to its prefetch.
//!
//! The consumer is added again after each attach, because a node that the session has left may have changed or closed it.
//!
//! While a partition has suspects of poison, only one partition at a time is occupied, so that a break is blamed on the
//! messages of that one alone.

use std::time::Duration;

use quorate_core::ids::ConsumerId;
use quorate_mutants::mutant;
use tokio::time::Instant;

use super::division::{Leader, TURN, add_evenly};
use super::hosted::Report;
use crate::common::error::BrokerError;
use crate::groups::wire::Usage;

/// A prefetch that suffices for every partition is divided anew this often, and sooner only if a backlog waits for credit.
const DIVIDE_EVERY: Duration = Duration::from_millis(500);

/// How long a new consumer waits for all partitions, before it starts with those that have answered.
const WAIT_FOR_ALL: Duration = Duration::from_secs(2);

/// The credit of one consumer. A partition is named by its *place* in the queue's list of shards, and has at most one unanswered
/// [`Change`].
pub(super) struct Divider {
    consumer: ConsumerId,
    began: Instant,
    shares: Vec<Share>,
    /// The credit that each partition should have. The sum is at most the prefetch that was last divided.
    targets: Vec<u32>,
    /// The time and the prefetch of the last regular division, if that prefetch was ample.
    divided: Option<(Instant, u32)>,
}

/// A change in one partition, which the caller must submit, and [answer](Divider::note_answer).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// Adds the consumer with this credit.
    Add(u32),
    /// Adds it with this credit after a further attach.
    AddAgain(u32),
    /// Sets its credit, unless the attach `epoch` has ended.
    Set { epoch: u64, credit: u32 },
}

/// The consumer in one partition.
#[derive(Clone, Copy, Debug)]
struct Share {
    step: Step,
    /// The epoch of the attach in which the consumer was added.
    epoch: u64,
    usage: Usage,
    /// It has had a backlog since the credit was last divided.
    had_backlog: bool,
    /// When its current backlog was first reported.
    backlog_since: Option<Instant>,
    leader: Leader,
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

impl Divider {
    pub(super) fn new(consumer: ConsumerId, partitions: usize, now: Instant) -> Self {
        let absent = Share {
            step: Step::Absent,
            epoch: 0,
            usage: Usage::default(),
            had_backlog: false,
            backlog_since: None,
            leader: Leader::Known,
            turn_began: None,
        };
        Self {
            consumer,
            began: now,
            shares: vec![absent; partitions],
            targets: vec![0; partitions],
            divided: None,
        }
    }

    /// Notes whether a partition has a leader, and its host's last report. Adds the consumer if that attach lacks it.
    pub(super) fn observe(
        &mut self,
        place: usize,
        is_led: bool,
        report: Option<&Report>,
        prefetch: u32,
        now: Instant,
    ) -> Option<Change> {
        let credit = if self.is_single() { prefetch } else { 0 };
        let share = &mut self.shares[place];
        share.leader.observe(is_led, now);
        let report = report?;
        let change = match share.step {
            Step::Setting(_) => return None,
            Step::Absent => Change::Add(credit),
            _ if share.epoch != report.epoch => Change::AddAgain(credit),
            _ => {
                share.observe(*report.consumers.get(&self.consumer)?, report.index, now);
                return None;
            }
        };
        share.epoch = report.epoch;
        share.usage.occupied = share.occupied();
        share.step = Step::Setting(credit);
        Some(change)
    }

    /// Whether enough partitions have a new consumer for its first division.
    pub(super) fn may_start(&self, now: Instant) -> bool {
        let known = self
            .shares
            .iter()
            .filter(|share| share.step == Step::Known)
            .count();
        known == self.shares.len() || known > 0 && now >= self.began + WAIT_FOR_ALL
    }

    /// Moves the credit toward its targets, as far as it is free.
    pub(super) fn next_changes(&mut self, prefetch: u32, now: Instant) -> Vec<(usize, Change)> {
        self.update_targets(prefetch, now);
        let is_single = self.is_single();
        let isolates = self.isolates();
        let is_isolated = |share: &Share| isolates && share.occupied() > 0 && share.is_led();
        let isolated =
            Vec::from_iter((0..self.shares.len()).filter(|place| is_isolated(&self.shares[*place])));
        // After a resume or a lower prefetch, it can be above the prefetch.
        let mut all_occupied: u32 = self.shares.iter().map(|share| share.counted(now)).sum();
        let mut changes = Vec::new();
        for (place, (share, target)) in self.shares.iter_mut().zip(&self.targets).enumerate() {
            let credit = if is_single {
                prefetch
            } else if mutant!("credit-raised-first") {
                *target
            } else if isolated.iter().any(|other| *other != place) {
                0
            } else {
                (*target).min(prefetch.saturating_sub(all_occupied - share.counted(now)))
            };
            if share.step == Step::Known && credit != share.usage.credit {
                all_occupied += credit.saturating_sub(share.usage.occupied);
                changes.push((place, share.set(credit, now)));
            }
        }
        changes
    }

    /// Takes the answer to a partition's change: the log index at which it was applied.
    pub(super) fn note_answer(&mut self, place: usize, answer: Result<u64, BrokerError>) {
        let is_single = self.is_single();
        let share = &mut self.shares[place];
        share.step = match (answer, share.step) {
            (Ok(_), Step::Setting(credit)) if is_single => {
                share.usage.credit = credit;
                Step::Known
            }
            (Ok(index), Step::Setting(credit)) => Step::Set(credit, index),
            (Err(BrokerError::Rejected(_)), _) => Step::Refused,
            _ => {
                share.usage.occupied = share.occupied();
                Step::Absent
            }
        };
    }

    /// The most leases that the consumer can have after a further delivery.
    pub(super) fn prefetch_in_force(&self, now: Instant) -> u32 {
        let all: u32 = self.shares.iter().map(|share| share.counted(now)).sum();
        let delivering = (self.shares.iter()).filter(|share| share.is_led() && share.credit_max() > 0);
        let leases = delivering.map(|share| all - share.counted(now) + share.credit_max());
        leases.max().unwrap_or(0)
    }

    /// Whether time alone may change the division.
    pub(super) fn needs_timer(&self) -> bool {
        self.shares
            .iter()
            .any(|share| share.had_backlog || !share.is_led())
    }

    pub(super) fn timer_interval(&self, prefetch: u32) -> Duration {
        if self.is_ample(prefetch) { TURN } else { TURN / 2 }
    }

    /// Divides the prefetch anew, if that is due or a backlog waits for credit.
    fn update_targets(&mut self, prefetch: u32, now: Instant) {
        let is_ample = self.is_ample(prefetch);
        let is_due = !is_ample
            || self
                .divided
                .is_none_or(|(at, divided)| divided != prefetch || now >= at + DIVIDE_EVERY);
        if is_due || waits_for_credit(&self.shares, &self.targets, now) {
            self.targets = match self.isolates() {
                true => Vec::from_iter(divide(1, &self.shares, now).into_iter().map(|all| all * prefetch)),
                false => divide(prefetch, &self.shares, now),
            };
        }
        if is_due {
            for share in &mut self.shares {
                share.had_backlog = share.usage.has_backlog;
            }
            self.divided = is_ample.then_some((now, prefetch));
        }
    }

    fn is_single(&self) -> bool {
        self.shares.len() == 1
    }

    /// Whether a partition has suspects of poison.
    fn isolates(&self) -> bool {
        self.shares
            .iter()
            .any(|share| share.usage.isolates && share.is_led())
    }

    /// Whether the prefetch suffices for every partition.
    fn is_ample(&self, prefetch: u32) -> bool {
        !self.isolates() && prefetch as usize >= 2 * self.shares.len()
    }
}

impl Share {
    fn set(&mut self, credit: u32, now: Instant) -> Change {
        if self.usage.credit == 0 {
            self.turn_began = Some(now);
        }
        self.step = Step::Setting(credit);
        Change::Set {
            epoch: self.epoch,
            credit,
        }
    }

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
        self.leader.is_known()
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
        self.leader.counted(self.occupied(), now)
    }

    /// Whether its shard has a leader and the consumer, so that it can use credit.
    fn is_present(&self) -> bool {
        self.is_led() && (!matches!(self.step, Step::Absent | Step::Setting(0)) || self.turn_began.is_some())
    }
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

#[cfg(test)]
mod tests {
    use quorate_core::outcome::Rejection;

    use super::*;
    use crate::services::session::division::LEND_AFTER;

    const CONSUMER: ConsumerId = ConsumerId(1);

    /// A host's report in the first attach.
    fn report(index: u64, credit: u32, occupied: u32, has_backlog: bool) -> Report {
        let usage = Usage {
            credit,
            occupied,
            has_backlog,
            isolates: false,
        };
        Report {
            epoch: 1,
            index,
            consumers: [(CONSUMER, usage)].into(),
        }
    }

    fn set(place: usize, credit: u32) -> (usize, Change) {
        (place, Change::Set { epoch: 1, credit })
    }

    /// A divider whose partitions have the consumer, as in [`shares`].
    fn started(partitions: &[(u32, bool, u64)]) -> (Divider, Instant) {
        let (shares, now) = shares(partitions);
        let new = Divider::new(CONSUMER, shares.len(), now);
        (Divider { shares, ..new }, now)
    }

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
            leader: Leader::Known,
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
        shares[1].leader = Leader::MissingSince(now);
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

    #[test]
    fn a_single_partition_gets_the_whole_prefetch_without_a_report_of_its_usage() {
        let now = Instant::now();
        let mut divider = Divider::new(CONSUMER, 1, now);
        let attached = Report::default();
        assert_eq!(divider.observe(0, true, None, 7, now), None);
        assert_eq!(
            divider.observe(0, true, Some(&attached), 7, now),
            Some(Change::Add(7))
        );
        assert_eq!(divider.observe(0, true, Some(&attached), 7, now), None);
        assert!(!divider.may_start(now));
        divider.note_answer(0, Ok(1));
        assert!(divider.may_start(now));
        assert_eq!(divider.next_changes(7, now), []);
        assert_eq!(divider.prefetch_in_force(now), 7);
    }

    #[test]
    fn a_new_consumer_waits_for_a_silent_partition_and_then_starts_without_it() {
        let now = Instant::now();
        let mut divider = Divider::new(CONSUMER, 2, now);
        let idle = report(1, 0, 0, false);
        assert!(!divider.may_start(now + WAIT_FOR_ALL));
        assert_eq!(
            divider.observe(0, true, Some(&idle), 8, now),
            Some(Change::Add(0))
        );
        divider.note_answer(0, Ok(1));
        divider.observe(0, true, Some(&idle), 8, now);
        assert!(!divider.may_start(now));
        assert!(divider.may_start(now + WAIT_FOR_ALL));
        assert_eq!(divider.next_changes(8, now + WAIT_FOR_ALL), [set(0, 8)]);
    }

    #[test]
    fn credit_is_raised_only_when_the_other_host_has_reported_it_free() {
        let (mut divider, now) = started(&[(1, false, 500), (0, true, 500)]);
        assert_eq!(divider.next_changes(1, now), [set(0, 0)]);
        assert_eq!(divider.next_changes(1, now), []);
        divider.note_answer(0, Ok(10));
        let older = report(9, 1, 1, false);
        let unsettled = report(10, 0, 1, false);
        for report in [older, unsettled] {
            divider.observe(0, true, Some(&report), 1, now);
            assert_eq!(divider.next_changes(1, now), []);
        }
        divider.observe(0, true, Some(&report(11, 0, 0, false)), 1, now);
        assert_eq!(divider.next_changes(1, now), [set(1, 1)]);
    }

    #[test]
    fn a_partition_without_a_leader_lends_its_credit() {
        let (mut divider, now) = started(&[(1, false, 0), (0, false, 0)]);
        assert!(!divider.needs_timer());
        divider.observe(0, false, None, 1, now);
        assert!(divider.needs_timer());
        assert_eq!(divider.next_changes(1, now), [set(0, 0)]);
        divider.observe(0, false, None, 1, now + LEND_AFTER);
        assert_eq!(divider.next_changes(1, now + LEND_AFTER), [set(1, 1)]);
    }

    #[test]
    fn an_ample_prefetch_is_divided_again_after_a_pause_or_when_it_changes() {
        let (mut divider, now) = started(&[(4, false, 0); 2]);
        assert_eq!(divider.next_changes(8, now), []);
        divider.shares[1].had_backlog = true;
        assert_eq!(divider.next_changes(8, now), []);
        assert_eq!(divider.next_changes(8, now + DIVIDE_EVERY), [set(0, 2)]);
        assert_eq!(divider.next_changes(20, now + DIVIDE_EVERY), [set(1, 10)]);
    }

    #[test]
    fn suspects_of_poison_leave_credit_in_one_partition() {
        let (mut divider, now) = started(&[(4, true, 0), (4, false, 0)]);
        divider.shares[0].usage.isolates = true;
        assert_eq!(divider.next_changes(8, now), [set(0, 0), set(1, 0)]);
        for place in 0..2 {
            divider.note_answer(place, Ok(1));
            divider.shares[place].step = Step::Known;
            divider.shares[place].usage.credit = 0;
            divider.shares[place].usage.occupied = 0;
        }
        assert_eq!(divider.next_changes(8, now), [set(0, 8)]);
    }

    #[test]
    fn a_failed_change_stays_occupied_and_the_consumer_is_added_anew() {
        let (mut divider, now) = started(&[(0, false, 0); 2]);
        assert_eq!(divider.next_changes(8, now), [set(0, 4), set(1, 4)]);
        divider.note_answer(0, Err(BrokerError::ShuttingDown));
        let change = divider.observe(0, true, Some(&report(1, 0, 0, false)), 8, now);
        assert_eq!(change, Some(Change::Add(0)));
        assert_eq!(divider.prefetch_in_force(now), 8);
    }

    #[test]
    fn a_rejected_consumer_is_added_again_only_after_the_next_attach() {
        let (mut divider, now) = started(&[(0, false, 0); 2]);
        divider.next_changes(8, now);
        divider.note_answer(0, Err(BrokerError::Rejected(Rejection::SessionNotFound)));
        let mut report = report(1, 0, 0, false);
        assert_eq!(divider.observe(0, true, Some(&report), 8, now), None);
        report.epoch += 1;
        assert_eq!(
            divider.observe(0, true, Some(&report), 8, now),
            Some(Change::AddAgain(0))
        );
    }
}
