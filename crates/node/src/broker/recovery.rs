//! Recovers a cluster from lost nodes, and publishes the messages of a superseded copy.
//!
//! A salvage records how far it has come, so that no other copy repeats its messages.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use quorate_core::StateMachine;
use quorate_core::access::Role;
use quorate_core::command::{Destination, Target};
use quorate_core::fork::Fork;
use quorate_core::ids::{Millis, NodeId, Timestamp};
use quorate_core::sites::SiteChange;

use super::Broker;
use crate::access::Action;
use crate::common::content::Content;
use crate::common::error::BrokerError;
use crate::common::publication::{Publication, Publish};
use crate::controllers::recovery::{ClusterRecovery, RecoveryOptions, RecoveryView};
use crate::controllers::sites::site_command;
use crate::groups::RaftGroups;

/// A refusal names at most this many missing queues and exchanges.
const MISSING_NAMED_MAX: usize = 20;

impl Broker {
    /// Takes the next step of a recovery, or describes it. Any member serves it, also without a leader.
    #[inline(never)]
    pub fn recover_cluster(
        &self,
        options: RecoveryOptions,
    ) -> BoxFuture<'_, Result<RecoveryView, BrokerError>> {
        Box::pin(async move {
            self.require_role(Role::Admin)?;
            if let Some(problem) = self.services.recovery_refusal.lock().clone() {
                return Err(BrokerError::Invalid {
                    field: "settings",
                    problem,
                });
            }
            let (operator, placements) = (&self.requester, &*self.services.placements);
            ClusterRecovery { operator, placements }.step(options).await
        })
    }

    /// Refuses a recovery for this reason, while the node's program would exit in the middle of one.
    pub fn refuse_recovery(&self, reason: Option<String>) {
        *self.services.recovery_refusal.lock() = reason;
    }

    /// The forks of all superseded logs, and the cluster ids of the groups that run. Leader only.
    pub async fn forks(&self) -> Result<(Vec<Fork>, BTreeSet<[u8; 16]>), BrokerError> {
        let (_, forks) = self
            .requester
            .look(false, |state, rights| {
                rights.role(Role::Admin)?;
                Ok(forks_of(state))
            })
            .await?;
        let mut current = BTreeSet::from_iter(self.root().consensus.cluster_id().map(|id| id.0));
        for shard in self.groups().ready_shards() {
            self.groups().wait_for_leader(shard).await?;
            let is_recovering = self
                .groups()
                .look_at_placements(|all| all.shards.get(&shard).is_some_and(|it| it.is_recovering));
            match self.groups().clusters_of(shard) {
                clusters if is_recovering || clusters.is_empty() => {
                    return Err(BrokerError::ShardUnavailable(shard));
                }
                clusters => current.extend(clusters),
            }
        }
        Ok((forks, current))
    }

    /// Refuses unless all these queues and exchanges exist, and the caller may write to them.
    pub async fn check_salvage(&self, messages: &[SalvagedMessage]) -> Result<(), BrokerError> {
        let (_, missing) = self
            .requester
            .look(false, |state, rights| {
                rights.role(Role::Admin)?;
                let destinations = BTreeSet::from_iter(messages.iter().map(|it| &it.destination));
                for destination in &destinations {
                    match destination {
                        Destination::Queue(name) => rights.write_to_queue(name.vhost(), name.as_str())?,
                        Destination::Exchange(name) => rights.check(Action::Write, name)?,
                    }
                }
                let missing = destinations.into_iter().filter_map(|it| match it {
                    Destination::Queue(name) => state.settings(name).is_none().then_some((it, name.vhost())),
                    Destination::Exchange(name) => state
                        .exchange_settings(name)
                        .is_none()
                        .then_some((it, name.vhost())),
                });
                let names =
                    missing.map(|(it, vhost)| format!("{} {} of vhost {vhost}", it.kind(), it.name()));
                Ok(Vec::from_iter(names.take(MISSING_NAMED_MAX)))
            })
            .await?;
        match missing.is_empty() {
            true => Ok(()),
            false => Err(BrokerError::Invalid {
                field: "messages",
                problem: format!(
                    "the cluster lacks {}; declare that, and repeat the command",
                    missing.join(", ")
                ),
            }),
        }
    }

    /// Publishes the messages, and then records the fork, and that a former member's copies are all read. `previous` is the fork
    /// that the caller has read the messages from. After an error some messages may be published. Leader only.
    #[inline(never)]
    pub fn salvage(
        &self,
        messages: Vec<SalvagedMessage>,
        fork: Option<Fork>,
        previous: Option<Fork>,
        node: Option<NodeId>,
    ) -> BoxFuture<'_, Result<Salvaged, BrokerError>> {
        Box::pin(async move {
            let mut last_refusing = self.services.salvaging.lock().await;
            self.check_salvage(&messages).await?;
            let recorded = |of: Fork| {
                self.groups()
                    .look_at_root(forks_of)
                    .into_iter()
                    .find(|it| it.cluster == of.cluster)
            };
            if fork.is_some_and(|fork| recorded(fork) != previous) {
                return Err(BrokerError::Invalid {
                    field: "previous_fork",
                    problem:
                        "another salvage has published messages of this log meanwhile; repeat the command"
                            .to_owned(),
                });
            }
            let (count, publishes, mut salvaged) = (
                messages.len(),
                publishes_of(self.groups(), messages)?,
                Salvaged::default(),
            );
            let salvage = async {
                self.publish_each(publishes, &mut last_refusing, &mut salvaged)
                    .await?;
                let changes = (fork.map(SiteChange::RecordFork).into_iter())
                    .chain(node.map(SiteChange::RecordSalvaged));
                for change in Vec::from_iter(changes) {
                    self.propose(None, site_command(change)).await?;
                }
                Ok(())
            };
            let result =
                salvage
                    .await
                    .map(|()| salvaged)
                    .map_err(|error: BrokerError| match salvaged.accepted > 0 {
                        true => BrokerError::Unknown(format!(
                            "some of {count} messages are published, and then: {error}"
                        )),
                        false => error,
                    });
            self.audited(&format!("salvage {count} messages"), async { result })
                .await
        })
    }

    /// A repetition publishes again what came before a refusal. So the targets that may be full go first, one by one, and before them
    /// the one that has refused last.
    async fn publish_each(
        &self,
        publishes: Vec<Publish>,
        last_refusing: &mut Option<Target>,
        salvaged: &mut Salvaged,
    ) -> Result<(), BrokerError> {
        let is_last = |it: &Publish, last: &Option<Target>| last.as_ref() == Some(&it.target);
        let (unlimited, mut limited): (Vec<_>, Vec<_>) = publishes.into_iter().partition(|it| {
            !is_last(it, last_refusing)
                && matches!(&it.target, Target::Import(queue) if self.groups().look_at_root(|state| state.is_unlimited(queue)))
        });
        limited.sort_by_key(|it| !is_last(it, last_refusing));
        for step in Vec::from_iter(limited.into_iter().map(|it| vec![it]).chain([unlimited])) {
            let results = join_all(
                step.into_iter()
                    .map(async |it| (it.target.clone(), self.publish(it).await)),
            )
            .await;
            for (_, published) in results.iter().filter_map(|(_, result)| result.as_ref().ok()) {
                let duplicates = published.duplicates.len() as u64;
                salvaged.accepted += (published.ids.len() as u64).saturating_sub(duplicates);
                salvaged.duplicates += duplicates;
            }
            for (target, result) in results {
                result.inspect_err(|_| *last_refusing = Some(target))?;
            }
        }
        Ok(())
    }
}

/// A message from a superseded copy.
#[derive(Clone, Debug)]
pub struct SalvagedMessage {
    /// An exchange gets a message that waited in its delay queue.
    pub destination: Destination,
    /// As it was stored.
    pub content: Bytes,
    /// See [`Publication::deliver_at`].
    pub deliver_at: Timestamp,
    /// See [`Publication::ttl`].
    pub ttl: Millis,
    /// See [`Publication::skips_dedup`].
    pub skips_dedup: bool,
}

/// What has become of the messages of a salvage request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Salvaged {
    /// They have entered a queue.
    pub accepted: u64,
    /// The cluster remembered their dedup ids.
    pub duplicates: u64,
}

/// One publish for each destination. In several partitions, one for each group or dedup id too, because no publish spans them.
fn publishes_of(groups: &RaftGroups, messages: Vec<SalvagedMessage>) -> Result<Vec<Publish>, BrokerError> {
    let mut publishes = BTreeMap::<_, Vec<_>>::new();
    for message in messages {
        let content = Content::decode(&message.content).map_err(|error| BrokerError::Invalid {
            field: "content",
            problem: error.to_string(),
        })?;
        let is_partitioned = groups.look_at_root(|state| {
            let placement = match &message.destination {
                Destination::Queue(name) => state.placement_of_queue(name),
                Destination::Exchange(name) => state.placement_of_exchange(name),
            };
            placement.is_some_and(|it| it.shards.len() > 1)
        });
        let key = [&content.group, &content.dedup_id]
            .into_iter()
            .find(|key| !key.is_empty());
        let key = key.filter(|_| is_partitioned).cloned();
        publishes
            .entry((message.destination, key))
            .or_default()
            .push(Publication {
                content,
                deliver_at: message.deliver_at,
                ttl: message.ttl,
                skips_dedup: message.skips_dedup,
                ..Publication::default()
            });
    }
    let publishes = publishes.into_iter().map(|((destination, _), messages)| Publish {
        id: None,
        target: match destination {
            Destination::Queue(name) => Target::Import(name),
            Destination::Exchange(name) => Target::Exchange {
                name,
                // A refusal leaves the fork where it is, so the message can be salvaged once it has a route.
                mandatory: true,
            },
        },
        messages,
    });
    Ok(publishes.collect())
}

fn forks_of(state: &StateMachine) -> Vec<Fork> {
    // The recoveries of early releases have recorded only the index in the root.
    let older = state.sites().superseded.iter();
    let older = older
        .filter(|old| state.forks().of(old.cluster).is_none())
        .map(|old| Fork {
            cluster: old.cluster,
            term: 0,
            index: old.index,
            led_since: Timestamp::NEVER,
        });
    state.forks().all.iter().copied().chain(older).collect()
}
