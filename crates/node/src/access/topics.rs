//! Topic permissions: the routing keys that a user may publish and bind with on a topic exchange.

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
        if let Command::Bind(binding) | Command::Unbind(binding) = command {
            return self.topic(Action::Read, &binding.source, [binding.routing_key.as_str()]);
        }
        authorized_publishes(command).iter().try_for_each(|publish| {
            publish.target.exchange().map_or(Ok(()), |exchange| {
                self.topic(Action::Write, exchange, publish.routing_keys())
            })
        })
    }

    fn topic<'k>(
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
        // A missing exchange may be declared before the command is applied.
        if self.look(|state| {
            state
                .exchange_settings(exchange)
                .is_some_and(|(kind, _)| kind != ExchangeKind::Topic)
        }) {
            return Ok(());
        }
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

/// Replaces RabbitMQ's variables. Their values match literally.
fn expanded(pattern: &str, user: &UserName, exchange: &ExchangeName) -> String {
    pattern
        .replace("{username}", &regex_lite::escape(user.as_str()))
        .replace("{vhost}", &regex_lite::escape(exchange.vhost()))
}
