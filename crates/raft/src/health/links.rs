//! What this node knows of its own links and disk, and what the other nodes report of theirs. All its Raft groups share it.
//!
//! Nodes are named by their ids in the root. While nothing is late nothing is probed, and the reports are empty. A node that suspects a
//! fault asks the nodes that it reaches to probe too, and those ask theirs, so that a leader behind a broken link learns of it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_core::ids::NodeId;
use quorate_proto::internal::{HealthReport, HelloResponse};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{CHECK_EVERY, Waits};

/// How long a reason to probe, and a report, stay valid. It covers a round of the monitor.
const VALID_FOR: Duration = Duration::from_millis(2_500);
/// The spread of a node's own suspicion.
const SPREAD_MAX: usize = 2;
/// A node is reported as reached only if it has answered within this time, so that one that has just failed is not.
const ANSWERED_WITHIN: Duration = Duration::from_millis(600);
/// A node whose report is older may have stopped, so its links count no more. That is too short for a leader to give way to it.
const REACHED_FOR: Duration = Duration::from_secs(1);
/// A link is slow if this many round trips in a row were.
const SLOW_ROUND_TRIPS: usize = 4;
/// A link is shown to operators once it has been broken for this long.
const BROKEN_AFTER: Duration = Duration::from_secs(3);
/// How long a node that gave way lets the others lead. It starts again while most of its links are bad.
const RELUCTANT_FOR: Duration = Duration::from_secs(60);

/// Clones share the knowledge.
#[derive(Clone, Default)]
pub(crate) struct Links {
    state: Arc<Mutex<State>>,
    /// There is a reason to probe.
    pub(super) wake: Arc<Notify>,
    /// This node has given up the leadership of a group.
    pub(crate) gave_way: Arc<Notify>,
}

#[derive(Default)]
struct State {
    /// For each spread, until when this node probes and reports it.
    probes_until: [Option<Instant>; SPREAD_MAX + 1],
    disk_stuck_until: Option<Instant>,
    transferring_until: Option<Instant>,
    reluctant_until: Option<Instant>,
    /// Of the nodes that are being probed.
    links: BTreeMap<NodeId, Link>,
    /// With their times of arrival.
    reports: BTreeMap<NodeId, (Instant, HealthReport)>,
    /// The nodes that did not answer the last `Hello`, and whether each has sent one since.
    unanswered: BTreeMap<NodeId, bool>,
    /// The nodes whose certificate has expired.
    expired: BTreeSet<NodeId>,
}

#[derive(Default)]
struct Link {
    /// The result of the last large probe.
    takes_large: Option<bool>,
    /// Since when large probes fail in either direction although that node runs.
    broken_since: Option<Instant>,
    answered_at: Option<Instant>,
    /// When that node last said that it is in a long apply.
    applying_at: Option<Instant>,
    /// For each of the last round trips, whether it was slow.
    round_trips: VecDeque<bool>,
}

fn is_future(until: Option<Instant>) -> bool {
    until.is_some_and(|until| Instant::now() < until)
}

impl Links {
    /// Something on this node is late, so it probes its links and asks the others to probe theirs.
    pub(crate) fn suspect(&self) {
        self.probe(SPREAD_MAX);
    }

    fn probe(&self, spread: usize) {
        self.state.lock().probes_until[spread.min(SPREAD_MAX)] = Some(Instant::now() + VALID_FOR);
        self.wake.notify_one();
    }

    /// Called at each check of a Raft group whose disk is stuck.
    pub(super) fn note_stuck_disk(&self) {
        self.state.lock().disk_stuck_until = Some(Instant::now() + 2 * CHECK_EVERY);
        self.suspect();
    }

    /// Called at each check of a Raft group that this node leads, and that waits for entries whose bytes move.
    pub(super) fn note_transfer(&self) {
        self.state.lock().transferring_until = Some(Instant::now() + VALID_FOR);
    }

    /// Whether a leader waits for entries whose bytes move, or else this node for commands that it `is_forwarding`. A broken link or a
    /// stuck disk makes a node send the same bytes again and again, so that does not count.
    pub(crate) fn has_transfer(&self, is_forwarding: bool) -> bool {
        let (own, state) = (self.own_report(), self.state.lock());
        let reports = || state.current().map(|(_, report)| report).chain([&own]);
        (is_forwarding || reports().any(|it| it.transferring))
            && !reports().any(|it| it.disk_stuck)
            && !state.has_broken_link()
    }

    pub(super) fn note_giving_way(&self) {
        self.state.lock().reluctant_until = Some(Instant::now() + RELUCTANT_FOR);
        self.gave_way.notify_waiters();
    }

    /// Whether this node should lead only if no other one can.
    pub(crate) fn is_reluctant(&self) -> bool {
        let state = self.state.lock();
        is_future(state.reluctant_until) || is_future(state.disk_stuck_until)
    }

    /// A member has sent `Hello`.
    pub(crate) fn note_call(&self, from: NodeId) {
        let mut state = self.state.lock();
        state
            .unanswered
            .entry(from)
            .and_modify(|has_called| *has_called = true);
    }

    /// A voter has answered `Hello`.
    pub(crate) fn note_answer(&self, from: NodeId, hello: &HelloResponse) {
        self.take_report(from, hello.health.clone().unwrap_or_default());
        let mut state = self.state.lock();
        state.unanswered.remove(&from);
        match hello.certificate_expired {
            true => state.expired.insert(from),
            false => state.expired.remove(&from),
        };
    }

    /// A node whose certificate has expired keeps its connections, but a probe could open none to it.
    pub(super) fn can_probe(&self, node: NodeId) -> bool {
        !self.state.lock().expired.contains(&node)
    }

    /// A voter has not answered `Hello`. If it has called this node since its last failure, the link works in one direction only.
    pub(crate) fn note_no_answer(&self, from: NodeId) {
        if self.state.lock().unanswered.insert(from, false) == Some(true) {
            self.suspect();
        }
    }

    /// Takes a member's report.
    pub(crate) fn take_report(&self, from: NodeId, report: HealthReport) {
        if let Some(spread) = report.spread.checked_sub(1) {
            self.probe((spread as usize).min(SPREAD_MAX - 1));
        }
        let mut state = self.state.lock();
        state.reports.retain(|_, (at, _)| at.elapsed() < VALID_FOR);
        state.reports.insert(from, (Instant::now(), report));
    }

    /// A leader is in a long apply. A successor would have to apply the same entry, so the probes that fail meanwhile have no result.
    pub(crate) fn note_applying(&self, leader: NodeId) {
        let mut state = self.state.lock();
        if state.probes_until.into_iter().any(is_future) {
            state.links.entry(leader).or_default().applying_at = Some(Instant::now());
        }
    }

    pub(super) fn note_large_probe(&self, to: NodeId, began: Instant, has_passed: bool) {
        let mut state = self.state.lock();
        let link = state.links.entry(to).or_default();
        link.takes_large = (has_passed || link.applying_at < Some(began)).then_some(has_passed);
    }

    pub(super) fn note_round_trip(&self, to: NodeId, is_slow: bool) {
        let mut state = self.state.lock();
        let link = state.links.entry(to).or_default();
        link.answered_at = Some(Instant::now());
        link.round_trips.truncate(SLOW_ROUND_TRIPS - 1);
        link.round_trips.push_front(is_slow);
    }

    /// Updates what follows from the probes, and returns whether they should go on. A fault keeps them going until it has ended.
    pub(super) fn keeps_probing(&self, own: NodeId) -> bool {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let running = state.running();
        let (complaining, mut good, mut bad) = (state.failing_to_reach(own), 0, 0);
        for (node, link) in &mut state.links {
            let is_broken =
                link.takes_large == Some(false) && running.contains(node) || complaining.contains(node);
            link.broken_since = is_broken.then(|| link.broken_since.unwrap_or(now));
            bad += usize::from(is_broken || link.is_slow());
            good += usize::from(link.takes_large == Some(true) && !is_broken && !link.is_slow());
        }
        if state.has_broken_link() {
            state.probes_until[SPREAD_MAX] = Some(now + VALID_FOR);
        }
        if is_future(state.reluctant_until) && bad > good {
            state.reluctant_until = Some(now + RELUCTANT_FOR);
            state.probes_until[0] = Some(now + VALID_FOR);
        }
        state.probes_until.into_iter().any(is_future)
    }

    /// The probes have ended, or go to other nodes from now on.
    pub(super) fn keep_only(&self, nodes: &[NodeId]) {
        self.state.lock().links.retain(|node, _| nodes.contains(node));
    }

    pub(crate) fn own_report(&self) -> HealthReport {
        let state = self.state.lock();
        let listed = |is_listed: fn(&Link) -> bool| {
            let links = state.links.iter().filter(|(_, link)| is_listed(link));
            links.map(|(node, _)| node.0).collect()
        };
        let spread = state.probes_until.into_iter().rposition(is_future);
        HealthReport {
            spread: spread.unwrap_or(0) as u32,
            reached: listed(Link::is_reached),
            broken: listed(|link| link.takes_large == Some(false)),
            slow: listed(Link::is_slow),
            disk_stuck: is_future(state.disk_stuck_until),
            transferring: is_future(state.transferring_until) && !state.has_broken_link(),
        }
    }

    /// The current reports of all nodes, with this one's as that of `own`. None while this node does not probe.
    pub(super) fn reports(&self, own: NodeId) -> Option<BTreeMap<NodeId, HealthReport>> {
        if self.state.lock().links.is_empty() {
            return None;
        }
        let own_report = self.own_report();
        let state = self.state.lock();
        let current = state
            .reports
            .iter()
            .filter(|(_, (at, _))| at.elapsed() < VALID_FOR);
        let others = current.map(|(node, (at, report))| {
            let mut report = report.clone();
            report.reached.retain(|_| at.elapsed() < REACHED_FOR);
            (*node, report)
        });
        Some(others.chain([(own, own_report)]).collect())
    }

    /// The nodes that run, and with which this node has been unable to exchange large requests for some seconds.
    pub(crate) fn lastingly_broken(&self) -> Vec<NodeId> {
        let state = self.state.lock();
        let broken = state.links.iter().filter(|(_, link)| link.is_lastingly_broken());
        broken.map(|(node, _)| *node).collect()
    }

    /// Whether the link to a leader is too broken to serve clients. A link that is slow too may only be overloaded, so it counts only if
    /// no `commands` pass. On any other, small commands that pass say nothing about deliveries.
    pub(crate) fn is_cut_from(&self, leader: NodeId, commands: &Waits) -> bool {
        self.state.lock().links.get(&leader).is_some_and(|link| {
            let is_fast = link.has_just_answered() && !link.round_trips.contains(&true);
            link.is_lastingly_broken() && (is_fast || !commands.has_progressed_within(BROKEN_AFTER))
        })
    }
}

impl State {
    /// The reports that are still valid.
    fn current(&self) -> impl Iterator<Item = (NodeId, &HealthReport)> {
        let valid = self
            .reports
            .iter()
            .filter(|(_, (at, _))| at.elapsed() < VALID_FOR);
        valid.map(|(node, (_, report))| (*node, report))
    }

    fn has_broken_link(&self) -> bool {
        self.links.values().any(|link| link.broken_since.is_some())
    }

    /// The nodes that report that their large probes do not reach a node.
    fn failing_to_reach(&self, node: NodeId) -> BTreeSet<NodeId> {
        let fails = |report: &HealthReport| report.broken.contains(&node.0);
        let failing = self.current().filter(|(_, report)| fails(report));
        failing.map(|(from, _)| from).collect()
    }

    /// The nodes that this node or another one has heard from lately.
    fn running(&self) -> BTreeSet<NodeId> {
        let reports = self.current().map(|(_, report)| report);
        let reached = reports.flat_map(|it| &it.reached).copied().map(NodeId);
        self.current().map(|(node, _)| node).chain(reached).collect()
    }
}

impl Link {
    fn is_reached(&self) -> bool {
        self.takes_large == Some(true) && self.has_just_answered()
    }

    fn has_just_answered(&self) -> bool {
        self.answered_at.is_some_and(|at| at.elapsed() < ANSWERED_WITHIN)
    }

    fn is_lastingly_broken(&self) -> bool {
        self.broken_since.is_some_and(|at| at.elapsed() >= BROKEN_AFTER)
    }

    fn is_slow(&self) -> bool {
        self.round_trips.len() == SLOW_ROUND_TRIPS && !self.round_trips.contains(&false)
    }
}
