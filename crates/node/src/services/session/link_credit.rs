//! Link credit: a number of further deliveries, which each delivery lowers and no settlement raises.
//!
//! A task gives the credit to the partitions of the consumer's queue. Each command names the last lease that the session has passed on
//! from its partition, and the credit after that lease. So a command can be repeated, and corrects whatever came before it.
//!
//! A connection is in one batch at a time. So a client's new credit is submitted at once, and shares a commit with the settlements that came
//! with it. In a queue with one partition, it does not wait for the reply to the last command either.
//!
//! A partition *occupies* its unused credit and its deliveries in transit. As with a [prefetch](super::divider), the partitions together
//! never occupy more than the link's credit, so credit is lowered first, and raised elsewhere after the reply. A delivery can still
//! arrive without credit, after a move, an outage or a lower credit. The gateway then stops the link, and releases what arrives
//! until it has stopped.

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
use super::division::{Leader, TURN, add_evenly};
use super::hosted::Shared;
use crate::common::error::BrokerError;
use crate::common::task::Task;
use crate::groups::Pending;
use crate::groups::wire::Usage;
use crate::net::panics;

/// While something waits for a partition's deliveries in transit, its command is repeated this often, because their leases may
/// have ended.
const REPEAT_EVERY: Duration = Duration::from_millis(250);
/// The most unanswered commands of a consumer with one partition. A further change of its credit waits for a reply.
const COMMANDS_MAX: u8 = 8;

/// The link credit of one consumer.
pub(super) struct LinkCredit {
    link: Arc<Link>,
    _task: Task,
}

/// What a session and its task share.
struct Link {
    session: Arc<Shared>,
    consumer: ConsumerId,
    /// The lock is held while commands are submitted, so that each names the last lease that was passed on.
    state: Mutex<State>,
    changed: Notify,
}

struct State {
    demand: Demand,
    /// One for each partition.
    shares: Vec<Share>,
    /// The commands that the task does not await yet, each with the place of its share and its number.
    submitted: Vec<(usize, u64, Pending)>,
}

#[derive(Default)]
struct Demand {
    credit: u32,
    is_paused: bool,
    /// Gets the end of the current drain.
    drain: Option<oneshot::Sender<()>>,
    /// The current drain is a stop: it has no credit, and waits only for the deliveries in transit.
    is_stop: bool,
    /// The number of the last drain.
    drain_number: u64,
}

/// The consumer in one partition, as of its last command.
#[derive(Clone, Copy, Debug)]
struct Share {
    shard: ShardId,
    step: Step,
    /// The number of its last command.
    command_number: u64,
    unanswered: u8,
    credit: u32,
    /// Its leases after the one that the command named. Until the reply, an upper bound.
    unreported: u32,
    /// Its leases that the session has passed on since the command.
    passed: u32,
    /// The last of all that the session has passed on.
    last_grant: u64,
    sent_at: Option<Instant>,
    raised_at: Option<Instant>,
    /// The drain during which the command was sent.
    drain_number: Option<u64>,
    /// The drain in which the partition had no further message.
    empty_in: Option<u64>,
    leader: Leader,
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
            link_credit.change(|state| {
                state.demand.credit = credit;
                link_credit.link.submit_commands(state);
            });
        }
    }

    /// Uses the link credit for the messages that are ready, and then sets it to zero. The receiver resolves when those are passed on,
    /// or the drain or the consumer has ended.
    pub(crate) fn drain(&mut self, consumer: ConsumerId) -> oneshot::Receiver<()> {
        self.start_drain(consumer, false)
    }

    /// Sets the link credit to zero. The receiver resolves when the deliveries in transit are passed on, or the consumer has ended.
    pub(crate) fn stop_link(&mut self, consumer: ConsumerId) -> oneshot::Receiver<()> {
        self.start_drain(consumer, true)
    }

    fn start_drain(&mut self, consumer: ConsumerId, is_stop: bool) -> oneshot::Receiver<()> {
        let (done, drained) = oneshot::channel();
        if let Some(link_credit) = self.link_credit(consumer) {
            link_credit.change(|state| {
                if is_stop {
                    state.demand.credit = 0;
                }
                (state.demand.drain, state.demand.is_stop) = (Some(done), is_stop);
                state.demand.drain_number += 1;
                link_credit.link.submit_commands(state);
            });
        }
        drained
    }

    /// Ends a drain early, so that it cannot set a later credit to zero.
    pub(crate) fn end_drain(&mut self, consumer: ConsumerId) {
        if let Some(link_credit) = self.link_credit(consumer) {
            link_credit.change(|state| state.demand.drain = None);
        }
    }

    /// Takes a consumer's link credit to the groups to which its queue has moved.
    pub(super) fn restart_link_credit(&mut self, id: ConsumerId) {
        let consumer = self.consumers.get_mut(&id);
        let Some(before) = consumer.and_then(|consumer| consumer.link_credit.take()) else {
            return;
        };
        // The old task may be running on another thread, and now finds no credit.
        let demand = std::mem::take(&mut before.link.state.lock().demand);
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
        let session = self.shared();
        let consumer = self.consumers.get_mut(&id).expect("the caller saw it");
        let link = Arc::new(Link {
            session,
            consumer: id,
            state: Mutex::new(State {
                demand,
                shares: consumer.shards.iter().copied().map(Share::unknown).collect(),
                submitted: Vec::new(),
            }),
            changed: Notify::new(),
        });
        let _task = panics::spawn_owned(link.clone().run());
        consumer.link_credit = Some(LinkCredit { link, _task });
    }
}

impl LinkCredit {
    /// Counts a delivery that the session passes on. `granted` is its partition and its grant, unless a move has brought it.
    pub(super) fn note_passed(&self, granted: Option<(ShardId, u64)>) {
        self.change(|state| {
            state.demand.credit = state.demand.credit.saturating_sub(1);
            if let Some((shard, grant)) = granted
                && let Some(share) = state.shares.iter_mut().find(|share| share.shard == shard)
            {
                share.last_grant = grant;
                share.passed = share.passed.saturating_add(1);
            }
        });
    }

    pub(super) fn set_paused(&self, is_paused: bool) {
        self.change(|state| state.demand.is_paused = is_paused);
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.link.state.lock());
        self.link.changed.notify_one();
    }
}

impl Link {
    async fn run(self: Arc<Self>) {
        let (mut reports, mut in_flight) = (self.session.reports.subscribe(), FuturesUnordered::new());
        let is_divided = self.state.lock().shares.len() > 1;
        loop {
            let needs_timer = {
                let mut state = self.state.lock();
                reports.mark_unchanged();
                state.finish_drain();
                self.submit_commands(&mut state);
                for (place, number, answer) in state.submitted.drain(..) {
                    in_flight.push(async move { (place, number, answer.await) });
                }
                let has_credit = state.demand.total() > 0;
                let is_unsettled = |share: &Share| {
                    share.step == Step::Unknown
                        || is_divided && has_credit && (share.lacks_credit() || !share.is_current())
                };
                state.demand.drain.is_some() || state.shares.iter().any(is_unsettled)
            };
            tokio::select! {
                biased;
                Some((place, number, answer)) = in_flight.next() => {
                    self.state.lock().shares[place].note_answer(number, answer);
                }
                () = self.changed.notified() => {}
                _ = reports.changed(), if is_divided => {}
                () = tokio::time::sleep(TURN / 2), if needs_timer => {}
            }
        }
    }

    fn submit_commands(&self, state: &mut State) {
        let now = Instant::now();
        if state.shares.len() > 1 {
            state.shares.iter_mut().for_each(|share| self.observe(share, now));
        }
        let drain = state.demand.drain.is_some().then_some(state.demand.drain_number);
        for (place, credit) in next_commands(state.demand.total(), drain, &state.shares, now) {
            let share = &mut state.shares[place];
            let set = Command::SetLinkCredit {
                session: self.session.id,
                consumer: self.consumer,
                passed: share.last_grant,
                credit,
            };
            let answer = self.session.requester.submit_own(share.shard, Some(set));
            share.note_command(credit, drain, now);
            state.submitted.push((place, share.command_number, answer));
        }
    }

    /// Notes whether a partition has a leader, and its host's last report.
    fn observe(&self, share: &mut Share, now: Instant) {
        let is_led = self.session.requester.groups().has_leader(share.shard);
        share.leader.observe(is_led, now);
        let reports = self.session.reports.borrow();
        let usage = (reports.get(&share.shard)).and_then(|report| report.consumers.get(&self.consumer));
        share.usage = usage.copied().unwrap_or(share.usage);
    }
}

impl State {
    /// Answers the drain, if no partition has a further message for it.
    fn finish_drain(&mut self) {
        let is_drained = |share: &Share| match self.demand.is_stop {
            true => share.counted(Instant::now()) == 0,
            false => share.empty_in == Some(self.demand.drain_number) && share.occupied() == 0,
        };
        if self.shares.iter().all(is_drained)
            && let Some(done) = self.demand.drain.take()
        {
            self.demand.credit = 0;
            #[expect(clippy::let_underscore_must_use, reason = "the link has ended")]
            let _ = done.send(());
        }
    }
}

impl Demand {
    /// The credit that the partitions may have together.
    fn total(&self) -> u32 {
        if self.is_paused { 0 } else { self.credit }
    }
}

impl Share {
    fn unknown(shard: ShardId) -> Self {
        Self {
            shard,
            step: Step::Unknown,
            command_number: 0,
            unanswered: 0,
            credit: 0,
            unreported: 0,
            passed: 0,
            last_grant: 0,
            sent_at: None,
            raised_at: None,
            drain_number: None,
            empty_in: None,
            leader: Leader::Known,
            usage: Usage::default(),
        }
    }

    fn note_command(&mut self, credit: u32, drain_number: Option<u64>, now: Instant) {
        *self = Self {
            step: Step::Setting,
            command_number: self.command_number + 1,
            unanswered: self.unanswered + 1,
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

    fn note_answer(&mut self, command_number: u64, answer: Result<Reply, BrokerError>) {
        self.unanswered -= 1;
        // A later command corrects it.
        if command_number != self.command_number {
            return;
        }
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
        self.leader.counted(self.occupied(), now)
    }

    fn is_present(&self) -> bool {
        self.leader.is_known() && self.step != Step::Unknown
    }

    /// Whether it has a leader, and no deliveries in transit beyond its credit.
    fn is_current(&self) -> bool {
        self.leader.is_known() && self.occupied() == self.remaining()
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
        let has_changed =
            credit != share.remaining() || credit > 0 && drain.is_some() && share.drain_number != drain;
        let is_due = match share.step {
            Step::Setting => has_changed && shares.len() == 1,
            Step::Unknown => share.was_sent_before(TURN / 2, now),
            Step::Known => has_changed || is_awaited && share.was_sent_before(REPEAT_EVERY, now),
        };
        if is_due && share.unanswered < COMMANDS_MAX {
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
    use crate::services::session::division::LEND_AFTER;

    fn known(credit: u32, has_backlog: bool) -> Share {
        Share {
            step: Step::Known,
            credit,
            sent_at: Some(Instant::now()),
            usage: Usage {
                has_backlog,
                ..Usage::default()
            },
            ..Share::unknown(ShardId::ROOT)
        }
    }

    fn answer(share: &mut Share, unreported: u32, is_empty: bool) {
        let reply = Reply::LinkCredit { unreported, is_empty };
        share.note_answer(share.command_number, Ok(reply));
    }

    #[test]
    fn credit_for_one_partition_does_not_wait_for_a_reply() {
        let (mut shares, now) = ([known(0, true)], Instant::now());
        for credit in 1..=u32::from(COMMANDS_MAX) {
            assert_eq!(next_commands(credit, None, &shares, now), [(0, credit)]);
            shares[0].note_command(credit, None, now);
            assert_eq!(next_commands(credit, None, &shares, now), []);
        }
        assert_eq!(next_commands(100, None, &shares, now), []);
        shares[0].note_answer(1, Err(BrokerError::ShuttingDown));
        assert_eq!(shares[0].step, Step::Setting);
        assert_eq!(next_commands(100, None, &shares, now), [(0, 100)]);
    }

    #[test]
    fn a_drain_ignores_the_reply_to_an_earlier_command() {
        let (mut share, now, drain) = (known(0, false), Instant::now(), Some(1));
        share.note_command(5, None, now);
        assert_eq!(next_commands(5, drain, &[share], now), [(0, 5)]);
        share.note_command(5, drain, now);
        let empty = Reply::LinkCredit {
            unreported: 0,
            is_empty: true,
        };
        share.note_answer(1, Ok(empty));
        assert_eq!(share.empty_in, None);
        answer(&mut share, 0, true);
        assert_eq!(share.empty_in, drain);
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
        shares[0].leader = Leader::MissingSince(now);
        shares[0].note_command(0, None, now);
        assert_eq!(next_commands(1, None, &shares, now), []);
        assert_eq!(next_commands(1, None, &shares, now + LEND_AFTER), [(1, 1)]);
    }
}
