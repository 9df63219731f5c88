//! The first step of every administrative request, on gRPC, the HTTP API and the management API.
//!
//! A gateway gives each of its routes an [`Rpc`], whose declaration it shares, and then calls these in order:
//!
//! 1. [`Broker::admit_request`](crate::Broker::admit_request) checks the role, before the body is read.
//! 2. [`check_size`] and [`check_nesting`] check the body, and its decoded form is
//!    [reserved](crate::memory::Account::reserve_decoded), before it is parsed.
//! 3. [`Admitted::run`] runs the handler. A listing waits for its turn, a [panic](crate::panics) is answered with an error, and a
//!    failed change gets an audit line.
//!
//! The role of an RPC only refuses early. The handle still checks each call.
//!
//! | file | purpose |
//! | --- | --- |
//! | `nesting` | the depth of JSON |
//! | `turns` | limits the listings that run at a time |

mod nesting;
mod turns;

use futures_util::future::BoxFuture;
use quorate_core::access::Role;
pub use quorate_proto::rpc::{self, Rpc};

pub use self::nesting::{JSON_DEPTH_MAX, check_nesting};
pub(crate) use self::turns::Turns;

use crate::access::{Login, watch_failures};
use crate::common::error::BrokerError;
use crate::net::panics::{self, Scope};

/// Most bytes of a request that carries neither messages nor a file. The largest valid one, a binding with 64 KiB of
/// escaped headers, has less than half of it.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// A request whose caller has the role for it.
pub struct Admitted<'a> {
    login: &'a Login,
    turns: &'a Turns,
    rpc: &'static Rpc,
    what: &'a str,
}

/// Checks the announced or received bytes of a request.
///
/// # Errors
///
/// If there are too many.
pub fn check_size(rpc: &Rpc, bytes: usize) -> Result<(), BrokerError> {
    if rpc.is_large() || bytes <= REQUEST_BYTES_MAX {
        return Ok(());
    }
    Err(BrokerError::Invalid {
        field: "request",
        problem: format!("this operation takes at most {REQUEST_BYTES_MAX} bytes; send less"),
    })
}

fn check_role(rpc: &Rpc, caller: &Login) -> Result<(), BrokerError> {
    match rpc.role {
        rpc::Role::Any => Ok(()),
        rpc::Role::Policymaker => caller.rights()?.policymaker(),
        rpc::Role::Admin | rpc::Role::Unspecified => caller.require_role(Role::Admin),
    }
}

impl<'a> Admitted<'a> {
    /// Checks the caller's role.
    pub(crate) async fn new(
        login: &'a Login,
        turns: &'a Turns,
        rpc: &'static Rpc,
        what: &'a str,
    ) -> Result<Self, BrokerError> {
        let admitted = Self {
            login,
            turns,
            rpc,
            what,
        };
        if check_role(rpc, login).is_err() {
            login.root().confirm_refusal().await?;
            check_role(rpc, login).inspect_err(|refused| admitted.audit_failure(&refused.to_string()))?;
        }
        Ok(admitted)
    }

    /// Writes the audit line of a request that has failed, if its RPC has one.
    pub fn audit_failure(&self, why: &str) {
        if self.rpc.audit.is_some() {
            self.login.audit(self.what, &Err::<(), _>(why));
        }
    }

    /// Runs the handler. `failure` says why a response is a final failure, if it is one. That gets an audit line, unless
    /// the handle has written one.
    ///
    /// # Errors
    ///
    /// If a listing gets no turn in time, or the handler panics.
    pub async fn run<T>(
        &self,
        handler: BoxFuture<'_, T>,
        failure: fn(&T) -> Option<String>,
    ) -> Result<T, BrokerError> {
        let _turn = match self.rpc.kind == rpc::Kind::List {
            true => Some(self.turns.wait(self.login).await?),
            false => None,
        };
        let handler = std::pin::pin!(async {
            let user = self.login.user().map_or("", |user| user.as_str());
            panics::inject("request", user.as_bytes());
            handler.await
        });
        let handler = Scope::current().for_request().catch(handler);
        let (response, is_audited) = watch_failures(handler).await;
        let response = response.map_err(BrokerError::from);
        let response = response.inspect_err(|bug| self.audit_failure(&bug.to_string()))?;
        if let Some(why) = failure(&response).filter(|_| !is_audited) {
            self.audit_failure(&why);
        }
        Ok(response)
    }
}
