//! On a group's leader: authorizes the requests that any node has sent, and proposes them.

use std::sync::Arc;

use quorate_core::Broker as State;
use quorate_core::command::{Command, Verdict};
use quorate_core::ids::RequestId;
use quorate_core::schedule::ScheduleChange;
use tokio::time::Instant;

use super::member::Member;
use crate::caller::Caller;
use crate::error::BrokerError;
use crate::net::growth::Kind;
use crate::shard::batcher::{Committed, Proposal};
use crate::shard::forward::{Decided, Submission};

impl Member {
    pub(crate) fn check_leading(&self) -> Result<(), BrokerError> {
        match self.shard().is_leading() {
            true => Ok(()),
            false => Err(self.shard().redirect_or(BrokerError::NoLeader)),
        }
    }

    /// On the leader: proposes those requests of a node that its group owns and their callers may make, and refuses the others.
    pub(crate) async fn decide(
        &self,
        submission: Submission,
        deadline: Instant,
    ) -> Result<Decided, BrokerError> {
        let mut fenced = Vec::new();
        if self.groups.has_placements() {
            self.check_leading()?;
            fenced = Box::pin(self.fence(&submission)).await?;
        }
        let Submission { proposal, callers } = submission;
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
        let mut refused = self.refusals(&proposal, &callers, alarm.as_deref());
        // On a shard's leader the root may lag, and lack a permission that was just granted.
        let is_denied = |(_, error): &(u32, BrokerError)| {
            matches!(
                error,
                BrokerError::LoginRefused(_) | BrokerError::AccessRefused(_)
            )
        };
        if self.is_replica() && refused.iter().any(is_denied) {
            self.groups.root().catch_up_if_possible().await;
            refused = self.refusals(&proposal, &callers, alarm.as_deref());
        }
        if !fenced.is_empty() {
            // The sort is stable, so a request with both refusals keeps the final one.
            refused.append(&mut fenced);
            refused.sort_by_key(|(ordinal, _)| *ordinal);
            refused.dedup_by_key(|(ordinal, _)| *ordinal);
        }
        let proposal = proposal.without(refused.iter().map(|(ordinal, _)| *ordinal));
        let committed = if proposal.requests.is_empty() {
            Committed::empty(self.consensus().with_state(State::index))
        } else {
            self.shard().batcher.propose(proposal, deadline).await?
        };
        Ok(Decided { committed, refused })
    }

    /// The requests that must not be proposed, by their places.
    pub(crate) fn refusals(
        &self,
        proposal: &Proposal,
        callers: &[Option<Arc<Caller>>],
        alarm: Option<&str>,
    ) -> Vec<(u32, BrokerError)> {
        let (mut refused, mut rights) = (Vec::new(), None);
        for ((ordinal, request), caller) in (0..).zip(&proposal.requests).zip(callers) {
            let Some(caller) = caller else { continue };
            // The requests of one caller come in runs.
            rights.take_if(|(known, _)| *known != caller);
            let checked = match &rights
                .get_or_insert_with(|| (caller, self.groups.access().rights_of(caller)))
                .1
            {
                Ok(rights) => rights.command(&request.command),
                Err(error) => Err(error.clone()),
            };
            let checked =
                checked.and_then(
                    |()| match caller.is_call() && is_refused_by_alarm(&request.command) {
                        true => self.check_alarm(alarm, request.id),
                        false => Ok(()),
                    },
                );
            let checked = checked.and_then(|()| self.check_byte_quotas(request.id, &request.command));
            let checked = checked.and_then(|()| self.check_growth(&request.command));
            refused.extend(checked.err().map(|error| (ordinal, error)));
        }
        refused
    }

    /// On the root's leader: refuses a new definition that this node has [no memory](crate::net::growth) for.
    pub(crate) fn check_growth(&self, command: &Command) -> Result<(), BrokerError> {
        let growth = self.groups.growth();
        if !growth.is_limited() {
            return Ok(());
        }
        let new = self.groups.look_at_root(|state| match command {
            Command::DeclareQueue { name, .. } if state.queue_named(name).is_none() => Some(Kind::Queues),
            Command::DeclareExchange { name, .. } if state.exchange_settings(name).is_none() => {
                Some(Kind::Exchanges)
            }
            Command::Bind(binding) | Command::BindAsDeclared { binding, .. }
                if !state.has_binding(binding) =>
            {
                Some(Kind::Bindings)
            }
            Command::ChangeSchedule { name, change }
                if matches!(**change, ScheduleChange::Set { .. }) && state.schedule(name).is_err() =>
            {
                Some(Kind::Schedules)
            }
            Command::SetPolicy(policy) if state.policies().all(|known| known.id != policy.id) => {
                Some(Kind::Policies)
            }
            _ => None,
        });
        Ok(new.map_or(Ok(()), |kind| growth.check(kind))?)
    }

    /// The alarm that blocks publishes, if any. Under an alarm, this waits until all earlier publishes are
    /// applied, so that a retry can be distinguished from a new request.
    pub(crate) async fn alarm(&self) -> Result<Option<String>, BrokerError> {
        if self.consensus().alarm().is_some() {
            Box::pin(self.shard().wait_out_short_alarm()).await;
        }
        let Some(alarm) = self.consensus().alarm() else {
            return Ok(None);
        };
        self.shard()
            .batcher
            .publishes_answered(self.shard().deadline())
            .await?;
        // A follower redirects instead, and its state may be stale.
        Ok(self.shard().is_leading().then_some(alarm))
    }

    /// Under an alarm only retries pass, and they get their original outcome. `id` is as the log has it.
    pub(crate) fn check_alarm(&self, alarm: Option<&str>, id: Option<RequestId>) -> Result<(), BrokerError> {
        let is_repeat = |id| self.consensus().with_state(|state| state.knows_request(id));
        match alarm {
            Some(alarm) if !id.is_some_and(is_repeat) => Err(BrokerError::ResourcesLow(alarm.to_owned())),
            _ => Ok(()),
        }
    }
}

/// A transaction that acks at least as many messages as it publishes passes an alarm. It is a consumer in a
/// pipeline, and refusing it would use up the attempts of its messages.
pub(crate) fn is_refused_by_alarm(command: &Command) -> bool {
    let acks = match command {
        Command::Transact { settlements, .. } => settlements
            .iter()
            .filter(|settlement| settlement.verdict == Verdict::Ack)
            .count(),
        _ => 0,
    };
    command.contents() > acks
}
