//! The runbooks for lost data: backups, a lost majority, a shard without a majority, and starts from file copies.

use anyhow::{Context as _, Result, ensure};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use jepsen_lite_core::control::{Action, NodeControl};
use quorate_client::Message;
use quorate_client::placement::Shard;
use quorate_client::recovery::RecoveryPlan;

use super::Steps;
use crate::{backlog, placed};

/// The prefix of the placed queues for the messages that show that a shard commits.
const MARKERS: &str = "markers";
/// So many groups that each partition has one.
const MARKER_GROUPS: u32 = 32;

/// The nodes of a shard's replicas.
type Holders = Vec<usize>;

impl<C: NodeControl> Steps<'_, C> {
    pub(super) async fn back_up(&self) -> Result<()> {
        let file = self.control.backup_file()?;
        self.retry("cluster backup", async |cluster| {
            let (mut backup, mut bytes) = (cluster.backup().await?, Vec::new());
            while let Some(part) = backup.next().await? {
                bytes.extend_from_slice(&part.data);
            }
            Ok(std::fs::write(&file, bytes)?)
        })
        .await
    }

    /// Makes the first node a cluster of one, and adds the others, which are empty.
    pub(super) async fn rebuild(&mut self, nodes: &[usize], start: Action) -> Result<()> {
        self.act(nodes[0], &[start, Action::Stop, Action::Start]).await?;
        if start == Action::StartForced {
            self.wait_for_shards().await?;
        }
        self.start_and_add(&nodes[1..]).await
    }

    /// `cluster recover`. A survivor that has just started may not answer the first time.
    pub(super) async fn recover(&self, lost: &[usize]) -> Result<RecoveryPlan> {
        let mut addresses = Vec::new();
        for &node in lost {
            addresses.push(self.control.peer_address(node).await?);
        }
        let plan = self.retry("cluster recover --dry-run", async |cluster| {
            Ok(cluster.plan_recovery(&addresses).await?)
        });
        let plan = plan.await?;
        let recovered = self.client.cluster().recover(&plan, |_| {}).await;
        recovered.with_context(|| format!("cluster recover, with {plan:?}"))?;
        Ok(plan)
    }

    pub(super) async fn wait_for_shards(&self) -> Result<()> {
        self.retry("wait until no shard is unavailable", async |cluster| {
            let listed = cluster.placements().await?;
            ensure!(!listed.shards().any(is_unavailable), "{listed:?}");
            Ok(())
        })
        .await
    }

    pub(super) async fn lose_and_recover_shard(&mut self, nodes: &[usize]) -> Result<()> {
        let listed = self.client.cluster().placements().await?;
        let shard = &listed.get(placed::NAME).context("there is no placement")?.shards[0];
        let (mut lost, mut ids) = (Vec::new(), Vec::new());
        for &node in nodes {
            let id = self.node_id(node).await?;
            if lost.len() < 2 && shard.replicas.iter().any(|replica| replica.node_id == id) {
                lost.push(node);
                ids.push(id);
            }
        }
        self.lose(&lost).await?;
        let has_lost_both = |it: &&Shard| replicas_on(it, &ids) == 2;
        let dead = self.retry("wait until the shard is named", async |cluster| {
            let listed = cluster.placements().await?;
            let dead = Vec::from_iter(listed.shards().filter(has_lost_both).cloned());
            ensure!(!dead.is_empty() && dead.iter().all(is_unavailable), "{listed:?}");
            Ok(dead)
        });
        dead.await?;
        self.recover(&lost).await?;
        self.start_and_add(&lost).await
    }

    /// The nodes fail in an order that leaves every confirmed write on a survivor: one has the longest log of the root, and the other a
    /// shard that the first lacks. So every invariant must hold, unless the recovery takes the wrong copies.
    pub(super) async fn lose_three_of_five(&mut self, nodes: &[usize]) -> Result<()> {
        let (ids, shards) = self.layout(nodes).await?;
        let [current, lagging, first] =
            choose_failures(nodes, &shards).context("no order of failures fits")?;
        let mut last = nodes.to_vec();
        last.retain(|node| ![current, lagging, first].contains(node));

        self.act(first, &[Action::Erase]).await?;
        let markers = self.commit_everywhere().await?;
        self.act(lagging, &[Action::Stop]).await?;
        // A leader that survived would send the lagging node its log.
        self.retry("cluster transfer-leader", async |cluster| {
            Ok(cluster.transfer_leader(Some(ids[last[1]])).await?)
        })
        .await?;
        // A shard has lost its majority now, so the declare of a new queue would not reach every partition.
        self.retry("commit without two nodes", async |_| {
            self.commit_without(&[ids[first], ids[lagging]], &markers).await
        })
        .await?;
        self.act_on_each(&last, &[Action::Erase]).await?;
        self.act(lagging, &[Action::Start]).await?;

        let lost = [first, last[0], last[1]];
        self.recover(&lost).await?;
        self.start_and_add(&lost).await
    }

    /// Loses a shard whose loss leaves every other shard a majority.
    pub(super) async fn lose_whole_shard(&mut self, nodes: &[usize]) -> Result<()> {
        let (_, shards) = self.layout(nodes).await?;
        let is_apart = |(id, lost): &&(u32, Holders)| {
            let mut others = shards.iter().filter(|(other, _)| other != id);
            others.all(|(_, holders)| holders.iter().filter(|node| lost.contains(node)).count() < 2)
        };
        let (id, lost) = shards
            .iter()
            .find(is_apart)
            .context("every shard shares two nodes with another")?;
        self.act_on_each(lost, &[Action::Erase]).await?;
        self.control.forget_shard(*id).await;
        let plan = self.recover(lost).await?;
        let groups = Vec::from_iter(plan.groups.iter().map(|it| (it.shard, it.source.is_some())));
        ensure!(groups == [(*id, false)], "{plan:?}");
        let refilled = backlog::refill(&self.client, *id).await;
        refilled.context("publish the lost messages again")?;
        self.start_and_add(lost).await
    }

    /// All nodes but the first start from older copies and elect a leader. The first must then exit.
    pub(super) async fn start_majority_from_copies(&mut self, nodes: &[usize]) -> Result<()> {
        self.act_on_each(nodes, &[Action::Stop]).await?;
        self.act_on_each(&nodes[1..], &[Action::PutBackFiles, Action::Start])
            .await?;
        self.commit_everywhere().await?;
        self.act(nodes[0], &[Action::StartAndFail]).await
    }

    /// Erases nodes, and before the last one waits until the root and each shard have committed without the others. The
    /// page gives up only writes that the survivor lacks. Now there are none, so every invariant must hold.
    pub(super) async fn lose(&mut self, nodes: &[usize]) -> Result<()> {
        let (last, others) = nodes.split_last().context("no node is to be lost")?;
        self.act_on_each(others, &[Action::Erase]).await?;
        self.commit_everywhere().await?;
        self.act(*last, &[Action::Erase]).await
    }

    /// Commits an entry in every Raft group. Returns the prefix of the marker queues that it has declared.
    async fn commit_everywhere(&self) -> Result<String> {
        self.retry("commit in every Raft group", async |_| {
            // A workload may have moved the queues of an earlier attempt.
            let markers = format!("{MARKERS}-{:x}", rand::random::<u64>());
            self.commit_without(&[], &markers).await?;
            Ok(markers)
        })
        .await
    }

    /// Commits an entry in the root, and in each shard that has at most one replica on these members.
    async fn commit_without(&self, down: &[u64], markers: &str) -> Result<()> {
        for placement in self.client.cluster().placements().await?.placements {
            let queue = format!("{markers}-{}", placement.name);
            let declare = self.client.declare_queue(&queue).placement(&placement.name);
            declare.send().await?;
            let shards = placement.shards.iter();
            self.publish_markers(&queue, shards.filter(|shard| replicas_on(shard, down) < 2))
                .await?;
        }
        Ok(())
    }

    /// Publishes to a placed queue until each of these shards has confirmed a message.
    async fn publish_markers(&self, queue: &str, shards: impl Iterator<Item = &Shard>) -> Result<()> {
        let mut left = Vec::from_iter(shards.map(|shard| format!("s{}:", shard.id)));
        let marker = |group: u32| {
            self.client
                .publish(queue, Message::new("").group(group.to_string()))
        };
        let mut publishes = FuturesUnordered::from_iter((0..MARKER_GROUPS).map(marker));
        while !left.is_empty() {
            let published = publishes
                .next()
                .await
                .with_context(|| format!("no message went to {left:?}"))?;
            left.retain(|prefix| {
                !published
                    .as_ref()
                    .is_ok_and(|published| published.message_id().starts_with(prefix))
            });
        }
        Ok(())
    }

    /// The id of each node, and the id and the nodes of each shard. `nodes` are all nodes, in order.
    async fn layout(&self, nodes: &[usize]) -> Result<(Vec<u64>, Vec<(u32, Holders)>)> {
        let ids = self.node_ids(nodes).await?;
        let listed = self.client.cluster().placements().await?;
        let shards = Vec::from_iter(listed.shards().map(|shard| {
            let holders = nodes.iter().filter(|&&node| replicas_on(shard, &[ids[node]]) > 0);
            (shard.id, holders.copied().collect())
        }));
        Ok((ids, shards))
    }

    pub(super) async fn start_and_add(&mut self, nodes: &[usize]) -> Result<()> {
        self.act_on_each(nodes, &[Action::Start]).await?;
        for &node in nodes {
            self.add(node).await?;
        }
        Ok(())
    }
}

/// Chooses the survivor, the node that lags and the first node to be lost. A shard that the survivor lacks must be on both
/// of the others, so that it stops when the lagging node does. Any other shard must be on one of them, so that it
/// cannot commit without the survivor.
fn choose_failures(nodes: &[usize], shards: &[(u32, Holders)]) -> Option<[usize; 3]> {
    let pairs = nodes
        .iter()
        .flat_map(|&one| nodes.iter().map(move |&other| (one, other)));
    let mut orders = pairs.flat_map(|(one, other)| nodes.iter().map(move |&third| [one, other, third]));
    orders.find(|&order| {
        let [current, lagging, first] = order;
        let mut held = shards
            .iter()
            .map(|(_, holders)| order.map(|node| holders.contains(&node)));
        current != lagging
            && lagging != first
            && first != current
            && held.clone().any(|[on_current, ..]| !on_current)
            && held.all(|on| on.iter().filter(|&&is_on| is_on).count() >= 2)
    })
}

fn replicas_on(shard: &Shard, ids: &[u64]) -> usize {
    shard
        .replicas
        .iter()
        .filter(|it| ids.contains(&it.node_id))
        .count()
}

fn is_unavailable(shard: &Shard) -> bool {
    shard.state == "unavailable"
}
