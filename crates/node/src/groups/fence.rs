//! Lets a Raft group answer only for the queues, exchanges and leases that it owns. ADR 0061 has the design.
//!
//! A request carries the revision of the definitions that its origin has. The group's leader waits for that revision, and routes the
//! request again by its own copy of the root, which is then at least as new. It refuses what belongs elsewhere as [`Rejection::REROUTE`].
//! The origin treats that like the refusal of a [move](super::moving): it catches up with the root, and routes the request again.

use quorate_core::StateMachine;
use quorate_core::command::{Command, Request, Subject};
use quorate_core::ids::ShardId;
use quorate_core::outcome::{Rejection, Reply};

use super::RaftGroups;
use super::member::Member;
use super::router::{Ownership, ownership};
use crate::common::error::BrokerError;
use crate::common::position::Answered;
use crate::shard::forward::{Decided, Submission};
use crate::shard::outages::LOOK_EVERY;

/// The leader cannot tell whether a queue or a binding exists, because it cannot catch up with the root. The origin repeats the request, unless an
/// earlier attempt may still take effect. No move has this id.
const UNDECIDED: Rejection = Rejection::Moving(u64::MAX);

/// Requests by their ascending places in a submission, each with the reason why it is not proposed.
type Refusals = Vec<(u32, BrokerError)>;

impl Member {
    /// On a leader: the requests that its group must not execute.
    pub(super) async fn fence(&self, submission: &Submission) -> Result<Refusals, BrokerError> {
        let requests = &submission.proposal.requests;
        let has_publish = (requests.iter()).any(|request| !request.command.publishes().is_empty());
        let may_lack_bind = self.is_replica() && has_publish && !self.check_root_after_outage().await?;
        let (mut doubts, mut revision) = self.doubts(submission, may_lack_bind);
        let mut is_root_current = true;
        if !doubts.is_empty() {
            if !self.is_replica() {
                self.shard().read_index_here().await?;
            } else if doubts.iter().any(|(_, doubt)| *doubt == Ownership::Uncertain) {
                is_root_current = self.groups.root().catch_up_if_possible().await;
            }
            (doubts, revision) = self.doubts(submission, may_lack_bind);
        }
        // The replica then has what it owns, and has applied every attempt that came before a queue left.
        if let Some(revision) = revision {
            self.wait_for_revision(revision).await?;
        }
        doubts.retain(|(_, doubt)| *doubt == Ownership::Elsewhere || !is_root_current);
        if doubts.is_empty() {
            return Ok(Vec::new());
        }
        Ok((self.consensus()).with_state(|state| refusals(state, submission, &doubts)))
    }

    /// The requests that this node's root does not plainly route to this group. In a shard, also the revision by which it has
    /// routed, unless no request needs routing.
    fn doubts(&self, submission: &Submission, may_lack_bind: bool) -> (Vec<(usize, Ownership)>, Option<u64>) {
        let group = self.consensus().shard();
        let requests = submission.proposal.requests.iter().zip(&submission.callers);
        self.groups.look_at_root(|root| {
            // Of the node's own commands, only settlements are routed by a copy of the root.
            let routed = requests.enumerate().filter(|(_, (request, caller))| {
                caller.is_some() || matches!(request.command, Command::Settle { .. })
            });
            let owner = |command: &Command| {
                let has_unroutable =
                    || (command.publishes().iter()).any(|publish| root.has_unroutable(publish));
                match ownership(root, group, command)? {
                    Ownership::Here if may_lack_bind && has_unroutable() => Some(Ownership::Uncertain),
                    other => Some(other),
                }
            };
            let mut owners = routed
                .filter_map(|(place, (request, _))| Some((place, owner(&request.command)?)))
                .peekable();
            let placement = owners.peek().and_then(|_| root.placements().of_shard(group));
            let doubts = owners.filter(|(_, ownership)| *ownership != Ownership::Here);
            (doubts.collect(), placement.map(|placement| placement.revision))
        })
    }

    /// No change of definitions waits for a former owner that has no leader. So after an outage, a shard takes publishes only when its
    /// leader has caught up with the root. Returns false if the root has no leader: the shard then takes only those that reach a queue.
    async fn check_root_after_outage(&self) -> Result<bool, BrokerError> {
        let root = self.groups.root();
        match root.catch_up_since(self.shard().last_outage_end()).await {
            false if root.consensus.hears_leader() => Err(BrokerError::NotCurrent),
            has_caught_up => Ok(has_caught_up),
        }
    }
}

/// Notices the outages of a shard, and catches up with the root after each, so that a publish rarely waits for that.
pub(crate) async fn follow_outages(replica: Member) {
    loop {
        let caught_up = replica
            .groups()
            .root()
            .catch_up_since(replica.shard().last_outage_end());
        tokio::select! {
            biased;
            () = tokio::time::sleep(LOOK_EVERY) => {}
            () = async { caught_up.await; std::future::pending().await } => {}
        }
    }
}

/// Refuses the doubtful requests, and those that must not overtake them. A request that the group has executed gets its first outcome.
fn refusals(state: &StateMachine, submission: &Submission, doubts: &[(usize, Ownership)]) -> Refusals {
    let (mut refused, mut doubts) = (Vec::new(), doubts.iter().peekable());
    let (mut has_refused_settlement, mut undecided_callers) = (false, Vec::new());
    let requests = submission.proposal.requests.iter().zip(&submission.callers);
    for (place, (Request { id, command }, caller)) in requests.enumerate() {
        let doubt = doubts.next_if(|(doubtful, _)| *doubtful == place);
        if id.is_some_and(|id| state.knows_request(id)) {
            continue;
        }
        let rejection = match (doubt, command) {
            (Some((_, Ownership::Elsewhere)), _) => Rejection::REROUTE,
            (Some(_), _) => {
                undecided_callers.push(caller);
                UNDECIDED
            }
            _ if !command.publishes().is_empty() && undecided_callers.contains(&caller) => UNDECIDED,
            (
                None,
                Command::CloseSession { .. }
                | Command::InterruptSession { .. }
                | Command::AbortSession { .. },
            ) if has_refused_settlement => Rejection::REROUTE,
            (None, _) => continue,
        };
        has_refused_settlement |= matches!(command, Command::Settle { .. });
        refused.push((place as u32, rejection.into()));
    }
    refused
}

impl RaftGroups {
    /// Whether this node's root has deleted the placement of a shard.
    pub(crate) fn is_deleted(&self, shard: ShardId) -> bool {
        shard != ShardId::ROOT && self.look_at_placements(|all| !all.shards.contains_key(&shard))
    }

    /// The origin's answers in place of a deleted shard, which owns nothing and has no sessions.
    pub(super) fn decide_for_deleted(
        &self,
        shard: ShardId,
        submission: &Submission,
        was_sent: bool,
    ) -> Decided {
        let refusal = |root: &StateMachine, command: &Command| match command.subject() {
            _ if was_sent => {
                BrokerError::UnknownInShard(format!("shard {shard} was deleted before it answered"))
            }
            _ if ownership(root, shard, command).is_some() => Rejection::REROUTE.into(),
            Subject::Deliveries(queue) => Rejection::QueueNotFound(queue.clone()).into(),
            Subject::Session => Rejection::SessionNotFound.into(),
            _ => BrokerError::ShardUnavailable(shard),
        };
        let requests = (0..).zip(&submission.proposal.requests);
        let refused = self.look_at_root(|root| {
            let refusals = requests.map(|(place, request)| (place, refusal(root, &request.command)));
            refusals.collect()
        });
        Decided {
            refused,
            ..Decided::nothing(0)
        }
    }

    /// On the origin of a publish: replaces an answer that says "not here" in other words by [`Rejection::REROUTE`]. A group gives one if the
    /// target leaves between the fence and the apply. `has_caught_up` is set once this node has caught up with the root since the answer.
    pub(crate) async fn check_answer(
        &self,
        group: ShardId,
        command: &Command,
        answer: &mut Answered<Reply>,
        has_caught_up: &mut bool,
    ) {
        if !matches!(answer, Err(BrokerError::Rejected(rejection)) if lacks_target(group, rejection)) {
            return;
        }
        *has_caught_up = *has_caught_up || Box::pin(self.root().catch_up_if_possible()).await;
        let is_elsewhere =
            self.look_at_root(|root| ownership(root, group, command)) == Some(Ownership::Elsewhere);
        if is_elsewhere || !*has_caught_up {
            *answer = Err(Rejection::REROUTE.into());
        }
    }
}

/// Whether a group refuses a publish because another may have its target. The root knows every name.
fn lacks_target(group: ShardId, rejection: &Rejection) -> bool {
    match rejection {
        Rejection::TransactionRefused { cause, .. } => lacks_target(group, cause),
        Rejection::CrossPlacement(_) => true,
        Rejection::QueueNotFound(_) | Rejection::ExchangeNotFound(_) => group != ShardId::ROOT,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_core::Meta;
    use quorate_core::command::{NewMessage, Publish};
    use quorate_core::ids::{ClientId, QueueName, RequestId, SessionId, Timestamp};

    use super::*;
    use crate::common::caller::Caller;

    fn publish() -> Publish {
        Publish::to_queue(QueueName::new("jobs").unwrap(), vec![NewMessage::default()])
    }

    /// Each command is of a session, and has its place as its sequence number, from 1.
    fn submission(commands: Vec<(u64, Command)>) -> Submission {
        let mut submission = Submission::default();
        for (sequence, (session, command)) in (1..).zip(commands) {
            let id = Some(RequestId {
                client: ClientId(7),
                sequence,
                oldest_unanswered: 1,
            });
            submission.proposal.requests.push(Request { id, command });
            submission.callers.push(Some(Arc::new(Caller {
                user: None,
                session: Some(SessionId(session)),
            })));
        }
        submission
    }

    fn refusing_moves(refusals: Refusals) -> Vec<(u32, Option<u64>)> {
        let refusals = refusals.into_iter();
        refusals
            .map(|(place, error)| (place, error.refusing_move()))
            .collect()
    }

    #[test]
    fn a_request_that_the_group_has_executed_passes_the_fence() {
        let (mut state, retry) = (
            StateMachine::new(),
            submission(vec![(1, Command::Publish(publish())); 2]),
        );
        let meta = Meta {
            index: 1,
            at: Timestamp(1),
            digest: 0,
        };
        state.apply(meta, &retry.proposal.requests[..1], &[0]);
        let doubts = [(0, Ownership::Elsewhere), (1, Ownership::Elsewhere)];
        assert_eq!(refusing_moves(refusals(&state, &retry, &doubts)), [(1, Some(0))]);
    }

    #[test]
    fn nothing_that_depends_on_a_refused_request_overtakes_it() {
        let close = Command::CloseSession {
            session: SessionId(3),
            epoch: 1,
        };
        let batch = submission(vec![
            (1, Command::Publish(publish())),
            (2, Command::Publish(publish())),
            (1, Command::Publish(publish())),
            (3, Command::release([])),
            (3, close),
        ]);
        let doubts = [(0, Ownership::Uncertain), (3, Ownership::Elsewhere)];
        assert_eq!(
            refusing_moves(refusals(&StateMachine::new(), &batch, &doubts)),
            [
                (0, Some(u64::MAX)),
                (2, Some(u64::MAX)),
                (3, Some(0)),
                (4, Some(0))
            ]
        );
    }
}
