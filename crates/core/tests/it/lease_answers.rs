//! The response to a lease request fits the default message limit of gRPC libraries.

use std::assert_matches;

use quorate_core::command::{Command, NewMessage, Publish, Request, SettingsPatch};
use quorate_core::effect::Effect;
use quorate_core::ids::{ClientId, Millis, NodeId, QueueName, RequestId, Timestamp};
use quorate_core::outcome::Reply;
use quorate_core::{Applied, Meta, StateMachine, invariants};

const KIB: u32 = 1 << 10;

#[test]
fn an_answer_ends_before_it_passes_4_mib_and_a_larger_message_comes_alone() {
    let mut broker = with_queue();
    publish(
        &mut broker,
        &[[64 * KIB; 70].as_slice(), &[5_000 * KIB, 1]].concat(),
    );
    assert_eq!([(); 5].map(|()| lease(&mut broker)), [63, 7, 1, 1, 0]);
}

#[test]
fn small_messages_are_limited_by_their_count_only() {
    let mut broker = with_queue();
    publish(&mut broker, &[KIB; 1_200]);
    assert_eq!(lease(&mut broker), 1_000);
}

#[test]
fn a_lease_that_waits_has_the_same_limit() {
    let mut broker = with_queue();
    let id = RequestId {
        client: ClientId(1),
        sequence: 1,
        oldest_unanswered: 1,
    };
    apply(&mut broker, Some(id), lease_command(Millis(1_000)), &[]);
    let effects = publish(&mut broker, &[64 * KIB; 70]).effects;
    assert_matches!(&effects[..], [Effect::LeaseAnswered { leased, .. }] if leased.len() == 63);
    assert_eq!(lease(&mut broker), 7);
}

fn queue() -> QueueName {
    QueueName::new("jobs").unwrap()
}

fn with_queue() -> StateMachine {
    let mut broker = StateMachine::new();
    let (name, settings) = (queue(), SettingsPatch::default());
    apply(
        &mut broker,
        None,
        Command::DeclareQueue {
            name,
            settings: Box::new(settings),
        },
        &[],
    );
    broker
}

fn publish(broker: &mut StateMachine, contents: &[u32]) -> Applied {
    let publish = Publish::to_queue(queue(), vec![NewMessage::default(); contents.len()]);
    apply(broker, None, Command::Publish(publish), contents)
}

fn lease_command(wait: Millis) -> Command {
    Command::Lease {
        queue: queue(),
        count_max: 1_000,
        lease: None,
        wait,
        node: NodeId(1),
    }
}

/// How many messages one lease gets.
fn lease(broker: &mut StateMachine) -> usize {
    match &apply(broker, None, lease_command(Millis(0)), &[]).outcomes[..] {
        [Ok(Reply::Leased(leased))] => leased.len(),
        other => panic!("{other:?}"),
    }
}

fn apply(broker: &mut StateMachine, id: Option<RequestId>, command: Command, contents: &[u32]) -> Applied {
    let meta = Meta {
        index: broker.index() + 1,
        at: Timestamp(1),
        digest: 0,
    };
    let applied = broker.apply(meta, &[Request { id, command }], contents);
    assert!(invariants::check(broker).is_empty());
    applied
}
