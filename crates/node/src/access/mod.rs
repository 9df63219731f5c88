//! Authentication and authorization.
//!
//! A [`Broker`](crate::Broker) handle acts for one caller. The handle from [`Node::broker`](crate::Node::broker) is
//! anonymous, and [`login`](crate::Broker::login) returns one that acts for a user. Every call on a handle is checked
//! against the current state, so gateways do no checks of their own. Until authentication is enabled, every
//! caller may do everything. A command carries its caller to the leader, which decides on it.
//!
//! | file | purpose |
//! | --- | --- |
//! | `login` | checks credentials, and that a login is still valid |
//! | `logins` | the logins of a socket whose requests carry their own credentials |
//! | `operator` | the caller with all rights, and a single node's own requirement of logins |
//! | `currency` | catches up with the leader before this node decides on access |
//! | `passwords` | argon2id hashing on the blocking pool, with a cache |
//! | `foreign_hash` | password hashes in RabbitMQ's definitions files |
//! | `throttle` | rate limit for password guesses |
//! | `rights` | the permissions that each command and each read requires |
//! | `topics` | the routing keys that a user may use on a topic exchange |
//! | `patterns` | a cache of compiled patterns |
//! | `replies` | keeps the names of direct-reply queues secret |
//! | `reserved` | exclusive queues, the default exchange and internal exchanges |
//! | `schedules` | who may see and change a schedule, and the permissions of its owner |
//! | `scope` | binds lease tokens, request ids and sessions to their user |

mod currency;
mod foreign_hash;
mod login;
mod logins;
mod operator;
mod passwords;
mod patterns;
mod replies;
mod reserved;
mod rights;
mod schedules;
mod scope;
mod throttle;
mod topics;

use quorate_core::access::Permissions;
use quorate_core::ids::UserName;

pub use self::foreign_hash::{exported_password_hash, imported_password_hash, rabbitmq_password_hash};
pub use self::login::Credentials;
pub(crate) use self::login::{Login, new_api_token};
pub use self::logins::{LoggedIn, Logins};
pub(crate) use self::replies::{is_secret, without_secrets};
pub(crate) use self::rights::{Action, Rights};
pub use self::rights::{DEFAULT_EXCHANGE, REPLY_TO};
pub(crate) use self::schedules::authorized_publishes;
pub use self::topics::check_topic_permissions;
pub(crate) use crate::caller::{Caller, Principal};
use crate::error::BrokerError;
pub use quorate_raft::AUDIT_TARGET;

/// Maximum bytes of a request before a login.
pub const LOGIN_BYTES_MAX: usize = 16 * 1024;

/// A node's caches and rate limits for authentication and authorization.
#[derive(Default)]
pub(crate) struct Checks {
    pub(crate) passwords: passwords::Passwords,
    pub(crate) local: operator::Local,
    throttle: throttle::Throttle,
    currency: currency::Currency,
    patterns: patterns::Patterns,
    pub(crate) turns: crate::admin::Turns,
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
