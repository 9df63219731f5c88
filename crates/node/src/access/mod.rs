//! Authentication and authorization: the rights of a caller, as a function of the root's state.
//!
//! A [`Broker`](crate::Broker) handle acts for one login. The handle from [`Node::broker`](crate::Node::broker) is
//! anonymous, and [`login`](crate::Broker::login) returns one that acts for a user. Every call on a handle is checked
//! against the current state, so gateways do no checks of their own. A user's permissions always hold. Where no
//! login is needed, an anonymous caller and `guest` may do everything. A command carries its caller to the leader, which decides on it.
//!
//! | file | purpose |
//! | --- | --- |
//! | `login` | whom a handle acts for, and on which socket |
//! | `credentials` | checks credentials, and that a login is still valid |
//! | `jwt` | verifies the tokens of identity providers |
//! | `expiry` | the expiry and the renewal of such a token |
//! | `provider_token` | verifies such a token again when an issuer changes |
//! | `identity` | the name and the tags of a caller |
//! | `logins` | who needs a login |
//! | `operator` | the caller with all rights |
//! | `passwords` | argon2id hashing on the blocking pool, with a cache |
//! | `foreign_hash` | password hashes in RabbitMQ's definitions files |
//! | `throttle` | rate limit for password guesses |
//! | `rights` | the permissions that each command and each read requires |
//! | `kept` | who may remove the messages of a stream or a history |
//! | `readers` | who may use the name of a stream's reader |
//! | `topics` | the routing keys that a user may use on a topic exchange |
//! | `patterns` | a cache of compiled patterns |
//! | `replies` | keeps the names of direct-reply queues secret |
//! | `reserved` | exclusive queues, the default exchange and internal exchanges |
//! | `schedules` | who may see and change a schedule, and the permissions of its owner |
//! | `scope` | binds lease tokens, request ids and sessions to their user |
//! | `audit` | the audit lines of administrative changes and of refusals |

mod audit;
mod credentials;
mod expiry;
mod foreign_hash;
mod identity;
pub(crate) mod jwt;
mod kept;
mod login;
mod logins;
mod operator;
mod passwords;
mod patterns;
mod provider_token;
mod readers;
mod replies;
mod reserved;
mod rights;
mod schedules;
mod scope;
mod throttle;
mod topics;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use quorate_core::access::{Permissions, Secret};
use quorate_core::ids::UserName;
pub use quorate_proto::redact::without_tokens;
pub use quorate_raft::AUDIT_TARGET;

pub use self::audit::{MembershipChange, audit_oversized_login};
pub(crate) use self::audit::{audit_refused_login, watch_failures};
pub use self::credentials::Credentials;
pub(crate) use self::credentials::new_api_token;
pub(crate) use self::expiry::SETTLE_WITHIN;
pub(crate) use self::foreign_hash::has_password;
pub use self::foreign_hash::{exported_password_hash, imported_password_hash, rabbitmq_password_hash};
pub use self::identity::Identity;
pub use self::jwt::signing_key_from_pem;
pub(crate) use self::login::Login;
pub(crate) use self::replies::{is_secret, without_secrets};
pub(crate) use self::rights::{Action, Rights};
pub use self::rights::{DEFAULT_EXCHANGE, REPLY_TO};
pub(crate) use self::schedules::authorized_publishes;
pub use self::topics::check_topic_permissions;
use crate::common::config::Logins;
use crate::common::error::BrokerError;
use crate::net::tls::ClusterSecrets;
use crate::shard::Shard;

/// Maximum bytes of a request before a login.
pub const LOGIN_BYTES_MAX: usize = 16 * 1024;

/// Decides on logins and rights by the root's state. It has this node's caches and rate limits for that.
pub(crate) struct Access {
    root: Arc<Shard>,
    pub(crate) passwords: passwords::Passwords,
    pub(crate) fetches: jwt::Fetches,
    pub(crate) secrets: ClusterSecrets,
    pub(crate) logins: Logins,
    /// The setting `require-login`, until the cluster has that rule.
    requires_login: AtomicBool,
    /// With its digest.
    operator_token: OnceLock<(Secret<String>, Secret<[u8; 32]>)>,
    refusals: audit::Refusals,
    throttle: throttle::Throttle,
    patterns: patterns::Patterns,
}

impl Access {
    pub(crate) fn new(root: Arc<Shard>, logins: Logins, secrets: ClusterSecrets) -> Self {
        Self {
            passwords: passwords::Passwords::new(root.consensus.is_simulated()),
            requires_login: AtomicBool::new(root.consensus.requires_login()),
            root,
            fetches: jwt::Fetches::default(),
            secrets,
            logins,
            operator_token: OnceLock::new(),
            refusals: audit::Refusals::default(),
            throttle: throttle::Throttle::default(),
            patterns: patterns::Patterns::default(),
        }
    }
}

/// Refuses a name that could not be used in a login.
pub fn check_user_name(name: &UserName) -> Result<(), BrokerError> {
    if name.as_str().contains(':') {
        let problem = "must not contain a colon, which ends the name in a URL or a login".to_owned();
        return Err(BrokerError::Invalid {
            field: "user",
            problem,
        });
    }
    Ok(())
}

/// Refuses patterns that do not compile.
pub fn check_permissions(permissions: &Permissions) -> Result<(), BrokerError> {
    permissions
        .patterns()
        .into_iter()
        .try_for_each(|(field, pattern)| patterns::check(field, pattern))
}
