//! Adds, changes, runs and lists schedules.

use std::sync::Arc;

use bytes::Bytes;
use quorate_core::command::{Command, Target};
use quorate_core::ids::{RequestId, ScheduleName, ShardId, Timestamp, VhostName};
use quorate_core::outcome::Reply;
use quorate_core::schedule::{Definition, Occurrence, Schedule, ScheduleChange, Timing};

use super::Broker;
use crate::access::Action;
use crate::common::error::{BrokerError, unexpected};
use crate::common::position::Answered;
use crate::common::publication::Publication;
use crate::controllers::schedule::{
    Calendar, awaited_shard, calendar, is_overdue, is_schedule_placed, last_refusal, message,
    publish_placed_occurrence,
};
use crate::groups::RaftGroups;

/// The number of planned times in the view of a single schedule.
const UPCOMING: usize = 3;

/// A schedule as a caller defines it.
#[derive(Clone, Debug)]
pub struct NewSchedule {
    /// Its name.
    pub name: ScheduleName,
    /// When it occurs.
    pub timing: Timing,
    /// The queue or exchange.
    pub target: Target,
    /// What each occurrence publishes.
    pub message: Publication,
    /// See [`Definition::skip_if_pending`].
    pub skip_if_pending: bool,
}

/// A schedule with its next times.
#[derive(Clone, Debug)]
pub struct ScheduleView {
    /// Its definition and progress.
    pub schedule: Arc<Schedule>,
    /// The next planned times, each also as RFC 3339 with the offset of its zone.
    pub upcoming: Vec<(Timestamp, String)>,
    /// Its message, if that was asked for and the caller may see it.
    pub message: Option<Publication>,
    /// An occurrence is due, and waits for this shard, which has no leader.
    pub waiting_for: Option<ShardId>,
    /// An occurrence has been due for several seconds, and waits for room or for a leader.
    pub is_overdue: bool,
}

impl Broker {
    /// Adds a schedule or, with `replace`, changes it. The caller becomes its owner. Returns true if it was created.
    pub async fn set_schedule(
        &self,
        id: Option<RequestId>,
        new: NewSchedule,
        replace: bool,
    ) -> Answered<(bool, Option<ScheduleView>)> {
        let (name, now) = (new.name, self.wall_time());
        let calendar = Calendar::new(&new.timing, now)?;
        calendar.first_after(now).ok_or_else(calendar::never_occurs)?;
        let (publish, content) = message::encode(new.target, new.message, None, self.limits())?;
        let definition = Definition {
            timing: new.timing,
            publish,
            content,
            skip_if_pending: new.skip_if_pending,
        };
        // The headers of an occurrence must fit too.
        message::occurrence(&name, &definition, now, Some(message::age(now)), self.limits())?;
        let change = ScheduleChange::Set {
            definition,
            owner: self.requester.login().as_owner(),
            replace,
        };
        match self.change_schedule(id, &name, "set", change, None).await? {
            (position, Reply::Created(created)) => Ok((position, (created, self.view_after_change(&name)))),
            (_, other) => Err(unexpected(&other)),
        }
    }

    /// Deletes a schedule.
    pub async fn delete_schedule(&self, id: Option<RequestId>, name: &ScheduleName) -> Answered<()> {
        let deleted = self.change_schedule(id, name, "delete", ScheduleChange::Delete, None);
        Ok((deleted.await?.0, ()))
    }

    /// Pauses a schedule, or resumes it from now.
    pub async fn pause_schedule(
        &self,
        id: Option<RequestId>,
        name: &ScheduleName,
        paused: bool,
    ) -> Answered<Option<ScheduleView>> {
        let verb = if paused { "pause" } else { "resume" };
        let changed = self.change_schedule(id, name, verb, ScheduleChange::Pause(paused), None);
        Ok((changed.await?.0, self.view_after_change(name)))
    }

    /// Publishes an additional occurrence now, with the caller's permissions.
    pub async fn run_schedule(&self, id: Option<RequestId>, name: &ScheduleName) -> Answered<Occurrence> {
        let is_retry = |id| {
            self.root()
                .consensus
                .with_state(|state| state.knows_request(self.requester.login().scoped_request(id)))
        };
        let (_, schedule, _) = self.find_schedule(name).await.map_err(|error| match error {
            BrokerError::Rejected(_) if id.is_some_and(is_retry) => {
                BrokerError::Unknown("the schedule was deleted after an earlier attempt".to_owned())
            }
            error => error,
        })?;
        let planned = self.wall_time();
        let (publish, content) =
            message::occurrence(name, &schedule.definition, planned, None, self.limits())?;
        let (change, content) = if is_schedule_placed(self.groups(), &schedule) {
            let rights = self.requester.rights_on_leader()?;
            self.root()
                .consensus
                .with_state(|state| rights.schedule(state, Action::Configure, &schedule))?;
            let result = Box::pin(publish_placed_occurrence(
                &self.requester,
                id,
                &schedule,
                (publish, content),
                false,
            ))
            .await?;
            (
                ScheduleChange::Placed {
                    planned,
                    missed: 0,
                    result,
                    advance: None,
                },
                None,
            )
        } else {
            (ScheduleChange::Run { planned, publish }, Some(content))
        };
        let is_published = content.is_none();
        let recorded = self.change_schedule(id, name, "run", change, content).await;
        match recorded.map_err(|error| match is_published && !error.may_have_applied() {
            true => BrokerError::Unknown(format!(
                "its shard has the occurrence, and the root has not recorded it: {error}"
            )),
            false => error,
        })? {
            (position, Reply::Occurred(occurrence)) => Ok((position, occurrence)),
            (_, other) => Err(unexpected(&other)),
        }
    }

    /// Returns the read index and a schedule with its message. Linearizable.
    pub async fn schedule(&self, name: &ScheduleName) -> Result<(u64, ScheduleView), BrokerError> {
        let (index, schedule, may_read) = self.find_schedule(name).await?;
        let message = may_read
            .then(|| message::stored(&schedule.definition))
            .transpose()?;
        let view = ScheduleView::of(self.groups(), schedule, UPCOMING);
        Ok((index, ScheduleView { message, ..view }))
    }

    /// Returns the read index and a page of the vhost's schedules that the caller may see. Linearizable.
    pub async fn schedules(
        &self,
        vhost: &VhostName,
        after: Option<&ScheduleName>,
        count_max: usize,
    ) -> Result<(u64, Vec<ScheduleView>), BrokerError> {
        let page = self.requester.look(false, |state, rights| {
            let visible = state.schedules_in(vhost, after).filter(|schedule| {
                rights
                    .quietly()
                    .schedule(state, Action::Inspect, schedule)
                    .is_ok()
            });
            Ok(Vec::from_iter(visible.take(count_max).cloned()))
        });
        let (index, page) = page.await?;
        Ok((
            index,
            page.into_iter()
                .map(|schedule| ScheduleView::of(self.groups(), schedule, 1))
                .collect(),
        ))
    }

    /// Whether a schedule refuses an unroutable occurrence, in this node's state. None unless it publishes to an exchange.
    #[must_use]
    pub fn is_schedule_mandatory(&self, name: &ScheduleName) -> Option<bool> {
        // Discarded: there is no such schedule.
        self.groups().look_at_root(
            |state| match state.schedule(name).ok()?.definition.publish.target {
                Target::Exchange { mandatory, .. } => Some(mandatory),
                _ => None,
            },
        )
    }

    /// Whether any vhost has a schedule, in this node's state.
    #[must_use]
    pub fn has_schedules(&self) -> bool {
        self.root()
            .consensus
            .with_state(|state| state.schedules(None).next().is_some())
    }

    /// Returns the read index, a schedule that the caller may see, and whether it may see the message too.
    async fn find_schedule(&self, name: &ScheduleName) -> Result<(u64, Arc<Schedule>, bool), BrokerError> {
        let found = self.requester.look(false, |state, rights| {
            let schedule = state.schedule(name)?;
            rights.schedule(state, Action::Inspect, schedule)?;
            Ok((
                schedule.clone(),
                rights.quietly().schedule(state, Action::Read, schedule).is_ok(),
            ))
        });
        let (index, (schedule, may_read)) = found.await?;
        Ok((index, schedule, may_read))
    }

    fn view_after_change(&self, name: &ScheduleName) -> Option<ScheduleView> {
        let rights = self.rights().ok()?.quietly();
        let schedule = self.root().consensus.with_state(|state| {
            let schedule = state.schedule(name).ok()?;
            rights.schedule(state, Action::Inspect, schedule).ok()?;
            Some(schedule.clone())
        })?;
        Some(ScheduleView::of(self.groups(), schedule, UPCOMING))
    }

    async fn change_schedule(
        &self,
        id: Option<RequestId>,
        name: &ScheduleName,
        verb: &str,
        change: ScheduleChange,
        content: Option<Bytes>,
    ) -> Answered<Reply> {
        let audit = format!("{verb} schedule '{name}' in vhost '{}'", name.vhost());
        let command = Command::ChangeSchedule {
            name: name.clone(),
            change: Box::new(change),
        };
        let proposed = self.propose_with_contents(id, command, content.into_iter().collect());
        self.audited(&audit, proposed).await
    }
}

impl ScheduleView {
    fn of(groups: &RaftGroups, schedule: Arc<Schedule>, count: usize) -> Self {
        let timing = &schedule.definition.timing;
        let times = calendar::upcoming(timing, schedule.next, count).into_iter();
        Self {
            upcoming: times.map(|at| (at, calendar::local_text(timing, at))).collect(),
            waiting_for: awaited_shard(groups, &schedule),
            is_overdue: is_overdue(&schedule, groups.wall_time()),
            schedule,
            message: None,
        }
    }

    /// The reason code and the message of the error of its last refused occurrence.
    #[must_use]
    pub fn last_refusal(&self) -> Option<(String, String)> {
        last_refusal(&self.schedule)
    }
}
