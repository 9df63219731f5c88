//! Generates random logs from all kinds of commands, such that most commands succeed.
//!
//! The generator produces a *plan*, and running the plan turns it into a log. Only then is it known which tokens can be
//! settled and which messages can be operated on.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use quorate_core::browse::{Filter, MessageView};
use quorate_core::command::{
    Binding, Command, DEDUP_CANCEL_HEADER, DEFERRAL_TOKEN, DedupMarks, DedupMode, Destination, ExchangeKind,
    ExchangeSettingsPatch, HeaderMatch, NewMessage, Operation, Overflow, Publish, PurgeStates, Request,
    RoutingFields, Selector, SettingsPatch, Settlement, StoredFields, Target, Verdict,
};
use quorate_core::effect::Effect;
use quorate_core::ids::{
    ClientId, ConsumerId, ExchangeName, Incarnation, MessageId, Millis, NodeId, QueueName, RequestId,
    SessionId, Timestamp, Token,
};
use quorate_core::outcome::Reply;
use quorate_core::rate_limit::Rate;
use quorate_core::{Applied, Meta, StateMachine};

use super::random_schedules::{self, Leader, PlannedChange};

/// An entry of the log.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) meta: Meta,
    pub(crate) requests: Vec<Request>,
    pub(crate) contents: Vec<u32>,
}

impl Entry {
    pub(crate) fn apply(&self, broker: &mut StateMachine) -> Applied {
        broker.apply(self.meta, &self.requests, &self.contents)
    }

    /// The messages of its commands, each with the id that it gets if it is published.
    pub(crate) fn messages(&self) -> impl Iterator<Item = (MessageId, &Command, &NewMessage)> {
        let messages = self.requests.iter().flat_map(|Request { command, .. }| {
            let messages = command.publishes().iter().flat_map(|publish| &publish.messages);
            messages.map(move |message| (command, message))
        });
        let index = self.meta.index;
        (0..)
            .zip(messages)
            .map(move |(number, (command, message))| (MessageId { index, number }, command, message))
    }
}

/// A planned entry. Its tokens and epochs are known only when it runs.
#[derive(Clone, Debug)]
pub(crate) struct PlannedEntry {
    passes: u64,
    /// The clock of its leader is behind cluster time by that.
    behind: u64,
    requests: Vec<(PlannedId, Planned)>,
}

/// A planned request id, which depends on its client's earlier requests.
#[derive(Clone, Copy, Debug)]
enum PlannedId {
    None,
    /// The client's next sequence number, with some of its recent requests still unanswered.
    Next {
        client: u64,
        unanswered: u64,
    },
    /// A retry of one of the client's earlier requests.
    Repeated {
        client: u64,
        ago: u64,
    },
    /// Anything.
    Any(RequestId),
}

#[derive(Clone, Debug)]
enum Planned {
    Command(Box<Command>),
    Publish {
        target: Target,
        messages: Vec<(NewMessage, u32)>,
    },
    /// Each of the n-th last lease.
    Settle(Vec<(prop::sample::Index, Verdict)>),
    /// The same, each at most once, and publishes.
    Transact(
        Vec<(prop::sample::Index, Verdict)>,
        Vec<(Target, Vec<(NewMessage, u32)>)>,
    ),
    /// On the n-th of the messages with which it can be done, or, if false, on
    /// those with a dedup id.
    Operate(QueueName, Vec<(prop::sample::Index, bool)>, Operation),
    /// With the epoch of the n-th last attach.
    Close(SessionId, prop::sample::Index),
    /// With its current epoch.
    Abort(SessionId),
    Schedule(PlannedChange),
    /// With the grant of the n-th last lease as passed on.
    LinkCredit(SessionId, ConsumerId, prop::sample::Index, u32),
    /// The leader's step for the first queue whose dead letters wait for it.
    RouteLetters,
}

pub(crate) fn plan() -> impl Strategy<Value = Vec<PlannedEntry>> {
    let entries = prop::collection::vec(planned_entry(planned()), 1..80);
    let general = (setting_up(), entries).prop_map(|(first, rest)| [vec![first], rest].concat());
    let entries = prop_oneof![
        4 => planned_entry(planned()),
        5 => planned_entry(planned_for_busy_queue()),
        1 => crash(),
    ];
    let busy = (
        busy_queue(),
        setting_up(),
        crash(),
        prop::collection::vec(entries, 1..60),
    )
        .prop_map(|(queue, first, consumer, rest)| [vec![queue, first, consumer], rest].concat());
    // Boxed here and below, because the nested value trees would overflow the stack of a test.
    prop_oneof![6 => general.boxed(), 2 => busy.boxed(), 1 => plan_of_dead_letters().boxed()]
}

/// One queue rejects many messages, while its dead-letter exchange and the bindings change.
fn plan_of_dead_letters() -> impl Strategy<Value = Vec<PlannedEntry>> {
    let as_planned = |command: Command| Planned::Command(command.into());
    let update = letters().prop_map(|settings| Command::UpdateQueue {
        name: busy(),
        settings: Box::new(settings),
    });
    let pull = Command::Lease {
        queue: busy(),
        count_max: 3,
        lease: None,
        wait: Millis(0),
        node: NodeId(1),
    };
    let reason = String::new();
    let reject = (any::<prop::sample::Index>(), Just(Verdict::DeadLetter { reason }));
    let step = prop_oneof![
        3 => publish().prop_map(|(_, messages)| Planned::Publish { target: Target::Queue(busy()), messages }),
        4 => prop_oneof![update, Just(pull), binding().prop_map(Command::Bind)].prop_map(as_planned).boxed(),
        3 => prop::collection::vec(reject, 1..4).prop_map(Planned::Settle),
        2 => Just(Planned::RouteLetters),
        2 => planned().boxed(),
    ];
    let entries = prop::collection::vec(planned_entry(step), 20..80);
    (setting_up(), entries).prop_map(|(first, rest)| [vec![first], rest].concat())
}

/// As [`plan`], but some logs have queues that replace by dedup id, and some have the features of AMQP 1.0 or of quorum queues.
pub(crate) fn any_plan() -> impl Strategy<Value = Vec<PlannedEntry>> {
    prop_oneof![
        plan().boxed(),
        plan_with_replacements().boxed(),
        plan_of_amqp_1().boxed(),
        plan_of_quorum_queues().boxed()
    ]
}

fn plan_of_amqp_1() -> impl Strategy<Value = Vec<PlannedEntry>> {
    let link_credit = (session(), consumer(), any::<prop::sample::Index>(), 0..5_u32).prop_map(
        |(session, consumer, passed, credit)| Planned::LinkCredit(session, consumer, passed, credit),
    );
    let transact = (annotated_settlements(), prop::collection::vec(publish(), 0..2))
        .prop_map(|(settlements, publishes)| Planned::Transact(settlements, publishes));
    let planned = prop_oneof![
        8 => planned().boxed(),
        4 => link_credit,
        2 => annotated_settlements().prop_map(Planned::Settle),
        1 => transact.boxed(),
    ];
    let entries = prop_oneof![15 => planned_entry(planned), 1 => crash()];
    let consumes = prop::collection::vec(consume(), 4);
    (setting_up(), consumes, prop::collection::vec(entries, 1..80)).prop_map(|(first, consumes, rest)| {
        let planned = |command: Command| Planned::Command(command.into());
        let consumes = at_once(consumes.into_iter().map(planned));
        [vec![first, consumes], rest].concat()
    })
}

/// Returns, strict priorities and deferred messages, as the quorum queues of RabbitMQ have them.
fn plan_of_quorum_queues() -> impl Strategy<Value = Vec<PlannedEntry>> {
    let planned = prop_oneof![2 => planned().boxed(), 3 => planned_of_quorum_queues().boxed()];
    let entries = prop::collection::vec(planned_entry(planned), 20..80);
    (setting_up(), entries).prop_map(|(first, rest)| [vec![first], rest].concat())
}

fn planned_of_quorum_queues() -> impl Strategy<Value = Planned> {
    const TOKEN: bytes::Bytes = bytes::Bytes::from_static(b"later");
    let update =
        any::<[bool; 2]>().prop_map(|[count_only_failures, strict_priorities]| Command::UpdateQueue {
            name: busy(),
            settings: Box::new(SettingsPatch {
                count_only_failures: Some(count_only_failures),
                strict_priorities: Some(strict_priorities),
                priority_max: Some(0),
                ..SettingsPatch::default()
            }),
        });
    let get = session().prop_map(|session| Command::Get {
        session,
        consumer: ConsumerId::GET,
        queue: busy(),
    });
    let claim = (session(), lease()).prop_map(|(session, lease)| Command::GetDeferred {
        session,
        queue: busy(),
        token: TOKEN,
        lease,
    });
    let publish = (publish(), any::<bool>()).prop_map(|((_, mut messages), is_lowest)| {
        for (message, _) in &mut messages {
            message.is_lowest = is_lowest && message.priority == 0;
        }
        Planned::Publish {
            target: Target::Queue(busy()),
            messages,
        }
    });
    let delay = prop::option::of(select(vec![Millis(0), Millis(20_000)]));
    let give_back =
        (any::<prop::sample::Index>(), delay, any::<bool>()).prop_map(|(lease, delay, defers)| {
            let token = Verdict::Annotate([(DEFERRAL_TOKEN.to_owned(), TOKEN)].into());
            let verdicts = defers.then_some(token).into_iter().chain([Verdict::Return {
                delay,
                reason: String::new(),
            }]);
            Planned::Settle(verdicts.map(|verdict| (lease, verdict)).collect())
        });
    prop_oneof![
        2 => publish,
        4 => give_back,
        5 => prop_oneof![1 => update, 3 => get, 2 => claim].prop_map(|command| Planned::Command(command.into())),
    ]
}

/// Annotations before each verdict. Two large values together exceed the limit.
fn annotated_settlements() -> impl Strategy<Value = Vec<(prop::sample::Index, Verdict)>> {
    static LARGE: [u8; 9_000] = [b'x'; 9_000];
    let value = select(vec![&b""[..], b"1", &LARGE]).prop_map(bytes::Bytes::from_static);
    let annotations = (select(vec!["a", "b", "c"]), value)
        .prop_map(|(key, value)| Verdict::Annotate([(key.to_owned(), value)].into()));
    let pair = (any::<prop::sample::Index>(), annotations, verdict())
        .prop_map(|(lease, annotations, verdict)| [(lease, annotations), (lease, verdict)]);
    prop::collection::vec(pair, 1..3).prop_map(|pairs| pairs.concat())
}

fn plan_with_replacements() -> impl Strategy<Value = Vec<PlannedEntry>> {
    let update = || {
        let mode = prop_oneof![5 => Just(DedupMode::Replace), 1 => Just(DedupMode::Drop)];
        (queue(), mode, select(vec![0, 700, 3_000])).prop_map(|(name, mode, delay_max)| {
            let settings = Box::new(SettingsPatch {
                dedup_mode: Some(mode),
                dedup_delay_max: Some(Millis(delay_max)),
                ..SettingsPatch::default()
            });
            Planned::Command(Command::UpdateQueue { name, settings }.into())
        })
    };
    let entries = prop_oneof![12 => planned_entry(planned()), 1 => planned_entry(update()), 1 => crash()];
    let parts = (
        setting_up(),
        prop::collection::vec(update(), 4),
        prop::collection::vec(entries, 1..80),
    );
    parts.prop_map(|(first, updates, mut rest)| {
        for (_, planned) in rest.iter_mut().flat_map(|entry| &mut entry.requests) {
            match planned {
                Planned::Publish { messages, .. } => give_dedup_ids(messages),
                Planned::Transact(_, publishes) => {
                    publishes
                        .iter_mut()
                        .for_each(|(_, messages)| give_dedup_ids(messages));
                }
                _ => {}
            }
        }
        [vec![first, at_once(updates)], rest].concat()
    })
}

/// Gives most messages one of two ids, and makes retries, repeated requests, keys of the plugin and cancels of some. Their random
/// sizes and priorities decide.
fn give_dedup_ids(messages: &mut [(NewMessage, u32)]) {
    for (place, (message, bytes)) in (0..).zip(messages) {
        let fields = message.routing_fields.get_or_insert_default();
        if fields.dedup_id.is_empty() {
            ["x", "y", "x", ""][(*bytes + place) as usize % 4].clone_into(&mut fields.dedup_id);
        }
        if !fields.dedup_id.is_empty() {
            let marks = match (*bytes / 4 + u32::from(message.priority)) % 12 {
                0 => DedupMarks {
                    is_of_plugin: true,
                    ..DedupMarks::default()
                },
                1 | 2 => DedupMarks::default().with_request(Some(["a", "b"][place as usize % 2])),
                kind @ 3..=5 => DedupMarks {
                    origin: Some(crate::support::origin([1, 1_500, 6_000][kind as usize - 3])),
                    ..DedupMarks::default()
                },
                6 => DedupMarks::default().with_body(Some(&[(*bytes % 2) as u8]), 0),
                _ => DedupMarks::default(),
            };
            marks.append_to(&mut fields.dedup_id);
        }
        if fields.headers.get("i").is_some_and(|value| value == "2") && !fields.dedup_id.is_empty() {
            fields
                .headers
                .insert(DEDUP_CANCEL_HEADER.to_owned(), "true".to_owned());
        }
    }
}

/// The queue of a log that concentrates on limits. Two attempts make a suspect of a message after one crash.
fn busy_queue() -> impl Strategy<Value = PlannedEntry> {
    (patch(), prop::option::of(Just(4))).prop_map(|(patch, length_max)| {
        let settings = SettingsPatch {
            deliveries_max: Some(2),
            backoff_initial: patch.backoff_initial.or(Some(Millis(0))),
            length_max,
            group_rate_limit: patch.group_rate_limit.or(Rate::parse("1/s")),
            ..patch
        };
        at_once([Planned::Command(
            Command::DeclareQueue {
                name: busy(),
                settings: Box::new(settings),
            }
            .into(),
        )])
    })
}

fn busy() -> QueueName {
    QueueName::new("a").unwrap()
}

fn planned_for_busy_queue() -> impl Strategy<Value = Planned> {
    let get = Command::Get {
        session: SessionId(1),
        consumer: ConsumerId::GET,
        queue: busy(),
    };
    let pull = Command::Lease {
        queue: busy(),
        count_max: 3,
        lease: None,
        wait: Millis(5_000),
        node: NodeId(1),
    };
    let update = patch_of_limits().prop_map(|settings| Command::UpdateQueue {
        name: busy(),
        settings: Box::new(settings),
    });
    prop_oneof![
        4 => publish().prop_map(|(_, messages)| Planned::Publish { target: Target::Queue(busy()), messages }),
        4 => settlements(1).prop_map(Planned::Settle),
        3 => prop_oneof![update, Just(get), Just(pull)].prop_map(|command| Planned::Command(command.into())),
        2 => random_schedules::change().prop_map(Planned::Schedule),
    ]
}

/// A consumer of the busy queue loses its connection, if it has one, and comes back.
fn crash() -> impl Strategy<Value = PlannedEntry> {
    (3..5_u64, 1..6_u32).prop_map(|(number, credit)| {
        let (session, node, incarnation) = (SessionId(number), NodeId(3), Incarnation(1));
        let attach = Command::AttachSession {
            session,
            node,
            incarnation,
        };
        let consume = Command::Consume {
            session,
            consumer: ConsumerId(1),
            queue: busy(),
            credit,
            lease: None,
            name: String::new(),
            priority: 0,
        };
        at_once([
            Planned::Abort(session),
            Planned::Command(attach.into()),
            Planned::Command(consume.into()),
        ])
    })
}

fn at_once(requests: impl IntoIterator<Item = Planned>) -> PlannedEntry {
    PlannedEntry {
        passes: 0,
        behind: 0,
        requests: requests
            .into_iter()
            .map(|planned| (PlannedId::None, planned))
            .collect(),
    }
}

/// Most logs begin with queues, consumers and schedules, so that the rest has a meaning.
fn setting_up() -> impl Strategy<Value = PlannedEntry> {
    let declare = |name: &'static str| {
        patch().prop_map(move |settings| Command::DeclareQueue {
            name: QueueName::new(name).unwrap(),
            settings: Box::new(settings),
        })
    };
    let attach = |n| Command::AttachSession {
        session: SessionId(n),
        node: NodeId(n),
        incarnation: Incarnation(1),
    };
    let commands = (
        declare("a"),
        declare("b"),
        declare("c"),
        prop::collection::vec(consume(), 0..4),
        routing(),
    )
        .prop_map(move |(a, b, c, consumes, routing)| {
            [vec![a, b, c, attach(1), attach(2)], routing, consumes].concat()
        });
    (commands, ["s", "t"].map(random_schedules::addition)).prop_map(|(commands, schedules)| {
        let commands = commands
            .into_iter()
            .map(|command| Planned::Command(command.into()));
        at_once(commands.chain(schedules.map(Planned::Schedule)))
    })
}

fn planned_entry(planned: impl Strategy<Value = Planned> + 'static) -> impl Strategy<Value = PlannedEntry> {
    let passes = prop_oneof![
        12 => Just(0_u64),
        8 => 1..300_u64,
        4 => select(vec![499_u64, 500, 999, 1_000, 1_001]),
        2 => select(vec![5_000_u64, 10_000, 20_000]),
        1 => select(vec![60_000_u64, 599_999, 610_000]),
    ];
    let behind = prop_oneof![9 => Just(0_u64), 1 => 1..5_000_u64];
    let requests = prop::collection::vec((planned_id(), planned.boxed()), 0..4);
    (passes, behind, requests).prop_map(|(passes, behind, requests)| PlannedEntry {
        passes,
        behind,
        requests,
    })
}

/// The same plan with each command in an entry of its own, so that what comes of an
/// entry comes of one command, or of the time.
pub(crate) fn one_by_one(plan: &[PlannedEntry]) -> Vec<PlannedEntry> {
    let single = |entry: &PlannedEntry| {
        let time = PlannedEntry {
            requests: Vec::new(),
            ..entry.clone()
        };
        let behind = entry.behind;
        let commands = entry
            .requests
            .clone()
            .into_iter()
            .map(move |request| PlannedEntry {
                passes: 0,
                behind,
                requests: vec![request],
            });
        std::iter::once(time).chain(commands)
    };
    plan.iter().flat_map(single).collect()
}

fn planned_id() -> impl Strategy<Value = PlannedId> {
    let any = (0..7_u64, 0..10_u64, 0..4_u64).prop_map(|(client, sequence, oldest_unanswered)| {
        PlannedId::Any(RequestId {
            client: ClientId(client),
            sequence,
            oldest_unanswered,
        })
    });
    prop_oneof![
        8 => Just(PlannedId::None),
        10 => (1..4_u64, 0..4_u64).prop_map(|(client, unanswered)| PlannedId::Next { client, unanswered }),
        2 => (1..4_u64, 0..4_u64).prop_map(|(client, ago)| PlannedId::Repeated { client, ago }),
        1 => any,
    ]
}

fn planned() -> impl Strategy<Value = Planned> {
    prop_oneof![
        10 => command().prop_map(|command| Planned::Command(command.into())),
        8 => publish().prop_map(|(target, messages)| Planned::Publish { target, messages }),
        10 => settlements(1).prop_map(Planned::Settle),
        5 => (settlements(0), prop::collection::vec(publish(), 0..3))
            .prop_map(|(settlements, publishes)| Planned::Transact(settlements, publishes)),
        6 => (queue(), prop::collection::vec((any::<prop::sample::Index>(), prop::bool::weighted(0.8)), 1..4), operation())
            .prop_map(|(queue, messages, operation)| Planned::Operate(queue, messages, operation)),
        1 => (session(), any::<prop::sample::Index>()).prop_map(|(s, n)| Planned::Close(s, n)),
        5 => random_schedules::change().prop_map(Planned::Schedule),
        3 => Just(Planned::RouteLetters),
        2 => (queue(), patch_of_limits())
            .prop_map(|(name, settings)| Planned::Command(Command::UpdateQueue { name, settings: Box::new(settings) }.into())),
    ]
}

fn publish() -> impl Strategy<Value = (Target, Vec<(NewMessage, u32)>)> {
    (target(), prop::collection::vec((new_message(), 0..50_u32), 0..5))
}

fn settlements(min: usize) -> impl Strategy<Value = Vec<(prop::sample::Index, Verdict)>> {
    prop::collection::vec((any::<prop::sample::Index>(), verdict()), min..4)
}

/// The redrive to undo, or to go on with, is looked up when it is its turn.
fn operation() -> impl Strategy<Value = Operation> {
    let delay = select(vec![Millis(0), Millis(500), Millis(20_000)]);
    let deliver_at = prop_oneof![3 => Just(0), 1 => 1_000..3_000_u64].prop_map(Timestamp);
    let continues = prop_oneof![6 => Just(None), 3 => Just(Some(0)), 1 => Just(Some(u64::MAX))];
    prop_oneof![
        1 => Just(Operation::Delete),
        2 => queue().prop_map(|to| Operation::Move { to }),
        2 => (delay, deliver_at).prop_map(|(delay, deliver_at)| Operation::Reschedule { delay, deliver_at }),
        3 => (prop::option::weighted(0.3, queue()), continues)
            .prop_map(|(to, continues)| Operation::Redrive { to, continues }),
        3 => Just(Operation::UndoRedrive { redrive: 0 }),
    ]
}

fn command() -> impl Strategy<Value = Command> {
    prop_oneof![
        3 => (queue(), patch()).prop_map(|(name, settings)| Command::DeclareQueue { name, settings: Box::new(settings) }),
        2 => (queue(), patch()).prop_map(|(name, settings)| Command::UpdateQueue { name, settings: Box::new(settings) }),
        1 => (queue(), any::<[bool; 3]>()).prop_map(|(name, [ready, delayed, dead])| Command::PurgeQueue {
            name,
            states: PurgeStates { ready, delayed, dead },
        }),
        1 => (queue(), any::<bool>(), any::<bool>())
            .prop_map(|(name, if_empty, if_unused)| Command::DeleteQueue { name, if_empty, if_unused }),
        12 => (queue(), 0..5_u32, lease(), select(vec![0, 1_000, 5_000]), node()).prop_map(
            |(queue, count_max, lease, wait, node)| Command::Lease { queue, count_max, lease, wait: Millis(wait), node }
        ),
        4 => (session(), node(), 1..4_u64).prop_map(|(session, node, life)| Command::AttachSession {
            session,
            node,
            incarnation: Incarnation(life),
        }),
        8 => consume(),
        4 => (session(), queue())
            .prop_map(|(session, queue)| Command::Get { session, consumer: ConsumerId::GET, queue }),
        1 => (session(), consumer())
            .prop_map(|(session, consumer)| Command::CancelConsumer { session, consumer }),
        3 => (session(), consumer(), 0..4_u32)
            .prop_map(|(session, consumer, credit)| Command::SetCredit { session, consumer, credit }),
        1 => (node(), 1..4_u64)
            .prop_map(|(node, life)| Command::NodeUp { node, incarnation: Incarnation(life) }),
        1 => (node(), 1..4_u64)
            .prop_map(|(node, life)| Command::NodeDown { node, incarnation: Incarnation(life) }),
        1 => (node(), 1..4_u64)
            .prop_map(|(node, life)| Command::NodeSilent { node, incarnation: Incarnation(life) }),
        1 => (session(), 1..6_u64).prop_map(|(session, epoch)| Command::DetachSession { session, epoch }),
        4 => (session(), 1..4_u64).prop_map(|(session, epoch)| Command::AbortSession { session, epoch }),
        1 => Just(Command::BeginLeadership),
        1 => Just(Command::Tick),
        1 => (queue(), any::<bool>()).prop_map(|(name, paused)| Command::PauseQueue { name, paused }),
        1 => (exchange(), kind(), exchange_patch())
            .prop_map(|(name, kind, settings)| Command::DeclareExchange { name, kind, settings }),
        1 => (exchange(), exchange_patch())
            .prop_map(|(name, settings)| Command::UpdateExchange { name, settings }),
        1 => (exchange(), any::<bool>())
            .prop_map(|(name, if_unused)| Command::DeleteExchange { name, if_unused }),
        4 => binding().prop_map(Command::Bind),
        1 => binding().prop_map(Command::Unbind),
    ]
}

fn consume() -> impl Strategy<Value = Command> {
    let priority = select(vec![0, 0, 0, 3, -1]);
    (session(), consumer(), queue(), 0..4_u32, lease(), priority).prop_map(
        |(session, consumer, queue, credit, lease, priority)| Command::Consume {
            session,
            consumer,
            queue,
            credit,
            lease,
            name: String::new(),
            priority,
        },
    )
}

fn queue() -> impl Strategy<Value = QueueName> {
    select(vec!["a", "b", "c"]).prop_map(|name| QueueName::new(name).unwrap())
}

fn exchange() -> impl Strategy<Value = ExchangeName> {
    select(vec!["x", "y", "z"]).prop_map(|name| ExchangeName::new(name).unwrap())
}

fn kind() -> impl Strategy<Value = ExchangeKind> {
    use ExchangeKind::{Direct, Fanout, Headers, Topic};
    select(vec![Direct, Fanout, Topic, Headers])
}

/// Exchanges, and bindings between them and the queues.
fn routing() -> impl Strategy<Value = Vec<Command>> {
    let declare = |name: &'static str| {
        (kind(), exchange_patch()).prop_map(move |(kind, settings)| Command::DeclareExchange {
            name: ExchangeName::new(name).unwrap(),
            kind,
            settings,
        })
    };
    let bindings = prop::collection::vec(binding().prop_map(Command::Bind), 0..6);
    (declare("x"), declare("y"), bindings).prop_map(|(x, y, bindings)| [vec![x, y], bindings].concat())
}

fn exchange_patch() -> impl Strategy<Value = ExchangeSettingsPatch> {
    let alternate = prop::option::weighted(0.3, prop::option::of(exchange()));
    (alternate, dedup_window(), dedup_count_max()).prop_map(|(alternate, dedup_window, dedup_count_max)| {
        ExchangeSettingsPatch {
            alternate,
            dedup_window,
            dedup_count_max,
            ..Default::default()
        }
    })
}

fn binding() -> impl Strategy<Value = Binding> {
    let destination = prop_oneof![
        3 => queue().prop_map(Destination::Queue),
        1 => exchange().prop_map(Destination::Exchange),
    ];
    let key = select(vec!["", "a", "a.b", "a.*", "#", "a.#"]).prop_map(str::to_owned);
    let headers = prop_oneof![
        2 => Just(None),
        1 => (any::<bool>(), prop::option::of(Just("1".to_owned()))).prop_map(|(any, value)| {
            let headers = BTreeMap::from([("h".to_owned(), value), ("i".to_owned(), None)]);
            Some(HeaderMatch { any, headers })
        }),
    ];
    (exchange(), destination, key, headers).prop_map(|(source, destination, routing_key, headers)| Binding {
        source,
        destination,
        routing_key,
        headers,
    })
}

pub(crate) fn target() -> impl Strategy<Value = Target> {
    prop_oneof![
        3 => queue().prop_map(Target::Queue),
        2 => (exchange(), prop::bool::weighted(0.2))
            .prop_map(|(name, mandatory)| Target::Exchange { name, mandatory }),
    ]
}

fn routing_fields() -> impl Strategy<Value = Option<Box<RoutingFields>>> {
    let key = select(vec!["", "a", "a.b", "a.c", "b"]).prop_map(str::to_owned);
    let header = |name: &'static str| {
        prop::option::of(select(vec!["1", "2"])).prop_map(move |value| value.map(|value| (name, value)))
    };
    let group = select(vec!["", "g", "h", "i"]).prop_map(str::to_owned);
    let dedup_id = prop_oneof![2 => Just(""), 1 => select(vec!["x", "y", "z"])].prop_map(str::to_owned);
    let all = (key, header("h"), header("i"), group, dedup_id);
    all.prop_map(|(routing_key, h, i, group, dedup_id)| {
        let headers = [h, i].into_iter().flatten();
        let routing_fields = RoutingFields {
            routing_key,
            group,
            headers: headers.map(|(n, v)| (n.to_owned(), v.to_owned())).collect(),
            dedup_id,
        };
        (routing_fields != RoutingFields::default()).then(|| routing_fields.into())
    })
}

fn session() -> impl Strategy<Value = SessionId> {
    (1..3_u64).prop_map(SessionId)
}

fn consumer() -> impl Strategy<Value = ConsumerId> {
    (1..3_u32).prop_map(ConsumerId)
}

fn node() -> impl Strategy<Value = NodeId> {
    (1..3_u64).prop_map(NodeId)
}

fn lease() -> impl Strategy<Value = Option<Millis>> {
    prop::option::of(select(vec![Millis(100), Millis(1_000), Millis(20_000)]))
}

pub(crate) fn new_message() -> impl Strategy<Value = NewMessage> {
    let span = || prop_oneof![6 => Just(0), 1 => select(vec![1_u64, 1_000, 5_000])].prop_map(Millis);
    let priority = prop_oneof![3 => Just(0), 1 => 0..10_u8];
    let deliver_at = prop_oneof![6 => Just(0), 1 => 1_000..3_000_u64].prop_map(Timestamp);
    let all = (span(), deliver_at, span(), priority, routing_fields());
    all.prop_map(|(delay, deliver_at, ttl, priority, routing_fields)| NewMessage {
        is_lowest: false,
        delay,
        deliver_at,
        ttl,
        priority,
        routing_fields,
    })
}

fn verdict() -> impl Strategy<Value = Verdict> {
    let reason = || select(vec!["", "disk full"]).prop_map(str::to_owned);
    prop_oneof![
        3 => Just(Verdict::Ack),
        3 => (prop::option::of(select(vec![Millis(0), Millis(700)])), reason())
            .prop_map(|(delay, reason)| Verdict::Nack { delay, reason }),
        1 => Just(Verdict::Release),
        2 => reason().prop_map(|reason| Verdict::DeadLetter { reason }),
        1 => lease().prop_map(|lease| Verdict::Extend { lease }),
    ]
}

fn dedup_window() -> impl Strategy<Value = Option<Millis>> {
    prop::option::weighted(0.3, select(vec![0, 500, 5_000]).prop_map(Millis))
}

fn dedup_count_max() -> impl Strategy<Value = Option<u32>> {
    prop::option::weighted(0.3, 1..4_u32)
}

/// Where dead letters go.
fn letters() -> impl Strategy<Value = SettingsPatch> {
    let key = prop::option::weighted(0.3, prop::option::of(Just("a".to_owned())));
    prop_oneof![
        3 => prop::option::of(prop::option::of(queue())).prop_map(|dead_letter_queue| SettingsPatch {
            dead_letter_queue,
            ..SettingsPatch::default()
        }),
        3 => (prop::option::of(exchange()), key).prop_map(|(exchange, dead_letter_routing_key)| SettingsPatch {
            dead_letter_queue: Some(None),
            dead_letter_exchange: Some(exchange),
            dead_letter_routing_key,
            ..SettingsPatch::default()
        }),
    ]
}

fn patch() -> impl Strategy<Value = SettingsPatch> {
    let all = (patch_of_bounds(), patch_of_order(), patch_of_limits());
    all.prop_map(|(bounds, order, limits)| SettingsPatch {
        priority_ageing: order.priority_ageing,
        group_concurrency: order.group_concurrency,
        group_weights: order.group_weights,
        single_active_consumer: order.single_active_consumer,
        ..with_limits(bounds, &limits)
    })
    .boxed()
}

fn with_limits(patch: SettingsPatch, limits: &SettingsPatch) -> SettingsPatch {
    SettingsPatch {
        rate_limit: limits.rate_limit,
        rate_burst: limits.rate_burst,
        group_rate_limit: limits.group_rate_limit,
        group_rate_burst: limits.group_rate_burst,
        leased_max: limits.leased_max,
        ..patch
    }
}

fn patch_of_limits() -> impl Strategy<Value = SettingsPatch> {
    let rates =
        ["none", "none", "1/s", "3/s", "25/s", "2/7s", "1/min"].map(|text| Rate::parse(text).unwrap());
    let rate = |chance| prop::option::weighted(chance, select(rates.to_vec()));
    let count = || prop::option::weighted(0.25, 0..4_u32);
    (rate(0.3), count(), rate(0.5), count(), count()).prop_map(
        |(rate_limit, rate_burst, group_rate_limit, group_rate_burst, leased_max)| SettingsPatch {
            rate_limit,
            rate_burst,
            group_rate_limit,
            group_rate_burst,
            leased_max,
            ..SettingsPatch::default()
        },
    )
}

fn patch_of_order() -> impl Strategy<Value = SettingsPatch> {
    let weights = select(vec![vec![], vec![("g", 3)], vec![("g", 2), ("h", 5)]]);
    let weights = weights.prop_map(|weights| weights.into_iter().map(|(g, w)| (g.to_owned(), w)).collect());
    (
        prop::option::weighted(0.2, select(vec![0, 300, 1_000]).prop_map(Millis)),
        prop::option::weighted(0.3, 1..4_u32),
        prop::option::weighted(0.3, weights),
        prop::option::weighted(0.2, any::<bool>()),
    )
        .prop_map(
            |(priority_ageing, group_concurrency, group_weights, single_active_consumer)| SettingsPatch {
                priority_ageing,
                group_concurrency,
                group_weights,
                single_active_consumer,
                ..SettingsPatch::default()
            },
        )
}

fn patch_of_bounds() -> impl Strategy<Value = SettingsPatch> {
    (
        prop::option::of(select(vec![1_000, 30_000]).prop_map(Millis)),
        prop::option::of(0..3_u32),
        letters(),
        prop::option::weighted(0.3, select(vec![0_u64, 1, 3, 8])),
        prop::option::weighted(0.2, select(vec![0_u64, 60, 120])),
        prop::option::of(select(vec![Overflow::Reject, Overflow::DropHead])),
        prop::option::weighted(0.3, select(vec![0, 1_000, 5_000]).prop_map(Millis)),
        prop::option::of(select(vec![0, 500]).prop_map(Millis)),
        prop::option::of(select(vec![0, 800, 60_000]).prop_map(Millis)),
        (dedup_window(), dedup_count_max()),
    )
        .prop_map(
            |(
                lease,
                deliveries_max,
                letters,
                length_max,
                bytes_max,
                overflow,
                message_ttl,
                backoff_initial,
                backoff_max,
                (dedup_window, dedup_count_max),
            )| SettingsPatch {
                lease,
                deliveries_max,
                length_max,
                bytes_max,
                overflow,
                message_ttl,
                backoff_initial,
                backoff_max,
                dedup_window,
                dedup_count_max,
                ..letters
            },
        )
}

impl PlannedId {
    /// `asked` has the last sequence of each client.
    fn to_id(self, asked: &mut [u64; 4]) -> Option<RequestId> {
        let (client, sequence, unanswered) = match self {
            PlannedId::None => return None,
            PlannedId::Any(id) => return Some(id),
            PlannedId::Next { client, unanswered } => {
                let last = &mut asked[usize::try_from(client).unwrap()];
                *last += 1;
                (client, *last, unanswered)
            }
            PlannedId::Repeated { client, ago } => {
                let last = asked[usize::try_from(client).unwrap()];
                (client, last.saturating_sub(ago).max(1), 4)
            }
        };
        let oldest_unanswered = sequence.saturating_sub(unanswered).max(1);
        Some(RequestId {
            client: ClientId(client),
            sequence,
            oldest_unanswered,
        })
    }
}

fn settle(settlements: &[(prop::sample::Index, Verdict)], tokens: &[Token]) -> Vec<Settlement> {
    let settlements = settlements.iter().map(|(n, verdict)| Settlement {
        token: *n.get(tokens),
        verdict: verdict.clone(),
    });
    settlements.collect()
}

/// Names messages with which it can be done: of that queue if it has such, else
/// of another.
fn operate(
    broker: &StateMachine,
    queue: &QueueName,
    messages: &[(prop::sample::Index, bool)],
    operation: &Operation,
) -> Command {
    let mut operation = operation.clone();
    let all = |queue: &QueueName| -> Vec<MessageView> {
        let browsed = broker.browse(queue, 0, usize::MAX, usize::MAX, &Filter::default());
        browsed.map_or(Vec::new(), |browsed| browsed.messages)
    };
    let candidates = |queue: &QueueName| -> Vec<MessageView> {
        let mut messages = all(queue);
        messages.retain(|message| match &operation {
            Operation::Redrive { .. } => message.dead.is_some() || message.dead_letter.is_some(),
            Operation::UndoRedrive { .. } => message.redrive.is_some(),
            _ => true,
        });
        messages
    };
    let others = broker
        .queues(None, usize::MAX)
        .into_iter()
        .map(|queue| queue.name);
    let others: Vec<QueueName> = others.collect();
    let marked = others.iter().flat_map(all).find_map(|message| message.redrive);
    let mut queues = std::iter::once(queue.clone()).chain(others);
    let queue = queues.find(|queue| !candidates(queue).is_empty());
    let queue = queue.unwrap_or_else(|| QueueName::new("a").unwrap());
    let candidates = candidates(&queue);
    match &mut operation {
        Operation::UndoRedrive { redrive } => {
            *redrive = candidates.last().and_then(|message| message.redrive).unwrap_or(0);
        }
        Operation::Redrive {
            continues: Some(began @ 0),
            ..
        } => *began = marked.unwrap_or(1),
        _ => {}
    }
    let unknown = MessageId { index: 1, number: 77 };
    let select_one = |(n, by_id): &(prop::sample::Index, bool)| {
        let candidate = candidates.get(n.index(candidates.len().max(1)));
        match candidate {
            Some(message) if *by_id => Selector::Message(message.id),
            None if *by_id => Selector::Message(unknown),
            Some(message) if !message.dedup_id.is_empty() => Selector::DedupId(message.dedup_id.clone()),
            _ => Selector::DedupId("x".to_owned()),
        }
    };
    let messages = messages.iter().map(select_one).collect();
    Command::Operate {
        queue,
        messages,
        operation,
    }
}

/// Reads the routing keys and headers of waiting dead letters from the log, as a leader does.
fn route_letters(broker: &StateMachine, log: &[Entry]) -> Command {
    let Some((queue, unread)) = broker.unread_letters(None) else {
        return Command::Tick;
    };
    let read = |id: MessageId| {
        let entry = log.iter().find(|entry| entry.meta.index == id.index)?;
        let publishes = entry
            .requests
            .iter()
            .flat_map(|request| request.command.publishes());
        let mut messages =
            publishes.flat_map(|publish| publish.messages.iter().map(move |message| (publish, message)));
        let (publish, message) = messages.nth(id.number as usize)?;
        let fields = message.routing_fields.as_deref().cloned().unwrap_or_default();
        Some(StoredFields {
            exchange: publish.target.exchange().cloned(),
            routing_key: fields.routing_key,
            extra_keys: Vec::new(),
            headers: broker.routes_by_header("").then_some(fields.headers),
        })
    };
    let letters = unread
        .iter()
        .map(|letter| (letter.position, read(letter.id)))
        .collect();
    Command::RouteLetters { queue, letters }
}

/// The same named logs at every call.
pub(crate) fn logs() -> Vec<(String, Vec<Entry>)> {
    let mut runner = TestRunner::deterministic();
    let log = |number| {
        let plan = any_plan().new_tree(&mut runner).unwrap().current();
        (format!("random/{number}"), log_of(&plan))
    };
    (0..40).map(log).collect()
}

/// Turns a plan into a log, by running it.
pub(crate) fn log_of(plan: &[PlannedEntry]) -> Vec<Entry> {
    let mut broker = StateMachine::new();
    let mut tokens: Vec<Token> = Vec::new();
    let mut epochs: Vec<u64> = vec![0];
    let mut asked = [0_u64; 4];
    let mut leader = Leader::default();
    let mut log = Vec::new();
    let mut at = 1_000;
    for (n, planned) in plan.iter().enumerate() {
        at += planned.passes;
        if planned.passes >= 610_000 {
            // All clients were forgotten, and come under new ids.
            asked = [0; 4];
        }
        let stamp = Timestamp(at - at.min(planned.behind));
        let mut contents = Vec::new();
        let mut requests = Vec::new();
        for (id, planned) in &planned.requests {
            let command = match planned {
                Planned::Command(command) => (**command).clone(),
                Planned::Schedule(change) => {
                    let command = leader.propose(change, &broker, stamp.max(broker.now()));
                    contents.extend(vec![20; command.as_ref().map_or(0, Command::contents)]);
                    command.unwrap_or(Command::Tick)
                }
                Planned::Publish { target, messages } => {
                    contents.extend(messages.iter().map(|(_, bytes)| *bytes));
                    let messages = messages.iter().map(|(message, _)| message.clone()).collect();
                    let target = target.clone();
                    Command::Publish(Publish { target, messages })
                }
                Planned::Settle(settlements) => {
                    // Mostly of the last few leases, so that many are current.
                    let recent = &tokens[tokens.len().saturating_sub(6)..];
                    match recent {
                        [] => Command::Tick,
                        _ => Command::Settle {
                            settlements: settle(settlements, recent),
                        },
                    }
                }
                Planned::Transact(settlements, publishes) => {
                    let recent = &tokens[tokens.len().saturating_sub(3)..];
                    let mut settlements = match recent {
                        [] => Vec::new(),
                        _ => settle(settlements, recent),
                    };
                    if n % 8 > 0 {
                        // Else there may be some that name a lease twice.
                        settlements.sort_by_key(|settlement| settlement.token);
                        settlements.dedup_by_key(|settlement| {
                            (
                                settlement.token,
                                matches!(settlement.verdict, Verdict::Annotate(_)),
                            )
                        });
                    }
                    contents.extend(
                        publishes
                            .iter()
                            .flat_map(|(_, messages)| messages.iter().map(|(_, bytes)| *bytes)),
                    );
                    let publishes = publishes.iter().map(|(target, messages)| Publish {
                        target: target.clone(),
                        messages: messages.iter().map(|(message, _)| message.clone()).collect(),
                    });
                    Command::Transact {
                        settlements,
                        publishes: publishes.collect(),
                    }
                }
                Planned::Operate(queue, messages, operation) => operate(&broker, queue, messages, operation),
                Planned::LinkCredit(session, consumer, n, credit) => {
                    let recent = &tokens[tokens.len().saturating_sub(4)..];
                    Command::SetLinkCredit {
                        session: *session,
                        consumer: *consumer,
                        passed: if recent.is_empty() { 0 } else { n.get(recent).grant },
                        credit: *credit,
                    }
                }
                Planned::RouteLetters => route_letters(&broker, &log),
                Planned::Abort(session) => Command::AbortSession {
                    session: *session,
                    epoch: broker.session(*session).map_or(0, |view| view.epoch),
                },
                Planned::Close(session, n) => {
                    let recent = &epochs[epochs.len().saturating_sub(2)..];
                    Command::CloseSession {
                        session: *session,
                        epoch: *n.get(recent),
                    }
                }
            };
            requests.push(Request {
                id: id.to_id(&mut asked),
                command,
            });
        }
        let index = 1 + 2 * n as u64;
        let entry = Entry {
            meta: Meta {
                index,
                at: stamp,
                digest: index,
            },
            requests,
            contents,
        };
        let applied = entry.apply(&mut broker);
        for outcome in &applied.outcomes {
            match outcome {
                Ok(Reply::Leased(leased)) => tokens.extend(leased.iter().map(|leased| leased.token)),
                Ok(Reply::Attached { epoch, .. }) => epochs.push(*epoch),
                _ => {}
            }
        }
        for effect in &applied.effects {
            match effect {
                Effect::Deliver { leased, .. } => tokens.push(leased.token),
                Effect::LeaseAnswered { leased, .. } => {
                    tokens.extend(leased.iter().map(|leased| leased.token));
                }
                _ => {}
            }
        }
        log.push(entry);
    }
    log
}
