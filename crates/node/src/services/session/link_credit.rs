//! Link credit: a number of further deliveries, which each delivery lowers and no settlement raises.
//!
//! A task gives the credit to the partitions of the consumer's queue. Each command names the last lease that the session has passed on
//! from its partition, and the credit after that lease. So a command can be repeated, and corrects whatever came before it.
//!
//! A partition *occupies* its unused credit and its deliveries in transit. As with a [prefetch](super::credit), the partitions together
//! never occupy more than the link's credit, so credit is lowered first, and raised elsewhere after the reply. A delivery can still
//! arrive without credit, after a move, an outage or a lower credit. The gateway releases it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use quorate_core::command::Command;
use quorate_core::ids::{ConsumerId, ShardId};
use quorate_core::outcome::Reply;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::Session;
use super::credit::{LEND_AFTER, TURN, add_evenly};
use super::hosted::Shared;
use crate::common::error::BrokerError;
use crate::common::task::Task;
use crate::groups::wire::Usage;

/// While something waits for a partition's deliveries in transit, its command is repeated this often, because their leases may
/// have ended.
const REPEAT_EVERY: Duration = Duration::from_millis(250);

/// The link credit of one consumer.
pub(super) struct LinkCredit {
    link: Arc<Link>,
    _task: Task,
}

/// What a session and its task share.
struct Link {
    demand: Mutex<Demand>,
    changed: Notify,
}

#[derive(Default)]
struct Demand {
    credit: u32,
    is_paused: bool,
    /// One for each partition.
    progress: Vec<Progress>,
    /// Gets the end of the current drain.
    drain: Option<oneshot::Sender<()>>,
    /// The number of the last drain.
    drain_number: u64,
}

/// The leases that the session has passed on from one partition.
#[derive(Clone, Copy)]
struct Progress {
    shard: ShardId,
    last_grant: u64,
    /// Since the partition's last command.
    count: u32,
}

/// The consumer in one partition, as of its last command.
#[derive(Clone, Copy, Debug)]
struct Share {
    step: Step,
    credit: u32,
    /// Its leases after the one that the command named. Until the reply, an upper bound.
    unreported: u32,
    /// See [`Progress::count`].
    passed: u32,
    sent_at: Option<Instant>,
    raised_at: Option<Instant>,
    /// The drain during which the command was sent.
    drain_number: Option<u64>,
    /// The drain in which the partition had no further message.
    empty_in: Option<u64>,
    leaderless_since: Option<Instant>,
    /// Its host's last report. The consumer has no prefetch, so it occupies only its unsettled deliveries there.
    usage: Usage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// No command has been sent, or the last one has failed. A shard refuses it until it has the consumer.
    Unknown,
    Setting,
    Known,
}

impl Session {
    /// Sets the link credit of a consumer that has no prefetch.
    pub(crate) fn set_link_credit(&mut self, consumer: ConsumerId, credit: u32) {
        if let Some(link_credit) = self.link_credit(consumer) {
            link_credit.change(|demand| demand.credit = credit);
        }
    }

    /// Uses the link credit for the messages that are ready, and then sets it to zero. The receiver resolves when those are passed on,
    /// or the consumer has ended. Dropping it ends the drain.
    pub(crate) fn drain(&mut self, consumer: ConsumerId) -> oneshot::Receiver<()> {
        let (done, drained) = oneshot::channel();
        if let Some(link_credit) = self.link_credit(consumer) {
            link_credit.change(|demand| {
                demand.drain = Some(done);
                demand.drain_number += 1;
            });
        }
        drained
    }

    /// Takes a consumer's link credit to the groups to which its queue has moved.
    pub(super) fn restart_link_credit(&mut self, id: ConsumerId) {
        let consumer = self.consumers.get_mut(&id);
        let Some(before) = consumer.and_then(|consumer| consumer.link_credit.take()) else {
            return;
        };
        // The old task may be running on another thread, and now finds no credit.
        let demand = {
            let mut demand = before.link.demand.lock();
            let progress = demand.progress.clone();
            std::mem::replace(
                &mut *demand,
                Demand {
                    progress,
                    ..Demand::default()
                },
            )
        };
        self.start_link_credit(id, demand);
    }

    fn link_credit(&mut self, id: ConsumerId) -> Option<&LinkCredit> {
        if self.consumers.get(&id)?.link_credit.is_none() {
            let is_paused = self.paused_credits.is_some();
            self.start_link_credit(
                id,
                Demand {
                    is_paused,
                    ..Demand::default()
                },
            );
        }
        self.consumers[&id].link_credit.as_ref()
    }

    fn start_link_credit(&mut self, id: ConsumerId, demand: Demand) {
        let shared = self.shared();
        let consumer = self.consumers.get_mut(&id).expect("the caller saw it");
        let progress = consumer.shards.iter().map(|shard| Progress {
            shard: *shard,
            last_grant: 0,
            count: 0,
        });
        let link = Arc::new(Link {
            demand: Mutex::new(Demand {
                progress: progress.collect(),
                ..demand
            }),
            changed: Notify::new(),
        });
        let _task = Task::spawn(run(shared, id, link.clone()));
        consumer.link_credit = Some(LinkCredit { link, _task });
    }
}

impl LinkCredit {
    /// Counts a delivery that the session passes on. `granted` is its partition and its grant, unless a move has brought it.
    pub(super) fn note_passed(&self, granted: Option<(ShardId, u64)>) {
        self.change(|demand| {
            demand.credit = demand.credit.saturating_sub(1);
            if let Some((shard, grant)) = granted
                && let Some(progress) = demand
                    .progress
                    .iter_mut()
                    .find(|progress| progress.shard == shard)
            {
                progress.last_grant = grant;
                progress.count = progress.count.saturating_add(1);
            }
        });
    }

    pub(super) fn set_paused(&self, is_paused: bool) {
        self.change(|demand| demand.is_paused = is_paused);
    }

    fn change(&self, change: impl FnOnce(&mut Demand)) {
        change(&mut self.link.demand.lock());
        self.link.changed.notify_one();
    }
}

async fn run(shared: Arc<Shared>, consumer: ConsumerId, link: Arc<Link>) {
    let mut shares = vec![Share::UNKNOWN; link.demand.lock().progress.len()];
    let (mut reports, mut in_flight) = (shared.reports.subscribe(), FuturesUnordered::new());
    let is_divided = shares.len() > 1;
    loop {
        let needs_timer = {
            // The lock is held while commands are submitted, so that each names the last lease that was passed on.
            let (mut demand, now) = (link.demand.lock(), Instant::now());
            for (share, progress) in shares.iter_mut().zip(&demand.progress) {
                share.passed = progress.count;
                if is_divided {
                    let is_led = shared.requester.groups().has_leader(progress.shard);
                    share.leaderless_since = share.leaderless_since.or(Some(now)).filter(|_| !is_led);
                    let reports = reports.borrow_and_update();
                    let report = reports.get(&progress.shard);
                    let usage = report.and_then(|report| report.consumers.get(&consumer));
                    share.usage = usage.copied().unwrap_or(share.usage);
                }
            }
            demand.drain.take_if(|done| done.is_closed());
            let is_drained =
                |share: &Share| share.empty_in == Some(demand.drain_number) && share.occupied() == 0;
            if shares.iter().all(is_drained)
                && let Some(done) = demand.drain.take()
            {
                demand.credit = 0;
                #[expect(clippy::let_underscore_must_use, reason = "the gateway has ended the drain")]
                let _ = done.send(());
            }
            let drain = demand.drain.is_some().then_some(demand.drain_number);
            let total = if demand.is_paused { 0 } else { demand.credit };
            for (place, credit) in next_commands(total, drain, &shares, now) {
                let progress = &mut demand.progress[place];
                let set = Command::SetLinkCredit {
                    session: shared.id,
                    consumer,
                    passed: progress.last_grant,
                    credit,
                };
                let answer = shared.requester.submit_own(progress.shard, Some(set));
                in_flight.push(async move { (place, answer.await) });
                progress.count = 0;
                shares[place].note_command(credit, drain, now);
            }
            let is_unsettled = |share: &Share| {
                share.step == Step::Unknown
                    || is_divided && total > 0 && (share.lacks_credit() || !share.is_current())
            };
            drain.is_some() || shares.iter().any(is_unsettled)
        };
        tokio::select! {
            biased;
            Some((place, answer)) = in_flight.next() => shares[place].note_answer(answer),
            () = link.changed.notified() => {}
            _ = reports.changed(), if is_divided => {}
            () = tokio::time::sleep(TURN / 2), if needs_timer => {}
        }
    }
}

impl Share {
    const UNKNOWN: Self = Self {
        step: Step::Unknown,
        credit: 0,
        unreported: 0,
        passed: 0,
        sent_at: None,
        raised_at: None,
        drain_number: None,
        empty_in: None,
        leaderless_since: None,
        usage: Usage {
            credit: 0,
            occupied: 0,
            has_backlog: false,
            isolates: false,
        },
    };

    fn note_command(&mut self, credit: u32, drain_number: Option<u64>, now: Instant) {
        *self = Self {
            step: Step::Setting,
            credit,
            unreported: self.occupied(),
            passed: 0,
            sent_at: Some(now),
            raised_at: if credit > self.remaining() {
                Some(now)
            } else {
                self.raised_at
            },
            drain_number,
            ..*self
        };
    }

    fn note_answer(&mut self, answer: Result<Reply, BrokerError>) {
        self.step = Step::Unknown;
        match answer {
            Ok(Reply::LinkCredit { unreported, is_empty }) => {
                (self.step, self.unreported) = (Step::Known, unreported);
                self.empty_in = if is_empty {
                    self.drain_number
                } else {
                    self.empty_in
                };
            }
            Err(BrokerError::Rejected(_)) => (self.credit, self.unreported) = (0, 0),
            _ => {}
        }
    }

    /// The deliveries that its credit still allows, with those in transit.
    fn remaining(&self) -> u32 {
        self.credit.saturating_sub(self.passed)
    }

    /// The most deliveries that may still arrive from it.
    fn occupied(&self) -> u32 {
        self.credit.max(self.unreported).saturating_sub(self.passed)
    }

    /// What it occupies, as far as that is unavailable to the others.
    fn counted(&self, now: Instant) -> u32 {
        match self.leaderless_since {
            Some(since) if now >= since + LEND_AFTER => 0,
            _ => self.occupied(),
        }
    }

    fn is_present(&self) -> bool {
        self.leaderless_since.is_none() && self.step != Step::Unknown
    }

    /// Whether it has a leader, and no deliveries in transit beyond its credit.
    fn is_current(&self) -> bool {
        self.leaderless_since.is_none() && self.occupied() == self.remaining()
    }

    fn lacks_credit(&self) -> bool {
        self.is_present() && self.usage.has_backlog && self.remaining() == 0
    }

    fn was_sent_before(&self, pause: Duration, now: Instant) -> bool {
        self.sent_at.is_none_or(|at| now >= at + pause)
    }
}

/// The partitions that get a command now, each with its credit.
fn next_commands(total: u32, drain: Option<u64>, shares: &[Share], now: Instant) -> Vec<(usize, u32)> {
    // As with a prefetch, the consumer holds the messages of one partition at a time while there are suspects of poison.
    let isolates = shares
        .iter()
        .any(|share| share.usage.isolates && share.is_present());
    let targets = match drain {
        Some(_) => {
            let is_next =
                |share: &Share| share.empty_in != drain && (share.is_present() || shares.len() == 1);
            let next = shares.iter().position(is_next);
            Vec::from_iter((0..shares.len()).map(|place| if Some(place) == next { total } else { 0 }))
        }
        None if shares.len() == 1 => vec![total],
        None if isolates => Vec::from_iter(divide(1, shares, now).into_iter().map(|all| all * total)),
        None => divide(total, shares, now),
    };
    let mut all_occupied: u32 = shares.iter().map(|share| share.counted(now)).sum();
    let mut commands = Vec::new();
    for (place, (share, target)) in shares.iter().zip(targets).enumerate() {
        let others_occupied = all_occupied - share.counted(now);
        let holds_leases = |(other, share): (usize, &Share)| {
            other != place && share.is_present() && share.usage.occupied > 0
        };
        let credit = match isolates && (others_occupied > 0 || shares.iter().enumerate().any(holds_leases)) {
            true => 0,
            false => target.min(total.saturating_sub(others_occupied)),
        };
        let is_awaited = match drain {
            Some(_) => share.occupied() > 0,
            None => shares.len() > 1 && total > 0 && !share.is_current(),
        };
        let is_due = match share.step {
            Step::Setting => false,
            Step::Unknown => share.was_sent_before(TURN / 2, now),
            Step::Known => {
                credit != share.remaining()
                    || credit > 0 && drain.is_some() && share.drain_number != drain
                    || is_awaited && share.was_sent_before(REPEAT_EVERY, now)
            }
        };
        if is_due {
            all_occupied += credit.saturating_sub(share.counted(now));
            commands.push((place, credit));
        }
    }
    commands
}

/// The credit that each partition should have. Credit stays where it is, unless a backlog lacks it. New credit goes to the partitions
/// with a backlog, or else to all, and they take turns if it does not suffice.
fn divide(total: u32, shares: &[Share], now: Instant) -> Vec<u32> {
    let free = total.saturating_sub(shares.iter().map(Share::remaining).sum());
    let is_short = shares.iter().filter(|share| share.lacks_credit()).count() > free as usize;
    let mut rest = total;
    let mut targets = Vec::from_iter(shares.iter().map(|share| {
        let has_turn = share.usage.has_backlog && share.raised_at.is_some_and(|at| now < at + TURN);
        let keeps = share.is_present() && (has_turn || !is_short);
        let kept = if keeps { share.remaining().min(rest) } else { 0 };
        rest -= kept;
        kept
    }));
    let mut takers = Vec::from_iter((0..shares.len()).filter(|place| shares[*place].is_present()));
    if takers.iter().any(|place| shares[*place].usage.has_backlog) {
        takers.retain(|place| shares[*place].usage.has_backlog);
    }
    takers.sort_by_key(|place| (targets[*place], shares[*place].raised_at));
    add_evenly(rest, &takers, &mut targets);
    targets
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known(credit: u32, has_backlog: bool) -> Share {
        Share {
            step: Step::Known,
            credit,
            sent_at: Some(Instant::now()),
            usage: Usage {
                has_backlog,
                ..Usage::default()
            },
            ..Share::UNKNOWN
        }
    }

    fn answer(share: &mut Share, unreported: u32, is_empty: bool) {
        share.note_answer(Ok(Reply::LinkCredit { unreported, is_empty }));
    }

    #[test]
    fn one_credit_moves_to_a_backlog_only_after_its_partition_has_given_it_up() {
        let (mut shares, now) = ([known(1, false), known(0, true)], Instant::now());
        assert_eq!(next_commands(1, None, &shares, now), [(0, 0)]);
        shares[0].note_command(0, None, now);
        assert_eq!(next_commands(1, None, &shares, now), []);
        let mut used = shares;
        answer(&mut used[0], 1, false);
        assert_eq!(next_commands(1, None, &used, now), []);
        answer(&mut shares[0], 0, false);
        assert_eq!(next_commands(1, None, &shares, now), [(1, 1)]);
    }

    #[test]
    fn backlogs_take_turns_with_one_credit() {
        let (mut shares, now) = ([known(0, true); 3], Instant::now());
        let served = (1..=6).map(|step| {
            let now = now + Duration::from_millis(step);
            let [(place, 1)] = next_commands(1, None, &shares, now)[..] else {
                panic!("{shares:?}");
            };
            shares[place].note_command(1, None, now);
            answer(&mut shares[place], 1, false);
            shares[place].passed = 1;
            place
        });
        assert_eq!(Vec::from_iter(served), [0, 1, 2, 0, 1, 2]);
    }

    #[test]
    fn a_drain_asks_each_partition_in_turn() {
        let (mut shares, now, drain) = ([known(0, false); 2], Instant::now(), Some(1));
        for expected in [(0, 5), (0, 0), (1, 5), (1, 0)] {
            assert_eq!(next_commands(5, drain, &shares, now), [expected]);
            let (place, credit) = expected;
            shares[place].note_command(credit, drain, now);
            answer(&mut shares[place], 0, credit > 0);
        }
        assert!(
            shares
                .iter()
                .all(|share| share.empty_in == drain && share.occupied() == 0)
        );
    }

    #[test]
    fn a_partition_without_a_leader_lends_its_credit() {
        let (mut shares, now) = ([known(1, true), known(0, true)], Instant::now());
        shares[0].leaderless_since = Some(now);
        shares[0].note_command(0, None, now);
        assert_eq!(next_commands(1, None, &shares, now), []);
        assert_eq!(next_commands(1, None, &shares, now + LEND_AFTER), [(1, 1)]);
    }
}
