//! Stored offsets and their owners, against a model of two names of one stream.

use proptest::prelude::*;
use quorate_core::access::Secret;
use quorate_core::command::{Command, SettingsPatch};
use quorate_core::ids::{Incarnation, NodeId, SessionId, UserName};
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::policy::QueueType;
use quorate_core::schedule::Owner;
use quorate_core::stream::{ReaderCaller, ReaderChange};

use crate::log::{Log, queue};

const NAMES: [&str; 2] = ["billing", "search"];

#[derive(Clone, Copy, Debug)]
enum Step {
    Claim(u64),
    Store(u64),
    Reset(u64),
    Delete,
    /// The reader's session ends, and it gets another.
    End,
}

#[derive(Clone, Copy)]
struct Name {
    offset: u64,
    /// The session that has claimed it last, unless it was reset since.
    holder: Option<SessionId>,
    /// The number of its user.
    owner: Option<u8>,
}

/// Users 0 and 1 have the same name, as a deleted user and a later one do.
fn user(number: u8) -> Owner {
    Owner {
        name: UserName::new(if number < 2 { "ann" } else { "bob" }).unwrap(),
        key: Secret([number; 32]),
    }
}

/// The number of a user, and whether the caller may configure the stream.
fn caller() -> impl Strategy<Value = (Option<u8>, bool)> {
    (prop::option::weighted(0.7, 0..3_u8), any::<bool>())
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..20_u64).prop_map(Step::Claim),
        6 => (0..20_u64).prop_map(Step::Store),
        1 => (0..20_u64).prop_map(Step::Reset),
        1 => Just(Step::Delete),
        2 => Just(Step::End),
    ]
}

fn attach(log: &mut Log, session: SessionId) -> u64 {
    let (node, incarnation) = (NodeId(1), Incarnation(1));
    match log.outcome(Command::AttachConnection {
        session,
        node,
        incarnation,
    }) {
        Ok(Reply::Attached { epoch, .. }) => epoch,
        other => panic!("{other:?}"),
    }
}

proptest! {
    #![proptest_config(crate::support::few_cases())]

    #[test]
    fn only_the_last_reader_of_a_name_stores_its_offset_and_only_its_owner_changes_it(
        steps in prop::collection::vec((0..2_usize, 0..3_usize, caller(), step()), 1..90),
    ) {
        let mut log = Log::new();
        log.declare("events", SettingsPatch { queue_type: Some(QueueType::Stream), ..SettingsPatch::default() });
        let stream = log.broker.queue_named(&queue("events")).unwrap();
        let mut sessions = [100, 101, 102].map(|id| (SessionId(id), attach(&mut log, SessionId(id))));
        let mut names: [Option<Name>; 2] = [None; 2];
        for (place, reader, (by, may_configure), step) in steps {
            let ((session, epoch), name) = (sessions[reader], &mut names[place]);
            let (holder, owner) = (name.and_then(|name| name.holder), name.and_then(|name| name.owner));
            let active = holder.filter(|holder| sessions.iter().any(|(live, _)| live == holder));
            let (change, is_possible, after) = match step {
                Step::End => {
                    log.run(Command::CloseSession { session, epoch });
                    let next = SessionId(session.0 + 3);
                    sessions[reader] = (next, attach(&mut log, next));
                    continue;
                }
                Step::Claim(start) => (
                    ReaderChange::Claim { session, stream, start },
                    active.is_none() || active == Some(session),
                    Some(Name { offset: name.map_or(start, |name| name.offset), holder: Some(session), owner: owner.or(by) }),
                ),
                Step::Store(offset) => (
                    ReaderChange::Store { session, offset },
                    holder == Some(session),
                    name.map(|name| Name { offset: name.offset.max(offset), holder, owner: owner.or(by) }),
                ),
                Step::Reset(offset) => (
                    ReaderChange::Reset(offset),
                    true,
                    Some(Name { offset, holder: None, owner: name.map_or(by, |name| name.owner) }),
                ),
                Step::Delete => (ReaderChange::Delete, name.is_some() && active.is_none(), None),
            };
            let reads = matches!(step, Step::Claim(_) | Step::Store(_));
            let is_allowed = may_configure || name.is_none() || if owner.is_some() { owner == by } else { reads };
            let caller = Box::new(ReaderCaller { user: by.map(user), may_configure });
            let command = Command::ChangeReaderAs { queue: queue("events"), reader: NAMES[place].to_owned(), change, caller };
            let outcome = log.outcome(command);
            let is_right = match &outcome {
                Ok(reply) => {
                    let expected = if reads { Reply::Done } else { Reply::FormerOffset(name.map(|name| name.offset)) };
                    is_allowed && is_possible && *reply == expected
                }
                Err(Rejection::ForeignReader(..)) => !is_allowed,
                Err(Rejection::ReaderActive(..) | Rejection::StaleReader(..) | Rejection::ReaderNotFound(..)) => {
                    is_allowed && !is_possible
                }
                Err(_) => false,
            };
            prop_assert!(is_right, "I54: {:?} gave {:?}", change, outcome);
            if outcome.is_ok() {
                *name = after;
            }
            for (name, expected) in NAMES.iter().zip(names) {
                let stored = log.broker.named_reader(stream, name).map(|reader| (reader.offset, reader.owner.as_deref().cloned()));
                prop_assert_eq!(stored, expected.map(|name| (name.offset, name.owner.map(user))), "I54: the name {}", name);
            }
        }
    }
}
