//! Sets, clears and lists policies.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::StateMachine;
use quorate_core::command::Command;
use quorate_core::ids::{RequestId, VhostName};
use quorate_core::outcome::Reply;
use quorate_core::policy::{Policy, PolicyId};

use super::Broker;
use crate::common::error::{BrokerError, unexpected};
use crate::common::position::Answered;
use crate::requests::InOutage;

/// How long the response to a committed change waits until it applies to every queue. Shorter than a client's timeout.
const APPLY_WITHIN: Duration = Duration::from_secs(4);

impl Broker {
    /// Adds or replaces a policy. Returns true if it was created.
    pub async fn set_policy(&self, id: Option<RequestId>, policy: Policy) -> Answered<bool> {
        let change = format!(
            "set {} for {:?} to {}",
            policy.id, policy.pattern, policy.definition
        );
        self.change_policy(
            id,
            policy.id.vhost.clone(),
            &change,
            Command::SetPolicy(Box::new(policy)),
        )
        .await
    }

    /// Removes a policy. Returns false if it did not exist.
    pub async fn clear_policy(&self, id: Option<RequestId>, policy: PolicyId) -> Answered<bool> {
        let change = format!("clear {policy}");
        self.change_policy(id, policy.vhost.clone(), &change, Command::ClearPolicy(policy))
            .await
    }

    /// Returns the read index and the policies of the vhosts that the caller may use. Linearizable.
    pub async fn policies(&self) -> Result<(u64, Vec<Arc<Policy>>), BrokerError> {
        self.requester
            .look(false, |state, rights| {
                Ok(state
                    .policies()
                    .filter(|policy| rights.quietly().vhost(&policy.id.vhost).is_ok())
                    .cloned()
                    .collect())
            })
            .await
    }

    async fn change_policy(
        &self,
        id: Option<RequestId>,
        vhost: VhostName,
        change: &str,
        command: Command,
    ) -> Answered<bool> {
        let (position, reply) = self.audited(change, self.propose(id, command)).await?;
        let is_applied = |state: &StateMachine| state.has_applied_policies(&vhost, position.index);
        if !self.root().wait_for(APPLY_WITHIN, is_applied).await {
            let problem = "the change is committed, and has not reached every queue yet";
            return Err(BrokerError::Unknown(problem.to_owned()));
        }
        let needed = self.groups().look_at_root(|state| state.revisions_in(&vhost));
        Box::pin(self.requester.wait_for_revisions(needed, InOutage::Fail)).await?;
        match reply {
            Reply::Created(created) => Ok((position, created)),
            Reply::Deleted { count } => Ok((position, count > 0)),
            other => Err(unexpected(&other)),
        }
    }
}
