//! The runbooks of `docs/operations.md` and `docs/upgrading.md`, on any layer that can control its nodes.
//!
//! Each takes the steps of its page in order, and waits only for what the page names. A wait that does not end, or a
//! command that keeps failing, leaves the step's outcome unknown, which violates I39.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use jepsen_lite_core::cluster::Done;
use jepsen_lite_core::control::{Action, NodeControl};
use jepsen_lite_core::schedule::Runbook;
use quorate_client::placement::{Recovery, Shard};
use quorate_client::{Client, Cluster, Error, Member, Message};
use tokio::time::{Instant, sleep};

use crate::access::Access;
use crate::placed;

/// How long one wait or command may take.
const STEP_LIMIT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(50);
/// A placed queue for the messages that show that every shard commits.
const MARKERS: &str = "markers";

/// Follows a runbook on these nodes, and returns the outcome and the counters of its step.
pub async fn follow(
    control: &mut impl NodeControl,
    access: &Access,
    runbook: Runbook,
    nodes: &[usize],
) -> (Done, BTreeMap<String, u64>) {
    let client = access.client(STEP_LIMIT);
    match Box::pin(Steps { control, client }.follow(runbook, nodes)).await {
        Ok(()) => (Done::Yes, BTreeMap::from([("followed".to_owned(), 1)])),
        Err(error) => (Done::Unknown(format!("{error:#}")), BTreeMap::new()),
    }
}

struct Steps<'a, C> {
    control: &'a mut C,
    client: Client,
}

impl<C: NodeControl> Steps<'_, C> {
    async fn follow(&mut self, runbook: Runbook, nodes: &[usize]) -> Result<()> {
        match runbook {
            Runbook::Restart => self.restart_in_turn(nodes, None).await,
            Runbook::Upgrade => self.restart_in_turn(nodes, Some(Action::InstallNew)).await,
            Runbook::RollBack => self.restart_in_turn(nodes, Some(Action::InstallOld)).await,
            Runbook::ChangeAddress => {
                self.restart_in_turn(nodes, Some(Action::ChangeAddress)).await?;
                self.wait_for_addresses(nodes).await
            }
            Runbook::ChangeAllAddresses => {
                for action in [Action::Stop, Action::ChangeAddress, Action::Start] {
                    for &node in nodes {
                        self.act(node, &[action]).await?;
                    }
                }
                self.wait_for_addresses(nodes).await
            }
            Runbook::Replace | Runbook::ReplaceAutoJoin | Runbook::ReplaceAtNewAddress => {
                for &node in nodes {
                    self.replace(node, runbook).await?;
                }
                Ok(())
            }
            Runbook::Backup => self.back_up().await,
            Runbook::Restore => {
                for &node in nodes {
                    self.act(node, &[Action::Stop, Action::Erase]).await?;
                }
                self.rebuild(nodes, Action::StartRestoring).await
            }
            Runbook::LostMajority => {
                self.lose(&nodes[1..]).await?;
                self.act(nodes[0], &[Action::Stop]).await?;
                self.rebuild(nodes, Action::StartForced).await
            }
            Runbook::LostShard => self.lose_and_recover_shard(nodes).await,
        }
    }

    async fn restart_in_turn(&mut self, nodes: &[usize], change: Option<Action>) -> Result<()> {
        for &node in nodes {
            self.wait_until_safe_to_stop(node).await?;
            self.act(node, &[Action::Stop]).await?;
            self.act(node, change.as_slice()).await?;
            self.act(node, &[Action::Start]).await?;
            self.wait_until_ready(node).await?;
        }
        Ok(())
    }

    async fn replace(&mut self, node: usize, runbook: Runbook) -> Result<()> {
        if runbook == Runbook::ReplaceAtNewAddress {
            self.wait_until_safe_to_stop(node).await?;
            let id = self
                .retry("find the member", async |_| self.node_id(node).await)
                .await?;
            let actions = [Action::Stop, Action::Erase, Action::ChangeAddress, Action::Start];
            self.act(node, &actions).await?;
            self.retry("cluster remove", async |cluster| {
                if self.members().await?.iter().any(|it| it.node_id == id) {
                    cluster.remove(id).await?;
                }
                Ok(())
            })
            .await?;
        } else {
            self.act(node, &[Action::Erase, Action::Start]).await?;
        }
        if runbook != Runbook::ReplaceAutoJoin {
            self.add(node).await?;
        }
        self.wait_until_ready(node).await
    }

    async fn back_up(&self) -> Result<()> {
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
    async fn rebuild(&mut self, nodes: &[usize], start: Action) -> Result<()> {
        self.act(nodes[0], &[start, Action::Stop, Action::Start]).await?;
        if start == Action::StartForced {
            self.retry("wait until no shard is unavailable", async |cluster| {
                let listed = cluster.placements().await?;
                ensure!(!listed.shards().any(is_unavailable), "{listed:?}");
                Ok(())
            })
            .await?;
        }
        self.start_and_add(&nodes[1..]).await
    }

    async fn lose_and_recover_shard(&mut self, nodes: &[usize]) -> Result<()> {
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
        let has_lost_both =
            |it: &&Shard| it.replicas.iter().filter(|it| ids.contains(&it.node_id)).count() == 2;
        let dead = self.retry("wait until the shard is named", async |cluster| {
            let listed = cluster.placements().await?;
            let dead = Vec::from_iter(listed.shards().filter(has_lost_both).cloned());
            ensure!(!dead.is_empty() && dead.iter().all(is_unavailable), "{listed:?}");
            Ok(dead)
        });
        for shard in dead.await? {
            self.retry("placement recover", async |cluster| {
                Ok(cluster.recover_shard(shard.id, Recovery::FromBestReplica).await?)
            })
            .await?;
        }
        self.start_and_add(&lost).await
    }

    /// Erases nodes, and before the last one waits until the root and each shard have committed without the others. The
    /// page gives up only writes that the survivor lacks. Now there are none, so every invariant must hold.
    async fn lose(&mut self, nodes: &[usize]) -> Result<()> {
        let (last, others) = nodes.split_last().context("no node is to be lost")?;
        for &node in others {
            self.act(node, &[Action::Erase]).await?;
        }
        self.retry("commit in every Raft group", async |cluster| {
            let client = &self.client;
            client
                .declare_queue(MARKERS)
                .placement(placed::NAME)
                .send()
                .await?;
            let listed = cluster.placements().await?;
            let shards = &listed.get(placed::NAME).context("there is no placement")?.shards;
            let mut left = Vec::from_iter(shards.iter().map(|shard| format!("s{}:", shard.id)));
            for key in 0..1_000 {
                let published = client
                    .publish(MARKERS, Message::new("").group(key.to_string()))
                    .await?;
                left.retain(|prefix| !published.message_ids[0].starts_with(prefix));
                if left.is_empty() {
                    return Ok(());
                }
            }
            anyhow::bail!("no message went to {left:?}")
        })
        .await?;
        self.act(*last, &[Action::Erase]).await
    }

    async fn start_and_add(&mut self, nodes: &[usize]) -> Result<()> {
        for &node in nodes {
            self.act(node, &[Action::Start]).await?;
        }
        for &node in nodes {
            self.add(node).await?;
        }
        Ok(())
    }

    async fn add(&self, node: usize) -> Result<()> {
        let address = self.control.peer_address(node).await?;
        self.retry("cluster add", async |cluster| match cluster.add(&address).await {
            Ok(_) => Ok(()),
            // An earlier attempt may have added it.
            Err(error) => self.control.readiness(node).await.context(error),
        })
        .await
    }

    async fn wait_until_safe_to_stop(&self, node: usize) -> Result<()> {
        self.retry("cluster safe-to-stop", async |cluster| {
            match cluster.critical_groups(self.node_id(node).await?).await {
                Ok(groups) => ensure!(groups.is_empty(), "{groups:?}"),
                // No node has a release with that call, so the cluster must be healthy.
                Err(Error::Refused(_)) => {
                    for (_, details) in cluster.details_all().await {
                        ensure!(details?.why_not_ready().is_none(), "a node is not ready");
                    }
                    let listed = cluster.placements().await?;
                    ensure!(listed.shards().all(|shard| shard.state == "ok"), "{listed:?}");
                }
                Err(error) => return Err(error.into()),
            }
            Ok(())
        })
        .await
    }

    async fn wait_until_ready(&self, node: usize) -> Result<()> {
        let what = format!("wait until node {node} is ready");
        self.retry(&what, async |_| self.control.readiness(node).await)
            .await
    }

    async fn wait_for_addresses(&self, nodes: &[usize]) -> Result<()> {
        for &node in nodes {
            self.retry("wait for the new addresses", async |_| self.node_id(node).await)
                .await?;
        }
        Ok(())
    }

    /// The id of the member at the node's peer address.
    async fn node_id(&self, node: usize) -> Result<u64> {
        let address = self.control.peer_address(node).await?;
        let members = self.members().await?;
        let member = members.iter().find(|member| member.peer_address == address);
        Ok(member
            .with_context(|| format!("no member is at {address}"))?
            .node_id)
    }

    /// The members that the leader names. An empty node at the former leader's address names none.
    async fn members(&self) -> Result<Vec<Member>> {
        let answers = self.client.cluster().status_all().await.into_iter();
        let leaders = answers.filter_map(|(_, status)| status.ok().filter(|it| it.role == "leader"));
        Ok(leaders
            .max_by_key(|it| it.term)
            .context("there is no leader")?
            .members)
    }

    async fn act(&mut self, node: usize, actions: &[Action]) -> Result<()> {
        for &action in actions {
            let done = Box::pin(self.control.act(node, action)).await;
            done.with_context(|| format!("{action:?} on node {node}"))?;
        }
        Ok(())
    }

    async fn retry<T>(&self, what: &str, attempt: impl AsyncFn(Cluster) -> Result<T>) -> Result<T> {
        let give_up = Instant::now() + STEP_LIMIT;
        loop {
            match Box::pin(attempt(self.client.cluster())).await {
                Err(_) if Instant::now() < give_up => sleep(PAUSE).await,
                result => return result.with_context(|| format!("{what}, for {STEP_LIMIT:?}")),
            }
        }
    }
}

fn is_unavailable(shard: &Shard) -> bool {
    shard.state == "unavailable"
}
