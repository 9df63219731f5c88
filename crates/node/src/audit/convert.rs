//! Converts applied entries, outcomes and events to audit records.

use quorate_core::Broker as State;
use quorate_core::command::{self, Command, Operation, PurgeStates, Selector, Target, Verdict};
use quorate_core::event::{self, LeasedBy, Returned};
use quorate_core::ids::{MessageId, Millis, QueueName, RequestId, Timestamp};
use quorate_core::outcome::{self, Outcome, Rejection, RemovalReason, Reply, Settled};
use quorate_core::schedule::{OccurrenceResult, ScheduleChange, Timing};
use quorate_raft::{BeforeReply, Payload};
use serde_json::Value;

use super::record::{
    Binding, Change, Command as AuditCommand, Duplicate, Entry, Event, Holder, Members, Occurrence, Operated,
    Publish, PublishOptions, Rate, Request, Returned as Ready, Settings, Settlement,
};
use crate::reason::Reason;

/// The hash of a state.
pub(super) fn hash(state: &State) -> String {
    format!("{:032x}", state.state_hash())
}

/// Converts an entry and its results.
pub(super) fn entry(entry: BeforeReply<'_>, state: &State) -> Entry {
    let converted = Entry {
        index: entry.index,
        term: entry.term,
        at_ms: state.now().0,
        hash: hash(state),
        ..Entry::default()
    };
    match entry.payload {
        Payload::Blank => converted,
        Payload::Members { voters, learners } => Entry {
            members: Some(Members {
                voters: voters.iter().map(texts).collect(),
                learners: texts(learners),
            }),
            ..converted
        },
        Payload::Batch {
            requests, applied, ..
        } => Entry {
            requests: requests
                .iter()
                .zip(&applied.outcomes)
                .zip(0..)
                .map(|((request, outcome), ordinal)| {
                    let repeated = applied
                        .repeated
                        .iter()
                        .find(|repeated| repeated.ordinal == ordinal);
                    Request {
                        id: request.id.map(request_id),
                        command: command(&request.command, outcome, state),
                        refused: refused(outcome),
                        repeats: repeated.map(|repeated| repeated.index),
                    }
                })
                .collect(),
            events: applied.events.iter().map(event).collect(),
            ..converted
        },
    }
}

fn request_id(id: RequestId) -> String {
    format!("{}-{}", id.client.0, id.sequence)
}

fn texts<'a>(ids: impl IntoIterator<Item = &'a u64>) -> Vec<String> {
    ids.into_iter().map(u64::to_string).collect()
}

fn refused<T>(outcome: &Result<T, Rejection>) -> Option<String> {
    outcome
        .as_ref()
        .err()
        .map(|why| Reason::of(why).name().to_owned())
}

/// Converts a command and its outcome. A reply of the wrong kind is ignored.
fn command(command: &Command, outcome: &Outcome, state: &State) -> AuditCommand {
    let reply = outcome.as_ref().ok();
    let created = match reply {
        Some(Reply::Created(created) | Reply::Declared { created }) => *created,
        _ => false,
    };
    match command {
        Command::Publish(asked) | Command::Offer(asked) => AuditCommand::Publish(publish(
            asked,
            match reply {
                Some(Reply::Published(published) | Reply::Overflowed(published)) => Some(published),
                _ => None,
            },
        )),
        Command::Lease {
            queue,
            count_max,
            lease,
            wait,
            node: _,
        } => AuditCommand::Lease {
            queue: queue.to_string(),
            max_messages: *count_max,
            lease_ms: lease.map(|lease| lease.0),
            wait_ms: wait.0,
            leased: match reply {
                Some(Reply::Leased(leased)) => leased.iter().map(|leased| leased.token.to_string()).collect(),
                _ => Vec::new(),
            },
            waits: matches!(reply, Some(Reply::Waiting)),
        },
        Command::Settle { settlements } => AuditCommand::Settle {
            settlements: match reply {
                Some(Reply::Settled(results)) => settlements
                    .iter()
                    .zip(results)
                    .map(|(asked, result)| settlement(asked, Some(result)))
                    .collect(),
                _ => settlements.iter().map(|asked| settlement(asked, None)).collect(),
            },
        },
        Command::Transact {
            settlements,
            publishes,
        } => transaction(settlements, publishes, reply),
        Command::Operate {
            queue,
            messages,
            operation,
        } => AuditCommand::Operate {
            queue: queue.to_string(),
            operation: operation_word(operation).to_owned(),
            messages: match reply {
                Some(Reply::Operated { results, .. }) => messages
                    .iter()
                    .zip(results)
                    .map(|(asked, result)| operated(asked, Some(result)))
                    .collect(),
                _ => messages.iter().map(|asked| operated(asked, None)).collect(),
            },
        },
        Command::DeclareQueue { name, .. } => AuditCommand::DeclareQueue {
            queue: name.to_string(),
            created,
            settings: state.settings(name).map(settings),
        },
        Command::UpdateQueue { name, .. } => AuditCommand::UpdateQueue {
            queue: name.to_string(),
            settings: state.settings(name).map(settings),
        },
        Command::PurgeQueue { name, states } => AuditCommand::PurgeQueue {
            queue: name.to_string(),
            states: state_words(*states),
            purged: match reply {
                Some(Reply::Purged { count }) => *count,
                _ => 0,
            },
        },
        Command::PauseQueue { name, paused } => AuditCommand::PauseQueue {
            queue: name.to_string(),
            paused: *paused,
        },
        Command::DeleteQueue { name, .. } | Command::DeleteQueueIgnoringLeases { name, .. } => {
            AuditCommand::DeleteQueue {
                queue: name.to_string(),
                deleted: match reply {
                    Some(Reply::Deleted { count }) => *count,
                    _ => 0,
                },
            }
        }
        Command::DeclareExchange { name, .. } => AuditCommand::DeclareExchange {
            exchange: name.to_string(),
            created,
        },
        Command::UpdateExchange { name, .. } => AuditCommand::UpdateExchange {
            exchange: name.to_string(),
        },
        Command::DeleteExchange { name, .. } | Command::DeleteExchangeIfNoSource { name } => {
            AuditCommand::DeleteExchange {
                exchange: name.to_string(),
            }
        }
        Command::Bind(asked) => AuditCommand::Bind(binding(asked)),
        Command::Unbind(asked) => AuditCommand::Unbind(binding(asked)),
        Command::AttachSession {
            session,
            node,
            incarnation,
        }
        | Command::AttachConnection {
            session,
            node,
            incarnation,
        } => {
            let (epoch, resumed) = match reply {
                Some(Reply::Attached { epoch, resumed }) => (*epoch, *resumed),
                _ => (0, false),
            };
            AuditCommand::AttachSession {
                session: session.0.to_string(),
                node: node.0.to_string(),
                incarnation: incarnation.0,
                epoch,
                resumed,
            }
        }
        Command::DetachSession { session, epoch } => AuditCommand::DetachSession {
            session: session.0.to_string(),
            epoch: *epoch,
        },
        Command::AbortSession { session, epoch } => AuditCommand::AbortSession {
            session: session.0.to_string(),
            epoch: *epoch,
        },
        Command::BeginLeadership => AuditCommand::BeginLeadership,
        Command::CloseSession { session, epoch } | Command::InterruptSession { session, epoch } => {
            AuditCommand::CloseSession {
                session: session.0.to_string(),
                epoch: *epoch,
            }
        }
        Command::Consume {
            session,
            consumer,
            queue,
            credit,
            lease,
            ..
        }
        | Command::Subscribe {
            session,
            consumer,
            queue,
            credit,
            lease,
            ..
        } => AuditCommand::Consume {
            session: session.0.to_string(),
            consumer: consumer.0,
            queue: queue.to_string(),
            credit: *credit,
            lease_ms: lease.map(|lease| lease.0),
        },
        Command::CancelConsumer { session, consumer } => AuditCommand::CancelConsumer {
            session: session.0.to_string(),
            consumer: consumer.0,
        },
        Command::SetCredit {
            session,
            consumer,
            credit,
        }
        | Command::SetCreditInEpoch {
            session,
            consumer,
            credit,
            ..
        } => AuditCommand::SetCredit {
            session: session.0.to_string(),
            consumer: consumer.0,
            credit: *credit,
        },
        Command::NodeUp { node, incarnation } => AuditCommand::NodeUp {
            node: node.0.to_string(),
            incarnation: incarnation.0,
        },
        Command::NodeDown { node, incarnation } => AuditCommand::NodeDown {
            node: node.0.to_string(),
            incarnation: incarnation.0,
        },
        Command::NodeSilent { node, incarnation } => AuditCommand::NodeSilent {
            node: node.0.to_string(),
            incarnation: incarnation.0,
        },
        Command::NodeGone { node, incarnation } => AuditCommand::NodeGone {
            node: node.0.to_string(),
            incarnation: incarnation.0,
        },
        Command::SetWallOffset(offset) => AuditCommand::SetWallOffset { offset_ms: offset.0 },
        Command::RouteLetters { letters, .. } => AuditCommand::RouteLetters {
            letters: letters.len(),
        },
        Command::SetCopyLimits(limits) => AuditCommand::SetCopyLimits {
            is_alarm: limits.is_alarm,
        },
        Command::Tick => AuditCommand::Tick,
        Command::SetSharedCredit {
            session,
            group,
            credit,
        } => AuditCommand::SetSharedCredit {
            session: session.0.to_string(),
            group: *group,
            credit: *credit,
        },
        Command::Get { session, queue, .. } => AuditCommand::Get {
            session: session.0.to_string(),
            queue: queue.to_string(),
        },
        Command::DeclareVhost { name } => AuditCommand::DeclareVhost {
            vhost: name.to_string(),
        },
        Command::DeleteVhost { name, .. } => AuditCommand::DeleteVhost {
            vhost: name.to_string(),
        },
        Command::ChangeAccess(change) => AuditCommand::ChangeAccess {
            change: change.to_string(),
        },
        Command::SetPolicy(policy) => AuditCommand::ChangeAccess {
            change: format!("set {}", policy.id),
        },
        Command::ClearPolicy(id) => AuditCommand::ChangeAccess {
            change: format!("clear {id}"),
        },
        Command::ChangePlacement(change) => AuditCommand::ChangeAccess {
            change: change.to_string(),
        },
        Command::ChangeShard(change) => AuditCommand::ChangeAccess {
            change: change.to_string(),
        },
        Command::Define(_) => AuditCommand::ChangeAccess {
            change: "apply the root's definitions".to_owned(),
        },
        Command::ChangeSchedule { name, change } => schedule_change(name.to_string(), change, reply),
        Command::Upgrade { to } => AuditCommand::Upgrade {
            machine_version: to.0,
        },
    }
}

fn schedule_change(schedule: String, change: &ScheduleChange, reply: Option<&Reply>) -> AuditCommand {
    match change {
        ScheduleChange::Set { definition, .. } => {
            let (every_ms, cron, zone) = match &definition.timing {
                Timing::Every(interval) => (interval.0, String::new(), String::new()),
                Timing::Cron { expression, zone } => (0, expression.clone(), zone.clone()),
            };
            let Publish { queue, exchange, .. } = publish(&definition.publish, None);
            AuditCommand::SetSchedule {
                schedule,
                every_ms,
                cron,
                zone,
                skip_if_pending: definition.skip_if_pending,
                queue,
                exchange,
                created: matches!(reply, Some(Reply::Created(true))),
            }
        }
        ScheduleChange::Delete => AuditCommand::DeleteSchedule { schedule },
        ScheduleChange::Placed {
            planned,
            advance: None,
            ..
        } => AuditCommand::RunSchedule {
            schedule,
            planned_ms: planned.0,
            occurrence: occurrence(None, reply),
        },
        ScheduleChange::Placed {
            planned,
            missed,
            advance: Some(advance),
            ..
        } => AuditCommand::AdvanceSchedule {
            schedule,
            planned_ms: Some(planned.0),
            missed: *missed,
            next_ms: advance.next.map(|next| next.0),
            occurrence: occurrence(None, reply),
        },
        &ScheduleChange::Pause(paused) => AuditCommand::PauseSchedule { schedule, paused },
        ScheduleChange::Run { planned, publish } => AuditCommand::RunSchedule {
            schedule,
            planned_ms: planned.0,
            occurrence: occurrence(Some(publish), reply),
        },
        ScheduleChange::Advance(advance) => {
            let attempt = advance.attempt.as_ref();
            AuditCommand::AdvanceSchedule {
                schedule,
                planned_ms: attempt.map(|attempt| attempt.planned.0),
                missed: attempt.map_or(0, |attempt| attempt.missed),
                next_ms: advance.next.map(|next| next.0),
                occurrence: occurrence(attempt.and_then(|attempt| attempt.publish.as_ref().ok()), reply),
            }
        }
    }
}

fn occurrence(asked: Option<&command::Publish>, reply: Option<&Reply>) -> Occurrence {
    let Some(Reply::Occurred(occurred)) = reply else {
        return Occurrence::default();
    };
    Occurrence {
        result: occurred.result.name().to_owned(),
        publishes: match (asked, occurred.result) {
            (Some(asked), OccurrenceResult::Published(message)) => vec![Publish {
                first: Some(message.to_string()),
                ..publish(asked, None)
            }],
            _ => Vec::new(),
        },
    }
}

fn publish(asked: &command::Publish, published: Option<&outcome::Published>) -> Publish {
    let (queue, exchange) = match &asked.target {
        Target::Queue(name) => (Some(name.to_string()), None),
        Target::Exchange { name, .. } | Target::ExchangeWithKeys { name, .. } => {
            (None, Some(name.to_string()))
        }
    };
    let mut messages: Vec<_> = asked.messages.iter().map(message).collect();
    if messages
        .iter()
        .all(|message| *message == PublishOptions::default())
    {
        messages.clear();
    }
    let converted = Publish {
        queue,
        exchange,
        count: u32::try_from(asked.messages.len()).unwrap_or(u32::MAX),
        messages,
        ..Publish::default()
    };
    let Some(published) = published else {
        return converted;
    };
    let duplicate = |duplicate: &outcome::Duplicate| Duplicate {
        place: duplicate.place,
        first: duplicate.first.to_string(),
        state: duplicate.state.to_string(),
    };
    Publish {
        first: Some(published.first.to_string()),
        duplicates: published.duplicates.iter().map(duplicate).collect(),
        unroutable: published.unroutable.clone(),
        ..converted
    }
}

fn message(message: &command::NewMessage) -> PublishOptions {
    let routing_fields = message.routing_fields.as_deref().cloned().unwrap_or_default();
    PublishOptions {
        routing_key: routing_fields.routing_key,
        group: routing_fields.group,
        dedup_id: routing_fields.dedup_id,
        priority: message.priority,
        delay_ms: message.delay.0,
        deliver_at_ms: message.deliver_at.0,
        ttl_ms: message.ttl.0,
    }
}

/// None: the whole request was refused.
fn settlement(asked: &command::Settlement, result: Option<&Result<Settled, Rejection>>) -> Settlement {
    let ms = |span: Option<Millis>| span.map(|span| span.0);
    let (verdict, delay_ms) = match &asked.verdict {
        Verdict::Ack => ("ack", None),
        Verdict::Nack { delay, .. } => ("nack", ms(*delay)),
        Verdict::Release => ("release", None),
        Verdict::DeadLetter { .. } => ("dead-letter", None),
        Verdict::Extend { lease } => ("extend", ms(*lease)),
    };
    let done = result.and_then(|result| result.as_ref().ok());
    Settlement {
        token: asked.token.to_string(),
        verdict: verdict.to_owned(),
        delay_ms,
        refused: result.and_then(refused),
        until_ms: done.and_then(|settled| settled.leased_until).map(|until| until.0),
    }
}

fn transaction(
    settlements: &[command::Settlement],
    publishes: &[command::Publish],
    reply: Option<&Reply>,
) -> AuditCommand {
    let (settled, published) = match reply {
        Some(Reply::Transacted { settled, published }) => (&settled[..], &published[..]),
        _ => (&[][..], &[][..]),
    };
    let settled = settled
        .iter()
        .copied()
        .map(Ok)
        .map(Some)
        .chain(std::iter::repeat(None));
    let published = published.iter().map(Some).chain(std::iter::repeat(None));
    AuditCommand::Transact {
        settlements: settlements
            .iter()
            .zip(settled)
            .map(|(asked, result)| settlement(asked, result.as_ref()))
            .collect(),
        publishes: publishes
            .iter()
            .zip(published)
            .map(|(asked, result)| publish(asked, result))
            .collect(),
    }
}

fn operation_word(operation: &Operation) -> &'static str {
    match operation {
        Operation::Delete => "delete",
        Operation::Move { .. } => "move",
        Operation::Reschedule { .. } => "reschedule",
        Operation::Redrive { .. } => "redrive",
        Operation::UndoRedrive { .. } => "undo-redrive",
    }
}

fn operated(asked: &Selector, result: Option<&Result<MessageId, Rejection>>) -> Operated {
    let found = result
        .and_then(|result| result.as_ref().ok())
        .map(ToString::to_string);
    let (message, dedup_id) = match asked {
        Selector::Message(id) => (Some(id.to_string()), None),
        Selector::Copy(copy) => (Some(copy.message.to_string()), None),
        Selector::DedupId(id) => (found, Some(id.clone())),
    };
    Operated {
        message,
        dedup_id,
        refused: result.and_then(refused),
    }
}

fn state_words(states: PurgeStates) -> Vec<String> {
    let words = [
        ("ready", states.ready),
        ("delayed", states.delayed),
        ("dead", states.dead),
    ];
    let chosen = words.into_iter().filter(|(_, chosen)| *chosen);
    chosen.map(|(word, _)| word.to_owned()).collect()
}

fn binding(asked: &command::Binding) -> Binding {
    let (to_queue, to_exchange) = match &asked.destination {
        command::Destination::Queue(name) => (Some(name.to_string()), None),
        command::Destination::Exchange(name) => (None, Some(name.to_string())),
    };
    Binding {
        exchange: asked.source.to_string(),
        to_queue,
        to_exchange,
        routing_key: asked.routing_key.clone(),
    }
}

/// The record takes the settings that it has a field for.
fn settings(settings: &command::Settings) -> Settings {
    // The text of a name can look like a number, or like the text of no name. A rate is recorded as numbers.
    let pairs = settings
        .pairs()
        .filter(|(name, _)| !name.starts_with("dead_letter") && !name.ends_with("rate_limit"));
    let values = pairs.map(|(name, text)| (name, serde_json::from_str(&text).unwrap_or(Value::String(text))));
    let rate = |rate: quorate_core::rate_limit::Rate| Rate {
        count: rate.count,
        per_ms: rate.per.0,
    };
    Settings {
        rate_limit: settings.rate_limit.map(rate),
        group_rate_limit: settings.group_rate_limit.map(rate),
        dead_letter_queue: settings.dead_letter_queue.as_ref().map(ToString::to_string),
        dead_letter_exchange: settings.dead_letter_exchange.as_ref().map(ToString::to_string),
        ..serde_json::from_value(values.collect()).expect("the record has the types of the settings")
    }
}

fn event(event: &event::Event) -> Event {
    Event {
        message: event.message.to_string(),
        queue: event.queue_name.to_string(),
        queue_id: event.queue.0,
        change: change(&event.change),
    }
}

fn change(change: &event::Change) -> Change {
    use event::Change as Core;
    let ms = |at: &Option<Timestamp>| at.map(|at| at.0);
    match change {
        Core::Published {
            exchange,
            delayed_until,
            dedup_id,
        } => Change::Published {
            exchange: exchange.as_ref().map(ToString::to_string),
            until_ms: ms(delayed_until),
            dedup_id: dedup_id.clone(),
        },
        Core::Arrived { from, removal } => Change::Arrived {
            from: from.to_string(),
            exit: removal_word(*removal).to_owned(),
        },
        Core::Duplicate { refused } => Change::Duplicate {
            refused: refused.to_string(),
        },
        Core::Unroutable { .. } => Change::Unroutable,
        Core::Due => Change::Due,
        Core::Leased {
            grant,
            attempt,
            holder,
            until,
            waited: _,
        } => Change::Leased {
            fence: *grant,
            attempt: *attempt,
            until_ms: until.0,
            holder: held_by(*holder),
        },
        Core::Extended { until } => Change::Extended { until_ms: until.0 },
        Core::Returned { reason, until, error } => {
            let ready = Ready { until_ms: ms(until) };
            match reason {
                Returned::Nacked => Change::Nacked(ready),
                Returned::LeaseExpired => Change::LeaseExpired(ready),
                Returned::Released => Change::Released(ready),
                Returned::SessionEnded if error.is_empty() => Change::SessionEnded(ready),
                Returned::SessionEnded => Change::ConnectionBroke(ready),
            }
        }
        Core::Rescheduled { until } => Change::Rescheduled { until_ms: ms(until) },
        Core::Died { reason, .. } => Change::Died {
            reason: reason.name().to_owned(),
        },
        Core::Redriven => Change::Redriven,
        Core::RedriveUndone => Change::RedriveUndone,
        Core::Left {
            removal, reason, to, ..
        } => match removal {
            RemovalReason::Acked => Change::Acked,
            RemovalReason::Expired => Change::Expired,
            RemovalReason::DeadLettered => Change::DeadLettered {
                reason: reason.map(|reason| reason.name().to_owned()),
                to: names(to),
            },
            RemovalReason::Dropped => Change::Dropped,
            RemovalReason::Deleted => Change::Deleted,
            RemovalReason::Moved => Change::Moved { to: names(to) },
        },
    }
}

fn names(queues: &[QueueName]) -> Vec<String> {
    queues.iter().map(ToString::to_string).collect()
}

fn held_by(holder: LeasedBy) -> Holder {
    match holder {
        LeasedBy::Puller(client) => Holder {
            client: client.map(|client| client.0.to_string()),
            ..Holder::default()
        },
        LeasedBy::Consumer {
            session,
            consumer,
            node,
        } => Holder {
            session: Some(session.0.to_string()),
            consumer: Some(consumer.0),
            node: Some(node.0.to_string()),
            client: None,
        },
    }
}

fn removal_word(removal: RemovalReason) -> &'static str {
    outcome::MessageState::Gone(removal).as_str()
}
