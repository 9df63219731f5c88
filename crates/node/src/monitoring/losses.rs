//! The rules by which an exchange or a schedule loses work. Its messages enter no queue, so no queue's finding shows it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::StateMachine;
use quorate_core::access::Role;
use quorate_core::command::{DEFAULT_EXCHANGE, PUBSUB_EXCHANGE};
use quorate_core::schedule::{Next, OccurrenceResult, Schedule};

use crate::access::{Action, Rights, without_secrets};
use crate::broker::Broker;
use crate::common::error::BrokerError;
use crate::common::words::count;
use crate::controllers::schedule::{is_overdue, last_refusal};
use crate::shard::stats::Dropped;

/// An exchange has dropped at least this many messages. Fewer are a test, or a binding that came a moment late.
const STREAM_MIN: u64 = 10;

/// How work is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LossKind {
    /// The last occurrence of an active schedule was refused.
    ScheduleRefused,
    /// It had no route.
    ScheduleUnroutable,
    /// An exchange keeps dropping messages that reach no queue.
    Unroutable,
}

/// An exchange or a schedule that needs attention.
#[derive(Clone, Debug)]
pub struct Loss {
    /// Why.
    pub kind: LossKind,
    /// Its vhost.
    pub vhost: String,
    /// Its name.
    name: String,
    /// The number of messages lost.
    pub messages: u64,
    /// What is wrong, as the words that follow its name.
    pub problem: String,
}

/// The losses of all vhosts that the caller may see: by kind, and then the most messages first. It reads this node's state and
/// its last reads of the shards, which [`findings`](super::findings) renews.
///
/// # Errors
///
/// If the caller's login has ended.
pub fn losses(broker: &Broker) -> Result<Vec<Loss>, BrokerError> {
    Ok(visible(broker, Some(&broker.rights()?)))
}

/// [`losses`] for the metrics.
pub(crate) fn all_losses(broker: &Broker) -> Vec<Loss> {
    visible(broker, None)
}

impl LossKind {
    /// As the APIs and the metrics spell it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::ScheduleRefused => "schedule-refused",
            Self::ScheduleUnroutable => "schedule-unroutable",
            Self::Unroutable => "unroutable",
        }
    }
}

impl Loss {
    /// The name, if it is that of an exchange.
    #[must_use]
    pub fn exchange(&self) -> Option<&str> {
        (self.kind == LossKind::Unroutable).then_some(&self.name)
    }

    /// The name, if it is that of a schedule.
    #[must_use]
    pub fn schedule(&self) -> Option<&str> {
        (self.kind != LossKind::Unroutable).then_some(&self.name)
    }

    /// What to do about it.
    #[must_use]
    pub fn repair(&self) -> &'static str {
        match self.kind {
            LossKind::ScheduleRefused => {
                "fix the cause; if an occurrence is lost, run the schedule to make up for it"
            }
            LossKind::ScheduleUnroutable => "bind a queue, then run the schedule to make up for it",
            LossKind::Unroutable if self.name == DEFAULT_EXCHANGE => {
                "declare the queue that the routing key names, or correct the publisher"
            }
            LossKind::Unroutable => "bind a queue, set an alternate exchange, or correct the publisher",
        }
    }
}

fn visible(broker: &Broker, rights: Option<&Rights<'_>>) -> Vec<Loss> {
    let now = broker.groups().wall_time();
    let schedules = broker.root().consensus.with_state(|state| {
        let failing =
            (state.schedules(None)).filter(|schedule| is_failing(schedule) || is_overdue(schedule, now));
        let may_see = |it: &&Arc<Schedule>| {
            rights.is_none_or(|rights| rights.quietly().schedule(state, Action::Inspect, it).is_ok())
        };
        Vec::from_iter(failing.filter(may_see).cloned())
    });
    // Topic permissions can hide a routing key from any other user.
    let shows_keys = rights.is_some_and(|rights| rights.has_role(Role::Monitor));
    let exchanges = dropping_exchanges(broker).into_iter();
    let exchanges =
        exchanges.filter(|it| rights.is_none_or(|rights| rights.allows(Action::Inspect, &it.exchange)));
    let mut losses = Vec::from_iter(schedules.iter().map(|schedule| of_schedule(schedule)));
    losses.extend(exchanges.map(|dropped| of_exchange(&dropped, shows_keys)));
    losses.sort_by_key(|loss| (loss.kind, Reverse(loss.messages)));
    losses
}

fn is_failing(schedule: &Schedule) -> bool {
    let exchange = schedule.definition.publish.target.exchange();
    let has_failed = match schedule.last.map(|last| last.result) {
        Some(OccurrenceResult::Refused) => true,
        // The subscribers of a channel are no route.
        Some(OccurrenceResult::Unroutable) => exchange.is_some_and(|name| name.as_str() != PUBSUB_EXCHANGE),
        _ => false,
    };
    has_failed && schedule.next != Next::Paused
}

fn of_schedule(schedule: &Schedule) -> Loss {
    let loss = |kind, messages, problem| Loss {
        kind,
        vhost: schedule.name.vhost().to_owned(),
        name: schedule.name.as_str().to_owned(),
        messages,
        problem,
    };
    if !is_failing(schedule) {
        let problem = "is overdue: its queue is full, a node is short of space, or its shard has no leader";
        return loss(
            LossKind::ScheduleRefused,
            schedule.counts.refused,
            problem.to_owned(),
        );
    }
    let refused = schedule
        .last
        .filter(|last| last.result == OccurrenceResult::Refused);
    let (kind, messages, cause) = match refused.and_then(|_| last_refusal(schedule)) {
        Some((_, error)) => (LossKind::ScheduleRefused, schedule.counts.refused, error),
        None => (
            LossKind::ScheduleUnroutable,
            schedule.counts.unroutable,
            "no binding matched".to_owned(),
        ),
    };
    let problem = format!("has lost its last occurrence ({})", without_secrets(&cause));
    loss(kind, messages, problem)
}

/// The sums over all groups, without the exchanges that were repaired since.
fn dropping_exchanges(broker: &Broker) -> Vec<Dropped> {
    let observers = &broker.root().observers;
    let in_root = observers.unroutable.current(observers.meter.now());
    let has_no_route = |state: &StateMachine, it: &Dropped| {
        let key = it.routing_key.as_deref().unwrap_or_default();
        state.exchange_settings(&it.exchange).is_some() && !state.probe_route(&it.exchange, key).0
    };
    let mut sums = BTreeMap::<_, Dropped>::new();
    for part in in_root
        .into_iter()
        .chain(broker.services().summaries.unroutable_in_partitions())
    {
        if broker
            .root()
            .consensus
            .with_state(|state| has_no_route(state, &part))
        {
            let sum = sums.entry(part.exchange.clone());
            sum.and_modify(|sum| sum.count += part.count).or_insert(part);
        }
    }
    sums.into_values().filter(|sum| sum.count >= STREAM_MIN).collect()
}

fn of_exchange(dropped: &Dropped, shows_key: bool) -> Loss {
    let key = dropped.routing_key.as_deref().filter(|_| shows_key);
    let key = key.map(|key| format!(", the last with routing key '{}'", without_secrets(key)));
    let key = key.unwrap_or_default();
    Loss {
        kind: LossKind::Unroutable,
        vhost: dropped.exchange.vhost().to_owned(),
        name: dropped.exchange.as_str().to_owned(),
        messages: dropped.count,
        problem: format!("has dropped {}{key}", count(dropped.count, "unroutable message")),
    }
}
