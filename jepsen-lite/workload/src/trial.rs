//! The phases of a run, on any cluster.
//!
//! 1. The load starts and the schedule executes.
//! 2. All faults are undone. The load continues, to show whether the cluster serves again.
//! 3. The cluster must recover (become *whole*) within the time that the schedule allows: it has a leader, serves a
//!    write and a read, and every member has applied the log as of the end of the faults.
//! 4. The load stops. Each outstanding request completes or times out. Every node must commit the commands that its
//!    [gateway] has accepted, if the load used it.
//! 5. The queues are drained, and so is the schedule's [backlog], which was published before the first fault.
//! 6. A barrier is committed; any request applied after it is late. All members converge to the same state.
//! 7. If the schedule restores a backup or file copies, the cluster must have the [backlog] of the chosen history. A
//!    workload may [run again](Workload::runs_through_restores) meanwhile.
//!
//! Every wait has a timeout. If the cluster misses one, that is a finding, and the run continues so that the rest
//! can still be checked. If the harness itself fails, it starts no new fault, heals the cluster anyway and reports
//! the failure.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use jepsen_lite_core::audit::Audit;
use jepsen_lite_core::cluster::Cluster;
use jepsen_lite_core::history::Mark;
use jepsen_lite_core::run::{Facts, Run};
use jepsen_lite_core::schedule::{Fault, Runbook, Schedule};
use jepsen_lite_core::verdict::Finding;
use quorate_client::{Client, NodeStatus};
use tokio::time::{Instant, sleep, timeout};

use crate::access::Access;
use crate::load::Load;
use crate::nemesis::{Nemesis, is_restore};
use crate::recorder::Recorder;
use crate::watch::{self, Seen, Watch};
use crate::workload::Workload;
use crate::{backlog, gateway};

/// How long undoing faults may take, beyond what the cluster has to be whole: nodes that come back read their
/// data, and emptied ones are sent all of it.
const HEAL_LIMIT: Duration = Duration::from_secs(120);
/// Least time for the queues to be empty.
const DRAIN_LIMIT: Duration = Duration::from_secs(60);
/// Between two looks at something that is waited for.
const PAUSE: Duration = Duration::from_millis(100);
/// A look, a write or a read that takes longer was not served.
const ASK_LIMIT: Duration = Duration::from_secs(5);
/// What the writes of the harness declare. Nothing is in it.
const PROBE: &str = "jepsen-lite-probe";

/// Carries out a schedule on a cluster that has just been started for it. What comes of it lacks the audit logs,
/// which only the cluster's layer can reach.
///
/// # Errors
///
/// When the load cannot be started. Whatever happens later is in the facts.
pub async fn conduct<C: Cluster>(schedule: &Schedule, cluster: &mut C, access: &Access) -> Result<Run> {
    let recorder = Recorder::default();
    Box::pin(conduct_before(&recorder, schedule, cluster, access)).await
}

/// The same, before somebody who has the recorder too and can tell how far it is. It has just been made: it
/// counts the time from then on.
///
/// # Errors
///
/// As [`conduct`].
pub async fn conduct_before<C: Cluster>(
    recorder: &Recorder,
    schedule: &Schedule,
    cluster: &mut C,
    access: &Access,
) -> Result<Run> {
    let workload = crate::by_name(&schedule.workload.name, &schedule.workload.parameters)?;
    let load = Load::start(workload.clone(), access, schedule.seed, recorder).await;
    let load = load.context("start the load")?;
    if let Some(count) = schedule.backlog {
        let published = Box::pin(backlog::publish(access, 0..count)).await;
        published.context("publish the backlog")?;
    }
    let watch = Watch::start(access, recorder.start());
    let mut nemesis =
        Nemesis::new(cluster, load.crew().clone(), schedule.seed, recorder.start()).with_access(access);
    let mut facts = Facts::default();

    if let Err(error) = nemesis.carry_out(schedule).await {
        facts.failures.push(format!("carry out the schedule: {error:#}"));
    }
    recorder.mark("heal", "", None);
    let heal_limit = HEAL_LIMIT + Duration::from_millis(schedule.heal_ms);
    match timeout(heal_limit, nemesis.heal()).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => facts.failures.push(format!("heal: {error:#}")),
        Err(_) => facts
            .failures
            .push(format!("heal: not done within {heal_limit:?}")),
    }

    let end = Ending {
        client: access.client(ASK_LIMIT),
        access,
        recorder,
        limit: Duration::from_millis(schedule.heal_ms),
        backlog: schedule.backlog,
    };
    end.carry_out(&load, &mut facts).await;
    facts.observed.extend(workload.check_end(access, end.limit).await);
    let mut sights = watch.stop().await;
    watch::forget_diverged_states(&mut sights, nemesis.effects(), access.endpoints());
    let seen = Seen::of(&sights);
    facts.leader_changes = seen.leader_changes;
    facts.snapshots_installed = seen.snapshots_installed;
    facts.observed.push(seen.finding());
    if schedule
        .steps
        .iter()
        .any(|step| step.fault == Fault::SwapAddresses)
    {
        facts.observed.push(watch::addresses_stay(&sights));
    }
    if schedule.steps.iter().any(is_restore) {
        match Box::pin(restore(
            schedule,
            &mut nemesis,
            access,
            workload,
            recorder,
            &mut facts,
        ))
        .await
        {
            Ok(finding) => facts.observed.push(finding),
            Err(error) => facts.failures.push(format!("restore: {error:#}")),
        }
    }
    Ok(Run {
        schedule: schedule.clone(),
        history: recorder.history(),
        audit: Audit::default(),
        effects: nemesis.effects().to_vec(),
        facts,
        sights: watch::in_short(&sights),
    })
}

/// The backlog was acked after the backup, and must be delivered again. Messages published since must be gone. If the
/// history of an intact node or a standby is kept, the opposite holds.
async fn restore<C: Cluster>(
    schedule: &Schedule,
    nemesis: &mut Nemesis<'_, C>,
    access: &Access,
    workload: Arc<dyn Workload>,
    recorder: &Recorder,
    facts: &mut Facts,
) -> Result<Finding> {
    let count = schedule.backlog.context("the schedule has no backlog")?;
    backlog::publish(access, count..2 * count).await?;
    let load = match workload.runs_through_restores() {
        true => Some(Box::pin(Load::start(workload, access, !schedule.seed, recorder)).await?),
        false => None,
    };
    recorder.mark(Mark::RESTORE, "", None);
    nemesis.finish(schedule).await?;
    recorder.mark(Mark::RESTORED, "", None);
    if let Some(load) = load
        && let Err(error) = load.stop().await
    {
        facts
            .overdue
            .push(format!("stop the load after the restore: {error:#}"));
    }
    let intact = [
        Runbook::KeepIntactHistory,
        Runbook::LostSite,
        Runbook::LostAtRandom,
    ]
    .map(Fault::Runbook);
    let keys = match schedule.steps.iter().any(|step| intact.contains(&step.fault)) {
        true => count..2 * count,
        false => 0..count,
    };
    Ok(backlog::check(access, keys, "backlog after a restore").await)
}

/// What comes after the faults.
struct Ending<'a> {
    client: Client,
    access: &'a Access,
    recorder: &'a Recorder,
    limit: Duration,
    backlog: Option<u64>,
}

impl Ending<'_> {
    async fn carry_out(&self, load: &Load, facts: &mut Facts) {
        match self.whole().await {
            Ok(after) => {
                facts.whole_after_ms = Some(u64::try_from(after.as_millis()).unwrap_or(u64::MAX));
                self.recorder.mark(Mark::WHOLE, "", None);
            }
            Err(why) => facts
                .overdue
                .push(format!("not whole after {:?}: {why}", self.limit)),
        }
        if let Err(error) = load.stop().await {
            facts.overdue.push(format!("stop the load: {error:#}"));
        }
        // A node retries a publish after its client has given up, and must not apply it after the drain.
        for address in self.access.gateway_endpoints() {
            if !gateway::flush(self.access, address, self.limit).await {
                facts.overdue.push(format!(
                    "the gateway at {address} does not serve after {:?}",
                    self.limit
                ));
            }
        }
        match load.drain(self.limit.max(DRAIN_LIMIT)).await {
            Ok(()) => self.recorder.mark(Mark::DRAINED, "", None),
            Err(error) => facts.overdue.push(format!("drain the queues: {error:#}")),
        }
        if let Some(count) = self.backlog {
            let finding = Box::pin(backlog::check(self.access, 0..count, "backlog")).await;
            facts.observed.push(finding);
        }
        match self.commit().await {
            Ok(index) => {
                facts.barrier = Some(index);
                self.recorder.mark("barrier", "", Some(index));
            }
            Err(error) => facts.overdue.push(format!("commit a barrier: {error}")),
        }
        match self.converge().await {
            Ok(()) => facts.converged = true,
            Err(why) => facts
                .overdue
                .push(format!("no common state after {:?}: {why}", self.limit)),
        }
        match load.counts().await {
            Ok(counts) => facts.counts = counts,
            Err(error) => facts.overdue.push(format!("count what is left: {error:#}")),
        }
        facts.queues = load.queues().into_iter().collect();
    }

    /// Waits until the cluster is whole; says how long that took, or what is missing.
    async fn whole(&self) -> Result<Duration, String> {
        let start = Instant::now();
        let mut goal = None;
        loop {
            let missing = match self.missing(&mut goal).await {
                None => return Ok(start.elapsed()),
                Some(missing) => missing,
            };
            if start.elapsed() >= self.limit {
                return Err(missing);
            }
            sleep(PAUSE).await;
        }
    }

    /// What keeps the cluster from being whole. `goal` is the index that every member must have applied: that of
    /// the first write which is served.
    async fn missing(&self, goal: &mut Option<u64>) -> Option<String> {
        let goal = match *goal {
            Some(index) => index,
            None => match self.commit().await {
                Ok(index) => *goal.insert(index),
                Err(error) => return Some(format!("no write is served: {error}")),
            },
        };
        if let Err(error) = self.client.describe_queue(PROBE).await {
            return Some(format!("no read is served: {error}"));
        }
        match self.members().await {
            Ok(members) => members
                .iter()
                .find(|member| member.applied_index < goal)
                .map(|member| {
                    format!(
                        "{} has applied {} of {goal}",
                        member.node_id, member.applied_index
                    )
                }),
            Err(why) => Some(why),
        }
    }

    /// Waits until all members show the same state, with nothing left to apply; says what is missing.
    async fn converge(&self) -> Result<(), String> {
        let give_up = Instant::now() + self.limit;
        loop {
            let missing = match self.members().await {
                Ok(members) if are_one(&members) => return Ok(()),
                Ok(members) => {
                    let states = members.iter().map(|member| {
                        let NodeStatus {
                            node_id,
                            state_index,
                            state_hash,
                            ..
                        } = member;
                        format!("{node_id} at {state_index} is {state_hash}")
                    });
                    states.collect::<Vec<_>>().join(", ")
                }
                Err(why) => why,
            };
            if Instant::now() >= give_up {
                return Err(missing);
            }
            sleep(PAUSE).await;
        }
    }

    /// What every member says of itself, as the leader knows the members; or who does not answer.
    async fn members(&self) -> Result<Vec<NodeStatus>, String> {
        let looking = watch::look(&self.client, self.recorder.start());
        let sights = timeout(ASK_LIMIT, looking)
            .await
            .map_err(|_| "nobody answers".to_owned())?;
        let statuses: Vec<NodeStatus> = sights.into_iter().filter_map(|sight| sight.status).collect();
        let leaders = statuses.iter().filter(|status| status.role == "leader");
        let leader = leaders.max_by_key(|status| status.term).ok_or("nobody leads")?;
        let members = leader.members.iter().map(|member| {
            let status = statuses.iter().find(|status| status.node_id == member.node_id);
            status
                .cloned()
                .ok_or_else(|| format!("{} does not answer", member.client_address))
        });
        members.collect()
    }

    /// Commits something that changes nothing; says where it stands in the log.
    async fn commit(&self) -> quorate_client::Result<u64> {
        let declared = self.client.declare_queue(PROBE).send().await?;
        Ok(declared.commit.log_index)
    }
}

/// All members have applied all they have, and it is the same.
fn are_one(members: &[NodeStatus]) -> bool {
    let state = |status: &NodeStatus| (status.state_index, status.state_hash.clone());
    members.windows(2).all(|pair| state(&pair[0]) == state(&pair[1]))
        && members
            .iter()
            .all(|status| status.applied_index == status.last_log_index)
}
