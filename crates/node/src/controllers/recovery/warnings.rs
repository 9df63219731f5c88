//! What a recovery costs beyond the last changes of each group: moved queues, replicas and voters.
//!
//! A move is a change in two groups. A survivor can have the change that removes a queue's messages from one group, and lack the change
//! that brings them to the other. It then loses messages that are much older than the end of either log.

use quorate_core::command::Destination;
use quorate_core::ids::{NodeId, ShardId};

use super::ClusterRecovery;
use super::plan::{Plan, ShardPlan};
use crate::common::words::count;

/// The most queues that one warning names.
const NAMED_QUEUES_MAX: usize = 20;

const SALVAGE: &str = "If a lost node's disk returns, `quorate salvage` brings them back.";

impl ClusterRecovery<'_> {
    pub(super) fn warnings(&self, plan: &Plan) -> Vec<String> {
        let mut warnings = Vec::new();
        for (shard, (_, step)) in &plan.shards {
            if let ShardPlan::Recover(source, _) = step {
                warnings.extend(self.of_missing_copies(*shard, source.node));
            }
        }
        if !plan.root.can_elect() {
            warnings.extend(self.of_moves_that_the_root_lacks(plan));
        }
        for (shard, kept, wanted) in self.placements.left_without_room(&plan.voters) {
            let mebibytes = self.groups().held_by(shard).1.div_ceil(1 << 20);
            warnings.push(format!(
                "Shard {shard} is left with {kept} of {wanted} replicas, because no survivor has room for its {mebibytes} MiB. It gets \
                 the others when a node has room."
            ));
        }
        if plan.voters.len() == 1 {
            warnings.push(
                "One voter is left, so the loss of that node loses all messages. Add two nodes soon."
                    .to_owned(),
            );
        }
        warnings
    }

    /// The definitions that open the copy of a move follow the copy in the target's log.
    fn of_missing_copies(&self, shard: ShardId, source: NodeId) -> Option<String> {
        let revision = self.revision_on(source, shard).unwrap_or(0);
        let mut names = self.groups().look_at_root(|root| {
            let placed = root.placed_in(&root.placements().of_shard(shard)?.name);
            let lacking = placed.filter(|member| {
                let Destination::Queue(name) = member else {
                    return false;
                };
                let has_moved = root
                    .queue_named(name)
                    .is_some_and(|id| root.moves().arrival(id).is_some());
                has_moved && root.revision_of(member) > Some(revision)
            });
            Some(Vec::from_iter(lacking.map(|member| member.name().to_owned())))
        })?;
        let total = count(names.len() as u64, "moved queue");
        names.truncate(NAMED_QUEUES_MAX);
        (!names.is_empty()).then(|| {
            format!(
                "The surviving copy of shard {shard} may lack the move that brought {total} there: {}. ALL their messages in that shard \
                 may be lost, also those from before the move. {SALVAGE}",
                names.join(", ")
            )
        })
    }

    fn of_moves_that_the_root_lacks(&self, plan: &Plan) -> Vec<String> {
        let placements = self.groups().look_at_placements(|all| all.by_name.clone());
        let is_ahead = |shard: ShardId, revision: u64| {
            (plan.survivors()).any(|member| self.revision_on(member.node_id, shard) > Some(revision))
        };
        let ahead = (placements.values()).filter(|placement| {
            placement
                .shards
                .iter()
                .any(|shard| is_ahead(*shard, placement.revision))
        });
        Vec::from_iter(ahead.map(|placement| {
            format!(
                "The surviving log of the root lacks the last changes of placement {}. If queues were moved out of it just before the \
                 loss, ALL their messages may be lost, also those from before the move. {SALVAGE}",
                placement.name
            )
        }))
    }

    fn revision_on(&self, node: NodeId, shard: ShardId) -> Option<u64> {
        Some(self.groups().report_of(node)?.replicas.get(&shard)?.revision)
    }
}
