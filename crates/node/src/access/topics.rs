//! Topic permissions: the routing keys that a user may publish and bind with on a topic exchange.

use quorate_core::StateMachine;
use quorate_core::access::TopicPermissions;
use quorate_core::command::{Command, ExchangeKind, PUBSUB_EXCHANGE};
use quorate_core::ids::{ExchangeName, UserName};

use super::patterns;
use super::rights::{Action, Checked, DEFAULT_EXCHANGE, Rights};
use super::schedules::authorized_publishes;
use crate::common::error::BrokerError;
use crate::common::grant::{Glob, Permission};

/// Refuses topic permissions that could not be enforced.
pub fn check_topic_permissions(
    user: &UserName,
    exchange: &ExchangeName,
    permissions: &TopicPermissions,
) -> Result<(), BrokerError> {
    if exchange.as_str() == PUBSUB_EXCHANGE {
        let problem =
            format!("{exchange} takes no topic permissions, because pub/sub channels bypass its bindings");
        return Err(BrokerError::Invalid {
            field: "exchange",
            problem,
        });
    }
    patterns::check("write", &expanded(&permissions.write, user, exchange))?;
    patterns::check("read", &expanded(&permissions.read, user, exchange))
}

impl Rights<'_> {
    pub(super) fn routing_keys(&self, command: &Command) -> Checked {
        if self.limited_by_topic.is_none() && self.scopes().is_none() {
            return Ok(());
        }
        let topic = |action: Action, exchange: &ExchangeName, keys: &mut dyn Iterator<Item = &str>| {
            // A token that limits no key of a missing exchange is told that the exchange is missing.
            let scopes = self.scopes().zip(action.permission());
            let limits_keys =
                scopes.is_none_or(|(scopes, permission)| scopes.keys(permission, exchange).next().is_some());
            let applies = |state: &StateMachine| {
                has_topics(state, exchange) && (limits_keys || state.exchange_settings(exchange).is_some())
            };
            match self.look(applies) {
                true => self.topic(action, exchange, keys),
                false => Ok(()),
            }
        };
        match command {
            Command::Bind(binding) | Command::BindAsDeclared { binding, .. } | Command::Unbind(binding) => {
                return topic(
                    Action::Read,
                    &binding.source,
                    &mut [binding.routing_key.as_str()].into_iter(),
                );
            }
            // For other users this is a part of their permissions.
            Command::ChangeSchedule { name, change } if !self.is_limited() => {
                self.schedule_change(name, change)?;
            }
            _ => {}
        }
        authorized_publishes(command).iter().try_for_each(|publish| {
            publish.target.exchange().map_or(Ok(()), |exchange| {
                topic(Action::Write, exchange, &mut publish.routing_keys())
            })
        })
    }

    /// For an exchange that [has topics](has_topics).
    pub(super) fn topic<'k>(
        &self,
        action: Action,
        exchange: &ExchangeName,
        keys: impl IntoIterator<Item = &'k str>,
    ) -> Checked {
        let permission = action.permission().unwrap_or(Permission::Read);
        let (vhost, mut keys) = (exchange.vhost(), keys.into_iter());
        let granted = (self.limited_by_topic.as_ref()).and_then(|user| user.topic_permissions.get(exchange));
        let refused = match (self.scopes(), granted.zip(self.caller.user.as_ref())) {
            (Some(scopes), _) if exchange.as_str() != DEFAULT_EXCHANGE => {
                keys.find(|key| !scopes.keys(permission, exchange).any(|it| it.matches(key, vhost)))
            }
            (_, Some((granted, user))) => {
                let pattern = match permission {
                    Permission::Write => &granted.write,
                    _ => &granted.read,
                };
                let pattern = expanded(pattern, &user.name, exchange);
                keys.find(|key| !self.access.patterns.matches(&pattern, key))
            }
            _ => None,
        };
        refused.map_or(Ok(()), |key| {
            Err(self.refused(format_args!(
                "has no {} permission for topic {key:?} of exchange '{exchange}' in vhost '{vhost}'",
                permission.name()
            )))
        })
    }

    /// Checks the exchange of pub/sub. Channels bypass its bindings, so a scope that limits routing keys allows none.
    pub(crate) fn channels(&self, action: Action, exchange: &ExchangeName) -> Checked {
        self.check(action, exchange)?;
        let Some((scopes, permission)) = self.scopes().zip(action.permission()) else {
            return Ok(());
        };
        match scopes.keys(permission, exchange).any(Glob::matches_all) {
            true => Ok(()),
            false => Err(self.refused(format_args!(
                "needs a scope for exchange '{exchange}' with the routing key *"
            ))),
        }
    }
}

/// Whether topic permissions apply to an exchange. A missing one may be declared before a command is applied.
pub(super) fn has_topics(state: &StateMachine, exchange: &ExchangeName) -> bool {
    state
        .exchange_settings(exchange)
        .is_none_or(|(kind, _)| kind == ExchangeKind::Topic)
}

/// Replaces RabbitMQ's variables. Their values match literally.
fn expanded(pattern: &str, user: &UserName, exchange: &ExchangeName) -> String {
    pattern
        .replace("{username}", &regex_lite::escape(user.as_str()))
        .replace("{vhost}", &regex_lite::escape(exchange.vhost()))
}
