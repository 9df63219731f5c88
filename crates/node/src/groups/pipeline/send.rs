//! Commits one batch, and answers, holds or keeps each of its commands.

use std::time::Duration;

use quorate_core::command::{Command, Request};
use quorate_core::ids::{ClientId, RequestId, ShardId};
use quorate_core::limits::CLIENT_TTL;
use quorate_core::outcome::{Rejection, Reply};
use quorate_mutants::mutant;
use tokio::time::Instant;

use super::batch::{Batch, Item};
use super::hold::{Hold, Holds};
use super::{Answer, Pipeline, RouteCheck};
use crate::common::error::BrokerError;
use crate::common::position::Position;
use crate::groups::RaftGroups;
use crate::groups::link::Link;
use crate::groups::resend::until_applied;
use crate::shard::batcher::{Committed, Sequence};
use crate::shard::forward::{Decided, Submission};
use crate::shard::upgrade;

/// A batch is retried for this long. The state forgets a client after twice this time, and would then apply a
/// retry again.
const GIVE_UP_AFTER: Duration = Duration::from_millis(CLIENT_TTL.0 / 2);

/// After being idle for this long the pipeline takes a new client id, so that it never uses one that the
/// state has forgotten.
const RENEW_AFTER: Duration = Duration::from_secs(60);

/// How often the routes of waiting publishes are checked, once their group has not answered for longer than an election.
const CHECK_ROUTES_EVERY: Duration = Duration::from_millis(200);

/// The place of one batch in flight. Each has its own client id, so batches may be applied in any order.
pub(super) struct Slot<'a> {
    pipeline: &'a Pipeline,
    number: usize,
    shard: ShardId,
    groups: &'a RaftGroups,
    link: Option<&'a Link>,
    client: Option<Client>,
}

/// The client id and sequence counter for the pipeline's request ids.
struct Client {
    id: ClientId,
    next_sequence: u64,
    used_at: Instant,
}

impl<'a> Slot<'a> {
    /// Sends to the shard of a link, or else to the root.
    pub(super) fn new(
        pipeline: &'a Pipeline,
        number: usize,
        groups: &'a RaftGroups,
        link: Option<&'a Link>,
    ) -> Self {
        Self {
            pipeline,
            number,
            shard: link.map_or(ShardId::ROOT, |link| link.shard),
            groups,
            link,
            client: None,
        }
    }

    /// Leaves in the batch the items that must be sent again. Returns those that wait for a move.
    pub(super) async fn send(&mut self, Batch { items, sources, .. }: &mut Batch) -> Holds {
        let (pipeline, number) = (self.pipeline, self.number);
        let record = |check: RouteCheck| {
            pipeline.route_checks.send_if_modified(|all| {
                all[number] = check;
                matches!(check, RouteCheck::At(_))
            });
        };
        record(RouteCheck::NotYet);
        let mut submission = Submission::default();
        let add = |mut item| (self.add(&mut item, &mut submission), Some(item));
        let mut batch = Vec::from_iter(items.drain(..).map(add));
        let (groups, shard, began) = (self.groups, self.shard, Instant::now());
        let (mut check_at, give_up_at) = (None, began + GIVE_UP_AFTER);
        let mut copied_as_of = 0;
        let mut on_failure = |requests: &[Request]| {
            if mutant!("batch-overtakes") {
                pipeline.with_turns(|turns| turns.release(sources));
                pipeline.ready.notify_one();
            }
            let now = Instant::now();
            if now >= *check_at.get_or_insert_with(|| began + groups.election_time(shard)) {
                let sent = batch.iter_mut().filter(|(added, _)| matches!(added, Ok(true)));
                let mut sent = Vec::from_iter(sent.map(|(_, item)| item).zip(requests));
                let regrouped_at = groups.regrouped_at();
                if std::mem::replace(&mut copied_as_of, regrouped_at) != regrouped_at {
                    copy_moved_settlements(groups, shard, &sent, pipeline);
                }
                fail_misrouted(groups, shard, sent.drain(..), pipeline);
                record(RouteCheck::At(now));
                check_at = Some(Instant::now() + CHECK_ROUTES_EVERY);
            }
        };
        let mut result = self
            .commit(&mut submission, &mut on_failure, give_up_at)
            .await
            .map(|decided| {
                let Committed { index, term, at, .. } = decided.committed;
                (Position { index, term, at }, decided.into_answers())
            });
        let Submission {
            proposal, callers, ..
        } = submission;
        let (mut sent, mut contents) = (
            proposal.requests.into_iter().zip(callers),
            proposal.contents.into_iter(),
        );
        let (mut has_caught_up, mut holds) = (false, Holds::new());
        for (added, item) in batch {
            let request = matches!(added, Ok(true)).then(|| sent.next().expect("it was added"));
            let own = contents
                .by_ref()
                .take(request.as_ref().map_or(0, |(it, _)| it.command.contents()));
            let Some(mut item) = item else {
                // It has failed already, and its request stayed in the submission.
                own.for_each(drop);
                result.iter_mut().for_each(|(_, answers)| drop(answers.next()));
                continue;
            };
            if let Some((Request { command, .. }, caller)) = request {
                item.contents.extend(own);
                (item.command, item.caller) = (Some(command), caller);
            }
            match (added, &mut result) {
                (Err(refused), _) => item.respond(Err(refused)),
                (Ok(false), Ok(_)) if let Some(hold) = holds.get_mut(&item.source) => hold.items.push(item),
                (Ok(false), Ok((position, _))) => item.respond(Ok((*position, Reply::Done))),
                (Ok(true), Ok((position, answers))) => {
                    let answer = answers.next().expect("an answer for each request");
                    // A call that was repeated gets the position of its first attempt.
                    let is_call =
                        item.sender.id.is_some() || item.caller.as_ref().is_some_and(|it| it.is_call());
                    let answer = answer.map(|(own, reply)| (if is_call { own } else { *position }, reply));
                    if is_fenced_session_end(&item, &answer) {
                        items.push(item);
                        continue;
                    }
                    self.respond_or_hold(item, answer, &mut has_caught_up, &mut holds)
                        .await;
                }
                (Ok(true), Err(_)) if item.is_own_and_unawaited() && !self.has_node_stopped() => {
                    items.push(item);
                }
                (Ok(_), Err(error)) => item.fail(error.clone()),
            }
        }
        record(RouteCheck::NoBatch);
        holds
    }

    /// Moves an item's command into the submission. Returns false if it has none.
    fn add(&self, item: &mut Item, submission: &mut Submission) -> Result<bool, BrokerError> {
        let Some(command) = item.command.take() else {
            return Ok(false);
        };
        if item.sender.sequence.as_ref().is_some_and(Sequence::is_broken) {
            return Err((self.link).map_or(BrokerError::NoLeader, |link| {
                BrokerError::ShardUnavailable(link.shard)
            }));
        }
        // A leader of an older release could not decode the batch, which would then hold up all that follow.
        let command = upgrade::fitted(command, self.groups.root().machine_version())?;
        let id = item.sender.id;
        submission.proposal.requests.push(Request { id, command });
        submission.proposal.contents.append(&mut item.contents);
        submission.callers.push(item.caller.take());
        submission.works.push(item.work as u64);
        Ok(true)
    }

    async fn commit(
        &mut self,
        submission: &mut Submission,
        on_failure: &mut (dyn FnMut(&[Request]) + Send),
        give_up_at: Instant,
    ) -> Result<Decided, BrokerError> {
        self.client
            .take_if(|client| client.used_at.elapsed() > RENEW_AFTER);
        let client = self.client.get_or_insert_with(Client::new);
        client.number(&mut submission.proposal.requests);
        let mut renew = |requests: &mut [Request]| {
            *client = Client::new();
            requests.iter_mut().for_each(|request| request.id = None);
            client.number(requests);
        };
        let (root, link) = (self.groups.root_member(), self.link);
        let decided = until_applied(&root, link, submission, &mut renew, on_failure, give_up_at).await;
        decided.inspect_err(|_| self.client = None)
    }

    fn has_node_stopped(&self) -> bool {
        self.groups.root().consensus.leadership().has_changed().is_err()
    }

    /// Catching up holds the next commands of the batch's sources, whose publishes must not get ahead.
    async fn respond_or_hold(
        &self,
        item: Item,
        mut answer: Answer,
        has_caught_up: &mut bool,
        holds: &mut Holds,
    ) {
        if let Some(command) = item.command.as_ref().filter(|_| item.sender.routed.is_some()) {
            (self.groups)
                .check_answer(self.shard, command, &mut answer, has_caught_up)
                .await;
        }
        let Err(error) = answer else {
            return item.respond(answer);
        };
        let is_unknown =
            error.may_have_applied() || matches!(error, BrokerError::Rejected(Rejection::RequestForgotten));
        let is_repeatable = item.unawaited_settlements(item.command.as_ref()).is_some();
        let awaited_move = error
            .refusing_move()
            .or((is_unknown && is_repeatable).then_some(0));
        match awaited_move.filter(|_| item.can_be_held()) {
            Some(id) => {
                let (source, items) = (item.source, Vec::new());
                let hold = holds.entry(source).or_insert(Hold { source, id, items });
                hold.items.push(item);
            }
            None if error.may_have_applied() => item.fail(error),
            None => item.respond(Err(error)),
        }
    }
}

/// Sends the settlements whose leases have left a group that does not answer to their current groups too.
fn copy_moved_settlements(
    groups: &RaftGroups,
    shard: ShardId,
    sent: &[(&mut Option<Item>, &Request)],
    pipeline: &Pipeline,
) {
    let copy = |item: &Item, command: Option<&Command>| {
        let settlements = item.unawaited_settlements(command)?;
        Some((item.source, item.weight, settlements.to_vec()))
    };
    let sent = sent
        .iter()
        .filter_map(|(item, request)| copy(item.as_ref()?, Some(&request.command)));
    let waiting = pipeline.with_turns(|turns| {
        Vec::from_iter(
            turns
                .waiting()
                .filter_map(|item| copy(item, item.command.as_ref())),
        )
    });
    for (source, weight, settlements) in sent.chain(waiting) {
        for (group, _, settlements) in groups.split_settlements(settlements) {
            if group != shard {
                let (mut item, _) = Item::new(source, weight);
                item.command = Some(Command::Settle { settlements });
                groups.pipeline(group).push(item);
            }
        }
    }
}

/// Fails the publishes whose target has left a group that does not answer. Those that were sent may have been applied, and
/// later ones must not overtake them, so none is routed again.
fn fail_misrouted<'a>(
    groups: &RaftGroups,
    shard: ShardId,
    sent: impl Iterator<Item = (&'a mut Option<Item>, &'a Request)>,
    pipeline: &Pipeline,
) {
    let has_left = |item: &Item, command: Option<&Command>| {
        let publish = command.zip(item.sender.routed.as_ref());
        publish.is_some_and(|(command, routed)| groups.target_has_left(shard, command, routed.number))
    };
    for item in sent.filter_map(|(item, request)| item.take_if(|it| has_left(it, Some(&request.command)))) {
        let why = format!("shard {shard} does not answer, and the target of the publish was deleted there");
        item.fail(BrokerError::UnknownInShard(why));
    }
    for item in pipeline.with_turns(|turns| turns.extract(|it| has_left(it, it.command.as_ref()))) {
        item.fail(BrokerError::ShardUnavailable(shard));
    }
}

impl Client {
    fn new() -> Self {
        Self {
            id: ClientId(rand::random::<u64>().max(1)),
            next_sequence: 1,
            used_at: Instant::now(),
        }
    }

    /// Assigns request ids to those of a batch that have none. All earlier requests have had their responses.
    fn number(&mut self, requests: &mut [Request]) {
        let oldest_unanswered = self.next_sequence;
        for request in requests.iter_mut().filter(|request| request.id.is_none()) {
            request.id = Some(RequestId {
                client: self.id,
                sequence: self.next_sequence,
                oldest_unanswered,
            });
            self.next_sequence += 1;
            self.used_at = Instant::now();
        }
    }
}

/// The fence refuses the end of a session behind any settlement that it refuses. Unless a hold keeps it, it must be sent again.
fn is_fenced_session_end(item: &Item, answer: &Answer) -> bool {
    let is_end = matches!(
        item.command,
        Some(Command::CloseSession { .. } | Command::InterruptSession { .. } | Command::AbortSession { .. })
    );
    let is_fenced =
        matches!(answer, Err(BrokerError::Rejected(rejection)) if *rejection == Rejection::REROUTE);
    is_end && is_fenced && item.is_own_and_unawaited() && !item.can_be_held()
}
