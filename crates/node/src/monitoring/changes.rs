//! Records the changes of the root and the shards as [events](crate::services::events). All nodes word an election or a membership change
//! alike, so that a client can merge their lists.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_core::ids::{Millis, NodeId, ShardId, Timestamp};
use quorate_raft::Status;
use tokio::time::Instant;

use crate::broker::Broker;
use crate::services::events::EventKind;

const CHECK_EVERY: Duration = Duration::from_millis(500);

/// A leader reports a member that has not answered for this long, and a node that it has had no leader.
const SILENT_AFTER: Duration = Duration::from_secs(3);

/// An older step of a move is one that this node replays after its start.
const MOVE_NEWS_WITHIN: Millis = Millis(5_000);

/// The part of a [`Status`] whose changes are events.
#[derive(Default)]
struct Observed {
    /// The term, and the name of its leader.
    leader: Option<(u64, String)>,
    alarm: Option<String>,
    /// The name of each, and whether it votes.
    members: BTreeMap<NodeId, (String, bool)>,
}

/// The same for a shard.
#[derive(Default)]
struct ObservedShard {
    leader: Option<(u64, String)>,
    alarm: Option<String>,
    /// It has had no leader for [`SILENT_AFTER`].
    is_unavailable: bool,
}

/// Records the changes of this node's status.
pub(crate) async fn watch_cluster(broker: Broker, name: String) {
    let events = &broker.services().events;
    let record = |kind, message: String| events.record(broker.groups().local_time(), kind, &message, None);
    record(EventKind::Member, format!("node {name} started"));
    let (mut leadership, mut before) = (broker.leadership(), Observed::default());
    let (mut elected_at, mut silent) = (Instant::now(), BTreeSet::new());
    let (mut led_at, mut was_leaderless) = (Instant::now(), false);
    let (mut shards, mut move_step) = (BTreeMap::new(), (0, false));
    loop {
        // A node names its last leader until there is a new one, so a lost majority does not change its status.
        if broker.root().consensus.hears_leader() {
            led_at = Instant::now();
        }
        let is_leaderless = led_at.elapsed() > SILENT_AFTER;
        if std::mem::replace(&mut was_leaderless, is_leaderless) != is_leaderless {
            record(
                EventKind::Member,
                format!("node {name} {}", leader_change(is_leaderless)),
            );
        }
        let status = broker.status();
        let now = Observed::of(&status);
        if now.leader != before.leader {
            (elected_at, silent) = (Instant::now(), BTreeSet::new());
        }
        now.report_changes(&before, &name, record);
        shards = report_shards(&broker, &now, shards, record);
        report_moves(&broker, &mut move_step, record);
        report_trims(&broker, &name, record);
        before = now;
        let is_leader = status.role == quorate_raft::Role::Leader;
        for member in status
            .members
            .iter()
            .filter(|member| is_leader && member.voter && !member.leader)
        {
            let is_silent = member.ack_age.unwrap_or_else(|| elected_at.elapsed()) > SILENT_AFTER;
            if is_silent && silent.insert(member.node_id) {
                record(
                    EventKind::Member,
                    format!("node {} does not answer the leader", member.name),
                );
            } else if !is_silent && silent.remove(&member.node_id) {
                record(
                    EventKind::Member,
                    format!("node {} answers the leader again", member.name),
                );
            }
        }
        if let Ok(Err(_)) = tokio::time::timeout(CHECK_EVERY, leadership.changed()).await {
            return;
        }
    }
}

fn report_trims(broker: &Broker, name: &str, report: impl Fn(EventKind, String)) {
    let groups = broker.groups();
    let members = groups.replicas().into_iter().chain([groups.root_member()]);
    let bytes: u64 = members
        .map(|member| member.shard().trimmed_history_bytes.swap(0, Ordering::Relaxed))
        .sum();
    if bytes > 0 {
        let mebibytes = bytes.div_ceil(1 << 20);
        let text = format!(
            "node {name} is short of disk space, and removed the oldest {mebibytes} MiB of the largest histories"
        );
        report(EventKind::Alarm, text);
    }
}

/// Reports how the shards have changed since `before`, and returns what they are now.
fn report_shards(
    broker: &Broker,
    root: &Observed,
    mut before: BTreeMap<ShardId, ObservedShard>,
    report: impl Fn(EventKind, String),
) -> BTreeMap<ShardId, ObservedShard> {
    let observe = |shard: ShardId| {
        let placement = broker
            .groups()
            .look_at_placements(|all| Some(all.of_shard(shard)?.name.clone()))?;
        let subject = format!("shard {shard} of placement {placement}");
        let (before, leadership) = (
            before.remove(&shard).unwrap_or_default(),
            broker.groups().leadership_of(shard),
        );
        let leader = leadership
            .leader
            .and_then(|it| Some((leadership.term, root.members.get(&it.node_id)?.0.clone())));
        let now = ObservedShard {
            is_unavailable: leader.is_none()
                && (before.is_unavailable
                    || broker.groups().leaderless_since(shard).elapsed() > SILENT_AFTER),
            alarm: if leader.is_some() {
                broker.groups().alarm_of(shard)
            } else {
                before.alarm.clone()
            },
            leader,
        };
        if let Some((term, node)) = now.leader.as_ref().filter(|_| now.leader != before.leader) {
            report(
                EventKind::Election,
                format!("node {node} was elected leader of {subject} in term {term}"),
            );
        }
        // As an election, the second outage would be merged with the first, because it has the same text.
        if now.is_unavailable != before.is_unavailable {
            report(
                EventKind::Member,
                format!("{subject} {}", leader_change(now.is_unavailable)),
            );
        }
        match (&before.alarm, &now.alarm) {
            (None, Some(alarm)) => report(EventKind::Alarm, format!("an alarm began in {subject}: {alarm}")),
            (Some(_), None) => report(EventKind::Alarm, format!("the alarm in {subject} ended")),
            _ => {}
        }
        Some((shard, now))
    };
    broker
        .groups()
        .ready_shards()
        .into_iter()
        .filter_map(observe)
        .collect()
}

/// Reports the steps of moves after `seen`: the id of a move, and whether it has ended. Every user sees events, so they name
/// neither queues nor vhosts.
fn report_moves(broker: &Broker, seen: &mut (u64, bool), report: impl Fn(EventKind, String)) {
    // Cluster time stands still while the cluster is down, so only the node's clock shows that a replayed step is old.
    let (status, now) = (
        broker.services().mover.known_move_status(),
        broker.groups().local_time(),
    );
    let mut step = |step: (u64, bool), age: Millis, to: &str, what: &str| {
        if step > *seen && age < MOVE_NEWS_WITHIN {
            report(
                EventKind::Move,
                format!("move {} of queues to {to} {what}", step.0),
            );
        }
        *seen = step.max(*seen);
    };
    if let Some(last) = &status.last {
        let end = last.undone.as_ref().map_or("is done", |_| "was undone");
        step(
            (last.id, false),
            now.since(last.began_at),
            last.request.to.as_str(),
            "began",
        );
        step(
            (last.id, true),
            now.since(last.ended_at),
            last.request.to.as_str(),
            end,
        );
    }
    if let Some(running) = &status.running {
        let began_at = Timestamp(broker.wall_time().0.saturating_sub(running.paused.0));
        step(
            (running.id, false),
            now.since(began_at),
            running.request.to.as_str(),
            "began",
        );
    }
}

fn leader_change(is_leaderless: bool) -> &'static str {
    match is_leaderless {
        true => "has no leader with a majority",
        false => "has a leader again",
    }
}

impl Observed {
    fn of(status: &Status) -> Self {
        let leader = status.members.iter().find(|member| member.leader);
        let members = status
            .members
            .iter()
            .map(|it| (it.node_id, (it.name.clone(), it.voter)));
        Self {
            leader: leader.map(|leader| (status.term, leader.name.clone())),
            alarm: status.alarm.clone(),
            members: members.collect(),
        }
    }

    fn report_changes(&self, before: &Self, node: &str, mut report: impl FnMut(EventKind, String)) {
        use EventKind::{Alarm, Election, Member};
        match (&before.leader, &self.leader) {
            (old, Some((term, name))) if *old != self.leader => {
                report(Election, format!("node {name} was elected leader in term {term}"));
            }
            (Some((term, name)), None) => report(
                Election,
                format!("the leadership of node {name} in term {term} ended"),
            ),
            _ => {}
        }
        match (&before.alarm, &self.alarm) {
            (None, Some(alarm)) => report(Alarm, format!("an alarm began on node {node}: {alarm}")),
            (Some(_), None) => report(Alarm, format!("the alarm on node {node} ended")),
            _ => {}
        }
        // The first members that a node learns of have not joined just then.
        for (id, (name, is_voter)) in self.members.iter().filter(|_| !before.members.is_empty()) {
            let was_voter = before.members.get(id).map(|(_, was_voter)| *was_voter);
            if was_voter.is_none() {
                report(Member, format!("node {name} joined the cluster"));
            }
            if *is_voter && was_voter != Some(true) {
                report(Member, format!("node {name} became a voter"));
            }
        }
        for (_, (name, _)) in before
            .members
            .iter()
            .filter(|(id, _)| !self.members.contains_key(id))
        {
            report(Member, format!("node {name} was removed from the cluster"));
        }
    }
}
