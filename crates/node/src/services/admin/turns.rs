//! Limits the listings that run at a time, and so the memory that they take before their responses are charged.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quorate_core::ids::UserName;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::access::Login;
use crate::common::error::BrokerError;
use crate::net::memory::{ALLOWANCE_BYTES, Use};
use crate::services::relay::is_relayed;

/// Listings that run at a time for one user. Less than [`LISTINGS_MAX`], so that one user's cannot delay all others.
const USER_LISTINGS_MAX: usize = 4;

/// Listings that run at a time on one port.
const LISTINGS_MAX: usize = 8;

/// How long a listing waits for its turn.
const TURN_WITHIN: Duration = Duration::from_secs(30);

/// A listing on the web port may wait for one that it relays to gRPC, so each port has its own turns.
#[derive(Default)]
pub(crate) struct Turns {
    web: Port,
    grpc: Port,
}

struct Port {
    all: Arc<Semaphore>,
    /// Of the users with a listing that runs or waits.
    users: Mutex<BTreeMap<Option<UserName>, Arc<Semaphore>>>,
}

type Turn = (OwnedSemaphorePermit, OwnedSemaphorePermit);

impl Turns {
    /// Waits for a turn at which the memory budget has space for a response.
    #[inline(never)]
    pub(crate) fn wait<'a>(&'a self, login: &'a Login) -> BoxFuture<'a, Result<Turn, BrokerError>> {
        let is_web = login.origin().is_some_and(|origin| origin.protocol == "http") && !is_relayed(login);
        let port = if is_web { &self.web } else { &self.grpc };
        let wait = async move {
            // More than the allowance, so that the budget decides.
            let (account, bytes) = (login.account(), 2 * ALLOWANCE_BYTES);
            loop {
                account.wait_for_space(Use::Output, bytes).await;
                let turn = port.turn(login.user()).await?;
                if account.has_space(Use::Output, bytes) {
                    return Some(turn);
                }
            }
        };
        Box::pin(async move {
            // Discarded: a request without a turn is refused.
            let turn = tokio::time::timeout(TURN_WITHIN, wait).await.ok().flatten();
            turn.ok_or(BrokerError::Busy(
                "too many listings are waiting; ask for pages, or poll less often",
            ))
        })
    }
}

impl Port {
    async fn turn(&self, user: Option<&UserName>) -> Option<Turn> {
        // Discarded: the semaphores are never closed.
        let own = self.turns_of(user).acquire_owned().await.ok()?;
        // Discarded: the semaphores are never closed.
        Some((own, self.all.clone().acquire_owned().await.ok()?))
    }

    fn turns_of(&self, user: Option<&UserName>) -> Arc<Semaphore> {
        let mut users = self.users.lock();
        users.retain(|_, turns| Arc::strong_count(turns) > 1);
        let new = || Arc::new(Semaphore::new(USER_LISTINGS_MAX));
        users.entry(user.cloned()).or_insert_with(new).clone()
    }
}

impl Default for Port {
    fn default() -> Self {
        Self {
            all: Arc::new(Semaphore::new(LISTINGS_MAX)),
            users: Mutex::default(),
        }
    }
}
