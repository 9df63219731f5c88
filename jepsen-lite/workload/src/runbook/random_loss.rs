//! Loses random sets of nodes at random moments of moves and switches, and recovers the cluster.
//!
//! There are two sites of three nodes, so every node has a replica of every shard. One survivor may have been down before the loss.
//! A confirmed message must be delivered afterwards if any survivor has applied the entry of its publish.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::{join, join_all};
use jepsen_lite_core::control::{Action, NodeControl};
use quorate_client::{Client, Message};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::sleep;

use super::Steps;
use super::sites::group_and_index;
use crate::placed;

/// One in the root, a placed one, and one that moves.
const QUEUES: [&str; 3] = ["loss", "loss-placed", "loss-moving"];
/// Where the last one moves to, in turn.
const TARGETS: [&str; 3] = [placed::NAME, "loss", "root"];
const ROUNDS: usize = 3;
const PUBLISH_PAUSE: Duration = Duration::from_millis(20);
/// The timeout of the calls that the loss interrupts.
const CALL_WITHIN: Duration = Duration::from_secs(2);
/// The time in which survivors report their replicas to each other.
const REPORTS_WITHIN: Duration = Duration::from_secs(3);

/// The id of each confirmed message, by its body.
type Confirmed = RefCell<BTreeMap<String, String>>;

impl<C: NodeControl> Steps<'_, C> {
    pub(super) async fn lose_at_random(&mut self, nodes: &[usize], seed: u64) -> Result<()> {
        let mut rng = StdRng::seed_from_u64(seed);
        let cluster = self.client.cluster();
        cluster.create_placement(TARGETS[1], 1).await?;
        self.wait_for_shards().await?;
        for (queue, placement) in QUEUES.into_iter().zip(["root", placed::NAME, "root"]) {
            self.client
                .declare_queue(queue)
                .placement(placement)
                .send()
                .await?;
        }
        let mut missing = 0;
        for round in 0..ROUNDS {
            missing += Box::pin(self.lose_once(nodes, round, &mut rng)).await?;
        }
        self.counters.insert("lost_from_survivors".to_owned(), missing);
        self.switch(nodes).await
    }

    /// Returns how many messages are lost although a survivor had applied them.
    async fn lose_once(&mut self, nodes: &[usize], round: usize, rng: &mut StdRng) -> Result<u64> {
        self.switch(&nodes[..nodes.len() / 2]).await?;
        self.wait_until_all_have_all(nodes).await?;
        let (ids, mut order) = (self.node_ids(nodes).await?, nodes.to_vec());
        order.shuffle(rng);
        let (lost, survivors) = order.split_at(rng.random_range(1..nodes.len()));
        let lagging = &survivors[..rng.random_range(0..=1)];

        let (confirmed, client) = (Confirmed::default(), self.client.with_timeout(CALL_WITHIN));
        let publishers = join_all(QUEUES.map(|queue| publish(&client, queue, round, &confirmed)));
        let load = join(publishers, move_and_switch(&client, &ids, rng.random()));
        let loss = async {
            sleep(Duration::from_millis(rng.random_range(200..4_000))).await;
            self.act_on_each(lagging, &[Action::Stop]).await?;
            sleep(Duration::from_millis(rng.random_range(0..2_000))).await;
            self.act_on_each(lost, &[Action::Erase]).await
        };
        tokio::select! {
            biased;
            done = Box::pin(loss) => done?,
            (_, never) = Box::pin(load) => match never {},
        }
        self.act_on_each(lagging, &[Action::Start]).await?;
        // A recovery right after the loss meets reports that still name the lost leaders.
        sleep(REPORTS_WITHIN * rng.random_range(0..=1)).await;

        let applied = self
            .applied_on(&Vec::from_iter(survivors.iter().map(|&node| ids[node])))
            .await?;
        self.recover(lost).await?;
        let delivered = self.drain().await?;
        let mut missing = 0;
        for (body, id) in confirmed.into_inner() {
            let (group, index) = group_and_index(&id)?;
            let is_kept = applied
                .get(group)
                .is_some_and(|it| it.iter().max() >= Some(&index));
            missing += u64::from(is_kept && !delivered.contains(&body));
        }
        for &node in lost {
            self.add_empty_standby(node).await?;
        }
        Ok(missing)
    }

    /// The backlog must survive any loss.
    async fn wait_until_all_have_all(&self, nodes: &[usize]) -> Result<()> {
        let ids = self.node_ids(nodes).await?;
        sleep(REPORTS_WITHIN).await;
        let goal = self.applied_on(&ids).await?;
        self.retry("wait until every node has every group", async |_| {
            let applied = self.applied_on(&ids).await?;
            for (group, indexes) in &applied {
                let has_all = indexes.len() == ids.len() && indexes.iter().min() >= goal[group].iter().max();
                ensure!(has_all, "{applied:?}");
            }
            Ok(())
        })
        .await
    }

    /// Acks all messages, and returns their bodies.
    async fn drain(&self) -> Result<BTreeSet<String>> {
        self.retry("wait until the move has ended", async |_| {
            ensure!(self.client.move_status().await?.running.is_none(), "it runs");
            Ok(())
        })
        .await?;
        let mut bodies = BTreeSet::new();
        for queue in QUEUES {
            loop {
                let leased = self.client.lease(queue).max(100).wait(CALL_WITHIN).send().await?;
                if leased.is_empty() {
                    break;
                }
                bodies.extend(
                    leased
                        .iter()
                        .map(|it| String::from_utf8_lossy(it.body()).into_owned()),
                );
                let acks = join_all(leased.into_iter().map(quorate_client::Delivery::ack)).await;
                acks.into_iter().try_for_each(|ack| ack.map(drop))?;
            }
        }
        Ok(bodies)
    }
}

async fn publish(client: &Client, queue: &str, round: usize, confirmed: &Confirmed) {
    for number in 0..=u64::MAX {
        let body = format!("{queue} {round} {number}");
        let message = Message::new(body.clone()).group(body.clone());
        if let Ok(published) = client.publish(queue, message).await {
            confirmed
                .borrow_mut()
                .insert(body, published.message_id().to_owned());
        }
        sleep(PUBLISH_PAUSE).await;
    }
}

/// A step is refused while another runs, or while a node is down.
async fn move_and_switch(client: &Client, ids: &[u64], seed: u64) -> Infallible {
    let (mut rng, mut targets) = (StdRng::seed_from_u64(seed), TARGETS.into_iter().cycle());
    let mut sites = ids.chunks(ids.len() / 2).rev().cycle();
    loop {
        if rng.random_ratio(1, 3) {
            drop(
                client
                    .cluster()
                    .switch(sites.next().unwrap_or_default().to_vec())
                    .await,
            );
        } else {
            let target = targets.next().unwrap_or_default();
            drop(client.move_queues(target).queue(QUEUES[2]).start().await);
        }
        sleep(Duration::from_millis(rng.random_range(0..600))).await;
    }
}
