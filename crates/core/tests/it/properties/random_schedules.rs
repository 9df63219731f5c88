//! The schedule commands of [random logs](super::random_log), and a leader that proposes them rightly or wrongly.

use proptest::prelude::*;
use proptest::sample::{Index, select};
use quorate_core::StateMachine;
use quorate_core::access::Secret;
use quorate_core::command::{Command, Publish};
use quorate_core::ids::{Millis, ScheduleName, Timestamp, UserName};
use quorate_core::schedule::{
    Advance, Attempt, Definition, Next, Owner, Refusal, Schedule, ScheduleChange, Timing,
};

use super::random_log::{new_message, target};

/// A planned command. Times and revisions are known only when it runs.
#[derive(Clone, Debug)]
pub(crate) enum PlannedChange {
    Exact(ScheduleName, Box<ScheduleChange>),
    /// Of the n-th schedule.
    Run(Index),
    /// Of the n-th schedule that is due, or else of one that is not.
    Advance(Index, Step),
    /// One of the last commands again, as after an unknown outcome or a failover.
    Again(Index),
}

#[derive(Clone, Debug)]
pub(crate) struct Step {
    /// Milliseconds by which the planned time is before the entry's.
    late: u64,
    missed: u64,
    is_refused: bool,
    /// Milliseconds to the next time. None pauses, and zero is wrong.
    interval: Option<u64>,
}

pub(crate) fn change() -> impl Strategy<Value = PlannedChange> {
    let exact = prop_oneof![
        4 => set(),
        1 => Just(ScheduleChange::Delete),
        3 => prop::bool::weighted(0.4).prop_map(ScheduleChange::Pause),
    ];
    let interval = prop::option::weighted(0.95, select(vec![0, 1, 1, 1, 100, 100, 1_000]));
    let step = (
        select(vec![0, 0, 50, 5_000]),
        0..3_u64,
        prop::bool::weighted(0.1),
        interval,
    )
        .prop_map(|(late, missed, is_refused, interval)| Step {
            late,
            missed,
            is_refused,
            interval,
        });
    prop_oneof![
        3 => (select(vec!["s", "t"]), exact).prop_map(|(name, change)| exactly(name, change)),
        2 => any::<Index>().prop_map(PlannedChange::Run),
        6 => (any::<Index>(), step).prop_map(|(n, step)| PlannedChange::Advance(n, step)),
        2 => any::<Index>().prop_map(PlannedChange::Again),
    ]
}

pub(crate) fn addition(name: &'static str) -> impl Strategy<Value = PlannedChange> {
    set().prop_map(move |change| exactly(name, change))
}

fn exactly(name: &str, change: ScheduleChange) -> PlannedChange {
    PlannedChange::Exact(ScheduleName::new(name).unwrap(), change.into())
}

fn set() -> impl Strategy<Value = ScheduleChange> {
    let cron = Timing::Cron {
        expression: "* * * * * *".to_owned(),
        zone: "UTC".to_owned(),
    };
    let timing = prop_oneof![
        6 => Just(Timing::Every(Millis(100))),
        3 => Just(cron),
        1 => Just(Timing::Every(Millis(99))),
    ];
    let all = (timing, target(), new_message(), any::<[bool; 3]>());
    all.prop_map(
        |(timing, target, message, [skip_if_pending, is_owned, replace])| ScheduleChange::Set {
            definition: Definition {
                timing,
                publish: Publish {
                    target,
                    messages: vec![message],
                },
                content: "content".into(),
                skip_if_pending,
            },
            owner: is_owned.then(|| Owner {
                name: UserName::new("ann").unwrap(),
                key: Secret([1; 32]),
            }),
            replace,
        },
    )
}

/// Turns planned changes into commands.
#[derive(Default)]
pub(crate) struct Leader {
    proposed: Vec<Command>,
}

impl Leader {
    /// The command for an entry with the time `now`, from the state before that entry.
    pub(crate) fn propose(
        &mut self,
        planned: &PlannedChange,
        broker: &StateMachine,
        now: Timestamp,
    ) -> Option<Command> {
        let all = Vec::from_iter(broker.schedules(None));
        let (name, change) = match planned {
            PlannedChange::Exact(name, change) => (name, (**change).clone()),
            PlannedChange::Run(n) => {
                let schedule = pick(n, &all)?;
                let publish = schedule.definition.publish.clone();
                (
                    &schedule.name,
                    ScheduleChange::Run {
                        planned: now,
                        publish,
                    },
                )
            }
            PlannedChange::Advance(n, step) => {
                let schedule =
                    pick(n, &Vec::from_iter(broker.due_schedules(now))).or_else(|| pick(n, &all))?;
                (&schedule.name, ScheduleChange::Advance(step.of(schedule, now)))
            }
            PlannedChange::Again(n) => {
                return pick(n, &self.proposed[self.proposed.len().saturating_sub(2)..]);
            }
        };
        let (name, change) = (name.clone(), change.into());
        self.proposed.push(Command::ChangeSchedule { name, change });
        self.proposed.last().cloned()
    }
}

impl Step {
    fn of(&self, schedule: &Schedule, now: Timestamp) -> Advance {
        let mut planned = Timestamp(now.0.saturating_sub(self.late));
        match schedule.next {
            // Otherwise it may be before its time.
            Next::At(due) if self.missed > 0 => planned = planned.max(due),
            Next::After(since) => planned = planned.max(since),
            Next::At(_) | Next::Paused => {}
        }
        let publish = match self.is_refused {
            true => Err(Refusal::ByLeader {
                reason: "PERMISSION_DENIED".to_owned(),
                error: "no".to_owned(),
            }),
            false => Ok(schedule.definition.publish.clone()),
        };
        let attempt = Attempt {
            planned,
            missed: self.missed,
            publish,
        };
        Advance {
            revision: schedule.revision,
            attempt: (schedule.next != Next::After(planned)).then_some(attempt),
            next: self.interval.map(|interval| planned.after(Millis(interval))),
        }
    }
}

fn pick<T: Clone>(n: &Index, of: &[T]) -> Option<T> {
    of.get(n.index(of.len().max(1))).cloned()
}
