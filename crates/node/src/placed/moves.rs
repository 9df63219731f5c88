//! The operator's calls for moves of queues and exchanges to another placement.

use std::collections::BTreeSet;

use quorate_core::MachineVersion;
use quorate_core::access::Role;
use quorate_core::command::Destination;
use quorate_core::ids::{Millis, PlacementName, VhostName};
use quorate_core::limits::MOVED_LEASES_MAX;
use quorate_core::outcome::Rejection;
use quorate_core::placement::{EndedMove, Move, MovePlan, MoveRequest, MoveStep, PlacementChange, Selection};
use quorate_core::{Broker as State, QueueView};

use super::mover::too_many_leases;
use super::queues::stored;
use crate::broker::Broker;
use crate::error::BrokerError;
use crate::words::span;

/// The estimated pause that needs no consent. Clients with default timeouts outlast twice that.
pub const PAUSE_MAX_DEFAULT: Millis = Millis(10_000);
/// The rates and the fixed time of an estimate. They are those of slow machines, so that a pause is rarely longer.
const MESSAGES_PER_MS: u64 = 50;
const BYTES_PER_MS: u64 = 25_000;
const STEPS_TAKE: Millis = Millis(200);
/// Most queues that a warning about dead letters names.
const NAMED_SOURCES_MAX: usize = 20;

/// What an operator asks of a move.
#[derive(Clone, Debug)]
pub struct MoveOptions {
    /// The vhost.
    pub vhost: VhostName,
    /// What to move, with all that is linked to it.
    pub selection: Selection,
    /// A placement, or `root`.
    pub to: PlacementName,
    /// A move with a longer estimated pause is refused.
    pub pause_max: Millis,
    /// Only describe the move. That is not refused for its pause.
    pub is_dry_run: bool,
}

/// What a move includes.
#[derive(Clone, Debug, Default)]
pub struct MoveView {
    /// The [id](Move::id) of the move that was begun. None for a dry run, and if nothing is left to move.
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
    /// In any state. 0 for an exchange.
    pub messages: u64,
    /// Of those messages.
    pub bytes: u64,
    /// Those that a worker holds.
    pub leased: u64,
}

/// The moves of operators.
#[derive(Clone, Debug)]
pub struct MoveStatus {
    /// The one that is running.
    pub running: Option<RunningMove>,
    /// The last one that has ended.
    pub last: Option<EndedMove>,
}

/// A move that is running.
#[derive(Clone, Debug)]
pub struct RunningMove {
    /// See [`Move::id`].
    pub id: u64,
    /// What was asked for.
    pub request: MoveRequest,
    /// For how long its queues have been paused.
    pub paused: Millis,
    /// The copies that were started. More than one follow a failure.
    pub copies: u32,
    /// The messages of the current copy so far. Only the leader knows them.
    pub copied: Option<u64>,
}

impl Broker {
    /// Begins a move, or describes it. Asking again for the one that is running returns its id.
    pub async fn move_queues(&self, options: MoveOptions) -> Result<MoveView, BrokerError> {
        let MoveOptions {
            vhost, selection, to, ..
        } = options;
        let (_, plan) = self
            .look(false, |state, rights| {
                rights.role(Role::Admin)?;
                if state.machine_version() < MachineVersion::V4 {
                    return Err(BrokerError::UpgradePending(
                        "a move needs machine version 4".to_owned(),
                    ));
                }
                Ok(state.plan_move(&vhost, &selection, &to)?)
            })
            .await?;
        let mut view = self.describe(&vhost, &selection, &plan).await?;
        if !plan.members.is_empty() && self.current_move().is_none() {
            self.wait_for_lags().await;
            if let Some(standby) = self.standbys().iter().find(|it| !it.has_caught_up()) {
                let problem = format!(
                    "standby {} is down or behind, and its promotion could lose the moved messages; wait for it, or remove it",
                    standby.name
                );
                return Err(BrokerError::Invalid { field: "to", problem });
            }
        }
        if options.is_dry_run || plan.members.is_empty() && selection != Selection::All {
            return Ok(view);
        }
        // The pause of a running move was accepted, perhaps for fewer messages.
        let is_running = (self.known_move_status().running).is_some_and(|RunningMove { request, .. }| {
            (&request.vhost, &request.selection, &request.to) == (&vhost, &selection, &to)
        });
        if view.estimated_pause > options.pause_max && !is_running {
            let problem = format!(
                "the move would pause its queues for about {}, and {} are accepted; let the backlog shrink, or accept the pause \
                 with --max-pause {}s",
                span(view.estimated_pause),
                span(options.pause_max),
                view.estimated_pause.0.div_ceil(1_000)
            );
            return Err(BrokerError::Invalid {
                field: "max_pause_ms",
                problem,
            });
        }
        let messages = view.members.iter().map(|it| it.messages).sum();
        let request = MoveRequest {
            vhost,
            selection,
            to,
            messages,
        };
        let (position, _) =
            (self.change_placement(None, PlacementChange::Move(MoveStep::Begin(request)))).await?;
        self.root().dispatch().wait_applied(position.index).await;
        view.id = self.look_at_root(|state| {
            let moves = state.moves();
            let current = moves.current.as_ref().filter(|it| it.request.is_some());
            let ids = current
                .map(|it| it.id)
                .into_iter()
                .chain(moves.last.as_ref().map(|it| it.id));
            ids.filter(|id| *id <= position.index).max()
        });
        Ok(view)
    }

    /// Undoes the running move. Returns it as it has ended, or None if there was none.
    pub async fn cancel_move(&self) -> Result<Option<EndedMove>, BrokerError> {
        let Some(RunningMove { id, .. }) = self.move_status_for(Role::Admin).await?.running else {
            return Ok(None);
        };
        let reason = "an operator has cancelled it".to_owned();
        match self
            .change_placement(None, PlacementChange::Move(MoveStep::Cancel { id, reason }))
            .await
        {
            // It may have switched just now.
            Ok(_) | Err(BrokerError::Rejected(Rejection::InvalidArgument { .. })) => {}
            Err(error) => return Err(error),
        }
        Ok(self.move_status().await?.last)
    }

    /// The running move and the last one.
    pub async fn move_status(&self) -> Result<MoveStatus, BrokerError> {
        self.move_status_for(Role::Monitor).await
    }

    async fn move_status_for(&self, role: Role) -> Result<MoveStatus, BrokerError> {
        self.look(false, |_, rights| rights.role(role)).await?;
        Ok(self.known_move_status())
    }

    /// As this node's state has it.
    pub(crate) fn known_move_status(&self) -> MoveStatus {
        let (current, last) =
            self.look_at_root(|state| (state.moves().current.clone(), state.moves().last.clone()));
        let progress = *self.shards().progress.lock();
        let running = current.and_then(|it: Move| {
            let copied = if progress.id == it.id {
                progress.messages
            } else {
                0
            };
            Some(RunningMove {
                id: it.id,
                paused: self.wall_time().since(it.began_at),
                copies: it.copies,
                copied: self.root().is_leading().then_some(copied),
                request: it.request?,
            })
        });
        MoveStatus { running, last }
    }

    async fn describe(
        &self,
        vhost: &VhostName,
        selection: &Selection,
        plan: &MovePlan,
    ) -> Result<MoveView, BrokerError> {
        let mut queues = self.look_at_root(|state| {
            let queue = |(name, _): &(Destination, _)| match name {
                Destination::Queue(name) => state.queue(name),
                Destination::Exchange(_) => None,
            };
            Vec::from_iter(plan.members.iter().filter_map(queue))
        });
        let sources = queues.iter().flat_map(|queue| self.shards_of_queue(&queue.name));
        let (sources, targets) = (
            BTreeSet::from_iter(sources),
            self.look_at_root(|state| shards_of(state, plan)),
        );
        for shard in sources.iter().chain(&targets) {
            self.wait_for_leader(*shard).await?;
        }
        self.complete_queues(&mut queues).await;
        if queues.iter().any(|queue| queue.partial.is_some()) {
            return Err(BrokerError::Busy(
                "the messages cannot be counted, because a partition does not answer; try again, and see `quorate cluster status`",
            ));
        }
        let of_queues = queues.iter().map(|queue| MoveMember {
            name: Destination::Queue(queue.name.clone()),
            from: queue.settings.placement.clone(),
            messages: stored(&queue.counts),
            bytes: queue.counts.bytes,
            leased: queue.counts.leased,
        });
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
        let mut members = Vec::from_iter(of_queues.chain(of_exchanges));
        members.sort_by(|one, other| one.name.cmp(&other.name));
        let sum = |of: fn(&MoveMember) -> u64| members.iter().map(of).sum::<u64>();
        if sum(|it| it.leased) > MOVED_LEASES_MAX as u64 {
            return Err(Rejection::LimitExceeded(too_many_leases()).into());
        }
        let copy_ms = sum(|it| it.messages) / MESSAGES_PER_MS + sum(|it| it.bytes) / BYTES_PER_MS;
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

fn shards_of(state: &State, plan: &MovePlan) -> Vec<quorate_core::ids::ShardId> {
    let to = plan
        .to
        .as_ref()
        .and_then(|name| state.placements().by_name.get(name));
    to.map(|it| it.shards.clone()).unwrap_or_default()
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
            "The {kind} {name} stays in the root, because it is linked to a built-in exchange."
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
