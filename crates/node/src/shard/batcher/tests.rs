//! Tests of the lanes, of ordering and of the distribution of outcomes.

use std::assert_matches;
use std::time::Duration;

use bytes::Bytes;
use quorate_core::Repeated;
use quorate_core::command::{Command, Request, Settlement, Verdict};
use quorate_core::ids::{NodeId, QueueId, Timestamp, Token};
use quorate_core::outcome::Reply;
use quorate_raft::{Appended, Epoch, ProposeError, Proposed};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::lanes::{CONGESTION_ENTRIES, Lanes, Merged, ROUND_WEIGHT, merge};
use super::ordering::{Sequence, Undecided};
use super::proposal::{Answer, Caller, Proposal, Waiting};
use super::task::distribute;
use crate::common::config::Limits;
use crate::common::error::BrokerError;
use crate::shard::budget::ByteBudget;

/// A waiting request, with or without a message, and the receiver of its response.
fn waiting(
    sequence: &Sequence,
    contents: Vec<Bytes>,
    deadline: Instant,
) -> (Waiting, oneshot::Receiver<Answer>) {
    let (reply, answer) = oneshot::channel();
    let request = Request {
        id: None,
        command: Command::Settle {
            settlements: Vec::new(),
        },
    };
    let waiting = Waiting {
        weight: contents.iter().map(Bytes::len).sum(),
        proposal: Proposal {
            requests: vec![request],
            contents,
        },
        start: 0,
        deadline,
        caller: caller(&ByteBudget::new(1), sequence, reply),
    };
    (waiting, answer)
}

#[test]
fn who_acks_does_not_stand_behind_those_who_publish() {
    let now = Instant::now();
    let later = now + Limits::default().request_timeout;
    let mut lanes = Lanes::default();
    let mut join = |contents: Vec<Bytes>| lanes.join(waiting(&Sequence::default(), contents, later).0);
    let body = Bytes::from(vec![0; 400 << 10]);
    for _ in 0..3 {
        join(vec![body.clone()]);
    }
    for _ in 0..3_000 {
        join(Vec::new());
    }
    let mut entry = || {
        let merged = merge(&mut lanes, &Undecided::default(), &Limits::default(), now);
        (merged.requests.len(), merged.contents.len())
    };
    assert_eq!(entry(), (2_050, 2), "half of them, and as many bytes as fit");
    assert_eq!(entry(), (953, 1));
    assert_eq!(entry(), (0, 0));
    assert_eq!(lanes.weight, 0);
}

fn add_publish(lanes: &mut Lanes, bytes: usize) {
    let later = Instant::now() + Limits::default().request_timeout;
    lanes.join(waiting(&Sequence::default(), vec![vec![0; bytes].into()], later).0);
}

fn next_entry(lanes: &mut Lanes) -> Merged {
    merge(lanes, &Undecided::default(), &Limits::default(), Instant::now())
}

#[test]
fn a_lone_publisher_never_lingers_and_two_come_to_share_a_round() {
    let (mut lanes, made) = (Lanes::default(), Instant::now());
    lanes.on_applied(1, Duration::ZERO, made);
    add_publish(&mut lanes, 100);
    assert_eq!(lanes.linger(0), None);
    let first = next_entry(&mut lanes);

    add_publish(&mut lanes, 100);
    assert!(lanes.linger(1).is_some());
    lanes.on_applied(first.publishers, Duration::ZERO, made);
    assert!(lanes.linger(0).is_some());
    add_publish(&mut lanes, 100);
    assert_eq!(lanes.linger(0), None);
    assert_eq!(next_entry(&mut lanes).publishers, 2);

    add_publish(&mut lanes, 100);
    assert_eq!(lanes.linger(0), None, "nobody is expected any more");
    add_publish(&mut lanes, ROUND_WEIGHT);
    assert_eq!(lanes.linger(1), None, "it is worth a round");

    next_entry(&mut lanes);
    lanes.on_applied(2, Duration::ZERO, made);
    add_publish(&mut lanes, 100);
    assert!(lanes.linger(0).is_some(), "the first of two waits for the other");
}

#[test]
fn an_ack_waits_for_publishers_that_were_just_answered_and_for_no_others() {
    let (mut lanes, now) = (Lanes::default(), Instant::now());
    lanes.join(waiting(&Sequence::default(), Vec::new(), now).0);
    lanes.on_applied(0, Duration::ZERO, now);
    assert_eq!(lanes.linger(0), None);
    lanes.on_applied(1, Duration::ZERO, now);
    assert!(lanes.linger(0).is_some());
    add_publish(&mut lanes, 100);
    assert_eq!(lanes.linger(0), None);
}

#[test]
fn only_small_entries_of_long_rounds_get_more_places() {
    let (mut lanes, limits) = (Lanes::default(), Limits::default());
    add_publish(&mut lanes, 100);
    assert_eq!(lanes.allowance(&limits).0, 4);
    for _ in 0..100 {
        next_entry(&mut lanes);
        lanes.on_applied(1, Duration::from_millis(5), Instant::now());
        add_publish(&mut lanes, 100);
    }
    assert_eq!(lanes.allowance(&limits).0, 8);
    add_publish(&mut lanes, ROUND_WEIGHT);
    assert_eq!(lanes.allowance(&limits).0, 4);
}

#[test]
fn entries_are_fewer_while_it_is_crowded_and_smaller_until_consumers_have_caught_up() {
    let (mut lanes, limits) = (Lanes::default(), Limits::default());
    lanes.consumer_bias.add(100_000, 50_000);
    assert_eq!(
        lanes.allowance(&limits),
        (4, limits.entry_bytes),
        "there is room for all"
    );
    for _ in 0..8 * CONGESTION_ENTRIES {
        add_publish(&mut lanes, limits.entry_bytes / 4);
    }
    assert_eq!(lanes.allowance(&limits).0, 1);
    let (mut acks, _) = waiting(&Sequence::default(), Vec::new(), lanes.publish[0].deadline);
    let token = Token {
        queue: QueueId(1),
        position: 1,
        attempt: 1,
        grant: 1,
    };
    let settlements = vec![
        Settlement {
            token,
            verdict: Verdict::Ack
        };
        50_000
    ];
    acks.proposal.requests[0].command = Command::Settle { settlements };
    lanes.join(acks);
    assert_eq!(next_entry(&mut lanes).publishers, 1);
    assert_eq!(lanes.allowance(&limits).0, 2);
    assert_eq!(next_entry(&mut lanes).publishers, 4);
}

#[test]
fn a_publish_does_not_wait_for_the_backlog_of_another_stream() {
    let (mut lanes, bulk) = (Lanes::default(), Sequence::default());
    let later = Instant::now() + Limits::default().request_timeout;
    for number in 0..8 {
        lanes.join(waiting(&bulk, vec![vec![number; 400 << 10].into()], later).0);
    }
    let firsts = |merged: Merged| Vec::from_iter(merged.contents.iter().map(|content| content[0]));
    assert_eq!(firsts(next_entry(&mut lanes)), [0, 1]);
    lanes.join(waiting(&Sequence::default(), vec![vec![9].into()], later).0);
    assert_eq!(firsts(next_entry(&mut lanes)), [9, 2, 3]);
}

#[test]
fn single_calls_do_not_starve_a_stream() {
    let (mut lanes, stream) = (Lanes::default(), Sequence::default());
    let (bytes, later) = (
        Limits::default().entry_bytes,
        Instant::now() + Limits::default().request_timeout,
    );
    let body = Bytes::from(vec![1; bytes]);
    (0..2).for_each(|_| lanes.join(waiting(&stream, vec![body.clone()], later).0));
    let is_of_stream = (0..20).filter(|_| {
        add_publish(&mut lanes, bytes);
        next_entry(&mut lanes).contents[0] == body
    });
    assert_eq!(is_of_stream.count(), 2);
}

#[test]
fn a_large_message_does_not_wait_for_acks_to_cease() {
    let mut lanes = Lanes::default();
    add_publish(&mut lanes, 2 * Limits::default().entry_bytes);
    let later = Instant::now() + Limits::default().request_timeout;
    lanes.join(waiting(&Sequence::default(), Vec::new(), later).0);
    assert_eq!(next_entry(&mut lanes).requests.len(), 2);
}

#[test]
fn a_frame_of_many_publishes_does_not_wait_for_acks_to_cease() {
    let mut lanes = Lanes::default();
    add_publish(&mut lanes, 100);
    let requests = &mut lanes.publish[0].proposal.requests;
    requests.resize(Limits::default().entry_requests, requests[0].clone());
    let later = lanes.publish[0].deadline;
    lanes.join(waiting(&Sequence::default(), Vec::new(), later).0);
    assert_eq!(next_entry(&mut lanes).callers.len(), 2);
}

fn caller(budget: &ByteBudget, sequence: &Sequence, reply: oneshot::Sender<Answer>) -> Caller {
    Caller {
        sequence: sequence.clone(),
        reply,
        _reservation: budget.try_take(1).unwrap(),
    }
}

#[tokio::test]
async fn nothing_of_an_order_gets_in_after_something_was_refused() {
    let (one, other) = (Sequence::default(), Sequence::default());
    let now = Instant::now();
    let mut lanes = Lanes::default();
    let mut hand_in = |sequence: &Sequence, deadline: Instant| {
        let (waiting, answer) = waiting(sequence, Vec::new(), deadline);
        lanes.join(waiting);
        let undecided = Undecided::default();
        (merge(&mut lanes, &undecided, &Limits::default(), now), answer)
    };
    let later = now + Limits::default().request_timeout;
    let (taken, _answer) = hand_in(&one, later);
    assert_eq!(taken.callers.len(), 1);
    let refused = Err(ProposeError::NotLeader { leader: None });
    distribute(taken.callers, Timestamp(1), refused);
    // Submitted before the caller learned of the refusal.
    let (taken, mut answer) = hand_in(&one, later);
    assert!(taken.requests.is_empty() && taken.callers.is_empty());
    assert_matches!(answer.try_recv(), Ok(Err(BrokerError::NoLeader)));
    assert_eq!(hand_in(&other, later).0.callers.len(), 1);
    assert!(
        hand_in(&other, now).0.callers.is_empty(),
        "it has waited for too long"
    );
    assert!(hand_in(&other, later).0.callers.is_empty());
    assert_eq!(hand_in(&Sequence::default(), later).0.callers.len(), 1);
}

#[test]
fn an_order_waits_for_its_own_entries_until_all_are_in_the_log() {
    let first = Epoch::default();
    let appended = |batches| Appended {
        epoch: first,
        batches,
    };
    let (one, other) = (Sequence::default(), Sequence::default());
    let mut undecided = Undecided::default();
    assert!(!undecided.holds(&one), "nothing was handed over");
    one.hand_over(1);
    undecided.hand_over(1, first, appended(7));
    assert!(undecided.holds(&one) && !undecided.holds(&other));
    other.hand_over(2);
    undecided.hand_over(2, first, appended(7));
    // One of the two may have been refused.
    undecided.look_at(appended(8));
    assert!(undecided.holds(&one) && undecided.holds(&other));
    undecided.look_at(appended(9));
    assert!(undecided.is_empty());

    undecided.hand_over(3, first, appended(9));
    one.hand_over(3);
    undecided.end(3);
    assert!(!undecided.holds(&one), "it has failed, or was applied");
}

#[test]
fn what_was_handed_over_under_an_earlier_leadership_is_undecided_until_it_ends() {
    let sequence = Sequence::default();
    let mut undecided = Undecided::default();
    let (first, second) = (Epoch::of(1, NodeId(1)), Epoch::of(2, NodeId(1)));
    sequence.hand_over(1);
    undecided.hand_over(1, first, Appended::default());
    undecided.hand_over(2, second, Appended::default());
    undecided.look_at(Appended {
        epoch: second,
        batches: 1_000,
    });
    assert!(undecided.holds(&sequence));
    undecided.end(1);
    assert!(!undecided.holds(&sequence));
}

#[test]
fn each_caller_is_told_where_its_own_requests_stand() {
    let budget = ByteBudget::new(3);
    let (mut callers, mut answers) = (Vec::new(), Vec::new());
    for count in [2, 1, 3] {
        let (reply, answer) = oneshot::channel();
        callers.push((count, caller(&budget, &Sequence::default(), reply)));
        answers.push(answer);
    }
    let repeated = |ordinal, index| Repeated {
        ordinal,
        index,
        at: Timestamp(index * 10),
    };
    let proposed = Proposed {
        index: 9,
        term: 2,
        outcomes: vec![Ok(Reply::Done); 6],
        repeated: vec![repeated(1, 4), repeated(3, 5), repeated(5, 6)],
    };
    distribute(callers, Timestamp(95), Ok(proposed));
    let positions = answers.into_iter().map(|mut answer| {
        let answers = answer.try_recv().unwrap().unwrap().into_answers();
        let places = answers.map(|(position, _)| (position.index, position.term, position.at.0));
        places.collect::<Vec<_>>()
    });
    assert_eq!(
        positions.collect::<Vec<_>>(),
        [
            vec![(9, 2, 95), (4, 2, 40)],
            vec![(9, 2, 95)],
            vec![(5, 2, 50), (9, 2, 95), (6, 2, 60)],
        ]
    );
}
