//! On a group's leader: authorizes the requests that any node has sent, and proposes them.

use quorate_core::StateMachine;
use tokio::time::Instant;

use super::admission::is_refused_by_alarm;
use super::member::Member;
use crate::common::error::BrokerError;
use crate::shard::batcher::Committed;
use crate::shard::forward::{Decided, Submission};
use crate::shard::work;

impl Member {
    pub(crate) fn check_leading(&self) -> Result<(), BrokerError> {
        match self.shard().is_leading() {
            true => Ok(()),
            false => Err(self.shard().redirect_or(BrokerError::NoLeader)),
        }
    }

    /// On the leader: proposes those requests of a node that its group owns and their callers may make, and refuses the others.
    pub(crate) async fn authorize_and_propose(
        &self,
        submission: Submission,
        deadline: Instant,
    ) -> Result<Decided, BrokerError> {
        let mut fenced = Vec::new();
        if self.groups.has_placements() {
            self.check_leading()?;
            fenced = Box::pin(self.fence(&submission)).await?;
        }
        let Submission {
            proposal, callers, ..
        } = &submission;
        let is_call = callers.iter().flatten().any(|caller| caller.is_call());
        let publishes = || {
            proposal
                .requests
                .iter()
                .any(|request| is_refused_by_alarm(&request.command))
        };
        let alarm = if is_call && publishes() {
            self.alarm().await?
        } else {
            None
        };
        self.check_leading()?;
        let (mut work, mut refused) = self.admit_each(&submission, alarm.as_deref());
        // On a shard's leader the root may lag, and lack a permission that was just granted.
        let is_denied = |(_, error): &(u32, BrokerError)| {
            matches!(
                error,
                BrokerError::LoginRefused(_) | BrokerError::AccessRefused(_)
            )
        };
        if self.is_replica() && refused.iter().any(is_denied) {
            self.groups.root().catch_up_if_possible().await;
            (work, refused) = self.admit_each(&submission, alarm.as_deref());
        }
        if !fenced.is_empty() {
            // The sort is stable, so a request with both refusals keeps the final one.
            refused.append(&mut fenced);
            refused.sort_by_key(|(ordinal, _)| *ordinal);
            refused.dedup_by_key(|(ordinal, _)| *ordinal);
        }
        let proposal = submission
            .proposal
            .without(refused.iter().map(|(ordinal, _)| *ordinal));
        let committed = if proposal.requests.is_empty() {
            Committed::empty(self.consensus().with_state(StateMachine::index))
        } else {
            self.shard()
                .batcher
                .propose_admitted(proposal, work, deadline)
                .await?
        };
        Ok(Decided { committed, refused })
    }

    /// [Admits](Self::admit) each request that has a caller. Returns the work of those to propose, and the others by their places.
    fn admit_each(
        &self,
        Submission {
            proposal,
            callers,
            works,
        }: &Submission,
        alarm: Option<&str>,
    ) -> (usize, Vec<(u32, BrokerError)>) {
        let (mut all_work, mut refused, mut rights) = (0, Vec::new(), None);
        let mut later_contents = &proposal.contents[..];
        for ((ordinal, request), caller) in (0..).zip(&proposal.requests).zip(callers) {
            let contents = later_contents
                .split_off(..request.command.contents())
                .unwrap_or_default();
            let Some(caller) = caller else {
                all_work += work::estimate(self.consensus(), &request.command);
                continue;
            };
            // The requests of one caller come in runs.
            rights.take_if(|(known, _)| *known != caller);
            let (_, rights) = rights.get_or_insert_with(|| (caller, self.groups.access().rights_of(caller)));
            // A connection is blocked by an alarm, and the publishes that it has sent before are applied.
            let alarm = alarm.filter(|_| caller.is_call());
            let rights = rights.as_ref().map_err(BrokerError::clone);
            let estimated = works
                .get(ordinal as usize)
                .filter(|work| **work > 0)
                .map(|work| *work as usize);
            match rights.and_then(|rights| self.admit(rights, alarm, request, contents, estimated)) {
                Ok(work) => all_work += work,
                Err(error) => refused.push((ordinal, error)),
            }
        }
        (all_work, refused)
    }
}
