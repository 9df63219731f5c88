//! Describes what a move includes, how long it pauses its queues, and what is different afterwards.

use std::collections::BTreeSet;

use quorate_core::command::Destination;
use quorate_core::ids::{Millis, PlacementName, ShardId, VhostName};
use quorate_core::limits::MOVED_LEASES_MAX;
use quorate_core::outcome::Rejection;
use quorate_core::placement::{MovePlan, Selection};
use quorate_core::{QueueView, StateMachine};

use super::Mover;
use super::mover::too_many_leases;
use crate::common::error::BrokerError;
use crate::requests::stored;

/// The rates and the fixed time of an estimate. They are those of slow machines, so that a pause is rarely longer.
const MESSAGES_PER_MS: u64 = 50;

const BYTES_PER_MS: u64 = 25_000;

const STEPS_TAKE: Millis = Millis(200);

/// Most queues that a warning about dead letters names.
const NAMED_SOURCES_MAX: usize = 20;

/// What a move includes.
#[derive(Clone, Debug, Default)]
pub struct MoveView {
    /// The [id](quorate_core::placement::Move::id) of the move that was begun. None for a dry run, and if nothing is left to move.
    pub id: Option<u64>,
    /// Its queues and exchanges.
    pub members: Vec<MoveMember>,
    /// For how long the clients of those will wait.
    pub estimated_pause: Millis,
    /// What is different afterwards, in sentences.
    pub changes: Vec<String>,
}

/// A queue or an exchange of a move.
#[derive(Clone, Debug)]
pub struct MoveMember {
    /// Its kind and name.
    pub name: Destination,
    /// None is the root.
    pub from: Option<PlacementName>,
    /// In any state, with its history. 0 for an exchange.
    pub messages: u64,
    /// Of those messages.
    pub bytes: u64,
    /// Those that a worker holds.
    pub leased: u64,
}

impl Mover {
    pub(crate) async fn describe(
        &self,
        vhost: &VhostName,
        selection: &Selection,
        plan: &MovePlan,
    ) -> Result<MoveView, BrokerError> {
        let mut queues = self.groups().look_at_root(|state| {
            let queue = |(name, _): &(Destination, _)| match name {
                Destination::Queue(name) => state.queue(name),
                Destination::Exchange(_) => None,
            };
            Vec::from_iter(plan.members.iter().filter_map(queue))
        });
        let sources = queues
            .iter()
            .flat_map(|queue| self.groups().shards_of_queue(&queue.name));
        let (sources, targets) = (
            BTreeSet::from_iter(sources),
            self.groups().look_at_root(|state| target_shards(state, plan)),
        );
        for shard in sources.iter().chain(&targets) {
            self.groups().wait_for_leader(*shard).await?;
        }
        self.summaries.complete_queues(&mut queues).await;
        if queues.iter().any(|queue| queue.partial.is_some()) {
            return Err(BrokerError::Busy(
                "the messages cannot be counted, because a partition does not answer; try again, and see `quorate cluster status`",
            ));
        }
        // A stream or a history is copied in blocks, so only its bytes take time.
        let (mut of_queues, mut records) = (Vec::new(), 0);
        for queue in &queues {
            let (acked, acked_bytes) = match queue.settings.keeps_history() {
                true => self.summaries.history_size(queue).await?,
                false => (0, 0),
            };
            check_history_fits(queue, acked_bytes, targets.len())?;
            records += stored(&queue.counts) * u64::from(!queue.settings.is_stream());
            of_queues.push(MoveMember {
                name: Destination::Queue(queue.name.clone()),
                from: queue.settings.placement.clone(),
                messages: stored(&queue.counts) + acked,
                bytes: queue.counts.bytes + acked_bytes,
                leased: queue.counts.leased,
            });
        }
        let exchanges = plan
            .members
            .iter()
            .filter(|(name, _)| matches!(name, Destination::Exchange(_)));
        let of_exchanges = exchanges.cloned().map(|(name, from)| MoveMember {
            name,
            from,
            messages: 0,
            bytes: 0,
            leased: 0,
        });
        let mut members = Vec::from_iter(of_queues.into_iter().chain(of_exchanges));
        members.sort_by(|one, other| one.name.cmp(&other.name));
        let sum = |of: fn(&MoveMember) -> u64| members.iter().map(of).sum::<u64>();
        if sum(|it| it.leased) > MOVED_LEASES_MAX as u64 {
            return Err(Rejection::LimitExceeded(too_many_leases()).into());
        }
        let copy_ms = records / MESSAGES_PER_MS + sum(|it| it.bytes) / BYTES_PER_MS;
        Ok(MoveView {
            id: None,
            estimated_pause: Millis(if queues.is_empty() {
                0
            } else {
                STEPS_TAKE.0 + copy_ms
            }),
            changes: changes(vhost, selection, plan, &queues, targets.len()),
            members,
        })
    }
}

/// A history is copied into one partition, which keeps only its share of `keep_bytes`.
fn check_history_fits(queue: &QueueView, bytes: u64, partitions: usize) -> Result<(), BrokerError> {
    let (name, needed) = (&queue.name, bytes * partitions as u64);
    if partitions > 1 && needed > queue.settings.keep_bytes {
        return Err(BrokerError::Invalid {
            field: "to",
            problem: format!(
                "queue {name} would lose a part of its history, because that is copied into one of {partitions} partitions, and each \
                 keeps only its share of keep_bytes; raise keep_bytes to more than {needed}, or trim the history"
            ),
        });
    }
    Ok(())
}

pub(crate) fn target_shards(state: &StateMachine, plan: &MovePlan) -> Vec<ShardId> {
    let to = plan
        .to
        .as_ref()
        .and_then(|name| state.placements().by_name.get(name));
    to.map_or_default(|it| it.shards.clone())
}

/// What clients and operators can notice after a move.
fn changes(
    vhost: &VhostName,
    selection: &Selection,
    plan: &MovePlan,
    queues: &[QueueView],
    partitions: usize,
) -> Vec<String> {
    let mut changes = Vec::new();
    if *selection == Selection::All {
        changes.push(format!(
            "The default placement of vhost {vhost} becomes {}.",
            plan.target()
        ));
    } else if !queues.is_empty() {
        changes.push(
            "A transaction, a batch, a CC header or a redrive cannot span these queues and those of another placement. Name such partners \
             in the move, because no definition shows them."
                .to_owned(),
        );
    }
    for policy in &plan.other_policies {
        changes.push(format!(
            "The {policy} still puts new queues or exchanges into another placement. Change it after the move."
        ));
    }
    for it in &plan.staying {
        let (kind, name) = (it.kind(), it.name());
        changes.push(format!(
            "The {kind} {name} stays where it is, because it is linked to a built-in exchange, or because it is or has a \
             stream, which cannot have several partitions."
        ));
    }
    if plan.to.is_some() && queues.iter().any(|queue| queue.settings.placement.is_none()) {
        changes.push("A transaction that acks a message and sends a direct reply is refused.".to_owned());
    }
    if partitions > 1 && !queues.is_empty() {
        changes.push(format!(
            "Order, priorities and deduplication hold within each of {partitions} partitions. Groups stay in order. Messages \
             without a group can be overtaken by those that are published after the move."
        ));
        changes
            .push("A batch or a transaction whose messages are in several partitions is refused.".to_owned());
    }
    for QueueView { name, settings, .. } in queues {
        if settings.keeps_history() {
            changes.push(format!(
                "The history of queue {name} is copied too. A running replay of it must start again. \
                 `quorate queue trim {name} --all` shortens the pause."
            ));
        }
        if partitions > 1
            && (settings.limits_length() || settings.queue_limit().is_some() || settings.leased_max > 0)
        {
            changes.push(format!(
                "The partitions share the limits of queue {name}, and can exceed a length for a moment."
            ));
        }
    }
    if !plan.unlinked_sources.is_empty() && !queues.is_empty() {
        let names = Vec::from_iter(
            plan.unlinked_sources
                .iter()
                .take(NAMED_SOURCES_MAX)
                .map(Destination::name),
        );
        let more = if names.len() < plan.unlinked_sources.len() {
            " and others"
        } else {
            ""
        };
        changes.push(format!(
            "The dead letters of {}{more} go to the queues that their routing keys name, and stay in the dead set if those \
             are in another placement. Name both sides in the move.",
            names.join(", ")
        ));
    }
    changes
}
