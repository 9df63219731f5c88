//! The recovery of a cluster that has lost nodes for good, and the salvage of the copies that a recovery has superseded.
//!
//! ```no_run
//! # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
//! let cluster = client.with_timeout(std::time::Duration::from_secs(300)).cluster();
//! let plan = cluster.plan_recovery(["node-2", "node-3"]).await?;
//! println!("these groups lose what their source lacks: {:?}", plan.groups);
//! cluster.recover(&plan, |step| println!("waiting for {step}")).await?;
//! # Ok(()) }
//! ```

use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_proto::v1;
#[doc(hidden)]
pub use quorate_proto::v1::{Fork, ListForksResponse, SalvageRequest, SalvageResponse, SalvagedMessage};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, NodeDetails};
use crate::config::bare;
use crate::error::{CallTarget, Error, Result};
use crate::reason::Reason;
use crate::wire::from_wire;

/// The pause between two steps.
const STEP_EVERY: Duration = Duration::from_millis(200);
/// The timeout of one step.
const STEP_WITHIN: Duration = Duration::from_secs(30);
/// The causes of a wait are reported only after this time, because those of an ordinary restart read like faults.
const DETAILS_AFTER: Duration = Duration::from_secs(10);
/// For how long a plan waits until the survivors have read and reported their logs.
const LOGS_KNOWN_WITHIN: Duration = Duration::from_secs(30);

/// What a recovery does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
pub struct RecoveryPlan {
    /// The members that it removes.
    pub lost: Vec<RecoveryNode>,
    /// The survivors that vote afterwards.
    pub voters: Vec<RecoveryNode>,
    /// The other survivors.
    pub standbys: Vec<RecoveryNode>,
    /// The Raft groups that have no majority. The others lose nothing.
    pub groups: Vec<GroupRecovery>,
    /// In sentences: the losses that `groups` does not show, and the redundancy that the cluster lacks afterwards.
    pub warnings: Vec<String>,
}

/// A member in a [`RecoveryPlan`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
pub struct RecoveryNode {
    /// The node id.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::id"))]
    pub node_id: u64,
    /// Its name.
    pub name: String,
}

/// The log from which a Raft group continues. What the group has confirmed after the end of that log is lost.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
pub struct GroupRecovery {
    /// 0 is the root.
    pub shard: u32,
    /// `None` for the root.
    pub placement: Option<String>,
    /// The survivor with the latest log. If no survivor has a copy, the shard starts without messages.
    pub source: Option<RecoveryNode>,
    /// The index of the last entry of that log.
    pub last_index: Option<u64>,
    /// The time of its last applied entry, in milliseconds since the Unix epoch, if that is known.
    pub applied_at_ms: Option<u64>,
}

/// The members that answer, with their addresses. The latest log of the root is first.
type Answering = Vec<(String, NodeDetails)>;

impl Cluster {
    /// Describes the recovery from the loss of these members, and changes nothing. They are given by id, name or address. It needs
    /// the role `admin`, and no leader.
    ///
    /// # Errors
    ///
    /// [`Refused`](Error::Refused) unless `lost` names every member that the survivors cannot reach, and no other.
    /// [`Invalid`](Error::Invalid) if this client reaches one of them. [`Unreachable`](Error::Unreachable) if no member responds.
    pub async fn plan_recovery(
        &self,
        lost: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<RecoveryPlan> {
        self.plan(lost.into_iter().map(Into::into).collect()).await
    }

    /// Carries out a plan, and calls `waiting` with each new thing that it waits for. **This can lose confirmed messages**, as the
    /// plan says. It returns when the lost members are removed, and all groups have as many replicas as the survivors have
    /// space for.
    ///
    /// # Errors
    ///
    /// [`Unknown`](Error::Unknown) after the client's [timeout](crate::Client::with_timeout), or if a step is refused after others
    /// were taken. A recovery can be planned and carried out again after any error.
    pub async fn recover(&self, plan: &RecoveryPlan, mut waiting: impl FnMut(&str) + Send) -> Result<()> {
        self.carry_out(plan, &mut waiting).await
    }

    /// For `quorate salvage`, which alone can read a data directory.
    #[doc(hidden)]
    pub async fn forks(&self) -> Result<ListForksResponse> {
        self.client.call(v1::ListForksRequest {}).await
    }

    /// For `quorate salvage`.
    #[doc(hidden)]
    pub async fn salvage(&self, request: SalvageRequest) -> Result<SalvageResponse> {
        self.client.call_slow(request).await
    }

    #[inline(never)]
    fn plan(&self, lost: Vec<String>) -> BoxFuture<'_, Result<RecoveryPlan>> {
        Box::pin(async move {
            let request = v1::RecoverClusterRequest {
                lost,
                dry_run: true,
                empty_shards: Vec::new(),
            };
            let (mut members, give_up) = (self.answering().await?, Instant::now() + LOGS_KNOWN_WITHIN);
            let plan = loop {
                match self.step(&mut members, &request).await {
                    Err(error) if field_of(&error) == Some("shards") && Instant::now() < give_up => {}
                    answer => break RecoveryPlan::from(answer?),
                }
                sleep(STEP_EVERY).await;
            };
            let is_running = |lost: &&RecoveryNode| members.iter().any(|(_, it)| it.node_id == lost.node_id);
            match plan.lost.iter().find(is_running) {
                Some(node) => Err(Error::Invalid(format!(
                    "node {} answers this client, although the survivors do not reach it, and there would be two clusters; \
                     repair the link, or stop that node",
                    node.name
                ))),
                None => Ok(plan),
            }
        })
    }

    #[inline(never)]
    fn carry_out<'a>(
        &'a self,
        plan: &'a RecoveryPlan,
        waiting: &'a mut (dyn FnMut(&str) + Send),
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let empty = plan.groups.iter().filter(|group| group.source.is_none());
            let request = v1::RecoverClusterRequest {
                // A replacement may have the name of a lost node.
                lost: plan.lost.iter().map(|it| it.node_id.to_string()).collect(),
                dry_run: false,
                empty_shards: empty.map(|group| group.shard).collect(),
            };
            let (began, mut members, mut last) = (Instant::now(), Answering::new(), String::new());
            let mut last_told = String::new();
            let unknown = |cause| Error::Unknown {
                action: "recover cluster",
                cause,
                request_id: None,
            };
            while began.elapsed() < self.client.timeout() {
                if members.is_empty() {
                    members = self.answering().await.unwrap_or_default();
                    members.retain(|(_, it)| plan.lost.iter().all(|lost| lost.node_id != it.node_id));
                }
                let what = match self.step(&mut members, &request).await {
                    Ok(answer) if answer.waiting_for.is_empty() => return Ok(()),
                    Ok(answer) => answer.waiting_for,
                    Err(error) if is_final(&error) && last.is_empty() => return Err(error),
                    Err(error) if is_final(&error) => return Err(unknown(error.to_string())),
                    Err(error) => {
                        members.clear();
                        let why = error
                            .refusal()
                            .map_or_else(|| error.to_string(), |it| it.message.clone());
                        format!("all survivors to answer: {why}")
                    }
                };
                let told = match what.split_once(": ") {
                    Some((short, _)) if began.elapsed() < DETAILS_AFTER => short,
                    _ => &what,
                };
                if told != last_told {
                    waiting(told);
                    told.clone_into(&mut last_told);
                }
                last = what;
                sleep(STEP_EVERY).await;
            }
            Err(unknown(format!("the time is up while it waits for {last}")))
        })
    }

    async fn answering(&self) -> Result<Answering> {
        let (mut members, mut first_error) = (Answering::new(), None);
        for (address, answer) in self.details_all().await {
            match answer {
                Ok(node) => members.push((address, node)),
                Err(error) => drop(first_error.get_or_insert(error)),
            }
        }
        // A node that waits to be added knows no members.
        members.retain(|(_, node)| !node.members.is_empty());
        members.sort_by_key(|(_, node)| std::cmp::Reverse((node.last_log_term, node.last_log_index)));
        match first_error {
            Some(error) if members.is_empty() => Err(error),
            _ => Ok(members),
        }
    }

    /// Calls the first member, and then the one that it names, which becomes the first.
    async fn step(
        &self,
        members: &mut Answering,
        request: &v1::RecoverClusterRequest,
    ) -> Result<v1::RecoverClusterResponse> {
        let unreachable = |cause: String| Error::Unreachable {
            who: CallTarget::Any,
            cause,
            request_id: None,
        };
        for _ in 0..=members.len() {
            let Some((address, node)) = members.first() else {
                break;
            };
            let call = self
                .client
                .caller
                .call_node(bare(address), request.clone(), STEP_WITHIN);
            let answer = call.await?;
            let next = answer.continue_at_node_id;
            if next == 0 {
                return Ok(answer);
            }
            let Some(at) = members.iter().position(|(_, it)| it.node_id == next) else {
                let address = node
                    .members
                    .iter()
                    .find(|it| it.node_id == next)
                    .map(|it| &*it.client_address);
                return Err(unreachable(format!(
                    "the node with the latest log does not answer at its advertised address {}",
                    address.unwrap_or_default()
                )));
            };
            members.swap(0, at);
        }
        Err(unreachable(match members.is_empty() {
            true => "no node that answers is a member of a cluster".to_owned(),
            false => {
                "the survivors do not agree which of them has the latest log; check the links between them"
                    .to_owned()
            }
        }))
    }
}

/// Other refusals can pass, such as the one of a step that misses a survivor while that restarts.
fn is_final(error: &Error) -> bool {
    let is_for_good = matches!(
        error.reason(),
        Some(Reason::AccessRefused | Reason::LoginRefused | Reason::UpgradePending)
    );
    is_for_good || field_of(error).is_some_and(|field| field != "lost")
}

fn field_of(error: &Error) -> Option<&str> {
    error.refusal()?.context.get("field").map(String::as_str)
}

from_wire! {
    RecoverClusterResponse => RecoveryPlan { lost, voters, standbys, groups, warnings }
    RecoveryNode => RecoveryNode { node_id, name }
    GroupRecovery => GroupRecovery { shard, placement, source, last_index, applied_at_ms }
}
