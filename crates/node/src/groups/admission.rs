//! On a group's leader: decides whether a client's request may enter the log.

use bytes::Bytes;
use quorate_core::command::{Command, Request, Verdict};
use quorate_core::schedule::ScheduleChange;

use super::member::Member;
use crate::access::Rights;
use crate::common::error::BrokerError;
use crate::net::growth::Kind;
use crate::shard::work;

impl Member {
    /// Checks a request against its caller's rights, an [alarm](Self::alarm), the quotas and the limit on work. Returns its
    /// [work](work::weight). `estimated` is that work, if the request's origin has checked it. The request's id is as the log has it.
    ///
    /// A retry of an applied request needs only the rights, because it gets its first outcome and changes nothing.
    pub(crate) fn admit(
        &self,
        rights: &Rights<'_>,
        alarm: Option<&str>,
        request: &Request,
        contents: &[Bytes],
        estimated: Option<usize>,
    ) -> Result<usize, BrokerError> {
        let command = &request.command;
        rights.command(command)?;
        let check_resources = || {
            if let Some(alarm) = alarm.filter(|_| is_refused_by_alarm(command)) {
                return Err(BrokerError::ResourcesLow(alarm.to_owned()));
            }
            self.check_byte_quotas(command, contents)?;
            self.check_growth(command)?;
            estimated.map_or_else(
                || work::weight(self.consensus(), self.groups.limits(), command),
                Ok,
            )
        };
        let is_applied = |id| self.consensus().with_state(|state| state.knows_request(id));
        match check_resources() {
            Err(_) if request.id.is_some_and(is_applied) => Ok(0),
            checked => checked,
        }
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

    /// On the root's leader: refuses a new definition that this node has [no memory](crate::net::growth) for.
    fn check_growth(&self, command: &Command) -> Result<(), BrokerError> {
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
