//! Whom a command is for, and how it reaches the leader.

use quorate_core::access::Secret;
use quorate_core::ids::{SessionId, UserName};
use serde::{Deserialize, Serialize};

/// What the leader needs in order to authorize a command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Caller {
    /// None = anonymous.
    pub(crate) user: Option<Principal>,
    /// The session of a [connection](crate::connection), which owns its exclusive queues. None for a single call.
    pub(crate) session: Option<SessionId>,
}

/// A user, and the credentials that must stay valid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Principal {
    pub(crate) name: UserName,
    /// Distinguishes the user from a later one of the same name.
    pub(crate) key: Secret<[u8; 32]>,
    /// The digest of the API token, if the login used one.
    pub(crate) token: Option<Secret<[u8; 32]>>,
    /// The digest of the password's hash, if the login used the password. An open connection or stream outlives a change of
    /// the password, and has None.
    pub(crate) password: Option<Secret<[u8; 32]>>,
}

/// How a handle's commands reach the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// Only the leader serves them. The client follows a redirect, and retries with its own request ids.
    Redirect,
    /// This node forwards and retries each command by itself, until a deadline.
    Forward,
    /// The node's [pipeline](crate::pipeline) forwards them in order.
    Pipeline,
}

impl Caller {
    pub(crate) fn is_call(&self) -> bool {
        self.session.is_none()
    }
}
