//! The runbooks for standbys: a planned switch, and the loss of a site.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};
use jepsen_lite_core::control::{Action, NodeControl};
use quorate_client::Message;

use super::Steps;
use crate::placed;

/// The queues whose messages show what a promotion has kept: one in the root, and a placed one.
const QUEUES: [&str; 2] = ["site", "site-placed"];
/// So many that each partition has one. A message's group follows from its number.
const GROUPS: u32 = 16;
/// The voters of the first site.
const VOTERS: usize = 3;

/// What clients have seen of [`QUEUES`].
#[derive(Default)]
struct Seen {
    ids: BTreeSet<String>,
    /// The highest fence of each Raft group, by the prefix of its message ids.
    fences: BTreeMap<String, u64>,
    /// The numbers of each queue's messages that are published and not acked.
    unacked: [BTreeSet<u32>; 2],
    /// Ids that were given twice, and fences that did not grow.
    repeated: u64,
}

impl<C: NodeControl> Steps<'_, C> {
    pub(super) async fn switch_and_return(&mut self, nodes: &[usize]) -> Result<()> {
        let (first, second) = nodes.split_at(nodes.len() / 2);
        self.switch(first).await?;
        self.add_empty_standby(second[0]).await?;
        self.switch(second).await?;
        self.switch(first).await?;
        self.switch(nodes).await
    }

    pub(super) async fn lose_site(&mut self, nodes: &[usize]) -> Result<()> {
        let ((old, standbys), mut seen) = (nodes.split_at(VOTERS), Seen::default());
        self.switch(old).await?;
        self.client.declare_queue(QUEUES[0]).send().await?;
        self.client
            .declare_queue(QUEUES[1])
            .placement(placed::NAME)
            .send()
            .await?;
        self.publish(0..GROUPS * 2, &mut seen).await?;
        self.consume(GROUPS as usize, &mut seen).await?;
        self.publish(GROUPS * 2..GROUPS * 3, &mut seen).await?;
        self.wait_until_standby_has(standbys[0], &seen).await?;
        let kept = seen.unacked.clone();

        self.act_on_each(standbys, &[Action::Stop]).await?;
        self.publish(GROUPS * 3..GROUPS * 6, &mut seen).await?;
        self.consume(GROUPS as usize, &mut seen).await?;
        self.act_on_each(old, &[Action::Stop]).await?;
        self.act_on_each(standbys, &[Action::Start]).await?;
        self.recover(old).await?;

        seen.unacked = kept;
        self.publish(GROUPS * 6..GROUPS * 10, &mut seen).await?;
        let expected = seen.unacked.clone();
        let delivered = self.consume(usize::MAX, &mut seen).await?;
        let is_wrong =
            |(expected, delivered): (&BTreeSet<u32>, &Vec<u32>)| by_group(expected) != by_group(delivered);
        let wrong = expected.iter().zip(&delivered).filter(|it| is_wrong(*it)).count();
        self.counters.insert("wrong_queues".to_owned(), wrong as u64);
        self.counters.insert("repeated".to_owned(), seen.repeated);

        for &node in old {
            self.act(node, &[Action::StartAndFail]).await?;
            self.add_empty_standby(node).await?;
        }
        self.switch(old).await?;
        self.switch(nodes).await
    }

    pub(super) async fn switch(&self, nodes: &[usize]) -> Result<()> {
        self.retry("cluster switch", async |cluster| {
            let ids = self.node_ids(nodes).await?;
            cluster.switch(ids.clone()).await?;
            ensure!(cluster.has_switched(&ids).await, "the switch is running");
            Ok(())
        })
        .await
    }

    pub(super) async fn add_empty_standby(&mut self, node: usize) -> Result<()> {
        self.act(node, &[Action::Erase, Action::Start]).await?;
        let address = self.control.peer_address(node).await?;
        self.retry("cluster add --standby", async |cluster| {
            Ok(cluster.add_standby(&address).await?)
        })
        .await?;
        ensure!(
            self.control.readiness(node).await.is_err(),
            "a standby is ready for clients"
        );
        Ok(())
    }

    async fn wait_until_standby_has(&self, node: usize, seen: &Seen) -> Result<()> {
        let id = self.node_id(node).await?;
        self.retry("wait until the standby has caught up", async |_| {
            let applied = self.applied_on(&[id]).await?;
            for message in &seen.ids {
                let (group, index) = group_and_index(message)?;
                ensure!(
                    applied.get(group).and_then(|it| it.first()) >= Some(&index),
                    "it lacks {message}"
                );
            }
            Ok(())
        })
        .await
    }

    /// The applied indexes that these members report in each Raft group, by the prefix of its message ids.
    pub(super) async fn applied_on(&self, ids: &[u64]) -> Result<BTreeMap<String, Vec<u64>>> {
        let cluster = self.client.cluster();
        let all = cluster.status_all().await.into_iter().flat_map(|(_, it)| it);
        let root = all
            .filter(|it| ids.contains(&it.node_id))
            .map(|it| it.applied_index);
        let mut applied = BTreeMap::from([(String::new(), root.collect())]);
        for shard in cluster.placements().await?.shards() {
            let copies = shard.replicas.iter().chain(&shard.standbys);
            let indexes = copies
                .filter(|it| ids.contains(&it.node_id))
                .map(|it| it.applied_index);
            applied.insert(format!("s{}", shard.id), indexes.collect());
        }
        Ok(applied)
    }

    async fn publish(&self, numbers: Range<u32>, seen: &mut Seen) -> Result<()> {
        for number in numbers {
            for (queue, unacked) in QUEUES.iter().zip(&mut seen.unacked) {
                let message = Message::new(number.to_string()).group((number % GROUPS).to_string());
                let published = self.client.publish(*queue, message).await?;
                seen.repeated += u64::from(!seen.ids.insert(published.message_id().to_owned()));
                unacked.insert(number);
            }
        }
        Ok(())
    }

    /// Acks up to `count` messages of each queue, and returns their numbers.
    async fn consume(&self, count: usize, seen: &mut Seen) -> Result<[Vec<u32>; 2]> {
        let mut taken = [Vec::new(), Vec::new()];
        for ((queue, unacked), taken) in QUEUES.iter().zip(&mut seen.unacked).zip(&mut taken) {
            while taken.len() < count
                && let Some(delivery) = self
                    .client
                    .lease(*queue)
                    .wait(Duration::from_secs(1))
                    .send()
                    .await?
                    .pop()
            {
                let number = std::str::from_utf8(delivery.body())?.parse()?;
                let group = group_and_index(delivery.message_id())?.0.to_owned();
                let before = seen.fences.insert(group, delivery.fence());
                seen.repeated += u64::from(before >= Some(delivery.fence()));
                delivery.ack().await?;
                unacked.remove(&number);
                taken.push(number);
            }
        }
        Ok(taken)
    }
}

/// Of an id like `s3:17-0`, or `17-0` in the root.
pub(super) fn group_and_index(id: &str) -> Result<(&str, u64)> {
    let (group, local) = id.split_once(':').unwrap_or(("", id));
    Ok((group, local.split('-').next().unwrap_or_default().parse()?))
}

/// Keeps the order within each group.
fn by_group<'a>(numbers: impl IntoIterator<Item = &'a u32>) -> Vec<u32> {
    let mut numbers = Vec::from_iter(numbers.into_iter().copied());
    numbers.sort_by_key(|number| number % GROUPS);
    numbers
}
