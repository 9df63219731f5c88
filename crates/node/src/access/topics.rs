//! Topic permissions: the routing keys that a user may publish and bind with on a topic exchange.

use quorate_core::Broker as State;
use quorate_core::access::TopicPermissions;
use quorate_core::command::{Command, ExchangeKind};
use quorate_core::ids::{ExchangeName, UserName};

use super::patterns;
use super::rights::{Action, Checked, Rights};
use super::schedules::authorized_publishes;
use crate::error::BrokerError;
use crate::pubsub;

/// Refuses topic permissions that could not be enforced.
pub fn check_topic_permissions(
    user: &UserName,
    exchange: &ExchangeName,
    permissions: &TopicPermissions,
) -> Result<(), BrokerError> {
    if exchange.as_str() == pubsub::EXCHANGE {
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
        if self.limited_by_topic.is_none() {
            return Ok(());
        }
        let topic = |action, exchange: &ExchangeName, keys: &mut dyn Iterator<Item = &str>| match self
            .look(|state| has_topics(state, exchange))
        {
            true => self.topic(action, exchange, keys),
            false => Ok(()),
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
        let granted = self
            .limited_by_topic
            .as_ref()
            .and_then(|user| user.topic_permissions.get(exchange));
        let Some((granted, user)) = granted.zip(self.caller.user.as_ref()) else {
            return Ok(());
        };
        let (permission, pattern) = match action {
            Action::Write => ("write", &granted.write),
            _ => ("read", &granted.read),
        };
        let pattern = expanded(pattern, &user.name, exchange);
        match keys
            .into_iter()
            .find(|key| !self.broker.checks().patterns.matches(&pattern, key))
        {
            None => Ok(()),
            Some(key) => Err(self.refused(format_args!(
                "has no {permission} permission for topic {key:?} of exchange '{exchange}' in vhost '{}'",
                exchange.vhost()
            ))),
        }
    }
}

/// Whether topic permissions apply to an exchange. A missing one may be declared before a command is applied.
pub(super) fn has_topics(state: &State, exchange: &ExchangeName) -> bool {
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
