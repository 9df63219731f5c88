//! An operator's calls for moves of queues and exchanges to another placement.

use quorate_core::access::Role;
use quorate_core::ids::{Millis, PlacementName, ShardId, VhostName};
use quorate_core::outcome::Rejection;
use quorate_core::placement::{EndedMove, MoveRequest, MoveStep, PlacementChange, Selection};

use super::Broker;
use crate::common::error::BrokerError;
use crate::common::words::span;
use crate::controllers::moves::{MoveMember, MoveStatus, MoveView, RunningMove, target_shards};
use crate::controllers::step_check::Step;

/// The pause that needs no consent. Clients with default timeouts outlast twice that.
pub const PAUSE_MAX_DEFAULT: Millis = Millis(10_000);

/// What an operator asks of a move.
#[derive(Clone, Debug)]
pub struct MoveOptions {
    /// The vhost.
    pub vhost: VhostName,
    /// What to move, with all that is linked to it.
    pub selection: Selection,
    /// A placement, or `root`.
    pub to: PlacementName,
    /// A move with a longer estimated pause is refused, and one that lasts longer is undone.
    pub pause_max: Millis,
    /// Only describe the move. That is not refused for its pause.
    pub is_dry_run: bool,
    /// Skips the check that the target's nodes can take the messages.
    pub is_forced: bool,
}

impl Broker {
    /// Begins a move, or describes it. Asking again for the one that is running returns its id.
    pub async fn move_queues(&self, options: MoveOptions) -> Result<MoveView, BrokerError> {
        let MoveOptions {
            vhost, selection, to, ..
        } = options;
        let (_, plan) = self
            .requester
            .look(false, |state, rights| {
                rights.role(Role::Admin)?;
                Ok(state.plan_move(&vhost, &selection, &to)?)
            })
            .await?;
        let mut view = self.services.mover.describe(&vhost, &selection, &plan).await?;
        if !plan.members.is_empty() && self.groups().current_move().is_none() {
            self.services.sites.wait_for_lags().await;
            if let Some(standby) = self
                .services
                .sites
                .standbys()
                .iter()
                .find(|it| !it.has_caught_up())
            {
                let problem = format!(
                    "standby {} is down or behind, and its promotion could lose the moved messages; wait for it, or remove it",
                    standby.name
                );
                return Err(BrokerError::Invalid { field: "to", problem });
            }
            let sum = |of: fn(&MoveMember) -> u64| view.members.iter().map(of).sum();
            let targets = self.groups().look_at_root(|state| target_shards(state, &plan));
            let step = Step::Move {
                targets: if targets.is_empty() {
                    vec![ShardId::ROOT]
                } else {
                    targets
                },
                messages: sum(|it| it.messages),
                bytes: sum(|it| it.bytes),
            };
            if !options.is_forced
                && let Err(problem) = step.check(&self.services.placements).await
            {
                if !options.is_dry_run {
                    return Err(BrokerError::Invalid { field: "to", problem });
                }
                view.changes
                    .insert(0, format!("The move would be refused: {problem}."));
            }
        }
        if options.is_dry_run || plan.members.is_empty() && selection != Selection::All {
            return Ok(view);
        }
        // The pause of a running move was accepted, perhaps for fewer messages.
        let is_running = (self.services.mover.known_move_status().running).is_some_and(
            |RunningMove { request, .. }| {
                (&request.vhost, &request.selection, &request.to) == (&vhost, &selection, &to)
            },
        );
        if view.estimated_pause > options.pause_max && !is_running {
            let problem = format!(
                "the move would pause its queues for about {}, and {} are accepted; let the backlog shrink, or accept the pause \
                 with --max-pause {}s",
                span(view.estimated_pause),
                span(options.pause_max),
                (2 * view.estimated_pause.0).div_ceil(1_000)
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
        let begin = MoveStep::BeginWithin(request, options.pause_max);
        let (position, _) = self
            .requester
            .change_placement(None, PlacementChange::Move(begin))
            .await?;
        self.root().dispatch().wait_applied(position.index).await;
        view.id = self.groups().look_at_root(|state| {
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
            .requester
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
        self.requester.look(false, |_, rights| rights.role(role)).await?;
        Ok(self.services.mover.known_move_status())
    }
}
