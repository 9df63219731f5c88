//! The leader's task that advances the schedules that are due.
//!
//! It keeps no state. After an unknown outcome or a change of leader it reads the schedules again, and the state machine
//! rejects an advance that was already applied. While nothing is due it sleeps, however many schedules there are.
//!
//! A schedule whose target is in a shard is advanced by a future of its own, so that a shard without a leader delays no
//! other schedule. One whose target is being moved waits for the end of the move.
//!
//! A large message enters the log only if a queue takes it. The leader decides that on its own state, after an entry that
//! is later than the planned time.
//!
//! An occurrence that finds no room, because of a full queue or a watermark, stays due and is tried again until shortly before
//! the next one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use quorate_core::MachineVersion;
use quorate_core::command::{Command, Publish, Request};
use quorate_core::ids::{Millis, ScheduleName, Timestamp};
use quorate_core::outcome::Rejection;
use quorate_core::schedule::{Advance, Attempt, Next, Previews, Refusal, Schedule, ScheduleChange};
use tokio::time::Instant;

use super::calendar::{Calendar, never_occurs};
use super::message;
use super::pace::Pace;
use super::placed::{is_schedule_placed, occurrence_id, publish_placed_occurrence, target_of};
use crate::access::Rights;
use crate::common::error::{BrokerError, Class, Reason};
use crate::groups::{Member, RaftGroups};
use crate::requests::Requester;
use crate::shard::batcher::Proposal;
use crate::shard::ticker;

/// Most schedules that one entry advances. It keeps the entry, and the time spent on building it, short.
const ADVANCES_PER_ENTRY_MAX: usize = 128;

/// A definition up to this size is not previewed, because the entry for that would cost about as much as its message.
pub(super) const SMALL_BYTES_MAX: usize = 512;

/// The pause after a proposal that failed.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A search for due schedules walks past those in flight. After one that has found none, each of those adds this to the pause.
const PAUSE_PER_WAITING: Duration = Duration::from_micros(10);

/// The placed schedules that are being advanced, and those that wait for room. Each future returns its schedule's name.
#[derive(Default)]
struct InFlight<'a> {
    names: BTreeSet<ScheduleName>,
    advances: FuturesUnordered<BoxFuture<'a, ScheduleName>>,
}

impl InFlight<'_> {
    fn count(&self) -> u32 {
        self.names.len().try_into().unwrap_or(u32::MAX)
    }

    fn pace(&self) -> Pace {
        Pace::of(self.count())
    }
}

/// The task of the root's leader.
pub(crate) struct Scheduler {
    root: Member,
}

impl Scheduler {
    pub(crate) fn new(groups: &RaftGroups) -> Self {
        Self {
            root: groups.root_member(),
        }
    }

    pub(crate) async fn run(self) {
        let shard = self.root.shard();
        let mut next_advance = shard.observers.next_advance.subscribe();
        let mut leadership = shard.consensus.leadership();
        let mut in_flight = InFlight::default();
        loop {
            let next = *next_advance.borrow_and_update();
            let mut left = ticker::time_until(shard, next, shard.clock.now());
            if left.is_zero() {
                left = match Box::pin(self.advance_due(&mut in_flight)).await {
                    Ok(0) => RETRY_PAUSE + PAUSE_PER_WAITING * in_flight.count(),
                    Ok(_) => Duration::ZERO,
                    Err(error) => {
                        tracing::debug!(%error, "schedules were not advanced");
                        RETRY_PAUSE
                    }
                };
            }
            tokio::select! {
                biased;
                Some(name) = in_flight.advances.next() => {
                    in_flight.names.remove(&name);
                    while let Some(Some(name)) = in_flight.advances.next().now_or_never() {
                        in_flight.names.remove(&name);
                    }
                }
                () = std::future::ready(()), if left.is_zero() => {}
                changed = leadership.changed() => if changed.is_err() { return },
                _ = next_advance.changed() => {}
                () = tokio::time::sleep(left) => {}
            }
        }
    }

    /// Takes the schedules that are most overdue and not in flight, and returns their number. It proposes one entry for
    /// those without a placement.
    async fn advance_due<'a>(&'a self, in_flight: &mut InFlight<'a>) -> Result<usize, BrokerError> {
        let shard = self.root.shard();
        shard.check_not_diverged()?;
        let alarm = self.root.alarm().await?;
        let now = shard.clock.now().ok_or(BrokerError::NoLeader)?;
        let (now, due): (_, Vec<_>) = shard.consensus.with_state(|state| {
            let now = state.wall_offset().to_wall(now);
            let due = state
                .due_schedules(now)
                .filter(|schedule| !in_flight.names.contains(&schedule.name))
                .filter(|schedule| {
                    let (target, key) = target_of(schedule);
                    state.move_of_target(target, key).is_none()
                });
            (now, due.take(ADVANCES_PER_ENTRY_MAX).cloned().collect())
        });
        let count = due.len();
        let (placed, due): (Vec<_>, Vec<_>) = due
            .into_iter()
            .partition(|schedule| is_schedule_placed(self.root.groups(), schedule));
        for schedule in placed {
            in_flight.names.insert(schedule.name.clone());
            let pace = in_flight.pace();
            (in_flight.advances).push(Box::pin(self.advance_placed(schedule, now, pace)));
        }
        let is_large = |schedule: &Schedule| schedule.definition.bytes() > SMALL_BYTES_MAX;
        let is_behind = || {
            shard
                .consensus
                .with_state(|state| state.wall_offset().to_wall(state.now()) < now)
        };
        if due
            .iter()
            .any(|it| matches!(it.next, Next::At(_)) && is_large(it))
            && is_behind()
        {
            // Messages and dedup ids expire only with an entry.
            let (id, command) = (None, Command::Tick);
            let (requests, contents) = (vec![Request { id, command }], Vec::new());
            self.propose(Proposal { requests, contents }).await?;
        }
        let (mut proposal, mut weight) = (Proposal::default(), 0);
        let mut previews = Previews::default();
        for schedule in due {
            let pace = in_flight.pace();
            let can_wait = can_wait(&schedule, now, pace);
            let (mut untaken, mut lacks_room) = (None, false);
            let mut prepare = |planned| {
                let (publish, content) = self.occurrence(&schedule, planned)?;
                weight += content.len();
                weight += self.admit(&schedule, &publish, &content, alarm.as_deref())?;
                if is_large(&schedule) || can_wait {
                    let bytes = u32::try_from(content.len()).unwrap_or(u32::MAX);
                    let preview = (shard.consensus).with_state(|state| {
                        state.preview_occurrence(&schedule, &publish, bytes, &mut previews)
                    });
                    untaken = match preview {
                        // The whole advance is refused, and the schedule stays due.
                        Err(Rejection::Moving(_)) => None,
                        result if is_large(&schedule) => result?,
                        Err(full @ Rejection::QueueFull { .. }) => return Err(full.into()),
                        _ => None,
                    };
                }
                proposal.contents.extend(untaken.is_none().then_some(content));
                Ok(publish)
            };
            let mut step = advance(&schedule, now, |planned| {
                prepare(planned).inspect_err(|error| lacks_room = is_lack_of_room(error))
            });
            if lacks_room && proposal.requests.is_empty() {
                previews = Previews::default();
            } else if lacks_room && !can_wait {
                // The refusal would be final, so the next entry decides on it, with a preview of its own.
                break;
            }
            if lacks_room && can_wait {
                in_flight.names.insert(schedule.name.clone());
                let pause = tokio::time::sleep(pace.pause_for_room(now));
                (in_flight.advances).push(Box::pin(pause.map(move |()| schedule.name.clone())));
                continue;
            }
            let change = match (untaken, step.attempt.take_if(|_| untaken.is_some())) {
                (Some(result), Some(Attempt { planned, missed, .. })) => ScheduleChange::Placed {
                    planned,
                    missed,
                    result,
                    advance: Some(step),
                },
                _ => ScheduleChange::Advance(step),
            };
            let command = Command::ChangeSchedule {
                name: schedule.name.clone(),
                change: Box::new(change),
            };
            proposal.requests.push(Request { id: None, command });
            if weight >= self.root.groups().limits().entry_bytes {
                break;
            }
        }
        if !proposal.requests.is_empty() {
            self.propose(proposal).await?;
        }
        Ok(count)
    }

    /// Checks an occurrence as a publish of its schedule's owner, and returns the work of that.
    fn admit(
        &self,
        schedule: &Schedule,
        publish: &Publish,
        content: &Bytes,
        alarm: Option<&str>,
    ) -> Result<usize, BrokerError> {
        let request = Request {
            id: None,
            command: Command::Publish(publish.clone()),
        };
        let contents = std::slice::from_ref(content);
        let admit = |rights: &Rights<'_>| self.root.admit(rights, alarm, &request, contents, None);
        self.root.groups().access().check_as_owner(schedule, admit)
    }

    pub(crate) async fn propose(&self, proposal: Proposal) -> Result<(), BrokerError> {
        let shard = self.root.shard();
        let committed = shard.batcher.propose(proposal, shard.deadline()).await?;
        let rejection = committed.outcomes.into_iter().find_map(Result::err);
        rejection.map_or(Ok(()), |rejection| Err(rejection.into()))
    }

    /// Publishes the occurrence to its shard, and records that in the root. After a failure the schedule is still due.
    async fn advance_placed(&self, schedule: Arc<Schedule>, now: Timestamp, pace: Pace) -> ScheduleName {
        let start = Instant::now();
        let advanced = async {
            let command = Command::ChangeSchedule {
                name: schedule.name.clone(),
                change: Box::new(self.publish_placed(&schedule, now, pace).await?),
            };
            let (requests, contents) = (vec![Request { id: None, command }], Vec::new());
            self.propose(Proposal { requests, contents }).await
        };
        if let Err(error) = advanced.await {
            tracing::debug!(%error, schedule = %schedule.name, "a placed schedule was not advanced");
            let failed_at = now.after(Millis(start.elapsed().as_millis() as u64));
            tokio::time::sleep(pace.pause_for_shard(failed_at)).await;
        }
        schedule.name.clone()
    }

    /// Returns the change that records the occurrence. Fails if the shard has not decided on it, because an earlier attempt
    /// may have been applied there.
    async fn publish_placed(
        &self,
        schedule: &Schedule,
        now: Timestamp,
        pace: Pace,
    ) -> Result<ScheduleChange, BrokerError> {
        let mut content = Bytes::new();
        let mut step = advance(schedule, now, |planned| {
            let (publish, encoded) = self.occurrence(schedule, planned)?;
            // The shard's leader admits it, but cannot say that the schedule's owner is the cause of a refusal.
            let authorize = |rights: &Rights<'_>| rights.command(&Command::Publish(publish.clone()));
            self.root.groups().access().check_as_owner(schedule, authorize)?;
            content = encoded;
            Ok(publish)
        });
        let Some(Attempt {
            planned,
            missed,
            publish: Ok(publish),
        }) = step.attempt.take_if(|attempt| attempt.publish.is_ok())
        else {
            return Ok(ScheduleChange::Advance(step));
        };
        let access = self.root.groups().access();
        let owner = Requester::for_peer(self.root.groups(), access.caller_of(schedule));
        let can_wait = can_wait(schedule, now, pace);
        match publish_placed_occurrence(
            &owner,
            Some(occurrence_id(self.root.groups(), schedule)),
            schedule,
            (publish, content),
            can_wait,
        )
        .await
        {
            Ok(result) => Ok(ScheduleChange::Placed {
                planned,
                missed,
                result,
                advance: Some(step),
            }),
            Err(error @ BrokerError::Overloaded) => Err(error),
            Err(error) if error.reason().class() == Class::Unavailable => Err(error),
            Err(error) if error.may_have_applied() => Err(error),
            Err(error @ BrokerError::LoginRefused(_))
                if schedule.owner.is_none() && access.may_yet_admit_anonymous() =>
            {
                Err(error)
            }
            Err(error) if is_lack_of_room(&error) && can_wait => Err(error),
            Err(error) => {
                let attempt = Some(Attempt {
                    planned,
                    missed,
                    publish: Err(refusal(&error)),
                });
                Ok(ScheduleChange::Advance(Advance { attempt, ..step }))
            }
        }
    }

    fn occurrence(&self, schedule: &Schedule, planned: Timestamp) -> Result<(Publish, Bytes), BrokerError> {
        let groups = self.root.groups();
        // However long it has waited, it is older than what was published meanwhile.
        let age = groups.look_at_root(|state| {
            let age = message::age(state.wall_offset().to_cluster(planned));
            (state.machine_version() >= MachineVersion::V7).then_some(age)
        });
        message::occurrence(
            &schedule.name,
            &schedule.definition,
            planned,
            age,
            groups.limits(),
        )
    }
}

/// Whether there is time for another try before the schedule's next occurrence.
fn can_wait(schedule: &Schedule, now: Timestamp, pace: Pace) -> bool {
    let (Next::At(due), Ok(calendar)) = (schedule.next, Calendar::new(&schedule.definition.timing, now))
    else {
        return false;
    };
    let next = calendar.after(calendar.latest(due, now).0);
    next.is_none_or(|next| pace.retries_before(now, next))
}

fn is_lack_of_room(error: &BrokerError) -> bool {
    matches!(error.reason(), Reason::QueueFull | Reason::ResourcesLow)
}

fn refusal(error: &BrokerError) -> Refusal {
    Refusal::ByLeader {
        reason: error.reason().name().to_owned(),
        error: error.to_string(),
    }
}

/// The next step of a due schedule. One whose times this node cannot compute is paused, with the error as its refusal.
fn advance(
    schedule: &Schedule,
    now: Timestamp,
    publish: impl FnOnce(Timestamp) -> Result<Publish, BrokerError>,
) -> Advance {
    let attempt = |planned, missed, publish: Result<Publish, BrokerError>| Attempt {
        planned,
        missed,
        publish: publish.map_err(|error| refusal(&error)),
    };
    let step = Calendar::new(&schedule.definition.timing, now).and_then(|calendar| match schedule.next {
        Next::At(due) => {
            let (planned, missed) = calendar.latest(due, now);
            Ok((
                Some(attempt(planned, missed, publish(planned))),
                calendar.after(planned),
            ))
        }
        Next::After(since) => Ok((None, Some(calendar.first_after(since).ok_or_else(never_occurs)?))),
        Next::Paused => unreachable!("a paused schedule is never due"),
    });
    let (attempt, next) = step.unwrap_or_else(|error| (Some(attempt(now, 0, Err(error))), None));
    Advance {
        revision: schedule.revision,
        attempt,
        next,
    }
}
