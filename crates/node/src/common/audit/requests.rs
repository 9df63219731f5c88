//! The requests of an entry, each with its reply. A reply of the wrong kind is ignored.

use std::fmt;

use quorate_core::StateMachine;
use quorate_core::command::{
    Binding, Command, Destination, NewMessage, Operation, Publish, Request, Selector, Settings, Settlement,
    Target, Verdict,
};
use quorate_core::ids::{Incarnation, MessageId, Millis, NodeId, SessionId};
use quorate_core::outcome::{Outcome, Published, Rejection, Reply, Settled};
use quorate_core::placement::{MoveStep, PlacementChange, ShardChange};
use quorate_core::rate_limit::Rate;
use quorate_core::schedule::{OccurrenceResult, ScheduleChange, Timing};

use super::json::{Object, list, object, text, unless_empty};
use crate::common::error::Reason;

/// `repeats` is the index of the entry that executed a retried request.
pub(super) fn request(
    request: &Request,
    outcome: &Outcome,
    repeats: Option<u64>,
    state: &StateMachine,
) -> Object {
    let id = request
        .id
        .map(|id| text(format_args!("{}-{}", id.client.0, id.sequence)));
    let (kind, fields) = command(&request.command, outcome.as_ref().ok(), state);
    let result = object! { refused: refused(outcome), repeats: repeats };
    object! { id: id, kind: kind, command: variant(&request.command) }
        .and(fields)
        .and(result)
}

/// The name of the command's variant. Several variants can share a kind.
fn variant(command: &Command) -> String {
    /// A derived `Debug` writes that name first. The error stops it there.
    struct FirstWrite(String);
    impl fmt::Write for FirstWrite {
        fn write_str(&mut self, part: &str) -> fmt::Result {
            self.0.push_str(part);
            Err(fmt::Error)
        }
    }
    let mut name = FirstWrite(String::new());
    fmt::write(&mut name, format_args!("{command:?}")).expect_err("the first write fails");
    name.0
}

fn refused<T>(outcome: &Result<T, Rejection>) -> Option<&'static str> {
    outcome.as_ref().err().map(|why| Reason::of(why).name())
}

fn command(command: &Command, reply: Option<&Reply>, state: &StateMachine) -> (&'static str, Object) {
    let removed = match reply {
        Some(Reply::Purged { count } | Reply::Deleted { count }) => unless_empty(*count),
        _ => None,
    };
    let of_session = |session: &SessionId, epoch: &u64| object! { session: text(session.0), epoch: *epoch };
    let of_node = |node: &NodeId, it: &Incarnation| object! { node: text(node.0), incarnation: it.0 };
    let access = |change: String| ("change-access", object! { change: change });
    match command {
        Command::Publish(asked) | Command::Offer(asked) => {
            let published = match reply {
                Some(Reply::Published(published) | Reply::Overflowed(published)) => Some(published),
                _ => None,
            };
            ("publish", publish(asked, published))
        }
        Command::Lease {
            queue,
            count_max,
            lease,
            wait,
            node: _,
        } => {
            let leased = match reply {
                Some(Reply::Leased(leased)) => &leased[..],
                _ => &[],
            };
            let fields = object! {
                queue: text(queue),
                max_messages: *count_max,
                lease_ms: ms(*lease),
                wait_ms: unless_empty(wait.0),
                leased: unless_empty(list(leased.iter().map(|it| text(it.token)))),
                waits: unless_empty(matches!(reply, Some(Reply::Waiting))),
            };
            ("lease", fields)
        }
        Command::Settle { settlements } => {
            let results = match reply {
                Some(Reply::Settled(results)) => &results[..],
                _ => &[],
            };
            let settlements = each(settlements, results, settlement);
            ("settle", object! { settlements: settlements })
        }
        Command::Transact {
            settlements,
            publishes,
        } => {
            let (settled, published) = match reply {
                Some(Reply::Transacted { settled, published }) => (&settled[..], &published[..]),
                _ => (&[][..], &[][..]),
            };
            let settled = Vec::from_iter(settled.iter().copied().map(Ok));
            let fields = object! {
                settlements: each(settlements, &settled, settlement),
                publishes: each(publishes, published, publish),
            };
            ("transact", fields)
        }
        Command::Operate {
            queue,
            messages,
            operation,
        } => {
            let results = match reply {
                Some(Reply::Operated { results, .. }) => &results[..],
                _ => &[],
            };
            let operation = match operation {
                Operation::Delete => "delete",
                Operation::Move { .. } => "move",
                Operation::Reschedule { .. } => "reschedule",
                Operation::Redrive { .. } => "redrive",
                Operation::UndoRedrive { .. } => "undo-redrive",
            };
            let messages = each(messages, results, operated);
            (
                "operate",
                object! { queue: text(queue), operation: operation, messages: messages },
            )
        }
        Command::DeclareQueue { name, .. } => {
            let settings = state.settings(name).map(settings);
            (
                "declare-queue",
                object! { queue: text(name), created: created(reply), settings: settings },
            )
        }
        Command::UpdateQueue { name, .. } => {
            let settings = state.settings(name).map(settings);
            ("update-queue", object! { queue: text(name), settings: settings })
        }
        Command::PurgeQueue { name, states } => {
            let states = [
                ("ready", states.ready),
                ("delayed", states.delayed),
                ("dead", states.dead),
            ];
            let states = list(
                states
                    .into_iter()
                    .filter_map(|(name, is_chosen)| is_chosen.then_some(name)),
            );
            (
                "purge-queue",
                object! { queue: text(name), states: states, purged: removed },
            )
        }
        Command::TrimStream { name, before } => (
            "trim-stream",
            object! { queue: text(name), before: text(before), purged: removed },
        ),
        Command::ChangeReader { queue, reader, .. } | Command::ChangeReaderAs { queue, reader, .. } => (
            "change-reader",
            object! { queue: text(queue), reader: text(reader) },
        ),
        Command::Pack(pack) => (
            "pack",
            object! { queue: state.name_of_queue(pack.queue).map(text), offset: text(pack.offset), count: pack.count },
        ),
        Command::PauseQueue { name, paused } => {
            ("pause-queue", object! { queue: text(name), paused: *paused })
        }
        Command::DeleteQueue { name, .. } | Command::DeleteQueueIgnoringLeases { name, .. } => {
            ("delete-queue", object! { queue: text(name), deleted: removed })
        }
        Command::DeclareExchange { name, .. } => (
            "declare-exchange",
            object! { exchange: text(name), created: created(reply) },
        ),
        Command::UpdateExchange { name, .. } => ("update-exchange", object! { exchange: text(name) }),
        Command::DeleteExchange { name, .. } | Command::DeleteExchangeIfNoSource { name } => {
            ("delete-exchange", object! { exchange: text(name) })
        }
        Command::Bind(asked) | Command::BindAsDeclared { binding: asked, .. } => ("bind", binding(asked)),
        Command::Unbind(asked) => ("unbind", binding(asked)),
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
            let attached = match reply {
                Some(Reply::Attached { epoch, resumed }) => {
                    object! { epoch: unless_empty(*epoch), resumed: unless_empty(*resumed) }
                }
                _ => object! {},
            };
            let fields = object! { session: text(session.0) }.and(of_node(node, incarnation));
            ("attach-session", fields.and(attached))
        }
        Command::DetachSession { session, epoch } => ("detach-session", of_session(session, epoch)),
        Command::AbortSession { session, epoch } => ("abort-session", of_session(session, epoch)),
        Command::CloseSession { session, epoch } | Command::InterruptSession { session, epoch } => {
            ("close-session", of_session(session, epoch))
        }
        Command::BeginLeadership => ("begin-leadership", object! {}),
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
        } => {
            let fields = object! {
                session: text(session.0),
                consumer: consumer.0,
                queue: text(queue),
                credit: *credit,
                lease_ms: ms(*lease),
            };
            ("consume", fields)
        }
        Command::CancelConsumer { session, consumer } => (
            "cancel-consumer",
            object! { session: text(session.0), consumer: consumer.0 },
        ),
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
        } => (
            "set-credit",
            object! { session: text(session.0), consumer: consumer.0, credit: *credit },
        ),
        Command::SetLinkCredit {
            session,
            consumer,
            passed,
            credit,
        } => (
            "set-link-credit",
            object! { session: text(session.0), consumer: consumer.0, passed: text(*passed), credit: *credit },
        ),
        Command::SetSharedCredit {
            session,
            group,
            credit,
        } => (
            "set-shared-credit",
            object! { session: text(session.0), group: *group, credit: *credit },
        ),
        Command::Get { session, queue, .. } => {
            ("get", object! { session: text(session.0), queue: text(queue) })
        }
        Command::GetDeferred { session, queue, .. } => (
            "get-deferred",
            object! { session: text(session.0), queue: text(queue) },
        ),
        Command::NodeUp { node, incarnation } => ("node-up", of_node(node, incarnation)),
        Command::NodeDown { node, incarnation } => ("node-down", of_node(node, incarnation)),
        Command::NodeSilent { node, incarnation } => ("node-silent", of_node(node, incarnation)),
        Command::NodeGone { node, incarnation } => ("node-gone", of_node(node, incarnation)),
        Command::SetWallOffset(offset) => ("set-wall-offset", object! { offset_ms: offset.0 }),
        Command::RouteLetters { letters, .. } => ("route-letters", object! { letters: letters.len() }),
        Command::SetCopyLimits(limits) => ("set-copy-limits", object! { is_alarm: limits.is_alarm }),
        Command::Tick => ("tick", object! {}),
        Command::Upgrade { to } => ("upgrade", object! { machine_version: to.0 }),
        Command::DeclareVhost { name } => ("declare-vhost", object! { vhost: text(name) }),
        Command::DeleteVhost { name, .. } => ("delete-vhost", object! { vhost: text(name) }),
        Command::ChangeAccess(change) => access(text(change)),
        Command::SetPolicy(policy) => access(text(format_args!("set {}", policy.id))),
        Command::ClearPolicy(id) => access(text(format_args!("clear {id}"))),
        Command::ChangePlacement(change) => match &**change {
            PlacementChange::Move(step) => move_step(step),
            _ => {
                let (kind, fields) = access(text(change));
                let shards = state.placements().shards.keys().map(|shard| u32::from(shard.0));
                (kind, fields.and(object! { shards: list(shards) }))
            }
        },
        Command::ChangeShard(ShardChange::Import(import)) => {
            let messages = import.items.iter().filter(|it| it.content().is_some());
            (
                "import",
                object! { copy: text(import.copy), count: messages.count() },
            )
        }
        Command::ChangeShard(ShardChange::RouteLetters(located)) => {
            ("route-letters", object! { letters: located.letters.len() })
        }
        Command::ChangeShard(ShardChange::Recovered) => ("recover", object! {}),
        Command::ChangeSites(change) => access(text(change)),
        Command::ChangeShard(change) => access(text(change)),
        Command::Define(_) => access(text("apply the root's definitions")),
        Command::ChangeSchedule { name, change } => {
            let (kind, fields) = schedule_change(change, reply);
            (kind, object! { schedule: text(name) }.and(fields))
        }
    }
}

fn move_step(step: &MoveStep) -> (&'static str, Object) {
    match step {
        MoveStep::Begin(request) | MoveStep::BeginWithin(request, _) => {
            ("begin-move", object! { to: text(&request.to) })
        }
        MoveStep::Copy { id, copy } => ("copy-move", object! { move_id: *id, copy: text(copy) }),
        MoveStep::Switch { copy, leases } | MoveStep::VerifiedSwitch { copy, leases, .. } => {
            ("switch-move", object! { copy: text(copy), leases: leases.len() })
        }
        MoveStep::Cancel { id, reason } => ("cancel-move", object! { move_id: *id, reason: text(reason) }),
    }
}

fn schedule_change(change: &ScheduleChange, reply: Option<&Reply>) -> (&'static str, Object) {
    let run = |planned_ms: u64, publish| {
        (
            "run-schedule",
            object! { planned_ms: planned_ms }.and(occurrence(publish, reply)),
        )
    };
    let advanced = |planned_ms: Option<u64>, missed: u64, next_ms: Option<u64>, publish| {
        let fields = object! { planned_ms: planned_ms, missed: unless_empty(missed), next_ms: next_ms };
        ("advance-schedule", fields.and(occurrence(publish, reply)))
    };
    match change {
        ScheduleChange::Set { definition, .. } => {
            let timing = match &definition.timing {
                Timing::Every(interval) => object! { every_ms: unless_empty(interval.0) },
                Timing::Cron { expression, zone } => {
                    object! { cron: unless_empty(text(expression)), zone: unless_empty(text(zone)) }
                }
            };
            let fields = timing
                .and(object! { skip_if_pending: unless_empty(definition.skip_if_pending) })
                .and(target(&definition.publish.target));
            ("set-schedule", fields.and(object! { created: created(reply) }))
        }
        ScheduleChange::Delete => ("delete-schedule", object! {}),
        ScheduleChange::Pause(paused) => ("pause-schedule", object! { paused: unless_empty(*paused) }),
        ScheduleChange::Run { planned, publish } => run(planned.0, Some(publish)),
        ScheduleChange::Placed {
            planned,
            missed,
            advance,
            ..
        } => match advance {
            Some(advance) => {
                let (kind, fields) = advanced(Some(planned.0), *missed, advance.next.map(|it| it.0), None);
                (kind, fields.and(object! { decided_earlier: true }))
            }
            None => run(planned.0, None),
        },
        ScheduleChange::Advance(advance) => {
            let attempt = advance.attempt.as_ref();
            advanced(
                attempt.map(|it| it.planned.0),
                attempt.map_or(0, |it| it.missed),
                advance.next.map(|it| it.0),
                attempt.and_then(|it| it.publish.as_ref().ok()),
            )
        }
    }
}

fn occurrence(asked: Option<&Publish>, reply: Option<&Reply>) -> Object {
    let Some(Reply::Occurred(occurred)) = reply else {
        return object! {};
    };
    let publishes = match (asked, occurred.result) {
        (Some(asked), OccurrenceResult::Published(message)) => {
            Some(list([publish(asked, None).and(object! { first: text(message) })]))
        }
        _ => None,
    };
    object! { result: occurred.result.name(), publishes: publishes }
}

/// The items of a request, each with its result unless the request was refused.
fn each<T, R>(items: &[T], results: &[R], convert: fn(&T, Option<&R>) -> Object) -> Vec<Object> {
    list(
        (0..)
            .zip(items)
            .map(|(place, item)| convert(item, results.get(place))),
    )
}

fn created(reply: Option<&Reply>) -> Option<bool> {
    matches!(
        reply,
        Some(Reply::Created(true) | Reply::Declared { created: true })
    )
    .then_some(true)
}

fn ms(span: Option<Millis>) -> Option<u64> {
    span.map(|span| span.0)
}

fn target(target: &Target) -> Object {
    match target {
        Target::Queue(name)
        | Target::Import(name)
        | Target::Replay(name)
        | Target::Replayed { queue: name, .. } => object! { queue: text(name) },
        Target::Exchange { name, .. } | Target::ExchangeWithKeys { name, .. } => {
            object! { exchange: text(name) }
        }
    }
}

fn publish(asked: &Publish, published: Option<&Published>) -> Object {
    let options = Vec::from_iter(asked.messages.iter().map(message));
    let options = (!options.iter().all(Object::is_empty)).then(|| list(options));
    let asked = target(&asked.target).and(object! { count: asked.messages.len(), messages: options });
    let Some(published) = published else {
        return asked;
    };
    let duplicates = published.duplicates.iter();
    let duplicates =
        duplicates.map(|it| object! { place: it.place, first: text(it.first), state: text(it.state) });
    asked.and(object! {
        first: text(published.first),
        duplicates: unless_empty(list(duplicates)),
        unroutable: unless_empty(list(published.unroutable.iter().copied())),
    })
}

fn message(message: &NewMessage) -> Object {
    let fields = message.routing_fields.as_deref();
    object! {
        routing_key: unless_empty(fields.map(|it| text(&it.routing_key))),
        group: unless_empty(fields.map(|it| text(&it.group))),
        dedup_id: unless_empty(fields.map(|it| text(&it.dedup_id))),
        priority: unless_empty(message.priority),
        delay_ms: unless_empty(message.delay.0),
        deliver_at_ms: unless_empty(message.deliver_at.0),
        ttl_ms: unless_empty(message.ttl.0),
    }
}

fn settlement(asked: &Settlement, result: Option<&Result<Settled, Rejection>>) -> Object {
    let (verdict, delay) = match &asked.verdict {
        Verdict::Ack => ("ack", None),
        Verdict::Nack { delay, .. } => ("nack", *delay),
        Verdict::Release => ("release", None),
        Verdict::Return { delay, .. } => ("return", *delay),
        Verdict::DeadLetter { .. } | Verdict::Reject { .. } => ("dead-letter", None),
        Verdict::Extend { lease } => ("extend", *lease),
        Verdict::Annotate(_) => ("annotate", None),
    };
    object! {
        token: text(asked.token),
        verdict: verdict,
        delay_ms: ms(delay),
        refused: result.and_then(refused),
        until_ms: result.and_then(|result| Some(result.as_ref().ok()?.leased_until?.0)),
    }
}

fn operated(asked: &Selector, result: Option<&Result<MessageId, Rejection>>) -> Object {
    let (message, dedup_id) = match asked {
        Selector::Message(id) => (Some(id), None),
        Selector::Copy(copy) => (Some(&copy.message), None),
        Selector::DedupId(id) => (result.and_then(|result| result.as_ref().ok()), Some(id)),
    };
    object! { message: message.map(text), dedup_id: dedup_id.map(text), refused: result.and_then(refused) }
}

fn binding(asked: &Binding) -> Object {
    let destination = match &asked.destination {
        Destination::Queue(name) => object! { to_queue: text(name) },
        Destination::Exchange(name) => object! { to_exchange: text(name) },
    };
    let key = object! { routing_key: unless_empty(text(&asked.routing_key)) };
    object! { exchange: text(&asked.source) }
        .and(destination)
        .and(key)
}

/// The settings that checkers decide from.
fn settings(settings: &Settings) -> Object {
    let changed = settings.changes_from(&Settings::default());
    let rate = |rate: Rate| object! { count: rate.count, per_ms: rate.per.0 };
    object! {
        lease_ms: settings.lease.0,
        max_deliveries: settings.deliveries_max,
        max_length: settings.length_max,
        max_bytes: settings.bytes_max,
        overflow: settings.overflow.name(),
        message_ttl_ms: settings.message_ttl.0,
        backoff_initial_ms: settings.backoff_initial.0,
        backoff_max_ms: settings.backoff_max.0,
        priority_ageing_ms: settings.priority_ageing.0,
        group_concurrency: settings.group_concurrency,
        single_active_consumer: settings.single_active_consumer,
        dedup_window_ms: settings.dedup_window.0,
        dedup_max_ids: settings.dedup_count_max,
        dead_letter_queue: settings.dead_letter_queue.as_ref().map(text),
        dead_letter_exchange: settings.dead_letter_exchange.as_ref().map(text),
        rate_limit: settings.rate_limit.map(rate),
        rate_burst: unless_empty(settings.rate_burst),
        group_rate_limit: settings.group_rate_limit.map(rate),
        group_rate_burst: unless_empty(settings.group_rate_burst),
        max_leased: unless_empty(settings.leased_max),
        stream: unless_empty(settings.is_stream()),
        max_age_ms: unless_empty(settings.max_age.0),
        keep_acked_ms: unless_empty(settings.keep_acked.0),
        keep_bytes: unless_empty(settings.keep_bytes),
        changed: unless_empty(list(changed.into_iter().map(|(name, _)| name))),
    }
}
