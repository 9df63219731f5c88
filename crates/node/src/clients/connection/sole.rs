//! A name that one connection of a vhost has at a time, on any node.
//!
//! The name is an exclusive queue, so it ends with its connection or its node. The queue is among those for replies, which no
//! policy applies to and no client can declare, and it takes no messages. It is in no listing, and counts toward no quota.

use std::time::Duration;

use quorate_core::command::{Command, SOLE_NAME, SettingsPatch};
use quorate_core::ids::QueueName;
use quorate_core::outcome::Rejection;
use xxhash_rust::xxh3::xxh3_128;

use super::Connection;
use crate::common::error::BrokerError;

/// How often a holder looks whether it was replaced.
const CHECK_EVERY: Duration = Duration::from_millis(250);
const REPLACE_TRIES: usize = 4;

/// A name that a connection has taken.
#[derive(Clone)]
pub struct SoleName(QueueName);

impl Connection {
    /// Takes a name. Returns None if another connection has it, unless this `replaces` that one and has the same user.
    pub async fn take_sole_name(&self, name: &str, replaces: bool) -> Result<Option<SoleName>, BrokerError> {
        let queue = self.queue_name(&format!("{SOLE_NAME}{:032x}", xxh3_128(name.as_bytes())))?;
        // Another replacement may come between the delete and the declare.
        for _ in 0..if replaces { REPLACE_TRIES } else { 1 } {
            if self.try_to_take(&queue, replaces).await? {
                return Ok(Some(SoleName(queue)));
            }
        }
        Ok(None)
    }

    async fn try_to_take(&self, queue: &QueueName, replaces: bool) -> Result<bool, BrokerError> {
        let user = Some(self.client().user.clone());
        self.session().await?;
        let is_of_same_user = || self.queue_settings(queue, |held| held.declared_by == user) == Some(true);
        if replaces {
            self.catch_up().await?;
        }
        if replaces && is_of_same_user() {
            let delete = Command::DeleteQueue {
                name: queue.clone(),
                if_empty: false,
                if_unused: false,
            };
            match self.requester.execute_own(Some(delete)).await {
                Ok(_) | Err(BrokerError::Rejected(Rejection::QueueNotFound(_))) => {}
                Err(error) => return Err(error),
            }
        }
        let settings = SettingsPatch {
            owner: Some(Some(self.session_id)),
            transient: Some(true),
            ready_max: Some(Some(0)),
            length_max: Some(1),
            declared_by: Some(user),
            ..SettingsPatch::default()
        };
        let declare = Command::DeclareQueue {
            name: queue.clone(),
            settings: settings.into(),
        };
        match self.requester.execute_own(Some(declare)).await {
            Ok(_) => Ok(true),
            Err(BrokerError::Rejected(Rejection::QueueLocked(_))) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Resolves when this connection has lost the name.
    pub async fn wait_until_replaced(&self, SoleName(queue): &SoleName) {
        while self.queue_settings(queue, |held| held.owner) == Some(Some(self.session_id)) {
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }
}
