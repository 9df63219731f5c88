//! Vhosts: namespaces of queues, exchanges, policies and schedules. Bindings and dead letters never cross vhosts.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::access::check_count;
use crate::command::SettingsPatch;
use crate::ids::{ExchangeName, QueueName, VhostName};
use crate::legacy::OldRule;
use crate::limits::VHOSTS_MAX;
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Outcome, Rejection, Reply};
use crate::policy::QueueType;
use crate::queue::invalid;
use crate::quota::QuotaOwner;

/// The global parameter that is the default queue type of the vhosts without one of their own.
pub const DEFAULT_QUEUE_TYPE: &str = "default_queue_type";

/// The properties of a vhost. Persisted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VhostInfo {
    /// For people.
    pub description: String,
    /// For people and their tools.
    pub tags: Vec<String>,
    /// The type of a durable queue whose AMQP declare names none. None = that of [`DEFAULT_QUEUE_TYPE`], or else classic.
    pub default_queue_type: Option<QueueType>,
    /// It cannot be deleted.
    pub is_protected: bool,
}

impl StateMachine {
    /// All vhosts, by name.
    pub fn vhosts(&self) -> impl Iterator<Item = &VhostName> {
        self.access.vhosts.iter()
    }

    /// Ok if the vhost exists.
    ///
    /// # Errors
    ///
    /// If it does not.
    pub fn check_vhost(&self, vhost: &VhostName) -> Result<(), Rejection> {
        if self.access.vhosts.contains(vhost) {
            return Ok(());
        }
        Err(Rejection::VhostNotFound(vhost.clone()))
    }

    /// The properties of a vhost, if any were set.
    #[must_use]
    pub fn vhost_info(&self, vhost: &str) -> Option<&VhostInfo> {
        self.access.vhost_infos.get(vhost)
    }

    /// The vhost's own default queue type, or else the global one. None = classic.
    #[must_use]
    pub fn default_queue_type(&self, vhost: &str) -> Option<QueueType> {
        let global = self.access.parameters.get(DEFAULT_QUEUE_TYPE);
        let global = global.filter(|_| !self.rules.has(OldRule::GlobalQueueTypeIgnored));
        let is_global = |it: &QueueType| global.is_some_and(|json| *json == format!("\"{}\"", it.name()));
        let own = self.vhost_info(vhost).and_then(|info| info.default_queue_type);
        own.or_else(|| [QueueType::Quorum, QueueType::Stream].into_iter().find(is_global))
    }

    /// The type that an AMQP declare gets from its vhost, if it names none and is of a durable queue.
    pub(crate) fn type_by_default(&self, vhost: &str, patch: &SettingsPatch) -> Option<QueueType> {
        let names_none =
            patch.arguments.is_some() && patch.two_priorities.is_none() && patch.queue_type.is_none();
        let is_durable = patch.transient != Some(true) && patch.auto_delete != Some(true);
        self.default_queue_type(vhost)
            .filter(|_| names_none && is_durable)
    }

    /// The vhost of a queue or an exchange exists, and the names that it refers to are in the same one.
    pub(crate) fn check_scope(&self, vhost: &str, others: &[Option<&str>]) -> Result<(), Rejection> {
        self.check_vhost(&VhostName::new(vhost).expect("it was checked with its name"))?;
        match others.iter().flatten().find(|other| **other != vhost) {
            Some(other) => Err(invalid("vhost", format!("{vhost} cannot refer to vhost {other}"))),
            None => Ok(()),
        }
    }

    pub(crate) fn declare_vhost(&mut self, name: &VhostName) -> Outcome {
        let vhosts = &mut self.access.vhosts;
        if !vhosts.contains(name) {
            check_count(vhosts.len(), VHOSTS_MAX, "vhosts")?;
        }
        Ok(Reply::Created(vhosts.insert(name.clone())))
    }

    pub(crate) fn delete_vhost(&mut self, name: &VhostName, if_empty: bool) -> Outcome {
        self.check_vhost(name)?;
        if *name == VhostName::default() {
            return Err(invalid("vhost", "the default vhost cannot be deleted".to_owned()));
        }
        if self
            .vhost_info(name.as_str())
            .is_some_and(|info| info.is_protected)
        {
            return Err(invalid(
                "vhost",
                format!("{name} is protected from deletion; lift that through the management API"),
            ));
        }
        let queues: Vec<QueueName> = self.queue_names_in(name, None).cloned().collect();
        if if_empty {
            for queue in &queues {
                self.check_empty(queue)?;
            }
        }
        let mut count = 0;
        for queue in &queues {
            count += self.remove_queue(self.names[queue]);
        }
        let exchanges: Vec<ExchangeName> = self.exchange_names_in(name, None).cloned().collect();
        for exchange in &exchanges {
            self.remove_exchange(self.exchanges.names[exchange]);
        }
        self.access.vhosts.remove(name);
        self.access.vhost_infos.remove(name);
        self.policies.remove_vhost(name);
        self.remove_schedules_in(name);
        self.placements.defaults.remove(name);
        self.access.quotas.remove(&QuotaOwner::Vhost(name.clone()));
        self.follow_quotas();
        for user in self
            .access
            .users
            .values_mut()
            .filter(|user| user.permissions.contains_key(name) || !user.topic_permissions.is_empty())
        {
            let user = Arc::make_mut(user);
            user.permissions.remove(name);
            user.topic_permissions
                .retain(|exchange, _| exchange.vhost() != name.as_str());
        }
        Ok(Reply::Deleted { count })
    }
}
