//! Successive moves of one queue. A shard gets only the latest definitions, so it may not see the end of each.

use super::*;

impl Cluster {
    /// With the exchange `x` in the root, and the unused queue `new`, which has no binding, in `one`.
    fn with_new_queue() -> Self {
        let mut cluster = Self::new();
        cluster.root().run(declare_exchange("x", placed_exchange("root")));
        cluster.root().run(set_default("one"));
        cluster.root().declare("new", patch!());
        cluster.follow();
        cluster
    }

    /// Copies the running move, if there is one, and ends it without telling the shards.
    pub(super) fn end_in_root(&mut self, switches: bool) {
        if let Some(id) = self.root().broker.moves().current.as_ref().map(|it| it.id) {
            let (switch, reason) = (self.copy(id), String::new());
            self.step_in_root(if switches {
                switch
            } else {
                MoveStep::Cancel { id, reason }
            });
        }
    }

    pub(super) fn move_exchange(&mut self, to: &str) {
        self.step_in_root(MoveStep::Begin(MoveRequest {
            vhost: VhostName::default(),
            selection: Selection::Named(vec![Destination::Exchange(exchange("x"))]),
            to: name(to),
            messages: 0,
        }));
    }

    fn assert_serves(&mut self, queue: &str) {
        self.follow();
        let (id, _) = self.publish(queue, NewMessage::default());
        let leased = self.get(queue).unwrap();
        assert_eq!(leased.message.to_string(), id.to_string());
        self.settle(&leased, Verdict::Ack);
    }
}

#[test]
fn a_shard_serves_a_queue_that_a_bind_brings_back() {
    let mut cluster = Cluster::with_new_queue();
    let bind = Command::Bind(binding("x", "new", ""));
    cluster.root().refusal(bind.clone());
    cluster.end_in_root(true);
    cluster.follow();
    assert_eq!(cluster.groups_of("new"), [ROOT]);

    // The exchange moves before the bind is repeated. From the root, the queue follows it without a seal.
    cluster.move_exchange("one");
    cluster.root().run(bind);
    assert_eq!(cluster.groups_of("new"), [ONE]);
    cluster.assert_serves("new");
}

#[test]
fn a_queue_is_served_after_random_binds_and_moves() {
    for seed in 0..100 {
        eprintln!("seed {seed}");
        let mut random = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
        let mut cluster = Cluster::with_new_queue();
        for _ in 0..random.random_range(3..12) {
            let to = ["root", "one", "three"][random.random_range(0..3)];
            match random.random_range(0..10) {
                0..=3 => drop(cluster.root().outcome(Command::Bind(binding("x", "new", "")))),
                4..=5 => drop(cluster.root().outcome(Command::Unbind(binding("x", "new", "")))),
                6..=8 => cluster.move_exchange(to),
                _ => drop(cluster.root().run(begin("new", to))),
            }
            cluster.end_in_root(random.random_bool(0.8));
            if random.random_bool(0.5) {
                cluster.follow();
            }
        }
        cluster.assert_serves("new");
    }
}

#[test]
fn a_lease_is_extended_by_both_pauses_if_its_shard_misses_the_end_of_the_first() {
    for (from, to, switches) in [("root", "one", true), ("one", "root", false)] {
        let mut cluster = Cluster::new();
        cluster.root().declare("jobs", placed(from, patch!()));
        cluster.follow();
        cluster.publish("jobs", NewMessage::default());
        let source = cluster.groups_of("jobs")[0];
        cluster.group(source).run(lease_for("jobs", 1_000));

        cluster.begin("jobs", to);
        cluster.pass(5_000);
        cluster.end_in_root(switches);
        let id = cluster.begin("jobs", "three");
        cluster.pass(5_000);
        cluster.cancel(id);

        for (ms, leased) in [(900, 1), (200, 0)] {
            cluster.pass(ms);
            assert_eq!(cluster.group(ONE).counts("jobs").leased, leased, "from {from}");
        }
    }
}

#[test]
fn moved_leases_count_against_max_leased_if_the_shards_miss_the_switch() {
    let mut cluster = with_leases_at_their_limit();
    cluster.begin("jobs", "three");
    cluster.end_in_root(true);
    let id = cluster.begin("jobs", "one");
    cluster.cancel(id);
    assert!(cluster.get("jobs").is_none());
}
