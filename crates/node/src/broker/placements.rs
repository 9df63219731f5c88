//! An operator's calls for placements and their shards.

use quorate_core::access::Role;
use quorate_core::ids::{PlacementName, RequestId, VhostName};
use quorate_core::limits::PARTITIONS_MAX;
use quorate_core::outcome::Reply;
use quorate_core::placement::{PlacementChange, Placements, REPLICAS_DEFAULT, replica_count};

use super::Broker;
use crate::common::caller::Route;
use crate::common::error::BrokerError;
use crate::common::position::Answered;
use crate::controllers::placed::{PlacementsView, WAIT_FOR_REPLICAS};
use crate::controllers::step_check::Step;

impl Broker {
    /// Creates a placement, and waits briefly until it is ready. Returns true if it was created. Without a number of
    /// replicas, a new one gets the default, and an existing one may have any.
    pub async fn create_placement(
        &self,
        id: Option<RequestId>,
        name: PlacementName,
        partitions: usize,
        replicas: Option<usize>,
    ) -> Answered<bool> {
        let replicas = replicas.map(replica_count).transpose()?;
        if !(1..=PARTITIONS_MAX).contains(&partitions) {
            let problem = format!("1 to {PARTITIONS_MAX}, not {partitions}");
            return Err(BrokerError::Invalid {
                field: "partitions",
                problem,
            });
        }
        match self.requester.route() {
            // The leader knows best which nodes are up.
            Route::Redirect => self.requester.rights_on_leader()?.role(Role::Admin)?,
            _ => self.require_role(Role::Admin)?,
        }
        let partitions =
            self.services
                .placements
                .place(&name, partitions, replicas.unwrap_or(REPLICAS_DEFAULT).into());
        let create = match replicas {
            Some(replicas) => PlacementChange::CreateReplicated {
                name: name.clone(),
                partitions,
                replicas,
            },
            None => PlacementChange::Create {
                name: name.clone(),
                partitions,
            },
        };
        let (position, reply) = self.requester.change_placement(id, create).await?;
        let is_ready = |all: &Placements| {
            let placement = all.by_name.get(&name);
            placement.is_some_and(|it| it.shards.iter().all(|shard| all.shards[shard].is_ready))
        };
        self.root()
            .wait_for(WAIT_FOR_REPLICAS, |state| is_ready(state.placements()))
            .await;
        Ok((position, reply == Reply::Created(true)))
    }

    /// Deletes a placement that nothing uses.
    pub async fn delete_placement(&self, id: Option<RequestId>, name: PlacementName) -> Answered<()> {
        Box::pin(self.requester.wait_until_vacated(&name)).await?;
        Ok((
            self.requester
                .change_placement(id, PlacementChange::Delete(name))
                .await?
                .0,
            (),
        ))
    }

    /// Sets or clears the placement of what is declared in a vhost without one.
    pub async fn set_default_placement(
        &self,
        id: Option<RequestId>,
        vhost: VhostName,
        name: Option<PlacementName>,
    ) -> Answered<()> {
        Ok((
            self.requester
                .change_placement(id, PlacementChange::SetDefault(vhost, name))
                .await?
                .0,
            (),
        ))
    }

    /// Starts spreading replicas and leaders evenly. Returns the number of moves. Unless it is forced, the new replicas' nodes must be
    /// able to serve them.
    pub async fn rebalance(&self, is_forced: bool) -> Result<usize, BrokerError> {
        self.requester.rights_on_leader()?.role(Role::Admin)?;
        if self.groups().look_at_placements(|all| all.shards.is_empty()) {
            return Ok(0);
        }
        if !is_forced && !self.groups().look_at_placements(|all| all.is_rebalancing) {
            let checked = Step::Rebalance.check(&self.services.placements).await;
            checked.map_err(|problem| BrokerError::Invalid {
                field: "nodes",
                problem,
            })?;
        }
        self.requester
            .change_placement(None, PlacementChange::Rebalance(true))
            .await?;
        Ok(self
            .services
            .placements
            .moves_left(&self.groups().look_at_placements(Placements::clone)))
    }

    /// The placements as this node knows them. It needs no leader, but a node that has not joined yet answers `NoLeader`.
    pub async fn placements(&self) -> Result<PlacementsView, BrokerError> {
        self.require_role(Role::Monitor)?;
        self.root().catch_up_if_possible().await;
        if self.groups().look_at_root(|state| state.index() == 0) {
            return Err(BrokerError::NoLeader);
        }
        Ok(self.local_placements())
    }

    pub(crate) fn local_placements(&self) -> PlacementsView {
        self.services
            .placements
            .view(self.services.mover.known_move_status().running)
    }
}
