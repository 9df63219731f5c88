//! A shard: its definitions, its grants and its clients.

use std::collections::BTreeSet;

use quorate_core::Meta;
use quorate_core::command::{Command, Publish, Request, SettingsPatch, Settlement, Verdict};
use quorate_core::ids::{ClientId, ConsumerId, Millis, NodeId, RequestId, Timestamp};
use quorate_core::limits::{CLIENT_SWEEP, CLIENT_TTL, DEFINITIONS_PER_ENTRY_MAX, ISOLATION};
use quorate_core::outcome::{Outcome, Rejection, Reply};
use quorate_core::placement::{PlacementChange, ShardChange};
use quorate_core::rate_limit::Rate;
use quorate_core::version::MachineVersion;

use super::{ONE, THREE, change, declare, delete, placed};
use crate::log::{Log, SESSION, attach, message, patch, queue, subscribe};
use crate::support;

impl Log {
    pub(super) fn request(&mut self, sequence: u64, command: Command) -> Outcome {
        let meta = Meta {
            index: self.broker.index() + 1,
            at: Timestamp(self.now),
            digest: 0,
        };
        let id = Some(RequestId {
            client: ClientId(9),
            sequence,
            oldest_unanswered: sequence.min(5),
        });
        let contents = vec![1; command.contents()];
        self.broker
            .apply(meta, &[Request { id, command }], &contents)
            .outcomes
            .remove(0)
    }

    fn define_from(&self, root: &Self) -> Command {
        let define = self.broker.next_define(&root.broker.definitions(ONE).unwrap());
        Command::Define(define.unwrap().into())
    }
}

fn root_with_queue(placement: &str, settings: SettingsPatch) -> Log {
    let mut root = Log::root();
    root.declare("q", placed(placement, settings));
    root
}

fn publish() -> Command {
    Command::Publish(Publish::to_queue(queue("q"), vec![message("", 0)]))
}

#[test]
fn partitions_divide_the_limits_on_deliveries_and_each_has_the_whole_of_those_on_length() {
    let rate = |text| Rate::parse(text).unwrap();
    let limits = patch!(length_max: 10, bytes_max: 1_001, ready_max: Some(0), leased_max: 3, rate_limit: rate("10/s"), rate_burst: 4);
    let mut root = Log::root();
    root.declare("q", placed("three", limits));
    let shares = THREE.map(|id| {
        let shard = root.shard(id);
        let it = shard.broker.settings(&queue("q")).unwrap().clone();
        assert_eq!(
            (it.ready_max, it.ready_bytes_max, it.rate_limit),
            (Some(0), None, rate("10/3s"))
        );
        (it.length_max, it.bytes_max, it.leased_max, it.rate_burst)
    });
    assert_eq!(shares, [(10, 1_001, 1, 2), (10, 1_001, 1, 1), (10, 1_001, 1, 1)]);
}

#[test]
fn a_recovery_ends_the_sessions_and_skips_the_fences_that_may_be_lost() {
    let mut shard = root_with_queue("three", patch!()).shard(THREE[1]);
    shard.run(subscribe(ConsumerId(1), "q", 1, false));
    let before = shard.run(publish()).remove(0).token.grant;
    shard
        .broker
        .skip_fences(quorate_core::recovery::RECOVERED_INDEX_MIN + 1);
    shard.run(Command::ChangeShard(ShardChange::Recovered));
    assert!(shard.broker.session(SESSION).is_none());
    shard.run(attach());
    let after = shard.get("q").unwrap().token.grant;
    assert!(
        after > before + (1 << 32) && after % 256 == 1,
        "{before}, {after}"
    );
}

#[test]
fn the_outage_of_one_partition_deletes_no_durable_queue() {
    let mut root = root_with_queue("three", patch!(idle_ttl: Millis(1_000)));
    root.declare("auto", placed("three", patch!(auto_delete: true)));
    root.declare("other", placed("one", patch!(idle_ttl: Millis(1_000))));
    root.run(subscribe(ConsumerId(1), "auto", 1, false));
    root.run(change(PlacementChange::SetUnavailable([THREE[2]].into())));
    root.end_session(|session, epoch| Command::CloseSession { session, epoch });
    let left_after = |root: &mut Log, ms| {
        root.now += ms;
        root.run(Command::Tick);
        ["q", "auto", "other"].map(|name| root.broker.settings(&queue(name)).is_some())
    };
    assert_eq!(left_after(&mut root, 1_900), [true, true, false]);
    assert_eq!(left_after(&mut root, 900), [true, true, false]);
    root.run(change(PlacementChange::SetUnavailable([].into())));
    assert_eq!(left_after(&mut root, 999), [true, true, false]);
    assert_eq!(left_after(&mut root, 1), [false, true, false]);
}

#[test]
fn only_the_root_ends_the_life_of_a_queue() {
    let mut root = root_with_queue("one", patch!(idle_ttl: Millis(1_000), auto_delete: true));
    let mut shard = root.shard(ONE);
    for log in [&mut root, &mut shard] {
        log.now += 60_000;
        log.run(Command::Tick);
    }
    assert!(shard.broker.settings(&queue("q")).is_some());
    shard.follow(&root, ONE);
    assert!(shard.broker.settings(&queue("q")).is_none());
}

#[test]
fn a_dead_letter_for_another_placement_is_kept() {
    // Only version 3 accepts such a link.
    let mut root = Log::root_at(MachineVersion(3));
    let settings = patch!(dead_letter_queue: Some(queue("dead")), discard_dead_letters: true);
    root.declare("q", placed("one", settings));
    root.declare("dead", patch!());
    crate::support::upgrade_to_floor(&mut root.broker);
    let mut shard = root.shard(ONE);
    shard.run(publish());
    let leased = shard.get("q").unwrap();
    shard.settle(
        &[leased],
        &Verdict::DeadLetter {
            reason: String::new(),
        },
    );
    assert_eq!(shard.counts("q").dead, 1);
}

#[test]
fn fences_grow_from_those_of_the_root_and_name_their_partition() {
    let mut root = Log::root();
    root.declare("q", patch!());
    root.publish("q", &[0; 300]);
    let last_in_root = root.run(crate::log::subscribe(
        quorate_core::ids::ConsumerId(1),
        "q",
        300,
        false,
    ))[299]
        .token
        .grant;
    root.run(delete("q"));
    root.declare("q", placed("three", patch!()));

    let (mut shards, mut grants) = (THREE.map(|shard| root.shard(shard)), BTreeSet::new());
    let mut last = [last_in_root; 3];
    for round in 0..3 {
        root.declare(&format!("q{round}"), placed("three", patch!()));
        let tokens = [0, 1, 2].map(|partition| {
            let shard = &mut shards[partition];
            shard.follow(&root, THREE[partition]);
            shard.run(publish());
            let token = shard.get("q").unwrap().token;
            assert!(token.grant > last[partition] && grants.insert(token.grant));
            last[partition] = token.grant;
            assert_eq!(root.broker.group_of_token(token), THREE[partition]);
            token
        });
        let settlements = Vec::from(tokens.map(|token| Settlement {
            token,
            verdict: Verdict::Ack,
        }));
        let Ok(Reply::Settled(results)) = shards[1].outcome(Command::Settle { settlements }) else {
            panic!("a settle is not refused as a whole");
        };
        assert_eq!(
            Vec::from_iter(results.iter().map(Result::is_ok)),
            [false, true, false]
        );
    }
}

#[test]
fn credit_from_an_earlier_attach_has_no_effect() {
    let mut shard = root_with_queue("three", patch!()).shard(THREE[0]);
    let (session, consumer) = (crate::log::SESSION, ConsumerId(1));
    shard.run(publish());
    shard.run(crate::log::subscribe(consumer, "q", 0, false));
    let current = shard.broker.session(session).unwrap().epoch;
    let set = |epoch| Command::SetCreditInEpoch {
        session,
        epoch,
        consumer,
        credit: 1,
    };
    shard.refusal(set(current - 1));
    assert_eq!(shard.counts("q").leased, 0);
    assert_eq!(shard.run(set(current)).len(), 1);
}

#[test]
fn a_shard_accepts_an_unknown_client_and_refuses_the_late_retry_of_an_evicted_one() {
    let mut unplaced = Log::new();
    unplaced.declare("q", patch!());
    assert_eq!(unplaced.request(7, publish()), Err(Rejection::RequestForgotten));

    let mut root = Log::root();
    root.declare("q", patch!());
    for mut log in [root, root_with_queue("one", patch!()).shard(ONE)] {
        let first = log.request(7, publish());
        assert_eq!(log.request(7, publish()), first);
        for sequence in [8, 9] {
            log.now += CLIENT_TTL.0 + 2 * CLIENT_SWEEP.0;
            log.run(Command::Tick);
            assert_eq!(
                log.request(sequence - 1, publish()),
                Err(Rejection::RequestForgotten)
            );
            log.request(sequence, publish()).unwrap();
            assert_eq!(log.request(7, publish()), Err(Rejection::RequestForgotten));
        }
        assert_eq!(log.counts("q").published, 3);
    }
}

#[test]
fn a_lease_call_can_poll_an_empty_shard_again_under_its_id() {
    let mut shard = root_with_queue("one", patch!()).shard(ONE);
    let lease = || Command::Lease {
        queue: queue("q"),
        count_max: 1,
        lease: None,
        wait: Millis(0),
        node: NodeId(1),
    };
    assert_eq!(shard.request(1, lease()), Ok(Reply::Leased(Vec::new())));
    shard.publish("q", &[0, 0]);
    let leased = shard.request(1, lease());
    assert_eq!(shard.request(1, lease()), leased);
    assert_eq!(shard.counts("q").leased, 1);
}

#[test]
fn a_revision_counts_only_after_its_last_entry() {
    let mut root = Log::root();
    for number in 0..=DEFINITIONS_PER_ENTRY_MAX {
        support::apply(
            &mut root.broker,
            root.now,
            declare(&format!("q{number}"), placed("one", patch!())),
        );
    }
    let mut shard = Log::new();
    shard.run(shard.define_from(&root));
    let revision = root.broker.placements().of_shard(ONE).unwrap().revision;
    let revisions = |it: &Log| (it.broker.defined_revision(), it.broker.begun_revision());
    assert_eq!(revisions(&shard), (0, revision));
    assert_eq!(shard.follow(&root, ONE), 1);
    assert_eq!(revisions(&shard), (revision, revision));
    assert_eq!(
        shard.broker.queues(None, usize::MAX).len(),
        DEFINITIONS_PER_ENTRY_MAX + 1
    );
}

#[test]
fn a_define_is_refused_by_the_root_and_when_it_comes_again() {
    let mut root = root_with_queue("one", patch!());
    let mut shard = Log::new();
    let define = shard.define_from(&root);
    shard.run(define.clone());
    shard.refusal(define.clone());
    root.refusal(define);
}

/// A new leader can compute a difference before it has applied the last one of its predecessor.
#[test]
fn a_difference_from_an_outdated_state_is_refused() {
    let mut root = root_with_queue("one", patch!());
    let mut shard = Log::new();
    let adds_queue = shard.define_from(&root);
    root.run(delete("q"));
    let changes_nothing = shard.define_from(&root);
    shard.run(adds_queue);
    shard.refusal(changes_nothing);
    shard.follow(&root, ONE);
    assert_eq!(shard.broker.queues(None, 1), []);
}

#[test]
fn one_of_several_partitions_announces_a_suspect_before_it_delivers_it() {
    for (placement, shard, waits) in [("one", ONE, false), ("three", THREE[0], true)] {
        let mut log = root_with_queue(placement, patch!(deliveries_max: 2)).shard(shard);
        let (worker, consumer) = (subscribe(ConsumerId(1), "q", 5, false), ConsumerId(1));
        log.run(attach());
        log.run(publish());
        assert_eq!(log.run(worker.clone()).len(), 1);
        assert!(!log.broker.isolates(SESSION, consumer));
        log.end_session(|session, epoch| Command::AbortSession { session, epoch });
        log.run(attach());
        assert_eq!(log.run(worker).is_empty(), waits);
        assert!(log.broker.isolates(SESSION, consumer));
        log.now += ISOLATION.0;
        assert_eq!(log.run(Command::Tick).len(), usize::from(waits));
        log.now += ISOLATION.0;
        log.run(Command::Tick);
        assert!(!log.broker.isolates(SESSION, consumer));
    }
}

#[test]
fn a_queue_is_not_idle_while_a_lease_call_waits() {
    let mut log = Log::new();
    log.declare("q", patch!(idle_ttl: Millis(100)));
    let lease = Command::Lease {
        queue: queue("q"),
        count_max: 1,
        lease: None,
        wait: Millis(250),
        node: NodeId(1),
    };
    assert_eq!(log.request(1, lease), Ok(Reply::Waiting));
    for (step, queues) in [(100, 1), (100, 1), (50, 1), (99, 1), (1, 0)] {
        log.now += step;
        log.run(Command::Tick);
        assert_eq!(log.broker.totals().queues, queues);
    }
}
