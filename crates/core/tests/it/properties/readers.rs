//! Stored offsets, against a model of two names of one stream.

use proptest::prelude::*;
use quorate_core::command::{Command, SettingsPatch};
use quorate_core::ids::{Incarnation, NodeId, SessionId};
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::policy::QueueType;
use quorate_core::stream::ReaderChange;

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
    owner: Option<SessionId>,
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
    fn only_the_last_reader_of_a_name_stores_its_offset(
        steps in prop::collection::vec((0..2_usize, 0..3_usize, step()), 1..60),
    ) {
        let mut log = Log::new();
        log.declare("events", SettingsPatch { queue_type: Some(QueueType::Stream), ..SettingsPatch::default() });
        let stream = log.broker.queue_named(&queue("events")).unwrap();
        let mut sessions = [100, 101, 102].map(|id| (SessionId(id), attach(&mut log, SessionId(id))));
        let mut names: [Option<Name>; 2] = [None; 2];
        for (place, reader, step) in steps {
            let ((session, epoch), name) = (sessions[reader], &mut names[place]);
            let owner = name.and_then(|name| name.owner);
            let active = owner.filter(|owner| sessions.iter().any(|(live, _)| live == owner));
            let (change, is_done, after) = match step {
                Step::End => {
                    log.run(Command::CloseSession { session, epoch });
                    let next = SessionId(session.0 + 3);
                    sessions[reader] = (next, attach(&mut log, next));
                    continue;
                }
                Step::Claim(start) => (
                    ReaderChange::Claim { session, stream, start },
                    active.is_none() || active == Some(session),
                    Some(Name { offset: name.map_or(start, |name| name.offset), owner: Some(session) }),
                ),
                Step::Store(offset) => (
                    ReaderChange::Store { session, offset },
                    owner == Some(session),
                    name.map(|name| Name { offset: name.offset.max(offset), ..name }),
                ),
                Step::Reset(offset) => (ReaderChange::Reset(offset), true, Some(Name { offset, owner: None })),
                Step::Delete => (ReaderChange::Delete, name.is_some() && active.is_none(), None),
            };
            let command = Command::ChangeReader { queue: queue("events"), reader: NAMES[place].to_owned(), change };
            let outcome = log.outcome(command);
            let is_refused = matches!(
                outcome,
                Err(Rejection::ReaderActive(..) | Rejection::StaleReader(..) | Rejection::ReaderNotFound(..))
            );
            prop_assert_eq!((outcome.is_ok(), is_refused), (is_done, !is_done), "I54: {:?} gave {:?}", change, outcome);
            if is_done {
                *name = after;
            }
            for (name, expected) in NAMES.iter().zip(names) {
                let stored = log.broker.named_reader(stream, name).map(|reader| reader.offset);
                prop_assert_eq!(stored, expected.map(|name| name.offset), "I54: the offset of {}", name);
            }
        }
    }
}
