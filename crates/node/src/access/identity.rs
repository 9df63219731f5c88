//! The name and the tags of a caller, as RabbitMQ's interfaces show and check them.

use quorate_core::ids::UserName;

use super::jwt::unquoted_subject;
use super::login::Login;

/// A user with this tag may publish with any `user_id`, as a shovel does.
const IMPERSONATOR: &str = "impersonator";

/// A stored user, or the subject of an identity provider's token.
#[derive(Clone, Debug)]
pub struct Identity {
    /// A subject's name has no prefix here.
    pub name: String,
    /// RabbitMQ's tags, including the one for its role.
    pub tags: Vec<String>,
    /// False for a subject, which has no record that permissions could be given to.
    pub is_stored: bool,
    /// A stored user has the subject's name.
    is_name_taken: bool,
}

impl Identity {
    /// Whether it may publish with this `user_id`. A subject must not pass for a stored user of its name.
    #[must_use]
    pub fn may_claim(&self, user_id: &[u8]) -> bool {
        user_id == self.name.as_bytes() && !self.is_name_taken
            || self.tags.iter().any(|tag| tag == IMPERSONATOR)
    }
}

impl Login {
    /// None if it is anonymous, the operator, or a deleted user.
    pub(crate) fn identity(&self) -> Option<Identity> {
        let stored = |name: &UserName| {
            self.root()
                .consensus
                .with_state(|state| state.users().get(name).cloned())
        };
        let user = self.user()?;
        let Some(scopes) = self.caller.user.as_ref()?.scopes() else {
            return Some(Identity {
                name: user.to_string(),
                tags: stored(user)?.all_tags(),
                is_stored: true,
                is_name_taken: false,
            });
        };
        let name = unquoted_subject(user.as_str().split_once(':')?.1);
        Some(Identity {
            name: name.to_owned(),
            tags: scopes.tags.clone(),
            is_stored: false,
            is_name_taken: UserName::new(name).is_ok_and(|name| stored(&name).is_some()),
        })
    }
}
