//! Who may see and change a schedule, and whose permissions apply to its occurrences.
//!
//! A schedule's name needs no permission. Its owner may do everything with it, and others need a permission for its target,
//! and on a topic exchange for its routing keys.

use quorate_core::StateMachine;
use quorate_core::access::{GUEST, Role};
use quorate_core::command::{Command, Publish, Target};
use quorate_core::ids::{ScheduleName, VhostName};
use quorate_core::schedule::{Owner, Schedule, ScheduleChange};

use super::Access;
use super::login::Login;
use super::replies::is_secret;
use super::rights::{Action, Checked, Rights};
use super::topics::has_topics;
use crate::common::caller::{Caller, Principal};
use crate::common::error::BrokerError;

impl Login {
    /// The caller as the owner of a schedule. A schedule outlives the password or token that it was added with.
    pub(crate) fn as_owner(&self) -> Option<Owner> {
        self.access.owner_of(&self.caller)
    }
}

impl Access {
    /// Runs a check with the rights of a schedule's owner.
    pub(crate) fn check_as_owner<T>(
        &self,
        schedule: &Schedule,
        check: impl FnOnce(&Rights<'_>) -> Result<T, BrokerError>,
    ) -> Result<T, BrokerError> {
        let mut caller = self.caller_of(schedule);
        if caller.user.is_none() && self.may_yet_admit_anonymous() {
            caller.user = Some(Principal::operator());
        }
        let rights = self.rights_of(&caller).map_err(|_| {
            let problem = match &schedule.owner {
                Some(owner) => format!("the schedule's owner '{}' was deleted", owner.name),
                None => "the schedule was added without a login, and logins are required".to_owned(),
            };
            BrokerError::AccessRefused(format!(
                "{problem}; add it again as a user who may publish its message and configure its target"
            ))
        })?;
        check(&rights)
    }

    /// Who publishes the occurrences of a schedule.
    pub(crate) fn caller_of(&self, schedule: &Schedule) -> Caller {
        let guest = |state: &StateMachine| {
            let (name, guest) = state.users().iter().find(|(name, _)| name.as_str() == GUEST)?;
            Some(Principal::new(name.clone(), guest.key))
        };
        let user = match &schedule.owner {
            Some(owner) => Some(Principal::new(owner.name.clone(), owner.key)),
            // Release 0.6.0 stored no owner for `guest`, who is the default user of the RabbitMQ image.
            None if self.logins.follows_rabbitmq => self.root.consensus.with_state(guest),
            None => None,
        };
        Caller { user, session: None }
    }

    /// In the transition from release 0.6.0, a node that refuses anonymous callers may yet exit because it locks clients out. Its
    /// refusal must not end an occurrence, because a refused one is not repeated.
    pub(crate) fn may_yet_admit_anonymous(&self) -> bool {
        !self.logins.follows_rabbitmq
            && self.secrets.transition().is_running()
            && !self.root.consensus.with_state(StateMachine::requires_logins)
    }

    fn owner_of(&self, caller: &Caller) -> Option<Owner> {
        let user = caller
            .user
            .as_ref()
            .filter(|user| user.scopes().is_none() && self.is_owner(&user.name))?;
        Some(Owner {
            name: user.name.clone(),
            key: user.key,
        })
    }
}

impl Rights<'_> {
    /// Ok for the owner, and for a caller who has this permission for the target and the routing keys.
    pub(crate) fn schedule(&self, state: &StateMachine, action: Action, schedule: &Schedule) -> Checked {
        if schedule.owner.is_some() && schedule.owner == self.access.owner_of(self.caller) {
            return Ok(());
        }
        let publish = &schedule.definition.publish;
        let checked = match &publish.target {
            Target::Queue(queue) if is_secret(queue.as_str()) => {
                // The error must not reveal the name.
                self.role(Role::Admin).and_then(|()| {
                    self.quietly().check(action, queue).map_err(|_| {
                        self.refused(format_args!("has no permission for the schedule's reply queue"))
                    })
                })
            }
            Target::Queue(queue)
            | Target::Import(queue)
            | Target::Replay(queue)
            | Target::Replayed { queue, .. } => self.check(action, queue),
            Target::Exchange { name, .. } | Target::ExchangeWithKeys { name, .. } => {
                let may = |action| self.quietly().topic(action, name, publish.routing_keys()).is_ok();
                let has_keys = || match action {
                    Action::Read => may(Action::Read),
                    Action::Configure | Action::Write => may(Action::Write),
                    Action::Inspect => {
                        self.has_role(Role::Monitor) || may(Action::Read) || may(Action::Write)
                    }
                };
                // The error must not reveal the key.
                self.check(action, name)
                    .and_then(|()| match !has_topics(state, name) || has_keys() {
                        true => Ok(()),
                        false => Err(self.refused(format_args!(
                            "has no topic permission for the schedule's routing key on exchange '{name}'"
                        ))),
                    })
            }
        };
        checked.map_err(|error| {
            BrokerError::AccessRefused(format!("{error}, and does not own schedule '{}'", schedule.name))
        })
    }

    /// Checks all but the [publish](authorized_publishes) of a change. Locks the state.
    pub(super) fn schedule_change(&self, name: &ScheduleName, change: &ScheduleChange) -> Checked {
        match (change, self.look(|state| state.schedule(name).cloned())) {
            (ScheduleChange::Advance(_) | ScheduleChange::Placed { advance: Some(_), .. }, _) => {
                self.role(Role::Admin)
            }
            (ScheduleChange::Set { .. }, _) if self.scopes().is_some() => Err(self.refused(format_args!(
                "cannot own a schedule, which would outlive its token; use a stored user, or `quorate issuer map`"
            ))),
            (_, Ok(schedule)) => self.look(|state| self.schedule(state, Action::Configure, &schedule)),
            (_, Err(_)) => self.vhost(&VhostName::new(name.vhost()).expect("it was checked with the name")),
        }
    }
}

/// The publishes whose permissions a command needs: its own, or that of the schedule that it defines.
pub(crate) fn authorized_publishes(command: &Command) -> &[Publish] {
    match command {
        Command::ChangeSchedule { change, .. } if let ScheduleChange::Set { definition, .. } = &**change => {
            std::slice::from_ref(&definition.publish)
        }
        _ => command.publishes(),
    }
}
