//! Vhosts and users.
//!
//! A vhost is a namespace of queues and exchanges; no binding and no dead letter leaves it. A user is a name and a
//! password hash, which the state stores and never computes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::broker::Broker;
use crate::ids::{ExchangeName, QueueName, UserName, VhostName};
use crate::limits::{PASSWORD_HASH_BYTES_MAX, USERS_MAX, VHOSTS_MAX};
use crate::outcome::{Outcome, Rejection, Reply};
use crate::queue::invalid;

/// The argon2id hash of `guest`, the password of the first user.
const GUEST_HASH: &str =
    "$argon2id$v=19$m=19456,t=2,p=1$Yrs3shOq/03UaeduuiLcIQ$OB5caiUWUgww16dRXRo4vV3CQ+TL2OBYgG5u2p7EwIE";

/// Persisted in snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Access {
    vhosts: BTreeSet<VhostName>,
    /// Password hashes, as PHC strings.
    users: BTreeMap<UserName, String>,
}

impl Default for Access {
    fn default() -> Self {
        let guest = UserName::new("guest").expect("it is a name");
        Self {
            vhosts: [VhostName::default()].into(),
            users: [(guest, GUEST_HASH.to_owned())].into(),
        }
    }
}

impl Broker {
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

    /// All users, by name.
    pub fn users(&self) -> impl Iterator<Item = &UserName> {
        self.access.users.keys()
    }

    /// The password hash of a user, as a PHC string.
    #[must_use]
    pub fn password_hash(&self, user: &UserName) -> Option<&str> {
        self.access.users.get(user).map(String::as_str)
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
        if vhosts.len() >= VHOSTS_MAX && !vhosts.contains(name) {
            return Err(Rejection::LimitExceeded(format!("{VHOSTS_MAX} vhosts")));
        }
        Ok(Reply::Created(vhosts.insert(name.clone())))
    }

    pub(crate) fn delete_vhost(&mut self, name: &VhostName, if_empty: bool) -> Outcome {
        self.check_vhost(name)?;
        if *name == VhostName::default() {
            return Err(invalid("vhost", "the default vhost cannot be deleted".to_owned()));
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
        Ok(Reply::Deleted { count })
    }

    pub(crate) fn put_user(&mut self, name: &UserName, password_hash: &str, exists: bool) -> Outcome {
        if password_hash.len() > PASSWORD_HASH_BYTES_MAX {
            return Err(invalid(
                "password_hash",
                format!("at most {PASSWORD_HASH_BYTES_MAX} bytes"),
            ));
        }
        let users = &mut self.access.users;
        match (users.contains_key(name), exists) {
            (false, true) => return Err(Rejection::UserNotFound(name.clone())),
            (true, false) => return Err(Rejection::UserExists(name.clone())),
            (false, false) if users.len() >= USERS_MAX => {
                return Err(Rejection::LimitExceeded(format!("{USERS_MAX} users")));
            }
            _ => {}
        }
        users.insert(name.clone(), password_hash.to_owned());
        Ok(Reply::Done)
    }

    pub(crate) fn delete_user(&mut self, name: &UserName) -> Outcome {
        match self.access.users.remove(name) {
            Some(_) => Ok(Reply::Done),
            None => Err(Rejection::UserNotFound(name.clone())),
        }
    }
}
