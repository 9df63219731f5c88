//! A test broker with one session, and helpers that build commands.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_core::command::{
    Annotations, Binding, Command, Destination, ExchangeKind, ExchangeSettingsPatch, NewMessage, Publish,
    Request, RoutingFields, SettingsPatch, Settlement, Verdict,
};
use quorate_core::effect::{Effect, Leased};
use quorate_core::ids::{
    ConsumerId, ExchangeName, Incarnation, MessageId, NodeId, QueueName, SessionId, Timestamp,
};
use quorate_core::outcome::{Outcome, Reply};
use quorate_core::{Applied, MachineVersion, Meta, QueueCounts, StateMachine};

use crate::support;

macro_rules! patch {
    ($($field:ident: $value:expr),*) => { SettingsPatch { $($field: Some($value),)* ..SettingsPatch::default() } };
}
pub(crate) use patch;

pub(crate) const SESSION: SessionId = SessionId(7);

/// The content of a message for which a test gives none.
pub(crate) const FILLER: Bytes = Bytes::from_static(b"x");

pub(crate) struct Log {
    pub(crate) broker: StateMachine,
    pub(crate) now: u64,
    /// The contents of its entries by key, except those that the broker has dropped.
    pub(crate) contents: BTreeMap<MessageId, Bytes>,
}

impl Log {
    pub(crate) fn new() -> Self {
        Self::at(MachineVersion::NEWEST)
    }

    pub(crate) fn at(to: MachineVersion) -> Self {
        let mut log = Self {
            broker: StateMachine::before_log(),
            now: 1_000,
            contents: BTreeMap::new(),
        };
        log.run(Command::Upgrade { to });
        log.run(attach());
        log
    }

    pub(crate) fn outcome(&mut self, command: Command) -> Outcome {
        let contents = vec![FILLER; command.contents()];
        self.apply_with(command, &contents).outcomes.remove(0)
    }

    pub(crate) fn apply_with(&mut self, command: Command, contents: &[Bytes]) -> Applied {
        self.apply_at(self.broker.index() + 1, command, contents)
    }

    /// Goes on from a snapshot after the command, which also checks the invariants.
    pub(crate) fn apply_at(&mut self, index: u64, command: Command, contents: &[Bytes]) -> Applied {
        let (at, digest) = (Timestamp(self.now), 0);
        let lengths = Vec::from_iter(contents.iter().map(|it| it.len() as u32));
        let applied = (self.broker).apply(
            Meta { index, at, digest },
            &[Request { id: None, command }],
            &lengths,
        );
        support::go_on_from_snapshot(&mut self.broker);
        let keys = (0..).map(|number| MessageId { index, number });
        self.contents.extend(keys.zip(contents.iter().cloned()));
        for effect in &applied.effects {
            if let Effect::ContentDropped { id } = effect {
                self.contents.remove(id);
            }
        }
        applied
    }

    /// A command that must succeed; returns its deliveries.
    pub(crate) fn run(&mut self, command: Command) -> Vec<Leased> {
        let contents = vec![FILLER; command.contents()];
        let applied = self.apply_with(command, &contents);
        assert!(applied.outcomes[0].is_ok(), "{applied:?}");
        support::deliveries(applied)
    }

    /// A new queue has no backoff unless the settings give one, as under the released versions.
    pub(crate) fn declare(&mut self, name: &str, mut settings: SettingsPatch) {
        if self.broker.machine_version() >= MachineVersion::V7 && self.broker.settings(&queue(name)).is_none()
        {
            settings.backoff_initial.get_or_insert_default();
        }
        self.run(Command::DeclareQueue {
            name: queue(name),
            settings: Box::new(settings),
        });
    }

    pub(crate) fn publish(&mut self, name: &str, priorities: &[u8]) {
        let messages = priorities.iter().map(|priority| message("", *priority)).collect();
        self.run(Command::Publish(Publish::to_queue(queue(name), messages)));
    }

    pub(crate) fn get(&mut self, name: &str) -> Option<Leased> {
        match self.outcome(get(name)) {
            Ok(Reply::Leased(mut leased)) => leased.pop(),
            other => panic!("{other:?}"),
        }
    }

    /// Returns the deliveries that follow.
    pub(crate) fn settle(&mut self, leases: &[Leased], verdict: &Verdict) -> Vec<Leased> {
        let settlement = |leased: &Leased| Settlement {
            token: leased.token,
            verdict: verdict.clone(),
        };
        match leases.iter().map(settlement).collect::<Vec<_>>() {
            settlements if settlements.is_empty() => Vec::new(),
            settlements => self.run(Command::Settle { settlements }),
        }
    }

    pub(crate) fn end_session(&mut self, command: fn(SessionId, u64) -> Command) {
        self.run(command(SESSION, self.broker.session(SESSION).unwrap().epoch));
    }

    pub(crate) fn counts(&self, name: &str) -> QueueCounts {
        self.broker.counts(&queue(name)).unwrap()
    }
}

pub(crate) fn queue(name: &str) -> QueueName {
    QueueName::new(name).unwrap()
}

pub(crate) fn exchange(name: &str) -> ExchangeName {
    ExchangeName::new(name).unwrap()
}

pub(crate) fn message(routing_key: &str, priority: u8) -> NewMessage {
    let routing_fields = RoutingFields {
        routing_key: routing_key.to_owned(),
        ..RoutingFields::default()
    };
    NewMessage {
        priority,
        routing_fields: Some(Box::new(routing_fields)),
        ..NewMessage::default()
    }
}

pub(crate) fn attach() -> Command {
    Command::AttachSession {
        session: SESSION,
        node: NodeId(1),
        incarnation: Incarnation(1),
    }
}

pub(crate) fn get(name: &str) -> Command {
    Command::Get {
        session: SESSION,
        consumer: ConsumerId(0),
        queue: queue(name),
    }
}

pub(crate) fn subscribe(consumer: ConsumerId, name: &str, credit: u32, exclusive: bool) -> Command {
    Command::Subscribe {
        session: SESSION,
        consumer,
        queue: queue(name),
        credit,
        lease: None,
        name: String::new(),
        priority: 0,
        exclusive,
    }
}

pub(crate) fn link_credit(consumer: ConsumerId, passed: u64, credit: u32) -> Command {
    Command::SetLinkCredit {
        session: SESSION,
        consumer,
        passed,
        credit,
    }
}

pub(crate) fn annotations(pairs: &[(&str, &str)]) -> Annotations {
    let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), Bytes::copy_from_slice(value.as_bytes()));
    pairs.iter().map(owned).collect()
}

pub(crate) fn annotate(pairs: &[(&str, &str)]) -> Verdict {
    Verdict::Annotate(annotations(pairs))
}

pub(crate) fn declare_exchange(name: &str, settings: ExchangeSettingsPatch) -> Command {
    Command::DeclareExchange {
        name: exchange(name),
        kind: ExchangeKind::Direct,
        settings,
    }
}

pub(crate) fn binding(source: &str, to: &str, routing_key: &str) -> Binding {
    Binding {
        source: exchange(source),
        destination: Destination::Queue(queue(to)),
        routing_key: routing_key.to_owned(),
        headers: None,
    }
}
