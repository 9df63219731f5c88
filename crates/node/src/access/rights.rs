//! The permissions that each command and each read requires. `docs/security.md` has the same table for users.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::StateMachine;
use quorate_core::access::{GUEST, Permissions, Role, User};
use quorate_core::command::{
    Binding, Command, Destination, Operation, Publish, Selector, SettingsPatch, Settlement, Subject, Target,
};
use quorate_core::ids::{ExchangeName, Millis, QueueName, VhostName};
use quorate_core::policy::{PolicyId, PolicyKind};

use super::Access;
use super::login::Login;
use super::replies::{is_for_replies, is_secret, may_reply};
use super::schedules::authorized_publishes;
use crate::common::caller::Caller;
use crate::common::error::BrokerError;
use crate::common::grant::{Permission, Scopes};
use crate::net::socket::Origin;

/// Write permission on it allows writing to every queue of its vhost.
pub use quorate_core::command::DEFAULT_EXCHANGE;

/// They need no permission.
pub use quorate_core::command::REPLY_TO;

/// How often a stream rechecks its caller's permissions.
const RECHECK_EVERY: Duration = Duration::from_millis(200);

pub(super) type Checked = Result<(), BrokerError>;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Action {
    Configure,
    Write,
    Read,
    /// To see settings and counts. Any of the others allows it, and so does the role `monitor`.
    Inspect,
}

impl Action {
    pub(super) fn permission(self) -> Option<Permission> {
        match self {
            Self::Configure => Some(Permission::Configure),
            Self::Write => Some(Permission::Write),
            Self::Read => Some(Permission::Read),
            Self::Inspect => None,
        }
    }
}

/// A queue or an exchange.
pub(crate) trait Resource {
    const KIND: &'static str;
    fn vhost_and_name(&self) -> (&str, &str);
}

/// A snapshot of a caller's permissions. Each refusal is logged, except by a [quiet](Self::quietly) copy.
#[derive(Clone)]
pub(crate) struct Rights<'a> {
    pub(super) access: &'a Access,
    pub(super) caller: &'a Caller,
    /// None if the caller is the client of another node.
    origin: Option<Origin>,
    is_quiet: bool,

    /// None = unrestricted.
    limited: Option<Limits<'a>>,
    /// The user, if it has topic permissions. Those restrict an administrator too.
    pub(super) limited_by_topic: Option<Arc<User>>,
}

/// Whose permissions apply.
#[derive(Clone)]
enum Limits<'a> {
    /// A stored user's. An administrator has them only on a node that [follows RabbitMQ](crate::config::Logins::follows_rabbitmq).
    User(Arc<User>),
    /// Those in a token's scopes. As in RabbitMQ, its role gives no access to messages.
    Scopes(&'a Scopes),
}

impl Limits<'_> {
    fn role(&self) -> Role {
        match self {
            Self::User(user) => user.role,
            Self::Scopes(scopes) => scopes.role(),
        }
    }

    fn has_tag(&self, tag: &str) -> bool {
        match self {
            Self::User(user) => user.has_tag(tag),
            Self::Scopes(scopes) => scopes.tags.iter().any(|given| given == tag),
        }
    }

    fn has_vhost(&self, vhost: &str) -> bool {
        match self {
            Self::User(user) => user.permissions.contains_key(vhost),
            Self::Scopes(scopes) => scopes.in_vhost(vhost).next().is_some(),
        }
    }

    fn may_reply(&self, vhost: &str) -> bool {
        match self {
            Self::User(user) => user.permissions.get(vhost).is_some_and(may_reply),
            Self::Scopes(scopes) => scopes
                .in_vhost(vhost)
                .any(|rule| rule.permission != Permission::Configure),
        }
    }
}

impl Login {
    /// Ok if the caller has the role.
    pub(crate) fn require_role(&self, role: Role) -> Result<(), BrokerError> {
        self.rights()?.role(role)
    }

    /// Resolves with the reason when the caller may not use a vhost any more, or not read a queue of it.
    pub(crate) async fn revoked(&self, vhost: &VhostName, queue: Option<&QueueName>) -> BrokerError {
        self.until_refused(|rights| {
            rights.vhost(vhost)?;
            queue.map_or(Ok(()), |queue| rights.check(Action::Read, queue))
        })
        .await
    }

    /// Whether the login is refused only because of its token, so that its user may go on with another one.
    pub(crate) fn has_lost_token(&self) -> bool {
        let mut without_token = Caller::clone(&self.caller);
        if let Some(user) = &mut without_token.user {
            user.token = None;
        }
        self.rights().is_err() && self.access.rights_of(&without_token).is_ok()
    }

    pub(crate) async fn until_refused(&self, check: impl Fn(&Rights<'_>) -> Checked) -> BrokerError {
        loop {
            tokio::time::sleep(RECHECK_EVERY).await;
            if let Err(error) = self.rights().and_then(|rights| check(&rights)) {
                return error;
            }
        }
    }

    /// A queue, and the delay queue of an exchange, counts for the quota of the user who declares it.
    pub(crate) fn complete_declare(&self, mut command: Command) -> Command {
        let user = || self.user().filter(|user| self.access.is_owner(user)).cloned();
        match &mut command {
            Command::DeclareQueue { settings, .. } => settings.declared_by = user().map(Some),
            Command::DeclareExchange { settings, .. }
                if quorate_core::command::names_delayed_type(settings.declared_arguments.as_deref()) =>
            {
                settings.declared_by = user();
            }
            _ => {}
        }
        command
    }

    pub(crate) fn rights(&self) -> Result<Rights<'_>, BrokerError> {
        self.check_expiry()?;
        let rights = self.access.rights_of(&self.caller)?;
        self.check_provider_token()?;
        self.check_origin()?;
        Ok(Rights {
            origin: self.origin(),
            ..rights
        })
    }
}

impl Access {
    pub(crate) fn rights_of<'a>(&'a self, caller: &'a Caller) -> Result<Rights<'a>, BrokerError> {
        self.root.consensus.with_state(|state| {
            let user = self.user_in(state, caller)?;
            // While anonymous callers are admitted, `guest` is one of them.
            let is_guest = caller
                .user
                .as_ref()
                .is_some_and(|user| user.name.as_str() == GUEST);
            let user = user.filter(|_| !is_guest || self.enforces_access(state));
            let limited = match caller.user.as_ref().and_then(|user| user.scopes()) {
                Some(scopes) => Some(Limits::Scopes(scopes)),
                None => user
                    .filter(|user| user.role != Role::Admin || self.logins.follows_rabbitmq)
                    .cloned()
                    .map(Limits::User),
            };
            Ok(Rights {
                access: self,
                caller,
                origin: None,
                is_quiet: false,
                limited,
                limited_by_topic: user.filter(|user| !user.topic_permissions.is_empty()).cloned(),
            })
        })
    }
}

impl Rights<'_> {
    pub(crate) fn is_limited(&self) -> bool {
        self.limited.is_some()
    }

    /// For a check whose failure is not the answer to the caller, such as the filter of a list.
    pub(crate) fn quietly(&self) -> Self {
        Self {
            is_quiet: true,
            ..self.clone()
        }
    }

    pub(crate) fn has_role(&self, role: Role) -> bool {
        self.limited.as_ref().is_none_or(|limits| limits.role() >= role)
    }

    /// Some if the scopes of a token restrict it.
    pub(super) fn scopes(&self) -> Option<&Scopes> {
        match self.limited {
            Some(Limits::Scopes(scopes)) => Some(scopes),
            _ => None,
        }
    }

    pub(crate) fn role(&self, role: Role) -> Checked {
        match self.has_role(role) {
            true => Ok(()),
            false => Err(self.refused(format_args!("does not have the role {}", role.name()))),
        }
    }

    pub(crate) fn vhost(&self, vhost: &VhostName) -> Checked {
        match &self.limited {
            Some(limits) if limits.role() < Role::Monitor && !limits.has_vhost(vhost.as_str()) => {
                Err(self.refused(format_args!("has no permissions in vhost '{vhost}'")))
            }
            _ => Ok(()),
        }
    }

    /// Checks that it may open a connection. A token needs a scope for the vhost, whatever its role.
    pub(crate) fn connection(&self, vhost: &VhostName) -> Checked {
        match self
            .limited
            .as_ref()
            .filter(|limits| !limits.has_vhost(vhost.as_str()))
        {
            Some(Limits::Scopes(_)) => Err(self.refused(format_args!("has no scope for vhost '{vhost}'"))),
            Some(Limits::User(_)) if self.access.logins.follows_rabbitmq => {
                Err(self.refused(format_args!("has no permissions in vhost '{vhost}'")))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn check<R: Resource>(&self, action: Action, resource: &R) -> Checked {
        let (vhost, name) = resource.vhost_and_name();
        self.check_name(action, R::KIND, vhost, name)
    }

    /// Whether a response may include a name that the caller has not given.
    pub(crate) fn allows<R: Resource>(&self, action: Action, resource: &R) -> bool {
        let (vhost, name) = resource.vhost_and_name();
        !is_secret(name) && self.allows_resource(action, R::KIND, vhost, name)
    }

    /// Checks that the caller may read the messages of a queue. Locks the state.
    pub(crate) fn read(&self, queue: &QueueName) -> Checked {
        self.check(Action::Read, queue)?;
        self.owner(queue)
    }

    /// Checks that the caller may take a backup, which has the messages of every queue. Locks the state.
    pub(crate) fn backup(&self) -> Checked {
        self.role(Role::Admin)?;
        if !self.is_limited() {
            return Ok(());
        }
        self.look(|state| {
            let mut queues = state.vhosts().flat_map(|vhost| state.queue_names_in(vhost, None));
            queues.try_for_each(|queue| self.subscriber(queue))
        })
    }

    /// Checks a connection's consumer. A direct-reply queue needs no permission, because only its owner can consume it.
    pub(crate) fn subscriber(&self, queue: &QueueName) -> Checked {
        if is_for_replies(queue.as_str()) {
            Ok(())
        } else {
            self.check(Action::Read, queue)
        }
    }

    /// Checks a command. Locks the state.
    pub(crate) fn command(&self, command: &Command) -> Checked {
        self.permissions(command)?;
        self.kept_messages(command)?;
        self.routing_keys(command)?;
        self.reservations(command)
    }

    fn permissions(&self, command: &Command) -> Checked {
        use Action::{Configure, Inspect, Read, Write};
        if !self.is_limited() {
            return Ok(());
        }
        match command {
            Command::DeclareQueue { name, settings }
                if is_for_replies(name.as_str()) && matches!(settings.owner, Some(Some(_))) =>
            {
                self.history(settings)?;
                self.dead_letter_targets(name, settings)
            }
            // It changes nothing, and keeps the queue from expiring.
            Command::UpdateQueue { name, settings } if **settings == SettingsPatch::default() => {
                self.check(Inspect, name)
            }
            Command::DeclareQueue { name, settings } | Command::UpdateQueue { name, settings } => {
                self.check(Configure, name)?;
                self.history(settings)?;
                self.dead_letter_targets(name, settings)
            }
            Command::TrimStream { name, .. } => self.trim(name),
            Command::ChangeReader {
                queue,
                reader,
                change,
            }
            | Command::ChangeReaderAs {
                queue,
                reader,
                change,
                ..
            } => self.reader_change(queue, reader, *change),
            Command::DeclareExchange { name, settings, .. } | Command::UpdateExchange { name, settings } => {
                self.check(Configure, name)?;
                settings.alternate.iter().flatten().try_for_each(|alternate| {
                    self.check(Read, name)?;
                    self.check(Write, alternate)
                })
            }
            Command::Publish(publish) | Command::Offer(publish) => self.publish(publish),
            Command::Subscribe { queue, .. } => self.subscriber(queue),
            Command::Settle { settlements } => self.settlements(settlements),
            Command::Transact {
                settlements,
                publishes,
            } => {
                self.settlements(settlements)?;
                publishes.iter().try_for_each(|publish| self.publish(publish))
            }
            Command::Operate {
                queue,
                messages,
                operation,
            } => self.operation(queue, messages, operation),
            Command::ChangeSchedule { name, change } => {
                self.schedule_change(name, change)?;
                authorized_publishes(command)
                    .iter()
                    .try_for_each(|publish| self.publish(publish))
            }
            Command::SetPolicy(policy) => self.policy(&policy.id).and_then(|()| self.history(&policy.queue)),
            Command::ClearPolicy(id) => self.policy(id),
            _ => match command.subject() {
                Subject::Queue(name) => self.check(Configure, name),
                Subject::Exchange(name) => self.check(Configure, name),
                Subject::Deliveries(queue) | Subject::Messages(queue) => self.check(Read, queue),
                Subject::Binding(binding) => self.binding(binding),
                // A caller can name no session but its own.
                Subject::Session => Ok(()),
                Subject::Other => self.role(Role::Admin),
            },
        }
    }

    /// Only an administrator gives a queue a history, because no quota counts it.
    fn history(&self, settings: &SettingsPatch) -> Checked {
        let allows_space = settings.keep_acked > Some(Millis(0)) || settings.keep_bytes > Some(0);
        match allows_space && !self.has_role(Role::Admin) {
            true => Err(self.refused(format_args!(
                "needs the role admin to set keep_acked or keep_bytes"
            ))),
            false => Ok(()),
        }
    }

    /// Whether the caller may change any policy at all.
    pub(crate) fn policymaker(&self) -> Checked {
        match &self.limited {
            Some(limits) if limits.role() < Role::Admin && !limits.has_tag("policymaker") => {
                Err(self.refused(format_args!("needs the role admin, or the tag policymaker")))
            }
            _ => Ok(()),
        }
    }

    /// As in RabbitMQ, a policymaker may set any regular policy in a vhost in which it has permissions.
    pub(crate) fn policy(&self, id: &PolicyId) -> Checked {
        if id.kind == PolicyKind::Operator {
            return self.role(Role::Admin);
        }
        self.policymaker()?;
        match &self.limited {
            Some(limits) if limits.role() < Role::Admin && !limits.has_vhost(id.vhost.as_str()) => Err(self
                .refused(format_args!(
                    "needs the role admin, or permissions in vhost '{}'",
                    id.vhost
                ))),
            _ => Ok(()),
        }
    }

    fn binding(&self, binding: &Binding) -> Checked {
        self.check(Action::Read, &binding.source)?;
        match &binding.destination {
            Destination::Queue(queue) => self.check(Action::Write, queue),
            Destination::Exchange(exchange) => self.check(Action::Write, exchange),
        }
    }

    fn publish(&self, publish: &Publish) -> Checked {
        match &publish.target {
            Target::Queue(queue) | Target::Replay(queue) | Target::Replayed { queue, .. } => {
                self.write_to_queue(queue.vhost(), queue.as_str())
            }
            // It may claim any exchange and any `user_id`.
            Target::Import(queue) => {
                self.role(Role::Admin)?;
                self.write_to_queue(queue.vhost(), queue.as_str())
            }
            Target::Exchange { name, .. } | Target::ExchangeWithKeys { name, .. } => {
                self.write_to_exchange(name, publish.routing_keys())
            }
        }
    }

    pub(crate) fn write_to_queue(&self, vhost: &str, queue: &str) -> Checked {
        if self.access.logins.follows_rabbitmq {
            return self.check_name(Action::Write, ExchangeName::KIND, vhost, DEFAULT_EXCHANGE);
        }
        if is_for_replies(queue) && self.limited.as_ref().is_none_or(|limits| limits.may_reply(vhost))
            || self.allows_name(Action::Write, vhost, DEFAULT_EXCHANGE)
        {
            return Ok(());
        }
        self.check_name(Action::Write, QueueName::KIND, vhost, queue)
    }

    pub(crate) fn write_to_exchange<'k>(
        &self,
        exchange: &ExchangeName,
        mut keys: impl Iterator<Item = &'k str>,
    ) -> Checked {
        if exchange.as_str() == DEFAULT_EXCHANGE {
            return keys.try_for_each(|queue| self.write_to_queue(exchange.vhost(), queue));
        }
        self.check(Action::Write, exchange)
    }

    /// Setting a dead-letter target requires read permission on the queue and write permission on the target.
    fn dead_letter_targets(&self, queue: &QueueName, patch: &SettingsPatch) -> Checked {
        let sets_target = matches!(patch.dead_letter_queue, Some(Some(_)))
            || matches!(patch.dead_letter_exchange, Some(Some(_)));
        if !sets_target && patch.dead_letter_routing_key.is_none() {
            return Ok(());
        }
        // A policy can supply the exchange for the patch's routing key.
        let settings = self
            .look(|state| state.settings_after(queue, patch))
            .patched(patch);
        if let Some(target) = &settings.dead_letter_queue {
            self.check(Action::Read, queue)?;
            self.write_to_queue(target.vhost(), target.as_str())?;
        }
        if let Some(exchange) = &settings.dead_letter_exchange {
            self.check(Action::Read, queue)?;
            match &settings.dead_letter_routing_key {
                Some(key) => self.write_to_exchange(exchange, [key.as_str()].into_iter())?,
                None => self.check(Action::Write, exchange)?,
            }
        }
        Ok(())
    }

    fn settlements(&self, settlements: &[Settlement]) -> Checked {
        let ids: BTreeSet<_> = settlements
            .iter()
            .map(|settlement| settlement.token.queue)
            .collect();
        let queues: Vec<QueueName> = self.look(|state| {
            ids.iter()
                .filter_map(|id| state.name_of_queue(*id).cloned())
                .collect()
        });
        queues.iter().try_for_each(|queue| self.subscriber(queue))
    }

    fn operation(&self, queue: &QueueName, messages: &[Selector], operation: &Operation) -> Checked {
        self.check(Action::Read, queue)?;
        let targets: BTreeSet<QueueName> = match operation {
            Operation::Delete | Operation::Reschedule { .. } | Operation::UndoRedrive { .. } => return Ok(()),
            Operation::Move { to } | Operation::Redrive { to: Some(to), .. } => [to.clone()].into(),
            // A message in the dead set stays in its queue; any other returns to its origin.
            Operation::Redrive { to: None, .. } => self.look(|state| {
                let found = messages.iter().filter_map(|message| state.find(queue, message));
                found
                    .filter(|message| message.dead.is_none())
                    .filter_map(|message| Some(message.dead_letter?.origin))
                    .collect()
            }),
        };
        targets
            .iter()
            .try_for_each(|target| self.write_to_queue(target.vhost(), target.as_str()))
    }

    fn check_name(&self, action: Action, kind: &str, vhost: &str, name: &str) -> Checked {
        if self.allows_resource(action, kind, vhost, name) {
            return Ok(());
        }
        let permission = match action {
            Action::Configure => "configure ",
            Action::Write => "write ",
            Action::Read => "read ",
            Action::Inspect => "",
        };
        Err(self.refused(format_args!(
            "has no {permission}permission for {kind} '{name}' in vhost '{vhost}'"
        )))
    }

    /// An internal queue has the permissions of what it serves.
    fn allows_resource(&self, action: Action, kind: &str, vhost: &str, name: &str) -> bool {
        let served = (kind == QueueName::KIND && self.is_limited()).then(|| self.served_by(vhost, name));
        self.allows_name(action, vhost, served.flatten().as_deref().unwrap_or(name))
    }

    fn allows_name(&self, action: Action, vhost: &str, name: &str) -> bool {
        let user = match &self.limited {
            None => return true,
            Some(Limits::User(user)) => user,
            Some(Limits::Scopes(scopes)) => {
                let grants = |permission| scopes.granting(permission, vhost, name).next().is_some();
                return match action.permission() {
                    Some(permission) => grants(permission),
                    None => {
                        scopes.role() >= Role::Monitor
                            || !is_for_replies(name) && Permission::ALL.into_iter().any(grants)
                    }
                };
            }
        };
        let none = Permissions::default();
        let mut granted = user.permissions.iter();
        let granted = granted
            .find(|(known, _)| known.as_str() == vhost)
            .map_or(&none, |(_, granted)| granted);
        let matches = |pattern: &str| self.access.patterns.matches(pattern, name);
        match action {
            Action::Configure => matches(&granted.configure),
            Action::Write => matches(&granted.write),
            Action::Read => matches(&granted.read),
            Action::Inspect => {
                user.role >= Role::Monitor
                    || !is_for_replies(name) && granted.patterns().iter().any(|(_, pattern)| matches(pattern))
            }
        }
    }

    pub(super) fn refused(&self, lack: std::fmt::Arguments<'_>) -> BrokerError {
        if !self.is_quiet {
            self.log_refusal(&lack.to_string());
        }
        BrokerError::AccessRefused(format!("user '{}' {lack}", self.user_name()))
    }

    pub(crate) fn log_refusal(&self, lack: &str) {
        self.access.refusals.log(self.user_name(), self.origin, lack);
    }

    fn user_name(&self) -> &str {
        self.caller.user.as_ref().map_or("", |user| user.name.as_str())
    }

    pub(super) fn look<T>(&self, look: impl FnOnce(&StateMachine) -> T) -> T {
        self.access.root.consensus.with_state(look)
    }
}

impl Resource for QueueName {
    const KIND: &'static str = "queue";

    fn vhost_and_name(&self) -> (&str, &str) {
        (self.vhost(), self.as_str())
    }
}

impl Resource for ExchangeName {
    const KIND: &'static str = "exchange";

    fn vhost_and_name(&self) -> (&str, &str) {
        (self.vhost(), self.as_str())
    }
}
