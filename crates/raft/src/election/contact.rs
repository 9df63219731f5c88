//! What a node has heard from leaders, and when it therefore stays out of elections.
//!
//! The lease of a leader is an adaptive timeout. It grows after a long gap between two requests of one leader, or between two answers of
//! a leader's quorum, after a pause of this process, and after an election whose old leader was only late. It does not delay the
//! successor of a leader that has died or handed over. Every election begins with a pre-vote, so a node stays out by neither asking for
//! nor granting one. Safety does not depend on any of this.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::election::adaptive_timeout::AdaptiveTimeout;
use crate::health::CHECK_EVERY;
use crate::types::LeaderId;

/// The longest timeout. A leader that freezes is then still replaced within five seconds.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(3);
/// An election was in vain if the old leader was silent for at most this many leases: waiting would have been about as fast.
const VAIN_WITHIN_LEASES: u32 = 3;
/// A check that is later than this shows that the process did not run.
const CHECK_LATE: Duration = Duration::from_millis(150);
/// A node that should not lead leaves the others this much time to elect one of them.
const HEAD_START: Duration = Duration::from_secs(2);
/// How long an unplanned election is counted.
pub const ELECTIONS_WINDOW: Duration = Duration::from_secs(300);
/// Beyond this many elections in the window, each doubles the timeout, whatever its cause. Also the most that are counted.
const ELECTIONS_MAX: usize = 15;

pub(crate) struct Contact {
    /// The least length of `timeout`.
    pub(crate) lease: Duration,
    /// The current lease of a leader.
    pub(crate) timeout: AdaptiveTimeout,
    state: Mutex<State>,
    /// A later leader was heard.
    pub(crate) new_leader: Notify,
    /// An append stream of a leader has ended.
    pub(crate) stream_ended: Notify,
}

struct State {
    last: Option<Heard>,
    /// The last request of the leader before.
    previous: Option<Heard>,
    /// A leader that has died, or is handing over.
    left: Option<LeaderId>,
    /// A leader that this node no longer waits for although it is heard, and since when.
    abandoned: Option<(LeaderId, Instant)>,
    /// The last leader that has begun a transfer.
    handed_over: Option<LeaderId>,
    /// When this node last voted, unless it has heard a leader since.
    voted_at: Option<Instant>,
    gave_way_at: Option<Instant>,
    /// When this process last showed that it runs, and whether it led then.
    checked: (Instant, bool),
    ended: Option<(u64, Instant)>,
    elections: VecDeque<Instant>,
}

#[derive(Clone, Copy)]
struct Heard {
    leader: LeaderId,
    at: Instant,
    /// No majority answers that leader.
    lacks_quorum: bool,
}

impl Contact {
    pub(crate) fn new(lease: Duration) -> Self {
        Self {
            lease,
            timeout: AdaptiveTimeout::new(lease, SILENCE_MAX),
            state: Mutex::new(State {
                last: None,
                previous: None,
                left: None,
                abandoned: None,
                handed_over: None,
                voted_at: None,
                gave_way_at: None,
                checked: (Instant::now(), true),
                ended: None,
                elections: VecDeque::new(),
            }),
            new_leader: Notify::new(),
            stream_ended: Notify::new(),
        }
    }

    /// A request of a leader arrived, while this node has voted for `known`.
    pub(crate) fn heard(&self, leader: LeaderId, known: LeaderId, lacks_quorum: bool) {
        let (mut state, at) = (self.state.lock(), Instant::now());
        if leader < known || state.last.is_some_and(|last| leader < last.leader) {
            let deposed = [state.last, state.previous]
                .into_iter()
                .flatten()
                .find(|it| it.leader == leader);
            let silence = deposed.map(|it| at - it.at);
            if let Some(silence) = silence.filter(|time| *time <= VAIN_WITHIN_LEASES * self.lease) {
                self.timeout.observe(silence);
            }
            return;
        }
        match state.last {
            Some(last) if leader == last.leader => self.timeout.observe(at - last.at),
            last => {
                state.previous = last;
                self.new_leader.notify_one();
            }
        }
        state.voted_at = None;
        state.last = Some(Heard {
            leader,
            at,
            lacks_quorum,
        });
    }

    /// A leader that is later than `known`. openraft's core does not learn of one while it waits for a stuck disk.
    pub(crate) fn leader_after(&self, known: LeaderId) -> Option<LeaderId> {
        let last = self.state.lock().last?;
        (last.leader > known).then_some(last.leader)
    }

    /// When a request of this node last arrived, if it is the last leader.
    pub(crate) fn heard_at(&self, leader: u64) -> Option<Instant> {
        let last = self.state.lock().last?;
        (last.leader.node_id == leader).then_some(last.at)
    }

    /// Whether no leader has been heard of for that long.
    pub(crate) fn silent_for(&self, span: Duration) -> bool {
        let last = self.state.lock().last;
        last.is_none_or(|last| last.at.elapsed() >= span)
    }

    /// Whether a leader that a majority answers was heard within the timeout.
    pub(crate) fn is_led(&self) -> bool {
        let state = self.state.lock();
        state.last.is_some_and(|last| {
            let has_left = state.left == Some(last.leader);
            let limit = if has_left { self.lease } else { self.timeout.get() };
            !last.lacks_quorum && last.at.elapsed() < limit
        })
    }

    /// An append stream of a leader ended or broke.
    pub(crate) fn ended(&self, leader: u64) {
        self.state.lock().ended = Some((leader, Instant::now()));
        self.stream_ended.notify_one();
    }

    pub(crate) fn take_ended(&self) -> Option<(u64, Instant)> {
        self.state.lock().ended.take()
    }

    /// The process of a leader has ended.
    pub(crate) fn died(&self, leader: LeaderId) {
        self.state.lock().left = Some(leader);
    }

    /// While the last leader is abandoned, its requests do not renew its lease.
    pub(crate) fn set_abandoned(&self, is_abandoned: bool) {
        let mut state = self.state.lock();
        let begun = state.last.map(|last| (last.leader, Instant::now()));
        state.abandoned = state.abandoned.or(begun).filter(|_| is_abandoned);
    }

    /// A leader, which may be this node, has begun a transfer.
    pub(crate) fn hands_over(&self, leader: LeaderId) {
        let mut state = self.state.lock();
        (state.left, state.handed_over) = (Some(leader), Some(leader));
    }

    /// The election that follows a pre-vote takes two more such round trips. An answer that it did not wait for does not count.
    pub(crate) fn pre_vote_answered(&self, asked_at: Instant) {
        let state = self.state.lock();
        if state.voted_at.max(state.last.map(|last| last.at)) < Some(asked_at) {
            self.timeout.observe(asked_at.elapsed());
        }
    }

    /// This node has voted, for itself or another.
    pub(crate) fn voted(&self) {
        self.state.lock().voted_at = Some(Instant::now());
    }

    /// This node has stopped leading, so that another one is elected.
    pub(crate) fn gave_way(&self) {
        self.state.lock().gave_way_at = Some(Instant::now());
    }

    /// Called every [`CHECK_EVERY`].
    pub(crate) fn check(&self, leads: bool) {
        let mut state = self.state.lock();
        self.observe_pause(&state);
        state.checked = (Instant::now(), leads);
    }

    /// A follower that is starved of CPU hears its leader late. The pause of a leader says nothing about the next one.
    fn observe_pause(&self, state: &State) {
        let (at, led) = state.checked;
        if !led && at.elapsed() > CHECK_EVERY + CHECK_LATE {
            self.timeout.observe(at.elapsed());
        }
    }

    /// Until when this node waits for its leader, or for the election in which it has voted. None if it has done neither.
    pub(crate) fn lease_end(&self) -> Option<Instant> {
        let state = self.state.lock();
        self.observe_pause(&state);
        let of_leader = state.last.map(|last| match state.abandoned {
            Some((leader, since)) if leader == last.leader => last.at.min(since),
            _ if state.left == Some(last.leader) => last.at,
            _ => last.at + self.timeout.get(),
        });
        of_leader.max(state.voted_at.map(|at| at + self.timeout.extension()))
    }

    /// Whether this node stays out of elections.
    pub(crate) fn defers_election(&self) -> bool {
        self.lease_end().is_some_and(|end| Instant::now() < end)
    }

    /// Whether the others have had the time to elect one of them.
    pub(crate) fn is_head_start_over(&self) -> bool {
        let state = self.state.lock();
        let since = state.last.map(|last| last.at).max(state.gave_way_at);
        since.is_none_or(|at| at.elapsed() >= self.timeout.get() + HEAD_START)
    }

    /// Counts the election of a successor of `previous`, unless that leader had asked for it.
    pub(crate) fn succeeded(&self, previous: LeaderId) {
        let mut state = self.state.lock();
        if state.handed_over == Some(previous) {
            return;
        }
        state.elections.retain(|at| at.elapsed() < ELECTIONS_WINDOW);
        if state.elections.len() == ELECTIONS_MAX {
            state.elections.pop_front();
            self.timeout.grow();
        }
        state.elections.push_back(Instant::now());
    }

    /// The unplanned elections within [`ELECTIONS_WINDOW`].
    pub(crate) fn recent_elections(&self) -> usize {
        let state = self.state.lock();
        let recent = state
            .elections
            .iter()
            .filter(|at| at.elapsed() < ELECTIONS_WINDOW);
        recent.count()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const LEASE: Duration = Duration::from_millis(400);

    fn leader(term: u64) -> LeaderId {
        LeaderId { term, node_id: 7 }
    }

    /// The timeout after an election whose old leader was silent for this long.
    async fn after_election(silence: Duration) -> Duration {
        let contact = Contact::new(LEASE);
        contact.heard(leader(1), leader(1), false);
        sleep(silence).await;
        contact.heard(leader(1), leader(2), false);
        contact.timeout.get()
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_election_that_saved_no_time_lengthens_the_timeout() {
        assert_eq!(after_election(2 * LEASE).await, 4 * LEASE);
        assert_eq!(after_election(5 * LEASE).await, LEASE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_leader_is_waited_for_but_a_dead_one_is_not() {
        let contact = Contact::new(LEASE);
        contact.heard(leader(1), leader(1), false);
        sleep(2 * LEASE).await;
        assert!(!contact.defers_election());
        contact.heard(leader(1), leader(1), false);
        sleep(3 * LEASE).await;
        assert!(contact.defers_election() && contact.is_led());
        contact.died(leader(1));
        assert!(!contact.defers_election() && !contact.is_led());
    }

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_leader_is_not_waited_for_but_its_successor_is() {
        let contact = Contact::new(LEASE);
        contact.heard(leader(1), leader(1), false);
        contact.set_abandoned(true);
        contact.heard(leader(1), leader(1), false);
        assert!(!contact.defers_election());
        contact.heard(leader(2), leader(1), false);
        assert!(contact.defers_election());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_pre_vote_that_an_election_waits_for_lengthens_the_timeout() {
        let (contact, asked_at) = (Contact::new(LEASE), Instant::now());
        sleep(LEASE).await;
        contact.pre_vote_answered(asked_at);
        contact.voted();
        sleep(LEASE).await;
        contact.pre_vote_answered(asked_at);
        assert_eq!(contact.timeout.get(), 2 * LEASE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_that_was_paused_starts_no_election() {
        let contact = Contact::new(LEASE);
        contact.heard(leader(1), leader(1), false);
        contact.check(false);
        sleep(3 * LEASE).await;
        assert!(contact.defers_election());
    }

    #[tokio::test(start_paused = true)]
    async fn unplanned_elections_are_counted_and_at_last_lengthen_the_timeout() {
        let contact = Contact::new(LEASE);
        contact.hands_over(leader(0));
        (0..=ELECTIONS_MAX as u64).for_each(|term| contact.succeeded(leader(term)));
        assert_eq!(contact.recent_elections(), ELECTIONS_MAX);
        assert_eq!(contact.timeout.get(), LEASE);
        contact.succeeded(leader(99));
        assert_eq!(contact.timeout.get(), 2 * LEASE);
        sleep(ELECTIONS_WINDOW).await;
        assert_eq!(contact.recent_elections(), 0);
    }
}
