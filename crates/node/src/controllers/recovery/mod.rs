//! Recovers a running cluster from the loss of nodes. ADR 0058 has the design.
//!
//! A recovery keeps no state of its own. Each call compares the logs of the survivors, and takes the next step:
//!
//! 1. If the root has no majority, the survivor with the latest log restarts as a new cluster, which the others join.
//! 2. The root's leader makes the survivors the voters, or leaves them standbys if a voter has survived.
//! 3. It restarts each shard that has no majority from its latest log.
//! 4. It removes the lost nodes, and the planner replaces their replicas as far as the survivors have room.
//!
//! | file | purpose |
//! | --- | --- |
//! | `plan` | finds the lost nodes, the roles of the survivors, and the source of each group |
//! | `warnings` | tells which moved queues may be lost whole, and which redundancy is missing afterwards |

mod plan;
mod warnings;

use std::collections::BTreeSet;

use quorate_core::ids::{NodeId, PlacementName, ShardId, Timestamp};
use quorate_core::placement::PlacementChange;
use quorate_core::sites::SiteChange;
use quorate_raft::{Failure, MemberStatus, Survivors};

use self::plan::{Plan, ShardPlan};
use crate::common::error::BrokerError;
use crate::common::words::count;
use crate::controllers::placed::PlacementController;
use crate::controllers::sites::site_command;
use crate::groups::RaftGroups;
use crate::requests::Requester;
use crate::shard::COMMIT_WITHIN;

/// What an operator asks of a recovery.
#[derive(Clone, Debug, Default)]
pub struct RecoveryOptions {
    /// Ids, names or addresses of all members that do not answer.
    pub lost: Vec<String>,
    /// Only describe it.
    pub is_dry_run: bool,
    /// The shards that may start without messages if no copy of them is left.
    pub empty_shards: BTreeSet<ShardId>,
}

/// What is left to do of a recovery.
#[derive(Clone, Debug, Default)]
pub struct RecoveryView {
    /// The member that serves the call. If it is set, the other fields are empty.
    pub continue_at: Option<NodeId>,
    /// The lost nodes that are still members.
    pub lost: Vec<MemberStatus>,
    /// The survivors that vote afterwards.
    pub voters: Vec<MemberStatus>,
    /// The other survivors.
    pub standbys: Vec<MemberStatus>,
    /// The groups that have no majority.
    pub groups: Vec<GroupRecovery>,
    /// In sentences. Only in a dry run.
    pub warnings: Vec<String>,
    /// None when the recovery is complete, and in a dry run.
    pub waiting_for: Option<String>,
}

/// Where a Raft group continues from.
#[derive(Clone, Debug)]
pub struct GroupRecovery {
    /// The root or a shard.
    pub shard: ShardId,
    /// None for the root.
    pub placement: Option<PlacementName>,
    /// None if no survivor has a copy.
    pub source: Option<MemberStatus>,
    /// Of that copy's log.
    pub last_index: u64,
    /// The wall time of its last applied entry, if it runs.
    pub applied_at: Option<Timestamp>,
}

/// One call of a recovery.
pub(crate) struct ClusterRecovery<'a> {
    pub(crate) operator: &'a Requester,
    pub(crate) placements: &'a PlacementController,
}

impl ClusterRecovery<'_> {
    /// Takes the next step, or describes the recovery.
    pub(crate) async fn step(&self, options: RecoveryOptions) -> Result<RecoveryView, BrokerError> {
        let _deciding = self.placements.deciding.lock().await;
        let plan = match self.plan_recovery(&options.lost).await? {
            Ok(plan) => plan,
            Err(node) => {
                return Ok(RecoveryView {
                    continue_at: Some(node),
                    ..RecoveryView::default()
                });
            }
        };
        let (warnings, waiting_for) = match options.is_dry_run {
            true => plan.check_is_known().map(|()| (self.warnings(&plan), None))?,
            false => (Vec::new(), self.take_recovery_step(&plan, &options).await?),
        };
        Ok(RecoveryView {
            warnings,
            waiting_for,
            ..plan.view(self.groups().node_id())
        })
    }

    pub(crate) fn groups(&self) -> &RaftGroups {
        self.operator.groups()
    }

    /// Returns what is waited for, if anything is left.
    async fn take_recovery_step(
        &self,
        plan: &Plan,
        options: &RecoveryOptions,
    ) -> Result<Option<String>, BrokerError> {
        let waiting = |text: &str| Ok(Some(text.to_owned()));
        if !plan.root.can_elect() {
            self.restart_as_new_cluster(plan)?;
            return waiting("the node with the latest log of the root to restart");
        }
        if !self.groups().root().is_leading() {
            return waiting("the root to elect a leader");
        }
        // The plan has promised the roles of all survivors.
        let draining = self.groups().look_at_placements(|all| all.draining.clone());
        if let Some(member) = plan
            .survivors()
            .find(|it| draining.contains(&it.node_id))
            .filter(|_| !options.lost.is_empty())
        {
            self.operator
                .change_placement(None, PlacementChange::Drain(member.node_id, false))
                .await?;
            return waiting(&format!("the removal of node {} to be cancelled", member.name));
        }
        let mut active = BTreeSet::from_iter(self.groups().active_nodes());
        active.retain(|node| plan.root.0.contains_key(node));
        let is_switching = self
            .groups()
            .look_at_root(|state| state.sites().switching_to.clone());
        if is_switching
            .is_some_and(|goal| goal.iter().any(|node| !active.contains(node)) || active != plan.voters)
        {
            let (voters, standbys) = (plan.voters.clone(), plan.standbys.clone());
            let switch = SiteChange::Switch { voters, standbys };
            self.operator
                .login()
                .audit::<(), String>(&format!("{switch}, in a recovery"), &Ok(()));
            self.groups()
                .root()
                .propose_own_as_leader(site_command(switch), COMMIT_WITHIN)
                .await;
            return waiting("the survivors to become the voters");
        }
        // A survivor that is behind in the root may not run the replicas that the root has given it.
        let own_term = plan.root.0.get(&self.groups().node_id()).map(|it| it.end.term);
        if let Some(behind) = plan
            .survivors()
            .find(|it| Some(plan.root.0[&it.node_id].end.term) < own_term)
        {
            return waiting(&format!("node {} to catch up in the root", behind.name));
        }
        let shard_wait = self.recover_shards(plan, &options.empty_shards).await?;
        for lost in plan.lost() {
            let remove = self.groups().root().consensus.remove_node(lost.node_id);
            if let Err(error) = self
                .operator
                .login()
                .change_members(&format!("remove the lost node {}", lost.name), remove)
                .await?
            {
                return waiting(&format!("the removal of node {}: {error}", lost.name));
            }
        }
        if shard_wait.is_some() || plan.lost().next().is_some() {
            return Ok(shard_wait.or(Some("the removal of the lost nodes".to_owned())));
        }
        let is_switching = self
            .groups()
            .look_at_root(|state| state.sites().switching_to.is_some());
        Ok(
            match self
                .placements
                .moves_left(&self.groups().look_at_placements(Clone::clone))
            {
                0 => is_switching.then(|| "the survivors to become the voters; all groups serve".to_owned()),
                left => Some(format!("{}; all groups serve", count(left as u64, "new replica"))),
            },
        )
    }

    fn restart_as_new_cluster(&self, plan: &Plan) -> Result<(), BrokerError> {
        let refused = |problem| BrokerError::Invalid {
            field: "source",
            problem,
        };
        quorate_raft::check_clock(self.groups().root().consensus.clock()).map_err(refused)?;
        if self.groups().root().check_not_diverged().is_err() {
            let problem = "the node with the latest log has diverged; stop it, and name it as lost";
            return Err(refused(problem.to_owned()));
        }
        let logs = plan.root.0.values();
        let survivors = Survivors {
            voters: plan.voters.clone(),
            standbys: plan.standbys.clone(),
            term: logs.clone().map(|it| it.term).max().unwrap_or(0),
            clusters: logs.filter_map(|it| it.end.cluster).collect(),
        };
        let lost = Vec::from_iter(plan.lost().map(|it| it.name.as_str())).join(", ");
        self.operator
            .login()
            .audit::<(), String>(&format!("recover the root without {lost}"), &Ok(()));
        self.groups()
            .shards()
            .failure
            .send_replace(Some(Failure::Recovering(survivors)));
        Ok(())
    }

    /// Returns what the first shard that does not serve waits for.
    async fn recover_shards(
        &self,
        plan: &Plan,
        may_be_empty: &BTreeSet<ShardId>,
    ) -> Result<Option<String>, BrokerError> {
        let mut waits = Vec::new();
        for (&shard, (_, step)) in &plan.shards {
            let (node, since) = match step {
                ShardPlan::Waits(what) => {
                    waits.push(what.clone());
                    continue;
                }
                ShardPlan::Unknown(why) => {
                    waits.push(format!("the logs to compare: {why}"));
                    continue;
                }
                ShardPlan::Recover(source, _) => (source.node, Some(source.since)),
                ShardPlan::Empty if may_be_empty.contains(&shard) => (self.groups().node_id(), None),
                ShardPlan::Empty => {
                    return Err(BrokerError::Invalid {
                        field: "empty_shards",
                        problem: format!(
                            "no survivor has a copy of shard {shard}, and the plan that was accepted did not say so; repeat the command"
                        ),
                    });
                }
            };
            let recover = PlacementChange::Recover { shard, node, since };
            self.operator.change_placement(None, recover).await?;
            waits.push(format!("shard {shard} to restart"));
        }
        Ok(waits.into_iter().next())
    }
}

fn invalid(problem: String) -> BrokerError {
    BrokerError::Invalid {
        field: "lost",
        problem,
    }
}
