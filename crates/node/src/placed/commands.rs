//! Sends a command to where it belongs: the root, one shard, or every partition of a queue.
//!
//! A change of definitions commits in the root, and is answered once the partitions concerned have applied it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use quorate_core::Broker as State;
use quorate_core::command::{Command, Destination, Operation, Selector, Settlement};
use quorate_core::ids::{MessageId, QueueName, RequestId, ShardId};
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::placement::{Placement, ROOT};
use quorate_mutants::mutant;

use super::ids::Partition;
use super::router::SettlementsByShard;
use crate::broker::{Answered, Broker, Position, Proposed, unexpected};
use crate::error::BrokerError;
use crate::pipeline::Numbering;

impl Broker {
    /// [`propose`](Self::propose) in a cluster that has placements.
    pub(crate) async fn propose_placed(
        &self,
        id: Option<RequestId>,
        command: Command,
        contents: Vec<Bytes>,
    ) -> Proposed {
        let answered = match &command {
            Command::Transact {
                settlements,
                publishes,
            } if publishes.is_empty() => self.transact_by_shard(id, settlements.clone()).await,
            Command::Publish(_) | Command::Offer(_) | Command::Transact { .. } => {
                return self.publish_in_its_shard(id, command, contents).await;
            }
            Command::Settle { settlements } => self.submit_settlements(id, settlements.clone()).await?.await,
            Command::PurgeQueue { name, .. } if let Some(placement) = self.find_placement(name).await => {
                self.check_for_shard(&command).await?;
                self.purge(id, &placement, &command).await
            }
            Command::Operate {
                queue,
                messages,
                operation,
            } if let Some(placement) = self.find_placement(queue).await => {
                self.check_for_shard(&command).await?;
                self.operate_in(id, &placement, queue, messages, operation).await
            }
            _ => return self.change_definitions(id, command, contents).await,
        };
        answered.map(|(position, reply)| (position, false, reply))
    }

    /// A refusal may be due to this node's root, which can lack a delete and a new declare of the target. So the publish is
    /// sent again if it has another shard after catching up.
    async fn publish_in_its_shard(
        &self,
        id: Option<RequestId>,
        command: Command,
        contents: Vec<Bytes>,
    ) -> Proposed {
        let shard = self.shard_of(&command, self.publisher_of(id)).await?;
        let first = self
            .propose_to(shard, id, command.clone(), contents.clone())
            .await;
        let may_be_misrouted = matches!(
            first,
            Err(BrokerError::Rejected(
                Rejection::QueueNotFound(_) | Rejection::ExchangeNotFound(_) | Rejection::CrossPlacement(_)
            ))
        );
        if may_be_misrouted && self.catch_up_if_possible().await {
            let current = self.shard_of(&command, self.publisher_of(id)).await?;
            if current != shard {
                return self.propose_to(current, id, command, contents).await;
            }
        }
        first
    }

    /// Authorizes a command, and runs it in a shard or in the root.
    async fn propose_to(
        &self,
        shard: ShardId,
        id: Option<RequestId>,
        command: Command,
        contents: Vec<Bytes>,
    ) -> Proposed {
        if shard == ShardId::ROOT {
            return self.propose_in_group(id, command, contents).await;
        }
        self.check_for_shard(&command).await?;
        let (position, reply) = self.propose_authorized(shard, id, command, contents).await?;
        Ok((position, false, reply))
    }

    /// A transaction of settlements alone is atomic in each shard.
    async fn transact_by_shard(
        &self,
        id: Option<RequestId>,
        settlements: Vec<Settlement>,
    ) -> Answered<Reply> {
        let parts = self.settlements_of_known_queues(settlements).await?.into_iter();
        let (places, calls): (Vec<_>, Vec<_>) = parts
            .map(|(shard, places, settlements)| {
                let command = Command::Transact {
                    settlements,
                    publishes: Vec::new(),
                };
                let call = self.propose_to(shard, id, command, Vec::new());
                (places, call.map_ok(|(position, _, reply)| (position, reply)))
            })
            .unzip();
        let (position, replies) = all_or_unknown(join_all(calls).await)?;
        let settled = in_request_order(places, replies, |reply| match reply {
            Reply::Transacted { settled, .. } => Ok(settled),
            other => Err(unexpected(&other)),
        })?;
        Ok((
            position,
            Reply::Transacted {
                settled,
                published: Vec::new(),
            },
        ))
    }

    /// [`settlements_by_shard`](Self::settlements_by_shard), after catching up if a lease is of a queue that is new to this node.
    async fn settlements_of_known_queues(
        &self,
        settlements: Vec<Settlement>,
    ) -> Result<SettlementsByShard, BrokerError> {
        let known = self.look_at_root(State::index);
        if settlements
            .iter()
            .any(|settlement| settlement.token.queue.declared_at() > known)
        {
            self.confirm_refusal().await?;
        }
        Ok(self.settlements_by_shard(settlements))
    }

    /// The placement of a queue. If this node does not know the queue, it catches up with the root first.
    pub(crate) async fn find_placement(&self, queue: &QueueName) -> Option<Placement> {
        if self.routes_to_shards() && self.look_at_root(|state| state.queue_named(queue).is_none()) {
            self.catch_up_if_possible().await;
        }
        self.placement_of(queue)
    }

    /// The Raft groups that hold a queue's messages, by partition.
    pub(crate) async fn groups_of(&self, queue: &QueueName) -> Vec<ShardId> {
        let placement = self.find_placement(queue).await;
        placement.map_or(vec![ShardId::ROOT], |placement| placement.shards)
    }

    /// Checks a command for a shard. Any node serves it, so a client is redirected only by one that stops.
    pub(super) async fn check_for_shard(&self, command: &Command) -> Result<(), BrokerError> {
        match self.uses_callers_ids() {
            true => self.check_serving()?,
            false => self.check_open()?,
        }
        self.check_before_forwarding(command).await
    }

    /// Submits each settlement to the shard of its lease, all under the same request id. Returns the future of the results,
    /// in the order of the request.
    pub(crate) async fn submit_settlements(
        &self,
        id: Option<RequestId>,
        settlements: Vec<Settlement>,
    ) -> Result<BoxFuture<'static, Answered<Reply>>, BrokerError> {
        let parts = self.settlements_of_known_queues(settlements).await?;
        let mut commands = Vec::with_capacity(parts.len());
        for (shard, places, settlements) in parts {
            let command = Command::Settle { settlements };
            if shard != ShardId::ROOT {
                self.check_for_shard(&command).await?;
                self.wait_for_leader(shard).await?;
            }
            commands.push((shard, places, command));
        }
        // The root goes first, because only it can refuse the submission.
        commands.sort_by_key(|(shard, ..)| *shard);
        let (mut places_by_part, mut answers) =
            (Vec::new(), Vec::<BoxFuture<'static, Answered<Reply>>>::new());
        for (shard, places, command) in commands {
            let broker = self.clone();
            places_by_part.push(places);
            answers.push(match shard {
                ShardId::ROOT if self.uses_callers_ids() => {
                    let submitted = self.submit_here(id, command).await?;
                    Box::pin(async move {
                        let (position, outcome) = submitted.answer().await?.into_answer();
                        Ok((position, outcome?))
                    })
                }
                ShardId::ROOT => Box::pin(async move {
                    let (position, _, reply) = broker.propose_in_group(id, command, Vec::new()).await?;
                    Ok((position, reply))
                }),
                _ => {
                    let pending = self
                        .enqueue_authorized(shard, Numbering { id, sequence: None }, command, Vec::new())
                        .await?;
                    Box::pin(async move { broker.answer_in_time(shard, pending).await })
                }
            });
        }
        Ok(Box::pin(async move {
            let (position, replies) = all_or_unknown(join_all(answers).await)?;
            let results = in_request_order(places_by_part, replies, |reply| match reply {
                Reply::Settled(results) => Ok(results),
                other => Err(unexpected(&other)),
            })?;
            Ok((position, Reply::Settled(results)))
        }))
    }

    async fn purge(
        &self,
        id: Option<RequestId>,
        placement: &Placement,
        command: &Command,
    ) -> Answered<Reply> {
        for shard in &placement.shards {
            self.require_leader(*shard).await?;
        }
        let purges = placement
            .shards
            .iter()
            .map(|shard| self.propose_authorized(*shard, id, command.clone(), Vec::new()));
        let (position, replies) = all_or_unknown(join_all(purges).await)?;
        let count = replies.iter().map(|reply| match reply {
            Reply::Purged { count } => Ok(*count),
            other => Err(unexpected(other)),
        });
        let count = count.sum::<Result<_, _>>()?;
        Ok((position, Reply::Purged { count }))
    }

    async fn operate_in(
        &self,
        id: Option<RequestId>,
        placement: &Placement,
        queue: &QueueName,
        selectors: &[Selector],
        operation: &Operation,
    ) -> Answered<Reply> {
        if let Operation::Move { to } | Operation::Redrive { to: Some(to), .. } = operation {
            self.check_same_placement(queue, to)?;
        }
        let parts = Partition::all(&placement.shards).map(|partition| {
            let local = selectors.iter().enumerate();
            let local =
                local.filter_map(|(place, selector)| Some((place, partition.local_selector(selector)?)));
            let (places, messages): (Vec<_>, Vec<_>) = local.unzip();
            (partition, places, messages)
        });
        let mut parts: Vec<_> = parts.collect();
        // Without any part, the first partition still gives the response its log position.
        let is_empty = parts.iter().all(|(_, places, _)| places.is_empty());
        parts.retain(|(partition, places, _)| !places.is_empty() || is_empty && partition.number == 0);
        let calls = parts.iter().map(|(partition, _, messages)| {
            let command = match is_empty {
                true => Command::Tick,
                false => Command::Operate {
                    queue: queue.clone(),
                    messages: messages.clone(),
                    operation: operation.clone(),
                },
            };
            self.propose_authorized(partition.shard, id, command, Vec::new())
        });
        let (position, replies) = all_or_unknown(join_all(calls).await)?;
        let not_found = |message: &Selector| Rejection::MessageNotFound {
            queue: queue.clone(),
            message: message.clone(),
        };
        let mut results: Vec<Result<MessageId, _>> = selectors.iter().map(not_found).map(Err).collect();
        let mut queues = BTreeSet::new();
        for ((partition, places, _), reply) in parts.into_iter().zip(replies) {
            let Reply::Operated {
                results: part,
                queues: reached,
            } = reply
            else {
                continue;
            };
            queues.extend(reached);
            for (place, result) in places.into_iter().zip(part) {
                match result {
                    Ok(message) => results[place] = Ok(message.in_shard(partition.shard)),
                    Err(Rejection::MessageNotFound { .. }) => {}
                    Err(mut rejection) => {
                        partition.qualify_rejection(&mut rejection);
                        results[place] = Err(rejection);
                    }
                }
            }
        }
        let queues = queues.into_iter().collect();
        Ok((position, Reply::Operated { results, queues }))
    }

    /// The state machine itself refuses a target that does not exist, and a placed one for an unplaced queue.
    pub(super) fn check_same_placement(&self, from: &QueueName, to: &QueueName) -> Result<(), Rejection> {
        let Some(placement) = self.placement_of(from) else {
            return Ok(());
        };
        let other = self.look_at_root(|state| Some(state.settings(to)?.placement.clone()));
        match other.filter(|other| other.as_ref() != Some(&placement.name)) {
            None => Ok(()),
            Some(other) => Err(Rejection::CrossPlacement(format!(
                "queue {from} is in placement {}, and queue {to} in {}; a message never leaves its placement",
                placement.name,
                other.as_ref().map_or(ROOT, |name| name.as_str()),
            ))),
        }
    }

    /// Runs a command in the root.
    async fn change_definitions(
        &self,
        id: Option<RequestId>,
        command: Command,
        contents: Vec<Bytes>,
    ) -> Proposed {
        let queue = |name: &QueueName| Destination::Queue(name.clone());
        let (subjects, is_delete) = match &command {
            Command::DeclareQueue { name, .. }
            | Command::UpdateQueue { name, .. }
            | Command::PauseQueue { name, .. } => (vec![queue(name)], false),
            Command::DeleteQueue { name, .. } | Command::DeleteQueueIgnoringLeases { name, .. } => {
                (vec![queue(name)], true)
            }
            Command::DeclareExchange { name, .. } | Command::UpdateExchange { name, .. } => {
                (vec![Destination::Exchange(name.clone())], false)
            }
            Command::DeleteExchange { name, .. } | Command::DeleteExchangeIfNoSource { name } => {
                (vec![Destination::Exchange(name.clone())], true)
            }
            Command::Bind(binding) | Command::Unbind(binding) => (
                vec![
                    Destination::Exchange(binding.source.clone()),
                    binding.destination.clone(),
                ],
                false,
            ),
            _ => return self.propose_in_group(id, command, contents).await,
        };
        let before = self.shards_of(&subjects[0]);
        let deleted = match &command {
            Command::DeleteQueue { name, .. } if before.is_some() => self
                .counts(name)
                .await
                .map(|(it, _)| it.ready + it.delayed + it.dead + it.leased),
            Command::DeleteQueueIgnoringLeases { name, .. } if before.is_some() => self
                .counts(name)
                .await
                .map(|(it, _)| it.ready + it.delayed + it.dead),
            _ => None,
        };
        let (position, is_repeated, reply) = self.propose_in_group(id, command, contents).await?;
        self.root().dispatch().wait_applied(position.index).await;
        let shards = self.shards_of(&subjects[0]).or(before).unwrap_or_default();
        let defined = self.wait_until_defined(&shards, &subjects).await;
        // A delete succeeds despite a shard without a leader, because its retry would find nothing to wait for.
        match defined {
            Ok(()) if deleted.is_some() => Box::pin(self.delete_empty_backlog_queues()).await,
            Err(_) if is_delete && shards.iter().any(|shard| self.link(*shard).leader().is_none()) => {}
            defined => defined?,
        }
        Ok((
            position,
            is_repeated,
            deleted.map_or(reply, |count| Reply::Deleted { count }),
        ))
    }

    fn shards_of(&self, subject: &Destination) -> Option<Vec<ShardId>> {
        self.look_at_root(|state| {
            let placement = match subject {
                Destination::Queue(name) => state.placement_of_queue(name),
                Destination::Exchange(name) => state.placement_of_exchange(name),
            };
            placement.map(|placement| placement.shards.clone())
        })
    }

    /// Waits until shards have these queues and exchanges, and the bindings to them, as this node's root has them. After that,
    /// a request follows them even if its origin does not know them yet. A shard that has them already needs no leader.
    pub(crate) async fn wait_until_defined(
        &self,
        shards: &[ShardId],
        subjects: &[Destination],
    ) -> Result<(), BrokerError> {
        if mutant!("bind-not-awaited") {
            return Ok(());
        }
        let needed = self.look_at_root(|state| {
            subjects
                .iter()
                .map(|it| state.revision_of(it).unwrap_or(u64::MAX))
                .max()
        });
        let needed = shards.iter().filter_map(|shard| Some((*shard, needed?)));
        self.wait_for_revisions(needed.collect()).await
    }

    /// Waits until these shards have at least these revisions of their definitions.
    pub(crate) async fn wait_for_revisions(
        &self,
        mut needed: BTreeMap<ShardId, u64>,
    ) -> Result<(), BrokerError> {
        needed.retain(|shard, revision| !self.has_reported_revision(*shard, *revision));
        let results = join_all(needed.into_keys().map(|shard| self.query_defined(shard))).await;
        results.into_iter().collect::<Result<(), _>>().map_err(|error| {
            BrokerError::Unknown(format!(
                "the change is committed, and has not reached every partition: {error}"
            ))
        })
    }
}

/// The replies of the parts of one request, and the log position of the last. If only some fail, the outcome is unknown.
fn all_or_unknown(answers: Vec<Answered<Reply>>) -> Result<(Position, Vec<Reply>), BrokerError> {
    let may_have_applied =
        |answer: &Answered<Reply>| answer.as_ref().err().is_none_or(BrokerError::may_have_applied);
    let is_partial = answers.iter().any(may_have_applied);
    let answers = answers
        .into_iter()
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| match is_partial && !error.may_have_applied() {
            true => BrokerError::Unknown(format!(
                "one partition has applied the request, and another has not: {error}"
            )),
            false => error,
        })?;
    let position = answers.last().expect("a request has at least one part").0;
    Ok((position, answers.into_iter().map(|(_, reply)| reply).collect()))
}

/// Joins the results of the parts of one request, given the places in the request that each part had.
fn in_request_order<T>(
    places: Vec<Vec<usize>>,
    replies: Vec<Reply>,
    results_of: impl Fn(Reply) -> Result<Vec<T>, BrokerError>,
) -> Result<Vec<T>, BrokerError> {
    let mut all = Vec::new();
    for (places, reply) in places.into_iter().zip(replies) {
        let results = results_of(reply)?;
        if results.len() != places.len() {
            return Err(unexpected(&Reply::Done));
        }
        all.extend(places.into_iter().zip(results));
    }
    all.sort_unstable_by_key(|(place, _)| *place);
    Ok(all.into_iter().map(|(_, result)| result).collect())
}
