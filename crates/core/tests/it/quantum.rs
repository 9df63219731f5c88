//! Which consumers receive more than one message per turn, and which never do.

use std::convert::Infallible;

use quorate_core::command::{Command, NewMessage, Publish, Request, Settlement, Verdict};
use quorate_core::effect::Effect;
use quorate_core::ids::{ConsumerId, Incarnation, Millis, NodeId, QueueName, SessionId, Timestamp, Token};
use quorate_core::limits::{FEW_CONSUMERS, QUANTUM_MAX, QUICK_ACK};
use quorate_core::{Meta, StateMachine};

const MANY: usize = FEW_CONSUMERS + 1;
const BURST: usize = 700;

#[test]
fn quick_consumers_come_to_take_several_and_all_get_their_share() {
    let mut pool = Pool::new(MANY, 1_000);
    let turns: Vec<_> = (0..12).map(|_| pool.work(BURST, 0)).collect();
    assert_eq!(turns[..4], [1, 2, 4, 8]);
    assert_eq!(turns.iter().max(), Some(&(QUANTUM_MAX as usize)));
    let share = 12 * BURST / MANY;
    assert!(
        pool.served
            .iter()
            .all(|served| served.abs_diff(share) < share / 5),
        "{:?}",
        pool.served
    );
}

#[test]
fn few_consumers_slow_ones_and_those_with_little_credit_take_one() {
    for (consumers, credit, ms) in [(FEW_CONSUMERS, 1_000, 0), (MANY, 1_000, QUICK_ACK.0), (100, 1, 0)] {
        let mut pool = Pool::new(consumers, credit);
        for _ in 0..5 {
            assert_eq!(pool.work(100, ms), 1, "{consumers} with {credit}, {ms} ms");
        }
    }
}

#[test]
fn a_trickle_is_dealt_out_singly_and_earns_no_more_than_two() {
    let mut pool = Pool::new(MANY, 1_000);
    for _ in 0..50 {
        assert_eq!(pool.work(8, 0), 1);
    }
    assert_eq!(pool.work(BURST, 0), 2);
}

#[test]
fn who_is_slow_once_or_fails_begins_anew() {
    let nack = Verdict::Nack {
        delay: Some(Millis(60_000)),
        reason: String::new(),
    };
    for (verdict, ms) in [(Verdict::Ack, QUICK_ACK.0), (nack, 0)] {
        let mut pool = Pool::new(MANY, 1_000);
        assert_eq!([0; 3].map(|ms| pool.work(BURST, ms)), [1, 2, 4]);
        pool.verdict = verdict;
        assert_eq!([ms; 2].map(|ms| pool.work(BURST, ms)), [8, 1]);
    }
}

/// Consumers of one queue. Every entry is applied to a copy from a snapshot as well, which must do the same.
struct Pool {
    broker: StateMachine,
    verdict: Verdict,
    /// Messages of each consumer so far.
    served: Vec<usize>,
}

fn jobs() -> QueueName {
    QueueName::new("jobs").unwrap()
}

impl Pool {
    fn new(consumers: usize, credit: u32) -> Self {
        let mut pool = Self {
            broker: StateMachine::new(),
            verdict: Verdict::Ack,
            served: vec![0; consumers],
        };
        let (session, node, incarnation) = (SessionId(1), NodeId(1), Incarnation(1));
        pool.after(
            0,
            Command::DeclareQueue {
                name: jobs(),
                settings: Box::default(),
            },
        );
        pool.after(
            0,
            Command::AttachSession {
                session,
                node,
                incarnation,
            },
        );
        for consumer in (0..).map(ConsumerId).take(consumers) {
            let consume = Command::Consume {
                session,
                consumer,
                queue: jobs(),
                credit,
                lease: None,
                name: String::new(),
                priority: 0,
            };
            pool.after(0, consume);
        }
        pool
    }

    /// Publishes `count` messages at once and settles them after `ms` milliseconds. Returns the longest turn.
    fn work(&mut self, count: usize, ms: u64) -> usize {
        let publish = Publish::to_queue(jobs(), vec![NewMessage::default(); count]);
        let delivered = self.after(0, Command::Publish(publish));
        assert_eq!(delivered.len(), count);
        let mut settlements = Vec::new();
        for &(consumer, token) in &delivered {
            self.served[consumer.0 as usize] += 1;
            let verdict = self.verdict.clone();
            settlements.push(Settlement { token, verdict });
        }
        self.after(ms, Command::Settle { settlements });
        let turns = delivered.chunk_by(|one, next| one.0 == next.0);
        turns.map(<[_]>::len).max().unwrap()
    }

    fn after(&mut self, ms: u64, command: Command) -> Vec<(ConsumerId, Token)> {
        let mut pieces = Vec::new();
        let Ok(()) = self.broker.snapshot().write(&mut |piece| {
            pieces.push(Ok::<_, Infallible>(piece.to_vec()));
            Ok::<_, Infallible>(())
        });
        let mut copy = StateMachine::restore(pieces.into_iter()).unwrap();
        let meta = Meta {
            index: copy.index() + 1,
            at: Timestamp(copy.now().0 + ms),
            digest: 0,
        };
        let contents = vec![1; command.contents()];
        let requests = [Request { id: None, command }];
        let applied = self.broker.apply(meta, &requests, &contents);
        assert_eq!(applied, copy.apply(meta, &requests, &contents));
        let delivered = applied.effects.into_iter().filter_map(|effect| match effect {
            Effect::Deliver { consumer, leased, .. } => Some((consumer, leased.token)),
            _ => None,
        });
        delivered.collect()
    }
}
