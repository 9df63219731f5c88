//! Whom a command is for, and how it reaches the leader.

use std::sync::Arc;

use quorate_core::access::Secret;
use quorate_core::ids::{SessionId, UserName};
use serde::{Deserialize, Serialize};

use crate::common::grant::{Basis, Grant, Scopes};

/// No user has this key: theirs are random, and that of `guest` is zero.
const OPERATOR_KEY: [u8; 32] = [0xff; 32];

/// What the leader needs in order to authorize a command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "EncodedCaller", into = "EncodedCaller")]
pub(crate) struct Caller {
    /// None = anonymous.
    pub(crate) user: Option<Principal>,
    /// The session of a [connection](crate::clients::connection), which owns its exclusive queues. None for a single call.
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
    /// Set if the login used the token of an identity provider. [`EncodedUser`] carries it.
    #[serde(skip)]
    pub(crate) grant: Option<Arc<Grant>>,
}

/// A [`Caller`] in the formats between nodes.
#[derive(Serialize, Deserialize)]
struct EncodedCaller(EncodedUser, Option<SessionId>);

#[derive(Serialize, Deserialize)]
enum EncodedUser {
    Anonymous,
    Stored(Principal),
    Granted(Principal, Arc<Grant>),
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

impl Principal {
    /// Without credentials that could end.
    pub(crate) fn new(name: UserName, key: Secret<[u8; 32]>) -> Self {
        Self {
            name,
            key,
            token: None,
            password: None,
            grant: None,
        }
    }

    pub(crate) fn operator() -> Self {
        Self::new(
            UserName::new("operator").expect("it is a valid name"),
            Secret(OPERATOR_KEY),
        )
    }

    /// Whether both are the same user of an identity provider, and this one has every right of `other`.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        let grants = self.grant.as_ref().zip(other.grant.as_ref());
        self.key == other.key && grants.is_some_and(|(own, other)| own.covers(other))
    }

    /// Some for a subject that is not stored.
    pub(crate) fn scopes(&self) -> Option<&Scopes> {
        match &self.grant.as_ref()?.basis {
            Basis::Scopes(scopes) => Some(scopes),
            Basis::Mapping(_) => None,
        }
    }

    pub(crate) fn is_operator(&self) -> bool {
        self.key.0 == OPERATOR_KEY
    }
}

impl From<Caller> for EncodedCaller {
    fn from(Caller { user, session }: Caller) -> Self {
        let user = user.map_or(EncodedUser::Anonymous, |mut user| match user.grant.take() {
            Some(grant) => EncodedUser::Granted(user, grant),
            None => EncodedUser::Stored(user),
        });
        Self(user, session)
    }
}

impl From<EncodedCaller> for Caller {
    fn from(EncodedCaller(user, session): EncodedCaller) -> Self {
        let user = match user {
            EncodedUser::Anonymous => None,
            EncodedUser::Stored(user) => Some(user),
            EncodedUser::Granted(user, grant) => Some(Principal {
                grant: Some(grant),
                ..user
            }),
        };
        Self { user, session }
    }
}
