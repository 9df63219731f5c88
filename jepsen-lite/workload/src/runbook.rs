//! The runbooks of maintenance, recovery, sites and upgrades in `docs/`, on any layer that can control its nodes.
//!
//! Each takes the steps of its page in order, and waits only for what the page names. A wait that does not end, or a
//! command that keeps failing, leaves the step's outcome unknown, which violates I39. So does a response that
//! differs from what the page says.
//!
//! This file has the runbooks that restart or replace one node at a time. `recovery` has those for lost data,
//! `sites` those for standbys, `random_loss` the recovery at any moment, and `queues` those for queues that do not drain.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use jepsen_lite_core::cluster::Done;
use jepsen_lite_core::control::{Action, CORRUPTED_QUEUE, NodeControl};
use jepsen_lite_core::schedule::Runbook;
use quorate_client::{Client, Cluster, Error, Member};
use tokio::time::{Instant, sleep};

use crate::access::Access;

mod queues;
mod random_loss;
mod recovery;
mod sites;

/// How long one wait or command may take.
const STEP_LIMIT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(50);

/// Follows a runbook on these nodes, and returns the outcome and the counters of its step.
pub async fn follow(
    control: &mut impl NodeControl,
    access: &Access,
    runbook: Runbook,
    nodes: &[usize],
    seed: u64,
) -> (Done, BTreeMap<String, u64>) {
    let client = access.client(STEP_LIMIT);
    let counters = BTreeMap::from([("followed".to_owned(), 1)]);
    let mut steps = Steps {
        control,
        access,
        client,
        counters,
    };
    match Box::pin(steps.follow(runbook, nodes, seed)).await {
        Ok(()) => (Done::Yes, steps.counters),
        Err(error) => (Done::Unknown(format!("{error:#}")), BTreeMap::new()),
    }
}

struct Steps<'a, C> {
    control: &'a mut C,
    access: &'a Access,
    client: Client,
    /// What the runbook has found, for the judge.
    counters: BTreeMap<String, u64>,
}

impl<C: NodeControl> Steps<'_, C> {
    async fn follow(&mut self, runbook: Runbook, nodes: &[usize], seed: u64) -> Result<()> {
        match runbook {
            Runbook::Restart => self.restart_in_turn(nodes, None).await,
            Runbook::Upgrade => self.restart_in_turn(nodes, Some(Action::InstallNew)).await,
            Runbook::RollBack => self.restart_in_turn(nodes, Some(Action::InstallOld)).await,
            Runbook::FinishUpgrade => self.finish_upgrade(nodes).await,
            Runbook::ChangeAddress => {
                self.restart_in_turn(nodes, Some(Action::ChangeAddress)).await?;
                self.wait_for_addresses(nodes).await
            }
            Runbook::ChangeAllAddresses => {
                for action in [Action::Stop, Action::ChangeAddress, Action::Start] {
                    self.act_on_each(nodes, &[action]).await?;
                }
                self.wait_for_addresses(nodes).await
            }
            Runbook::Replace
            | Runbook::ReplaceAutoJoin
            | Runbook::ReplaceAtNewAddress
            | Runbook::ReplaceDamaged
            | Runbook::ReplaceDiverged => {
                for &node in nodes {
                    self.replace(node, runbook).await?;
                }
                Ok(())
            }
            Runbook::Backup => self.back_up().await,
            Runbook::Restore => {
                self.act_on_each(nodes, &[Action::Stop, Action::Erase]).await?;
                self.rebuild(nodes, Action::StartRestoring).await
            }
            Runbook::LostMajority => {
                self.lose(&nodes[1..]).await?;
                self.recover(&nodes[1..]).await?;
                self.start_and_add(&nodes[1..]).await
            }
            Runbook::LostShard => self.lose_and_recover_shard(nodes).await,
            Runbook::LostMajorityOfFive => self.lose_three_of_five(nodes).await,
            Runbook::EmptyShard => self.lose_whole_shard(nodes).await,
            Runbook::CopyFiles => self.act_on_each(nodes, &[Action::CopyFiles]).await,
            Runbook::KeepIntactHistory => {
                self.start_majority_from_copies(nodes).await?;
                self.act_on_each(&nodes[1..], &[Action::Stop, Action::Erase])
                    .await?;
                self.rebuild(nodes, Action::StartForced).await
            }
            Runbook::KeepOlderHistory => {
                self.start_majority_from_copies(nodes).await?;
                self.replace(nodes[0], Runbook::Replace).await
            }
            Runbook::Switch => self.switch_and_return(nodes).await,
            Runbook::LostSite => self.lose_site(nodes).await,
            Runbook::LostAtRandom => self.lose_at_random(nodes, seed).await,
            Runbook::Watermark => self.fill_and_purge(nodes).await,
            Runbook::HungConsumer => self.close_hung_consumers().await,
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

    /// One node with `--machine-version-max` must hold the version back, and its restart without the flag must raise it.
    async fn finish_upgrade(&mut self, nodes: &[usize]) -> Result<()> {
        let (held, lift) = (self.machine_versions().await?, Some(Action::LiftVersionLimit));
        self.restart_in_turn(&nodes[1..], lift).await?;
        let versions = self.machine_versions().await?;
        ensure!(
            versions == held,
            "the machine versions went from {held:?} to {versions:?}"
        );
        self.restart_in_turn(&nodes[..1], lift).await?;
        self.retry("wait until the machine version is raised", async |_| {
            let versions = self.machine_versions().await?;
            ensure!(versions.iter().min() > held.iter().max(), "{versions:?}");
            Ok(())
        })
        .await
    }

    async fn machine_versions(&self) -> Result<Vec<u32>> {
        let answers = self.client.cluster().details_all().await.into_iter();
        answers.map(|(_, details)| Ok(details?.machine_version)).collect()
    }

    async fn replace(&mut self, node: usize, runbook: Runbook) -> Result<()> {
        if runbook == Runbook::ReplaceDamaged {
            self.act(node, &[Action::Stop, Action::Damage, Action::StartAndFail])
                .await?;
        }
        if runbook == Runbook::ReplaceDiverged {
            self.diverge(node).await?;
            self.wait_until_safe_to_stop(node).await?;
            self.act(node, &[Action::Stop]).await?;
        }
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

    /// Makes a follower diverge. It must report that and not be ready, and no other node may report it.
    async fn diverge(&mut self, node: usize) -> Result<()> {
        let id = self.node_id(node).await?;
        self.act(node, &[Action::CorruptEntry]).await?;
        self.retry("wait until the node is named as diverged", async |cluster| {
            self.client.declare_queue(CORRUPTED_QUEUE).send().await?;
            let answers = cluster
                .details_all()
                .await
                .into_iter()
                .flat_map(|(_, details)| details);
            let named = Vec::from_iter(answers.filter(|it| it.diverged.is_some()).map(|it| it.node_id));
            ensure!(named == [id], "{named:?} are named, and {id} has diverged");
            Ok(())
        })
        .await?;
        ensure!(
            self.control.readiness(node).await.is_err(),
            "the diverged node is ready"
        );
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

    async fn node_ids(&self, nodes: &[usize]) -> Result<Vec<u64>> {
        let mut ids = Vec::new();
        for &node in nodes {
            ids.push(self.node_id(node).await?);
        }
        Ok(ids)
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

    async fn act_on_each(&mut self, nodes: &[usize], actions: &[Action]) -> Result<()> {
        for &node in nodes {
            self.act(node, actions).await?;
        }
        Ok(())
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
