//! Sends requests to a Raft group's leader until it has decided on them.

use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_core::command::Request;
use quorate_core::outcome::Rejection;
use quorate_mutants::mutant;
use quorate_raft::Leadership;
use tokio::sync::watch;
use tokio::time::Instant;

use super::RaftGroups;
use super::link::Link;
use super::member::Member;
use crate::common::error::BrokerError;
use crate::common::wait;
use crate::shard::forward::{Decided, Submission, may_try_again, propose};
use crate::shard::mutant_replies;

const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Sends requests with ids to the leader, unchanged, until it has decided on them or `give_up_at` has passed. The
/// state machine deduplicates by request id, so a copy that arrives late has no effect. `renew` gives the requests
/// the ids of a new client, after the state has forgotten theirs. `on_failure` is called after each attempt that fails.
/// Without a link they are for the member's own group.
#[inline(never)]
pub(crate) fn until_applied<'a>(
    member: &'a Member,
    link: Option<&'a Link>,
    submission: &'a mut Submission,
    renew: &'a mut (dyn FnMut(&mut [Request]) + Send),
    on_failure: &'a mut (dyn FnMut(&[Request]) + Send),
    give_up_at: Instant,
) -> BoxFuture<'a, Result<Decided, BrokerError>> {
    Box::pin(async move {
        let mut leadership = link.map_or_else(
            || member.consensus().leadership(),
            |link| link.leadership.subscribe(),
        );
        let unknown = link.map_or(BrokerError::Unknown as fn(_) -> _, |_| {
            BrokerError::UnknownInShard
        });
        let (mut may_have_applied, mut refusal) = (false, BrokerError::NoLeader);
        let mut awaited = 0;
        let wait = link
            .map_or(member.consensus().commands(), |link| &link.commands)
            .begin();
        while Instant::now() < give_up_at {
            if let Some(Link { shard, .. }) = link
                && member.groups().is_deleted(*shard)
                && !mutant!("deleted-shard-drops-acks")
            {
                return Ok((member.groups()).decide_for_deleted(*shard, submission, may_have_applied));
            }
            if mutant!("forward-lost")
                && may_have_applied
                && let Some(decided) = mutant_replies::decided(member.consensus(), submission)
            {
                return Ok(decided);
            }
            if mutant!("forward-doubled") && may_have_applied {
                renew(&mut submission.proposal.requests);
            }
            let result = tokio::select! {
                biased;
                result = attempt(member, link, submission, give_up_at) => result,
                // A leader that hangs would hold the requests until their deadline.
                () = leader_replaced(&mut leadership, member.groups(), link) => {
                    may_have_applied = true;
                    continue;
                }
            };
            match result {
                // A shard accepts unknown clients, and its requests may be a client's own.
                Ok(decided)
                    if link.is_none()
                        && decided.committed.outcomes.first() == Some(&Err(Rejection::RequestForgotten)) =>
                {
                    if may_have_applied {
                        break;
                    }
                    renew(&mut submission.proposal.requests);
                }
                // An earlier attempt may still arrive. It must find its ids taken if the move is undone.
                Ok(decided)
                    if may_have_applied
                        && let Some(id) = refusing_move(&decided).filter(|id| *id != 0 && *id != awaited) =>
                {
                    awaited = id;
                    // Discarded: the loop sends the requests again, or gives up.
                    drop(tokio::time::timeout_at(give_up_at, member.groups().wait_for_move(id)).await);
                }
                Ok(mut decided) => {
                    let is_in_doubt = |error: &BrokerError| {
                        may_have_applied
                            && !matches!(error, BrokerError::Rejected(rejection) if *rejection == Rejection::REROUTE)
                    };
                    for (_, error) in decided.refused.iter_mut().filter(|(_, error)| is_in_doubt(error)) {
                        *error = unknown(format!(
                            "an attempt got no answer, and the next was refused: {error}"
                        ));
                    }
                    wait.done();
                    return Ok(decided);
                }
                Err(error) => {
                    tracing::debug!(%error, "requests are sent to the leader again");
                    on_failure(&submission.proposal.requests);
                    may_have_applied |= error.may_have_applied();
                    refusal = if matches!(error, BrokerError::Overloaded) {
                        error
                    } else {
                        BrokerError::NoLeader
                    };
                    if !may_try_again(&mut leadership, RETRY_PAUSE).await {
                        break;
                    }
                }
            }
        }
        Err(match link {
            _ if may_have_applied => unknown("no leader has answered".to_owned()),
            Some(link) => BrokerError::ShardUnavailable(link.shard),
            None => refusal,
        })
    })
}

/// Returns when the group's leader is another than now. A leader whose lease has lapsed for a moment still has the requests, so they
/// are not sent again. The leadership of a link does not show such a leader.
fn leader_replaced(
    leadership: &mut watch::Receiver<Leadership>,
    groups: &RaftGroups,
    link: Option<&Link>,
) -> impl Future<Output = ()> {
    let of = |now: &Leadership| Some((now.term, now.leader.as_ref()?.node_id));
    let first = of(&leadership.borrow_and_update());
    async move {
        loop {
            if leadership.wait_for(|now| of(now) != first).await.is_err() {
                return std::future::pending().await;
            }
            if let Some(link) = link {
                let known = leadership.wait_for(|now| now.leader.is_some());
                wait::at_most(groups.election_time(link.shard), known).await;
            }
            if of(&leadership.borrow()) != first {
                return;
            }
        }
    }
}

/// The latest move that has refused one of the requests.
fn refusing_move(decided: &Decided) -> Option<u64> {
    let refusals = decided
        .committed
        .outcomes
        .iter()
        .filter_map(|outcome| match outcome {
            Err(Rejection::Moving(id)) => Some(*id),
            _ => None,
        });
    refusals.max()
}

/// A forwarded attempt waits for as long as its connection is not silent, because the leader answers by its own deadline.
async fn attempt(
    member: &Member,
    link: Option<&Link>,
    submission: &Submission,
    give_up_at: Instant,
) -> Result<Decided, BrokerError> {
    if let Some(link) = link {
        return Box::pin(link.attempt(member.groups(), submission, give_up_at)).await;
    }
    if submission.proposal.requests.is_empty() {
        return Ok(Decided::nothing(member.shard().read_index().await?));
    }
    if member.shard().is_leading() {
        member
            .authorize_and_propose(submission.clone(), member.shard().deadline())
            .await
    } else {
        propose(member.shard(), submission, give_up_at).await
    }
}
