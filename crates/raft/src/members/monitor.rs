//! Surveys the other members once a second, to detect lag, alarms, a slow disk, wrong clocks, divergence,
//! address changes and a second cluster.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_core::ids::{NodeId, ShardId};
use quorate_storage::LogStats;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::environment::time::QuorumClock;
use crate::error::Failure;
use crate::machine::divergence::{self, Divergence};
use crate::members::addresses::Addresses;
use crate::members::membership::Membership;
use crate::members::second_cluster::SecondCluster;
use crate::members::survey::Survey;

const ASK_EVERY: Duration = Duration::from_secs(1);
/// A node is behind if it has not applied what the leader had applied this many rounds ago.
const BEHIND_AFTER_ROUNDS: usize = 3;
/// Rounds that a leader with an alarm waits before it transfers leadership. Nodes that fill up together all
/// raise their alarms within this time, and then a transfer would not help.
const HAND_OVER_AFTER_ROUNDS: u32 = 3;

/// The duration of a flush is the median of this many rounds, so one stalled flush does not count.
const FLUSH_ROUNDS: usize = 3;
/// Older flushes say nothing about the disk now.
const FLUSH_AGE_MAX: Duration = Duration::from_secs(60);

/// What the last round found.
#[derive(Clone, Debug, Default)]
pub(crate) struct Findings {
    /// By how many entries this node is behind the leader, if it does not keep up.
    pub(crate) behind: Option<u64>,
    /// Another member's alarm, if the responsive voters without an alarm are not a majority.
    pub(crate) alarm: Option<String>,
    /// This node has an alarm, and a majority of the voters has none.
    pub(crate) is_alarm_outvoted: bool,
    /// See [`Status::second_cluster`](crate::Status::second_cluster).
    pub(crate) second_cluster: Option<String>,
    pub(crate) quorum_clock: Option<QuorumClock>,
    /// See [`Consensus::recent_flush`](crate::Consensus::recent_flush).
    pub(crate) recent_flush: Option<Duration>,
    /// The members that did not answer. None before the first round.
    pub(crate) unreachable: Option<Vec<NodeId>>,
}

/// Measures how long flushes have taken lately.
#[derive(Default)]
struct FlushTimes {
    flushes: u64,
    total: Duration,
    /// The mean of each of the last rounds that had a flush, with the round's end.
    means: VecDeque<(Instant, Duration)>,
}

/// Returns when the machine versions of this node and of a member do not fit together.
pub(crate) async fn run(
    cluster: Membership,
    peer_list: Vec<String>,
    mut second_cluster: SecondCluster,
    findings: watch::Sender<Findings>,
    diverged: watch::Sender<Option<Divergence>>,
) -> Failure {
    let mut addresses = Addresses::new(cluster.clone(), peer_list);
    let mut leader_indexes = VecDeque::new();
    let (mut alarm_rounds, mut flushes) = (0, FlushTimes::default());
    let mut flushed_at = 0;
    loop {
        tokio::time::sleep(ASK_EVERY).await;
        let survey = cluster.survey().await;
        if let Err(older) = cluster.check_members_reach_floor(&survey) {
            return Failure::OlderMember(older);
        }
        if cluster.identity.shard == ShardId::ROOT {
            report_links(&cluster, &survey);
        }

        leader_indexes.push_back(leader_index(&survey));
        let earlier = (leader_indexes.len() > BEHIND_AFTER_ROUNDS).then(|| leader_indexes.pop_front());
        let applied = cluster.state.applied().map_or(0, |id| id.index);
        // The commit index becomes durable only with a flush. After a restart without a leader, a standby would leave the last
        // entry out of its backups, and the root would check a recovery's login without the last change of access.
        if (cluster.identity.shard == ShardId::ROOT || cluster.state.is_learner(cluster.identity.node_id))
            && std::mem::replace(&mut flushed_at, applied) != applied
        {
            cluster.state.store.log.append(Vec::new(), Box::new(drop));
        }
        let is_behind = earlier.flatten().is_some_and(|index| applied < index);
        let latest = leader_indexes.iter().copied().max().unwrap_or(0);
        let has_alarm = cluster.state.alarm.lock().is_some();
        let with_room = voters_with_room(&survey);
        let majority_has_room = with_room.len() + usize::from(!has_alarm) > survey.voters.len() / 2;
        let voters = survey
            .peers
            .iter()
            .filter(|peer| survey.voters.contains(&peer.id));
        let hellos = voters.filter_map(|peer| peer.hello.as_ref());
        let mut alarms = hellos.map(|hello| &hello.alarm).filter(|alarm| !alarm.is_empty());
        let silent = survey.peers.iter().filter(|peer| peer.hello.is_none());
        findings.send_replace(Findings {
            unreachable: Some(silent.map(|peer| NodeId(peer.id)).collect()),
            behind: is_behind.then(|| latest.saturating_sub(applied).max(1)),
            alarm: alarms.next().filter(|_| !majority_has_room).cloned(),
            is_alarm_outvoted: has_alarm && majority_has_room,
            second_cluster: second_cluster.update(&cluster, &survey).await,
            quorum_clock: cluster.quorum_clock(&survey),
            recent_flush: flushes.update(&cluster.state.store.log.stats()),
        });

        if let Err(unsupported) = divergence::update(&cluster, &survey, &diverged).await {
            return Failure::Version(unsupported);
        }
        addresses.update(&survey).await;

        // A leader refuses publishes under its own alarm, and a minority must not stop the cluster.
        let should_hand_over = has_alarm && majority_has_room && cluster.lead().is_ok();
        alarm_rounds = if should_hand_over { alarm_rounds + 1 } else { 0 };
        if alarm_rounds >= HAND_OVER_AFTER_ROUNDS
            && let Err(error) = cluster.transfer(with_room.first().copied()).await
        {
            tracing::warn!(%error, "hand over the leadership of a node that is past a watermark");
        }
    }
}

impl FlushTimes {
    /// Called once in each round. None unless most of the last rounds with a flush are recent.
    fn update(&mut self, log: &LogStats) -> Option<Duration> {
        let count = u32::try_from(log.flushes - self.flushes).unwrap_or(u32::MAX);
        let mean = log.flush_total.saturating_sub(self.total).checked_div(count);
        (self.flushes, self.total) = (log.flushes, log.flush_total);
        self.means.extend(mean.map(|mean| (Instant::now(), mean)));
        self.means.drain(..self.means.len().saturating_sub(FLUSH_ROUNDS));
        self.means.retain(|(at, _)| at.elapsed() < FLUSH_AGE_MAX);
        let mut means = Vec::from_iter(self.means.iter().map(|(_, mean)| *mean));
        means.sort_unstable();
        means.into_iter().rev().nth(FLUSH_ROUNDS / 2)
    }
}

/// Passes on what a round of the root has learned about the links.
fn report_links(cluster: &Membership, survey: &Survey) {
    let links = &cluster.groups.links;
    for peer in survey
        .peers
        .iter()
        .filter(|peer| survey.voters.contains(&peer.id))
    {
        match &peer.hello {
            Some(hello) => links.note_answer(NodeId(peer.id), hello),
            None => links.note_no_answer(NodeId(peer.id)),
        }
    }
}

/// The other voters that answer and have no alarm.
fn voters_with_room(survey: &Survey) -> Vec<NodeId> {
    let voters = survey
        .peers
        .iter()
        .filter(|peer| survey.voters.contains(&peer.id));
    let with_room = voters.filter(|peer| peer.hello.as_ref().is_some_and(|hello| hello.alarm.is_empty()));
    with_room.map(|peer| NodeId(peer.id)).collect()
}

/// 0 if this node leads, or the leader did not answer.
fn leader_index(survey: &Survey) -> u64 {
    let leader = survey.peers.iter().find(|peer| Some(peer.id) == survey.leader);
    leader
        .and_then(|peer| peer.hello.as_ref())
        .map_or(0, |hello| hello.state_index)
}
