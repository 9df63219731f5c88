//! The root's commands for placements and their replicas.
//!
//! The root only records where replicas should be. The nodes work towards that, and report each step.

use std::collections::BTreeSet;
use std::fmt;

use quorate_mutants::mutant;
use serde::{Deserialize, Serialize};

use super::{DeleteCheckStep, MoveStep, Placement, REPLICAS_DEFAULT, ROOT, Replica, ShardRecord};
use crate::command::Destination;
use crate::ids::{NodeId, PlacementName, QueueName, ShardId, VhostName};
use crate::legacy::OldRule;
use crate::limits::{PARTITIONS_MAX, REPLICAS_PER_NODE_MAX};
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Outcome, Rejection, Reply};
use crate::queue::invalid;

/// A change to the placements. Persisted: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlacementChange {
    /// Adds a placement. Idempotent if the number of partitions is the same.
    Create {
        /// Its name.
        name: PlacementName,
        /// The nodes of each partition, the preferred leader first.
        partitions: Vec<Vec<NodeId>>,
    },
    /// Deletes a placement that nothing uses, and its shards.
    Delete(PlacementName),
    /// Sets or clears a vhost's default placement.
    SetDefault(VhostName, Option<PlacementName>),
    /// Moves a shard to these nodes, the preferred leader first.
    Assign(ShardId, Vec<NodeId>),
    /// A node has opened the store of a replica.
    Register {
        /// The shard.
        shard: ShardId,
        /// The node.
        node: NodeId,
        /// See [`Replica::since`].
        since: u64,
        /// See [`Replica::id`].
        id: NodeId,
        /// The revision of the definitions in that store. After a recovery it can be above the root's.
        revision: u64,
    },
    /// The shard's voters are the wanted replicas, as of this [`ShardRecord::changed_at`].
    Settle(ShardId, u64),
    /// Makes one replica the shard's only one, after a majority is lost.
    Recover {
        /// The shard.
        shard: ShardId,
        /// The node.
        node: NodeId,
        /// Names the directory that the node keeps. None starts the shard again without messages.
        since: Option<u64>,
    },
    /// Starts or ends moving all replicas off a node.
    Drain(NodeId, bool),
    /// Starts or ends a rebalance.
    Rebalance(bool),
    /// Replaces the shards that have no leader.
    SetUnavailable(BTreeSet<ShardId>),
    /// Starts a shard again on this node, unless it has been ready and so may have messages.
    Restart(ShardId, NodeId),
    /// A step of a move of queues and exchanges.
    Move(MoveStep),
    /// [`Create`](Self::Create) with a number of replicas, which an existing placement must have too.
    CreateReplicated {
        /// Its name.
        name: PlacementName,
        /// As in `Create`. A small cluster gives a partition fewer nodes than `replicas`.
        partitions: Vec<Vec<NodeId>>,
        /// Of each shard.
        replicas: u8,
    },
    /// A step of a delete with `if_empty`.
    DeleteCheck(QueueName, DeleteCheckStep),
}

impl StateMachine {
    pub(crate) fn change_placement(&mut self, change: &PlacementChange) -> Outcome {
        let (index, mut reply) = (self.index, Reply::Done);
        match change {
            PlacementChange::Create { name, partitions } => {
                reply = Reply::Created(self.create_placement(name, partitions, None)?);
            }
            PlacementChange::CreateReplicated {
                name,
                partitions,
                replicas,
            } => {
                reply = Reply::Created(self.create_placement(name, partitions, Some(*replicas))?);
            }
            PlacementChange::Delete(name) => self.delete_placement(name)?,
            PlacementChange::SetDefault(vhost, name) => {
                self.check_vhost(vhost)?;
                match name.as_ref().filter(|name| name.as_str() != ROOT) {
                    Some(name) => {
                        self.placements.get(name)?;
                        self.placements.defaults.insert(vhost.clone(), name.clone());
                    }
                    None => drop(self.placements.defaults.remove(vhost)),
                }
            }
            PlacementChange::Assign(shard, nodes) => {
                let drops_old = mutant!("switch-drops-replicas") && self.sites.switching_to.is_some();
                let may_choose_founder = !self.rules.has(OldRule::FounderLeftOpen);
                let protects_recovery = !self.rules.has(OldRule::RecoveringShardReassigned);
                let record = self.shard_record(*shard)?;
                // It was planned before the recovery, and its first node would start the shard empty.
                if protects_recovery && record.is_recovering && record.is_ready {
                    return Err(invalid("shard", "it is being recovered".to_owned()));
                }
                record.assign(nodes, index)?;
                // The first replica may have registered already.
                if may_choose_founder && !record.is_ready && !record.is_recovering {
                    record.founder = record.founder.or(record.replicas[0].id);
                }
                record
                    .replicas
                    .retain(|replica| !(drops_old && replica.is_leaving));
            }
            PlacementChange::Register {
                shard,
                node,
                since,
                id,
                revision,
            } => {
                if self.shard_record(*shard)?.is_recovering {
                    self.cancel_move_for_recovery();
                }
                let record = self.shard_record(*shard)?;
                record.register(*node, *since, *id, index)?;
                let name = record.placement.clone();
                if let Some(placement) = self.placements.by_name.get_mut(&name)
                    && *revision >= placement.revision
                {
                    placement.revision = revision.saturating_add(1);
                }
            }
            PlacementChange::Settle(shard, changed_at) => {
                let record = self.shard_record(*shard)?;
                if record.changed_at != *changed_at {
                    return Err(invalid("shard", "its replicas have changed".to_owned()));
                }
                // Only those on standbys remain, after `assign_standbys`.
                let left = record.replicas.extract_if(.., |replica| replica.is_leaving);
                record.standbys.extend(left.map(|it| Replica {
                    is_leaving: false,
                    ..it
                }));
                (record.is_settled, record.is_ready) = (true, true);
            }
            PlacementChange::Recover { shard, node, since } => {
                self.shard_record(*shard)?.recover(*node, *since, index);
                self.cancel_move_for_recovery();
            }
            PlacementChange::Restart(shard, node) => match self.shard_record(*shard)? {
                record if record.is_ready => return Err(invalid("shard", "it has started".to_owned())),
                record => record.recover(*node, None, index),
            },
            PlacementChange::Drain(node, true) => drop(self.placements.draining.insert(*node)),
            PlacementChange::Drain(node, false) => drop(self.placements.draining.remove(node)),
            PlacementChange::Rebalance(is_rebalancing) => self.placements.is_rebalancing = *is_rebalancing,
            PlacementChange::SetUnavailable(shards) => self.set_unavailable(shards),
            PlacementChange::Move(step) => self.take_step(step)?,
            PlacementChange::DeleteCheck(queue, step) => {
                return self.change_delete_check(queue, *step).map(|()| reply);
            }
        }
        self.assign_standbys();
        self.placements.changed_at = index;
        Ok(reply)
    }

    /// Gives every standby a replica of every shard. The replica of a former standby stays only if a switch will promote it.
    pub(crate) fn assign_standbys(&mut self) {
        let (standbys, promoted) = (&self.sites.standbys, &self.sites.switching_to);
        for record in self.placements.shards.values_mut() {
            let stays = |node| standbys.contains(&node) || promoted.iter().any(|all| all.contains(&node));
            record.standbys.retain(|replica| stays(replica.node));
            for &node in standbys {
                if record.with_standbys().all(|replica| replica.node != node) {
                    record.standbys.push(Replica::new(node, self.index));
                }
            }
        }
    }

    /// Returns false if it exists.
    fn create_placement(
        &mut self,
        name: &PlacementName,
        partitions: &[Vec<NodeId>],
        replicas: Option<u8>,
    ) -> Result<bool, Rejection> {
        let count = partitions.len();
        if name.as_str() == ROOT {
            let problem = format!("{ROOT} stands for no placement; choose another name");
            return Err(invalid("name", problem));
        }
        if !(1..=PARTITIONS_MAX).contains(&count) {
            return Err(invalid(
                "partitions",
                format!("1 to {PARTITIONS_MAX}, not {count}"),
            ));
        }
        if let Ok(existing) = self.placements.get(name) {
            let has = self.placements.shards[&existing.shards[0]].replica_count();
            let numbers = [
                ("partitions", existing.shards.len(), count),
                ("replicas", has, replicas.map_or(has, usize::from)),
            ];
            return match numbers.into_iter().find(|(_, is, asked)| is != asked) {
                None => Ok(false),
                Some((what, is, asked)) => Err(Rejection::PlacementConflict {
                    placement: name.clone(),
                    problem: format!(
                        "exists with {what}: {is}, asked {asked}; create another one, and move the queues there"
                    ),
                }),
            };
        }
        partitions.iter().try_for_each(|nodes| check_nodes(nodes))?;
        for node in partitions.iter().flatten() {
            let held = self
                .placements
                .shards
                .values()
                .filter(|shard| shard.on(*node).is_some());
            let added = partitions.iter().filter(|nodes| nodes.contains(node));
            if held.count() + added.count() > REPLICAS_PER_NODE_MAX {
                return Err(Rejection::LimitExceeded(format!(
                    "{REPLICAS_PER_NODE_MAX} replicas of shards on one node; use fewer partitions, or add nodes and rebalance"
                )));
            }
        }
        let before = self.placements.last_shard;
        let last = before.checked_add(count as u16);
        let last =
            last.ok_or_else(|| Rejection::LimitExceeded(format!("{} shards ever created", u16::MAX)))?;
        let placement = Placement {
            name: name.clone(),
            shards: (before + 1..=last).map(ShardId).collect(),
            revision: 1,
        };
        for (shard, nodes) in placement.shards.iter().zip(partitions) {
            let record = ShardRecord {
                placement: name.clone(),
                replicas: nodes.iter().map(|node| Replica::new(*node, self.index)).collect(),
                founder: None,
                changed_at: self.index,
                is_settled: false,
                is_ready: false,
                is_recovering: false,
                replica_count: replicas.filter(|count| *count != REPLICAS_DEFAULT),
                standbys: Vec::new(),
            };
            self.placements.shards.insert(*shard, record);
        }
        self.placements.last_shard = last;
        self.placements.by_name.insert(name.clone(), placement);
        self.requests.accept_unknown_clients();
        Ok(true)
    }

    fn delete_placement(&mut self, name: &PlacementName) -> Result<(), Rejection> {
        self.placements.get(name)?;
        let holds = self.placed_in(name).map(|placed| match placed {
            Destination::Queue(queue) => {
                format!(
                    "holds queue {queue} of vhost {}; move or delete that",
                    queue.vhost()
                )
            }
            Destination::Exchange(exchange) => {
                format!(
                    "holds exchange {exchange} of vhost {}; move or delete that",
                    exchange.vhost()
                )
            }
        });
        let policies = self
            .policies()
            .filter(|policy| policy.placements().any(|named| named == name));
        let policies = policies.map(|policy| format!("is named by {}; change that", policy.id));
        let defaults = self
            .placements
            .defaults
            .iter()
            .filter(|(_, default)| *default == name);
        let defaults = defaults.map(|(vhost, _)| format!("is the default of vhost {vhost}; clear that"));
        let moves = self
            .moves
            .current
            .iter()
            .filter(|it| it.to.as_ref() == Some(name));
        let moves = moves.map(|_| "is the target of a running move; cancel that".to_owned());
        if let Some(problem) = holds.chain(policies).chain(defaults).chain(moves).next() {
            return Err(Rejection::PlacementConflict {
                placement: name.clone(),
                problem: problem + " first",
            });
        }
        self.placements.by_name.remove(name);
        self.placements.shards.retain(|_, shard| shard.placement != *name);
        if !self.rules.has(OldRule::PlacementDeleteUnannounced) {
            self.moves.regrouped_at = self.index;
        }
        Ok(())
    }

    fn shard_record(&mut self, shard: ShardId) -> Result<&mut ShardRecord, Rejection> {
        let record = self.placements.shards.get_mut(&shard);
        record.ok_or_else(|| invalid("shard", format!("there is no shard {shard}")))
    }
}

impl ShardRecord {
    fn assign(&mut self, nodes: &[NodeId], index: u64) -> Result<(), Rejection> {
        check_nodes(nodes)?;
        // The shard may have removed it already, and a removed member never returns.
        if let Some(node) = nodes
            .iter()
            .find(|node| self.on(**node).is_some_and(|it| it.is_leaving))
        {
            return Err(invalid("nodes", format!("node {} is leaving the shard", node.0)));
        }
        let wanted = nodes.iter().map(|node| {
            let known = self.with_standbys().find(|replica| replica.node == *node);
            known.copied().unwrap_or(Replica::new(*node, index))
        });
        let leaving = self
            .replicas
            .iter()
            .filter(|replica| !nodes.contains(&replica.node));
        let leaving = leaving.map(|replica| Replica {
            is_leaving: true,
            ..*replica
        });
        self.replicas = wanted.chain(leaving).collect();
        self.standbys.retain(|replica| !nodes.contains(&replica.node));
        (self.changed_at, self.is_settled) = (index, false);
        Ok(())
    }

    fn recover(&mut self, node: NodeId, since: Option<u64>, index: u64) {
        self.replicas = vec![Replica::new(node, since.unwrap_or(index))];
        self.standbys.clear();
        (self.founder, self.changed_at) = (None, index);
        (self.is_settled, self.is_recovering) = (false, true);
    }

    fn register(&mut self, node: NodeId, since: u64, id: NodeId, index: u64) -> Result<(), Rejection> {
        let mut standbys = self.standbys.iter_mut();
        if let Some(standby) = standbys.find(|replica| (replica.node, replica.since) == (node, since)) {
            standby.id = Some(id);
            return Ok(());
        }
        let mut replicas = self.replicas.iter();
        let place = replicas.position(|replica| (replica.node, replica.since) == (node, since));
        let place = place.ok_or_else(|| invalid("node", "the shard is not assigned to it".to_owned()))?;
        if self.replicas[place].id.replace(id) != Some(id) {
            (self.changed_at, self.is_settled) = (index, false);
        }
        if place == 0 {
            self.founder.get_or_insert(id);
            self.is_recovering = false;
        }
        Ok(())
    }
}

impl Replica {
    fn new(node: NodeId, since: u64) -> Self {
        Self {
            node,
            since,
            id: None,
            is_leaving: false,
        }
    }
}

fn check_nodes(nodes: &[NodeId]) -> Result<(), Rejection> {
    if nodes.is_empty() || BTreeSet::from_iter(nodes).len() < nodes.len() {
        return Err(invalid("nodes", "at least one, and each once".to_owned()));
    }
    Ok(())
}

/// For logs.
impl fmt::Display for PlacementChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = |starts: &bool| if *starts { "start" } else { "end" };
        match self {
            Self::Create { name, partitions } | Self::CreateReplicated { name, partitions, .. } => {
                write!(f, "create placement {name} with {} partitions", partitions.len())
            }
            Self::Delete(name) => write!(f, "delete placement {name}"),
            Self::SetDefault(vhost, name) => {
                let name = name.as_ref().map_or(ROOT, PlacementName::as_str);
                write!(f, "set the default placement of vhost {vhost} to {name}")
            }
            Self::Assign(shard, nodes) => {
                let nodes = Vec::from_iter(nodes.iter().map(|node| node.0));
                write!(f, "assign shard {shard} to the nodes {nodes:?}")
            }
            Self::Register { shard, node, .. } => write!(f, "register shard {shard} on node {}", node.0),
            Self::SetUnavailable(shards) => write!(f, "record {} shards as unavailable", shards.len()),
            Self::Restart(shard, node) => write!(f, "start the new shard {shard} on node {}", node.0),
            Self::Move(step) => step.fmt(f),
            Self::DeleteCheck(queue, step) => write!(f, "{step} queue {queue}"),
            Self::Settle(shard, _) => write!(f, "settle shard {shard}"),
            Self::Recover { shard, node, since } => {
                let how = if since.is_some() {
                    "from its replica"
                } else {
                    "empty"
                };
                write!(f, "recover shard {shard} {how} on node {}", node.0)
            }
            Self::Drain(node, starts) => write!(f, "{} draining node {}", verb(starts), node.0),
            Self::Rebalance(starts) => write!(f, "{} a rebalance", verb(starts)),
        }
    }
}
