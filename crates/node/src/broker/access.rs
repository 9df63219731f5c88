//! Vhosts, users and logins.

use quorate_core::command::Command;
use quorate_core::ids::{RequestId, UserName, VhostName};
use quorate_core::outcome::Reply;

use super::{Answered, Broker, unexpected};
use crate::error::BrokerError;

/// Most bytes of a password.
const PASSWORD_BYTES_MAX: usize = 1024;

impl Broker {
    /// Ensures a vhost. True: it was created.
    pub async fn declare_vhost(&self, id: Option<RequestId>, name: VhostName) -> Answered<bool> {
        self.created(id, Command::DeclareVhost { name }).await
    }

    /// Deletes a vhost with its queues and exchanges; how many messages went with it.
    pub async fn delete_vhost(
        &self,
        id: Option<RequestId>,
        name: VhostName,
        if_empty: bool,
    ) -> Answered<u64> {
        match self.one(id, Command::DeleteVhost { name, if_empty }).await? {
            (position, Reply::Deleted { count }) => Ok((position, count)),
            (_, other) => Err(unexpected(&other)),
        }
    }

    /// Ok if the vhost exists. A gateway calls this before it proposes a name in another vhost than `/`, which a node
    /// at machine version 1 could not decode.
    ///
    /// A vhost that this node knows needs no leader. That one is unknown is decided on a consistent read.
    pub async fn check_vhost(&self, vhost: &VhostName) -> Result<(), BrokerError> {
        let check = || self.0.consensus.with_state(|state| state.check_vhost(vhost));
        if check().is_err() {
            self.check_not_diverged()?;
            self.catch_up().await?;
            check()?;
        }
        Ok(())
    }

    /// All vhosts, and the log index that the answer contains. Linearizable.
    pub async fn vhosts(&self) -> Result<(u64, Vec<VhostName>), BrokerError> {
        self.look(false, |state| state.vhosts().cloned().collect()).await
    }

    /// Adds a user or, with `exists`, changes the password of one.
    pub async fn put_user(
        &self,
        id: Option<RequestId>,
        name: UserName,
        password: &[u8],
        exists: bool,
    ) -> Answered<()> {
        if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) {
            let problem = format!("1 to {PASSWORD_BYTES_MAX} bytes, not {}", password.len());
            return Err(BrokerError::Invalid {
                field: "password",
                problem,
            });
        }
        let password_hash = self.0.logins.hash(password).await?;
        self.done(
            id,
            Command::PutUser {
                name,
                password_hash,
                exists,
            },
        )
        .await
    }

    /// Deletes a user. Every node closes that user's connections.
    pub async fn delete_user(&self, id: Option<RequestId>, name: UserName) -> Answered<()> {
        self.done(id, Command::DeleteUser { name }).await
    }

    /// All users, and the log index that the answer contains. Linearizable.
    pub async fn users(&self) -> Result<(u64, Vec<UserName>), BrokerError> {
        self.look(false, |state| state.users().cloned().collect()).await
    }

    /// Checks a password. A login that this node has verified before costs neither a hash nor a question to the leader.
    pub async fn login(&self, user: &str, password: &[u8]) -> Result<UserName, BrokerError> {
        let user = UserName::new(user).map_err(|_| BrokerError::LoginRefused)?;
        let stored = || {
            self.0
                .consensus
                .with_state(|state| state.password_hash(&user).map(str::to_owned))
        };
        let logins = &self.0.logins;
        if stored().is_some_and(|hash| logins.is_verified(&user, &hash, password)) {
            return Ok(user);
        }
        self.catch_up().await?;
        let is_right = match stored() {
            Some(hash) => logins.verify(&user, &hash, password).await?,
            // As slow as a wrong password, so that the time does not tell which users exist.
            None => logins.hash(password).await.map(|_| false)?,
        };
        is_right.then_some(user).ok_or(BrokerError::LoginRefused)
    }
}
