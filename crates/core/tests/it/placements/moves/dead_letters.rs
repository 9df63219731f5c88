//! A message whose route names a target in another placement reaches all its targets, or waits.

use std::assert_matches;

use quorate_core::browse::Obstacle;
use quorate_core::command::{LocatedLetters, Locations, Request, StoredFields};
use quorate_core::ids::Timestamp;
use quorate_core::limits::BACKLOG_RETRY;

use super::*;

impl Cluster {
    /// `wait` dead-letters by each message's own keys. It is in one placement with `jobs`, and `audit` is in another.
    fn with_audit_apart(own: &str, other: &str) -> Self {
        let mut cluster = Self::new();
        let root = cluster.root();
        root.run(default_exchange());
        root.run(declare_exchange("later", placed_exchange(own)));
        let to_own_keys = patch!(
            message_ttl: Millis(100),
            dead_letter_exchange: Some(exchange(DEFAULT_EXCHANGE)),
            discard_dead_letters: true
        );
        root.declare("wait", placed(own, to_own_keys));
        root.run(Command::Bind(binding("later", "wait", "jobs")));
        root.declare("jobs", placed(own, patch!()));
        root.declare("audit", placed(other, patch!()));
        cluster.follow();
        cluster
    }

    /// Lets messages for `jobs` with this further key expire.
    fn expire(&mut self, extra_key: &str, count: usize) {
        let (name, extra_keys) = (exchange("later"), vec![extra_key.to_owned()]);
        let (target, messages) = (
            Target::ExchangeWithKeys { name, extra_keys },
            vec![message("jobs", 0); count],
        );
        let group = self.groups_of("wait")[0];
        self.group(group)
            .run(Command::Publish(Publish { target, messages }));
        self.pass(100);
    }

    /// Does what the leaders do during one retry of the backlogs. Every content that they read has the keys `jobs` and
    /// `audit`.
    fn retry(&mut self, reaches_root: bool) {
        self.pass(BACKLOG_RETRY.0);
        for group in Vec::from_iter(self.groups.keys().copied()) {
            while let Some((queue, unread)) = self.group(group).broker.unread_letters(None) {
                let stored = StoredFields {
                    routing_key: "jobs".to_owned(),
                    extra_keys: vec!["audit".to_owned()],
                    ..StoredFields::default()
                };
                let letters = unread
                    .into_iter()
                    .map(|letter| (letter.position, letter.kept.or(Some(stored.clone()))));
                let letters = letters.collect();
                let missing = self.group(group).broker.missing_targets(queue, &letters);
                let root = &self.root().broker;
                let missing = missing.into_iter().filter(|_| reaches_root);
                let locations =
                    Locations::from_iter(missing.map(|target| (target.clone(), root.locate(&target))));
                let located = LocatedLetters {
                    queue,
                    letters,
                    locations,
                };
                self.group(group)
                    .run(Command::ChangeShard(ShardChange::RouteLetters(located.into())));
                self.group(group).run(Command::Tick);
            }
        }
    }

    fn stored(&mut self, queues: [&str; 3]) -> [usize; 3] {
        queues.map(|name| self.messages(name).len())
    }
}

const QUEUES: [&str; 3] = ["wait", "jobs", "audit"];

#[test]
fn a_dead_letter_waits_for_its_copy_in_another_placement_until_the_queues_are_together() {
    for (own, other) in [("one", "root"), ("three", "one"), ("root", "one")] {
        for moved in [&["audit"][..], &["wait", "jobs"]] {
            let mut cluster = Cluster::with_audit_apart(own, other);
            cluster.expire("audit", 3);
            for _ in 0..3 {
                cluster.retry(true);
            }
            assert_eq!(cluster.stored(QUEUES), [3, 0, 0], "from {own}");
            let (group, target) = (
                cluster.groups_of("wait")[0],
                cluster.root().broker.queue_named(&queue("audit")).unwrap(),
            );
            let obstacles = cluster.group(group).broker.explain(&queue("wait")).unwrap();
            assert_eq!(
                obstacles,
                [
                    Obstacle::Empty,
                    Obstacle::DeadLetterTargetElsewhere { messages: 3, target }
                ]
            );

            for name in moved {
                cluster.move_to(name, if *name == "audit" { own } else { other });
                cluster.retry(true);
            }
            assert_eq!(
                cluster.stored(QUEUES),
                [0, 3, 3],
                "from {own}, after a move of {moved:?}"
            );
        }
    }
}

#[test]
fn a_key_that_names_no_queue_anywhere_holds_nothing_up() {
    let mut cluster = Cluster::with_audit_apart("one", "root");
    cluster.expire("audit", 150);
    cluster.expire("nowhere", 2);
    cluster.retry(false);
    assert_eq!(cluster.stored(QUEUES), [152, 0, 0], "the root has not answered");
    cluster.retry(true);
    assert_eq!(cluster.stored(QUEUES), [150, 2, 0]);
    cluster.root().run(delete("audit"));
    cluster.retry(true);
    assert_eq!(cluster.stored(["wait", "jobs", "jobs"]), [0, 152, 152]);
}

#[test]
fn the_backlog_of_a_deleted_queue_waits_for_another_placement_too() {
    let mut cluster = Cluster::with_audit_apart("one", "root");
    cluster.move_to("jobs", "root");
    cluster.expire("audit", 2);
    let (name, if_empty, if_unused) = (queue("wait"), false, false);
    cluster.root().run(Command::DeleteQueueIgnoringLeases {
        name,
        if_empty,
        if_unused,
    });
    cluster.follow();
    let backlog = cluster
        .root()
        .broker
        .placed_backlog_queues()
        .next()
        .unwrap()
        .to_string();
    for _ in 0..2 {
        cluster.retry(true);
    }
    assert_eq!(cluster.stored([&backlog, "jobs", "audit"]), [2, 0, 0]);
    cluster.move_to(&backlog, "root");
    cluster.retry(true);
    assert_eq!(
        ["jobs", "audit"].map(|name| cluster.root().counts(name).ready),
        [2, 2]
    );
}

#[test]
fn undoing_a_redrive_puts_no_message_into_a_queue_that_has_moved() {
    let mut cluster = Cluster::new();
    cluster.root().declare("jobs", patch!());
    cluster.root().declare("again", patch!());
    let (id, _) = cluster.publish("jobs", NewMessage::default());
    let leased = cluster.get("jobs").unwrap();
    cluster.settle(
        &leased,
        Verdict::DeadLetter {
            reason: String::new(),
        },
    );
    let operate = |name, operation| Command::Operate {
        queue: queue(name),
        messages: vec![Selector::Message(id)],
        operation,
    };
    let (to, continues) = (Some(queue("again")), None);
    cluster
        .root()
        .run(operate("jobs", Operation::Redrive { to, continues }));
    let redrive = cluster.root().broker.index();
    cluster.move_to("jobs", "one");
    cluster.pass(60_000);
    let outcome = cluster
        .root()
        .outcome(operate("again", Operation::UndoRedrive { redrive }));
    assert_matches!(&outcome, Ok(Reply::Operated { results, .. }) if matches!(results[..], [Err(Rejection::CrossPlacement(_))]));
    assert_eq!(cluster.root().counts("again").ready, 1);
}

#[test]
fn a_target_cannot_be_declared_elsewhere_before_its_policy_has_been_applied() {
    let mut root = Log::root();
    root.run(declare_exchange("x", placed_exchange("one")));
    let with_alternate = ExchangeSettingsPatch {
        alternate: Some(Some(exchange("spare"))),
        ..ExchangeSettingsPatch::default()
    };
    let declare_spare = declare_exchange("spare", placed_exchange("root"));
    let requests = [set_policy("^x$", patch!(), with_alternate), declare_spare.clone()];
    let (index, at, digest) = (root.broker.index() + 1, Timestamp(root.now), 0);
    let meta = quorate_core::Meta { index, at, digest };
    let applied = root
        .broker
        .apply(meta, &requests.map(|command| Request { id: None, command }), &[]);
    assert_eq!(applied.outcomes[1], Err(Rejection::REROUTE));
    root.assert_refused(declare_spare, "placement move");
}
