//! Sends a command to where it belongs: one Raft group, several partitions of a queue, or the root.
//!
//! A request with parts in several groups is atomic in each, and a transaction has no such parts. A change of definitions commits in the root, and is answered once
//! the partitions concerned have applied it.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use quorate_core::command::{Command, Destination, Operation, Selector, Settlement, Subject};
use quorate_core::ids::{MessageId, QueueName, RequestId, ShardId};
use quorate_core::outcome::{Rejection, Reply, Settled};
use quorate_core::placement::PlacementChange;

use super::{InOutage, Requester};
use crate::common::caller::Route;
use crate::common::error::{BrokerError, unexpected};
use crate::common::position::{Answered, Position};
use crate::groups::{Order, Partition, Parts, Place, Routing};

/// Selects no message, because the log has no entry 0.
const NO_MESSAGE: Selector = Selector::Message(MessageId { index: 0, number: 0 });

impl Requester {
    /// A command that a move or the fence refuses is routed again. That of a schedule is not, because it depends on its target's group.
    #[inline(never)]
    pub(crate) fn propose_in_its_groups(
        &self,
        id: Option<RequestId>,
        command: Command,
        contents: Vec<Bytes>,
    ) -> BoxFuture<'_, Answered<Reply>> {
        Box::pin(async move {
            // A node other than the leader may not know of the first placement yet.
            let is_unplaced = !self.groups().has_placements() && self.route == Route::Redirect;
            if is_unplaced || matches!(command, Command::ChangeSchedule { .. }) {
                return self.propose_once(id, command, contents).await;
            }
            let call = || Box::pin(self.propose_once(id, command.clone(), contents.clone()));
            self.groups().across_moves(call).await
        })
    }

    pub(crate) async fn propose_once(
        &self,
        id: Option<RequestId>,
        command: Command,
        contents: Vec<Bytes>,
    ) -> Answered<Reply> {
        match command {
            Command::Settle { settlements } => self.settle_in_each(id, settlements).await,
            Command::Publish(_) | Command::Offer(_) | Command::Transact { .. } => {
                self.publish_in_its_group(id, command, contents).await
            }
            Command::Operate {
                queue,
                messages,
                operation,
            } => self.operate_in_each(id, &queue, &messages, &operation).await,
            // It removes messages from every partition.
            _ if let Subject::Messages(name) = command.subject() => {
                let shards = self.groups().groups_of(name).await.into_iter();
                let commands = shards.map(|shard| (shard, command.clone()));
                let (position, replies) = self.propose_in_each(id, commands.collect()).await?;
                let counts = replies.iter().map(|reply| match reply {
                    Reply::Purged { count } => Ok(*count),
                    other => Err(unexpected(other)),
                });
                let count = counts.sum::<Result<_, _>>()?;
                Ok((position, Reply::Purged { count }))
            }
            _ => self.propose_in_root(id, command, contents).await,
        }
    }

    /// Submits each settlement to the group of its lease, in call order. Returns the future of the results.
    pub(crate) async fn submit_in_each(
        &self,
        id: Option<RequestId>,
        settlements: Vec<Settlement>,
        order: &Order,
    ) -> Result<BoxFuture<'static, Answered<Reply>>, BrokerError> {
        let (kept, as_of) = (
            self.kept_for_moves(&settlements),
            Some(self.groups().regrouped_at()),
        );
        let (places, commands) = commands_of(self.groups().route_settlements(settlements).await?);
        let group = commands.first().map_or(ShardId::ROOT, |(group, _)| *group);
        let in_order = order.enter(self.groups(), Routing { group, as_of }).await;
        for (shard, command) in &commands {
            self.check_in(*shard, command, true).await?;
        }
        let mut answers = Vec::with_capacity(commands.len());
        // The root's part is the first, and only it can be refused now.
        for (shard, command) in commands {
            answers.push(self.submit_in(shard, id, command).await?);
        }
        let requester = self.clone();
        Ok(Box::pin(async move {
            let answers = join_all(answers).await;
            requester
                .finish_settling(id, kept, in_order, places, answers)
                .await
        }))
    }

    async fn settle_in_each(&self, id: Option<RequestId>, settlements: Vec<Settlement>) -> Answered<Reply> {
        let kept = self.kept_for_moves(&settlements);
        let (places, commands) = commands_of(self.groups().route_settlements(settlements).await?);
        let answers = self.answers_of_each(id, commands).await?;
        self.finish_settling(id, kept, None, places, answers).await
    }

    fn kept_for_moves(&self, settlements: &[Settlement]) -> Option<Vec<Settlement>> {
        self.groups().has_placements().then(|| settlements.to_vec())
    }

    /// Joins the answers to the parts of a settlement, and repeats those that a move has refused.
    async fn finish_settling(
        &self,
        id: Option<RequestId>,
        kept: Option<Vec<Settlement>>,
        in_order: Option<Place>,
        places: Vec<Vec<usize>>,
        mut answers: Vec<Answered<Reply>>,
    ) -> Answered<Reply> {
        let refusing = |answer: &Answered<Reply>| answer.as_ref().err()?.refusing_move();
        let forgotten = || Err(Rejection::RequestForgotten.into());
        if let (Some(all), Some(refused_by)) = (kept, answers.iter().find_map(refusing)) {
            if let Some(in_order) = &in_order {
                in_order.wait_to_repeat().await;
            }
            let has_ended = self.groups().wait_for_move(refused_by).await;
            // The client's own retry is the same request, so only one of them is executed.
            if id.is_some() && has_ended.is_ok() {
                match self
                    .propose_in_its_groups(id, settle(all.clone()), Vec::new())
                    .await
                {
                    Err(BrokerError::Rejected(Rejection::RequestForgotten)) => {}
                    whole => return whole,
                }
            }
            // The id is taken by a part that was applied before the seal.
            for (answer, places) in answers.iter_mut().zip(&places) {
                if has_ended.is_ok() && refusing(answer).is_some() {
                    let part = places.iter().map(|place| all[*place].clone()).collect();
                    *answer = match self.propose_in_its_groups(None, settle(part), Vec::new()).await {
                        // Another attempt may have applied it.
                        Ok((_, Reply::Settled(results)))
                            if id.is_some() && results.iter().any(Result::is_err) =>
                        {
                            forgotten()
                        }
                        Err(BrokerError::Rejected(_)) if id.is_some() => forgotten(),
                        repeated => repeated,
                    };
                }
            }
        }
        // After a move, a retry can be split otherwise than the request whose reply is remembered.
        let (position, replies) = all_or_unknown(answers)?;
        match in_request_order(places, replies) {
            Err(_) if self.groups().has_moved_messages() => forgotten(),
            results => Ok((position, Reply::Settled(results?))),
        }
    }

    /// Proposes the parts of one request under the same request id, and none if one of their shards is known to refuse.
    async fn propose_in_each(
        &self,
        id: Option<RequestId>,
        commands: Vec<(ShardId, Command)>,
    ) -> Result<(Position, Vec<Reply>), BrokerError> {
        joined(self.answers_of_each(id, commands).await?)
    }

    async fn answers_of_each(
        &self,
        id: Option<RequestId>,
        commands: Vec<(ShardId, Command)>,
    ) -> Result<Vec<Answered<Reply>>, BrokerError> {
        for (shard, command) in &commands {
            self.check_in(*shard, command, !self.uses_callers_ids()).await?;
        }
        let calls = commands
            .into_iter()
            .map(|(shard, command)| self.propose_in(shard, id, command, Vec::new()));
        Ok(join_all(calls).await)
    }

    async fn publish_in_its_group(
        &self,
        id: Option<RequestId>,
        command: Command,
        contents: Vec<Bytes>,
    ) -> Answered<Reply> {
        let publisher = self.publisher_of(id);
        let shard = self.groups().group_of(&command, publisher).await?;
        let mut answer = self.propose_in(shard, id, command.clone(), contents).await;
        (self.groups())
            .check_answer(shard, &command, &mut answer, &mut false)
            .await;
        answer
    }

    async fn operate_in_each(
        &self,
        id: Option<RequestId>,
        queue: &QueueName,
        selectors: &[Selector],
        operation: &Operation,
    ) -> Answered<Reply> {
        let shards = self.groups().groups_of(queue).await;
        let command = |messages| Command::Operate {
            queue: queue.clone(),
            messages,
            operation: operation.clone(),
        };
        if let Operation::Move { to } | Operation::Redrive { to: Some(to), .. } = operation
            && let Err(refused) = self.groups().check_same_placement(queue, to)
        {
            self.check_before_forwarding(&command(Vec::new())).await?;
            return Err(refused.into());
        }
        let (mut parts, mut commands, has_moved) =
            (Vec::new(), Vec::new(), self.groups().has_moved_messages());
        for partition in Partition::all(&shards) {
            let local = selectors.iter().enumerate();
            let local =
                local.filter_map(|(place, it)| Some((place, partition.local_selector(it, has_moved)?)));
            let (places, messages): (Vec<_>, Vec<_>) = local.unzip();
            if !places.is_empty() {
                parts.push((partition, places));
                commands.push((partition.shard, command(messages)));
            }
        }
        if commands.is_empty() {
            // A partition must still check the queue and the caller, and give the response its log position.
            commands.push((shards[0], command(vec![NO_MESSAGE])));
        }
        let (position, replies) = self.propose_in_each(id, commands).await?;
        let not_found = |message: &Selector| Rejection::MessageNotFound {
            queue: queue.clone(),
            message: message.clone(),
        };
        let mut results: Vec<Result<MessageId, _>> = selectors.iter().map(not_found).map(Err).collect();
        let mut queues = BTreeSet::new();
        for ((partition, places), reply) in parts.into_iter().zip(replies) {
            let Reply::Operated {
                results: part,
                queues: reached,
            } = reply
            else {
                return Err(unexpected(&reply));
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

    /// Proposes a command in the root, and waits for the shards that have copies of what it changes.
    async fn propose_in_root(
        &self,
        id: Option<RequestId>,
        command: Command,
        contents: Vec<Bytes>,
    ) -> Answered<Reply> {
        let subjects = subjects(&command);
        let Some(subject) = subjects.first() else {
            return self.propose_in(ShardId::ROOT, id, command, contents).await;
        };
        let is_delete = matches!(
            command,
            Command::DeleteQueue { .. }
                | Command::DeleteQueueIgnoringLeases { .. }
                | Command::DeleteExchange { .. }
                | Command::DeleteExchangeIfNoSource { .. }
        );
        let before = self.shards_of(subject);
        let (position, reply) = self.propose_in(ShardId::ROOT, id, command, contents).await?;
        self.login.root().dispatch().wait_applied(position.index).await;
        if !self.groups().has_placements() {
            return Ok((position, reply));
        }
        let shards = self.shards_of(subject).unwrap_or_default();
        // A delete succeeds despite a shard without a leader, because its retry would find nothing to wait for.
        let outage = if is_delete { InOutage::Skip } else { InOutage::Fail };
        self.wait_until_defined(&shards, &subjects, outage).await?;
        let is_led = |shard: &ShardId| self.groups().has_leader(*shard);
        if is_delete
            && matches!(subject, Destination::Queue(_))
            && before.is_some_and(|shards| shards.iter().all(is_led))
        {
            Box::pin(self.delete_empty_backlog_queues()).await;
        }
        Ok((position, reply))
    }

    fn shards_of(&self, subject: &Destination) -> Option<Vec<ShardId>> {
        self.groups().read_root_if_placed(|state| {
            let placement = match subject {
                Destination::Queue(name) => state.placement_of_queue(name),
                Destination::Exchange(name) => state.placement_of_exchange(name),
            };
            placement.map(|placement| placement.shards.clone())
        })?
    }

    /// Proposes an operator's change, with an audit line.
    pub(crate) async fn change_placement(
        &self,
        id: Option<RequestId>,
        change: PlacementChange,
    ) -> Answered<Reply> {
        let text = change.to_string();
        self.login
            .audited(
                &text,
                self.propose_in_its_groups(id, Command::ChangePlacement(Box::new(change)), Vec::new()),
            )
            .await
    }
}

/// The queues and exchanges whose definitions a command changes.
fn subjects(command: &Command) -> Vec<Destination> {
    match command.subject() {
        Subject::Queue(name) => vec![Destination::Queue(name.clone())],
        Subject::Exchange(name) => vec![Destination::Exchange(name.clone())],
        Subject::Binding(it) => vec![Destination::Exchange(it.source.clone()), it.destination.clone()],
        _ => Vec::new(),
    }
}

fn settle(settlements: Vec<Settlement>) -> Command {
    Command::Settle { settlements }
}

fn commands_of(parts: Parts<Settlement>) -> (Vec<Vec<usize>>, Vec<(ShardId, Command)>) {
    let parts = parts.into_iter();
    parts
        .map(|(shard, places, items)| (places, (shard, settle(items))))
        .unzip()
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
            true => error.after_a_part(format!(
                "one partition has applied the request, and another has not: {error}"
            )),
            false => error,
        })?;
    let position = answers.last().expect("a request has at least one part").0;
    Ok((position, answers.into_iter().map(|(_, reply)| reply).collect()))
}

/// The partitions are not sealed at the same moment. A purge or an operation can be repeated as a whole.
fn joined(answers: Vec<Answered<Reply>>) -> Result<(Position, Vec<Reply>), BrokerError> {
    match answers
        .iter()
        .find_map(|answer| answer.as_ref().err()?.refusing_move())
    {
        Some(refusing) => Err(Rejection::Moving(refusing).into()),
        None => all_or_unknown(answers),
    }
}

/// Joins the results of the parts of a settle request, given the places in the request that each part had.
fn in_request_order(
    places: Vec<Vec<usize>>,
    replies: Vec<Reply>,
) -> Result<Vec<Result<Settled, Rejection>>, BrokerError> {
    let mut all = Vec::new();
    for (places, reply) in places.into_iter().zip(replies) {
        let Reply::Settled(results) = reply else {
            return Err(unexpected(&reply));
        };
        if results.len() != places.len() {
            return Err(unexpected(&Reply::Done));
        }
        all.extend(places.into_iter().zip(results));
    }
    all.sort_unstable_by_key(|(place, _)| *place);
    Ok(all.into_iter().map(|(_, result)| result).collect())
}
