//! Moves between a root and its shards, with the steps that a node's mover takes.

mod dead_letters;
mod state;
mod streams;
mod successive;
mod verification;
mod version_6;
mod work;

use std::collections::BTreeMap;

use proptest::prelude::RngExt as _;
use proptest::test_runner::{RngAlgorithm, TestRng};
use quorate_core::browse::Filter;
use quorate_core::command::{
    Command, DEFAULT_EXCHANGE, Destination, ExchangeSettingsPatch, NewMessage, Operation, PUBSUB_EXCHANGE,
    Publish, PurgeStates, RoutingFields, Selector, SettingsPatch, Settlement, Target, Verdict,
};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, MessageId, Millis, ShardId, VhostName};
use quorate_core::limits::DEFINITIONS_PER_ENTRY_MAX;
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::placement::{
    Copier, Cursor, Import, Item, MoveRequest, MoveStep, PlacementChange, Selection, ShardChange,
};
use quorate_core::policy::Policy;
use quorate_core::version::MachineVersion;

use super::{
    ONE, THREE, change, declare, default_exchange, delete, name, placed, placed_exchange, policy,
    set_default, set_policy, update,
};
use crate::log::{
    FILLER, Log, SESSION, attach, binding, declare_exchange, exchange, get, message, patch, queue, subscribe,
};
use crate::support;

const ROOT: ShardId = ShardId::ROOT;

/// A root and all its shards. They begin without the session.
struct Cluster {
    groups: BTreeMap<ShardId, Log>,
    copies: u64,
}

impl Cluster {
    fn new() -> Self {
        Self::at(MachineVersion::NEWEST)
    }

    fn at(version: MachineVersion) -> Self {
        let root = Log::root_at(version);
        let shard = |id| {
            let mut shard = Log::at(version);
            shard.follow(&root, id);
            shard.end_session(|session, epoch| Command::CloseSession { session, epoch });
            (id, shard)
        };
        let mut groups = BTreeMap::from_iter(THREE.into_iter().chain([ONE]).map(shard));
        groups.insert(ROOT, root);
        Self { groups, copies: 0 }
    }

    fn group(&mut self, id: ShardId) -> &mut Log {
        self.groups.get_mut(&id).unwrap()
    }

    fn root(&mut self) -> &mut Log {
        self.group(ROOT)
    }

    fn follow(&mut self) {
        let root = self.groups.remove(&ROOT).unwrap();
        for (id, shard) in &mut self.groups {
            shard.follow(&root, *id);
        }
        self.groups.insert(ROOT, root);
    }

    fn pass(&mut self, ms: u64) {
        for log in self.groups.values_mut() {
            log.now += ms;
            log.run(Command::Tick);
        }
    }

    fn step(&mut self, step: MoveStep) {
        self.step_in_root(step);
        self.follow();
    }

    fn step_in_root(&mut self, step: MoveStep) {
        self.root().run(change(PlacementChange::Move(step)));
    }

    fn begin(&mut self, of: &str, to: &str) -> u64 {
        self.root().run(begin(of, to));
        self.follow();
        self.root().broker.moves().current.as_ref().unwrap().id
    }

    /// Returns the step that commits it.
    fn copy(&mut self, id: u64) -> MoveStep {
        let copier = self.copy_with(id, |_| 1);
        let step = self.conclude(copier);
        assert!(!matches!(step, MoveStep::Cancel { .. }), "{step}");
        step
    }

    /// Applies each import as often as `times` says.
    fn copy_with(&mut self, id: u64, times: impl FnMut(&Import) -> usize) -> Copier {
        let copier = self.begin_copy(id);
        self.import(copier, times)
    }

    fn begin_copy(&mut self, id: u64) -> Copier {
        self.copies += 1;
        let copy = self.copies;
        let copier = self.root().broker.copier(copy).unwrap();
        self.step(MoveStep::Copy { id, copy });
        for target in copier.targets() {
            while !self.group(target).broker.can_import() {
                self.group(target).run(Command::Tick);
            }
        }
        copier
    }

    fn import(&mut self, mut copier: Copier, mut times: impl FnMut(&Import) -> usize) -> Copier {
        let (copy, mut imports) = (self.copies, Vec::new());
        for source in copier.sources() {
            let (log, mut cursor) = (&self.groups[&source], Some(Cursor::default()));
            while let Some(from) = cursor {
                let page = log.broker.export(copy, source, from);
                cursor = page.next;
                let contents = Vec::from_iter(page.items.iter().filter_map(Item::content).map(|(id, _)| {
                    let key = (log.broker.content_key(id.moved_to(source))).unwrap_or(id.seen_from(source));
                    log.contents.get(&key).cloned().unwrap_or(FILLER)
                }));
                imports.extend(copier.divide(source, page, contents));
            }
        }
        imports.extend(copier.dedup_imports().map(|import| (import, Vec::new())));
        imports.extend(
            copier
                .last_imports()
                .into_iter()
                .map(|import| (import, Vec::new())),
        );
        for (import, contents) in imports {
            for _ in 0..times(&import) {
                let command = Command::ChangeShard(ShardChange::Import(import.clone().into()));
                let applied = self.group(import.shard).apply_with(command, &contents);
                assert!(applied.outcomes[0].is_ok(), "{applied:?}");
            }
        }
        copier
    }

    /// The step that ends the move after the last copy.
    fn conclude(&mut self, mut copier: Copier) -> MoveStep {
        for group in copier.inventoried_groups() {
            let inventory = self.groups[&group].broker.inventory(self.copies, None);
            assert_eq!(inventory.next, None);
            copier.add_inventory(group, inventory);
        }
        let root = &self.root().broker;
        copier.conclusion(root, root.wall_now())
    }

    fn move_to(&mut self, of: &str, to: &str) {
        let id = self.begin(of, to);
        let switch = self.copy(id);
        self.step(switch);
    }

    fn cancel(&mut self, id: u64) {
        let reason = String::new();
        self.step(MoveStep::Cancel { id, reason });
    }

    fn groups_of(&mut self, name: &str) -> Vec<ShardId> {
        let placement = self.root().broker.placement_of_queue(&queue(name));
        placement.map_or(vec![ROOT], |it| it.shards.clone())
    }

    /// Returns its id, and whether it is a duplicate.
    fn publish(&mut self, to: &str, message: NewMessage) -> (MessageId, bool) {
        let fields = message.routing_fields.clone().unwrap_or_default();
        let key = [fields.group, fields.dedup_id]
            .into_iter()
            .find(|key| !key.is_empty());
        let placement = self.root().broker.placement_of_queue(&queue(to));
        let shard = placement.map_or(ROOT, |it| it.shard_of_key(key.unwrap_or_default().as_bytes()));
        match self
            .group(shard)
            .outcome(Command::Publish(Publish::to_queue(queue(to), vec![message])))
        {
            Ok(Reply::Published(it)) => match it.duplicates.first() {
                Some(duplicate) => (duplicate.first.in_shard(shard), true),
                None => (it.first.in_shard(shard), false),
            },
            other => panic!("{other:?}"),
        }
    }

    fn get(&mut self, from: &str) -> Option<Leased> {
        self.groups_of(from).into_iter().find_map(|shard| {
            self.group(shard).run(attach());
            let leased = self.group(shard).get(from)?;
            let message = leased.message.in_shard(shard);
            Some(Leased { message, ..leased })
        })
    }

    #[track_caller]
    fn settle(&mut self, leased: &Leased, verdict: Verdict) {
        let shard = self.root().broker.group_of_token(leased.token);
        match self.group(shard).outcome(settle(leased, verdict)) {
            Ok(Reply::Settled(results)) if results[0].is_ok() => {}
            other => panic!("{other:?}"),
        }
    }

    /// Each message of a queue as an operator sees it, except for its position and the end of its lease.
    fn messages(&mut self, of: &str) -> BTreeMap<String, String> {
        let mut messages = BTreeMap::new();
        for shard in self.groups_of(of) {
            let broker = &self.group(shard).broker;
            let page = broker.browse(&queue(of), 0, usize::MAX, usize::MAX, &Filter::default());
            for it in page.unwrap().messages {
                let history = broker.message_details(&queue(of), it.copy_id()).unwrap().history;
                let times = (it.published_at, it.ready_at, it.expires_at, it.dead);
                let attempts = (it.failures, it.grants, it.last_error, it.lease.map(|it| it.grant));
                let seen = (
                    it.state,
                    it.group,
                    it.dedup_id,
                    times,
                    attempts,
                    it.dead_letter,
                    history,
                );
                let id = it.id.in_shard(shard).to_string();
                assert_eq!(messages.insert(id, format!("{seen:?}")), None);
            }
        }
        messages
    }
}

fn begin(of: &str, to: &str) -> Command {
    change(PlacementChange::Move(MoveStep::Begin(MoveRequest {
        vhost: VhostName::default(),
        selection: match of {
            "*" => Selection::All,
            _ => Selection::Named(vec![Destination::Queue(queue(of))]),
        },
        to: name(to),
        messages: 0,
    })))
}

fn lease_for(from: &str, ms: u64) -> Command {
    Command::Lease {
        queue: queue(from),
        count_max: 1,
        lease: Some(Millis(ms)),
        wait: Millis(0),
        node: quorate_core::ids::NodeId(1),
    }
}

fn settle(leased: &Leased, verdict: Verdict) -> Command {
    let token = leased.token;
    let settlements = vec![Settlement { token, verdict }];
    Command::Settle { settlements }
}

fn keyed(group: &str, dedup_id: &str) -> NewMessage {
    let fields = RoutingFields {
        group: group.to_owned(),
        dedup_id: dedup_id.to_owned(),
        ..RoutingFields::default()
    };
    NewMessage {
        routing_fields: Some(fields.into()),
        ..NewMessage::default()
    }
}

fn with_jobs(settings: SettingsPatch) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.root().declare("failed", patch!());
    let dead_letter_queue = Some(Some(queue("failed")));
    let settings = SettingsPatch {
        dead_letter_queue,
        ..settings
    };
    cluster.root().declare("jobs", settings);
    cluster
}

#[test]
fn random_moves_change_no_message_and_keep_groups_in_order() {
    let (mut moved, mut held_across) = (0, 0);
    for seed in 0..12 {
        eprintln!("seed {seed}");
        let mut random = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
        let mut cluster = with_jobs(patch!(deliveries_max: 2, dead_letter_history: true));
        let (mut held, mut places) = (Vec::<Leased>::new(), BTreeMap::new());
        let (mut last_of_group, mut fences) = (BTreeMap::new(), BTreeMap::new());
        for step in 0..150 {
            match random.random_range(0..12) {
                0..=4 => {
                    let group = ["", "a", "b", "c"][random.random_range(0..4)];
                    let mut message = keyed(group, ["", &step.to_string()][random.random_range(0..2)]);
                    message.ttl = Millis([0, 0, 900][random.random_range(0..3)]);
                    message.delay = Millis(if group.is_empty() {
                        random.random_range(0..2) * 700
                    } else {
                        0
                    });
                    places.insert(cluster.publish("jobs", message).0.to_string(), (group, step));
                }
                5..=6 => {
                    let Some(leased) = cluster.get("jobs") else {
                        continue;
                    };
                    let id = leased.message.to_string();
                    let (group, place) = places[&id];
                    assert!(group.is_empty() || last_of_group.insert(group, place) <= Some(place));
                    assert!(fences.insert(id, leased.token.grant) < Some(leased.token.grant));
                    held.push(leased);
                }
                7..=8 if !held.is_empty() => {
                    let (delay, reason) = (None, format!("at {step}"));
                    let verdict =
                        [Verdict::Ack, Verdict::Nack { delay, reason }][random.random_range(0..2)].clone();
                    cluster.settle(&held.swap_remove(random.random_range(0..held.len())), verdict);
                }
                9 => cluster.pass(300),
                _ => {
                    let to = ["root", "one", "three"][random.random_range(0..3)];
                    let before = ["jobs", "failed"].map(|it| cluster.messages(it));
                    cluster.root().run(begin("jobs", to));
                    let Some(id) = cluster.root().broker.moves().current.as_ref().map(|it| it.id) else {
                        continue;
                    };
                    let switch = (0..random.random_range(1..3)).map(|_| cluster.copy(id)).last();
                    match random.random_bool(0.75) {
                        true => cluster.step(switch.unwrap()),
                        false => cluster.cancel(id),
                    }
                    assert_eq!(["jobs", "failed"].map(|it| cluster.messages(it)), before);
                    let stored = cluster
                        .groups
                        .values()
                        .map(|it| it.broker.snapshot().message_count());
                    assert_eq!(stored.sum::<usize>(), before[0].len() + before[1].len());
                    (moved, held_across) = (moved + before[0].len(), held_across + held.len());
                }
            }
        }
    }
    assert!(
        moved > 1_000 && held_across > 100,
        "{moved} moved, {held_across} leases"
    );
}

#[test]
fn a_move_takes_all_that_is_linked_and_nothing_else() {
    let mut cluster = with_jobs(patch!());
    let root = cluster.root();
    root.run(default_exchange());
    let to_jobs = patch!(dead_letter_exchange: Some(exchange(DEFAULT_EXCHANGE)), dead_letter_routing_key: Some("jobs".into()));
    root.declare("retry", to_jobs);
    root.declare("sibling", patch!());
    root.declare("other", patch!());
    root.run(declare_exchange("x", ExchangeSettingsPatch::default()));
    root.run(Command::Bind(binding("x", "jobs", "")));
    root.run(Command::Bind(binding("x", "sibling", "")));
    cluster.move_to("failed", "one");
    let groups = ["jobs", "failed", "retry", "sibling", "other"].map(|it| cluster.groups_of(it)[0]);
    assert_eq!(groups, [ONE, ONE, ONE, ONE, ROOT]);
    let route = cluster
        .group(ONE)
        .broker
        .preview_route(&exchange("x"), "", &BTreeMap::new());
    assert_eq!(route.unwrap().0.len(), 2);
}

#[test]
fn a_sealed_queue_holds_still_and_its_leases_outlast_the_pause() {
    let mut cluster = with_jobs(patch!(message_ttl: Millis(500)));
    for _ in 0..2 {
        cluster.publish("jobs", NewMessage::default());
    }
    let lease = lease_for("jobs", 1_000);
    let Ok(Reply::Leased(leased)) = cluster.root().outcome(lease.clone()) else {
        panic!()
    };
    let (id, before) = (cluster.begin("jobs", "one"), cluster.messages("jobs"));
    cluster.pass(5_000);
    let purge = Command::PurgeQueue {
        name: queue("jobs"),
        states: PurgeStates::WAITING,
    };
    let publish = Command::Publish(Publish::to_queue(queue("jobs"), vec![NewMessage::default()]));
    let refused = [
        lease,
        get("jobs"),
        settle(&leased[0], Verdict::Ack),
        purge,
        publish,
    ];
    let definitions = [
        delete("jobs"),
        update("jobs", patch!(length_max: 1)),
        declare("new", patch!(dead_letter_queue: Some(queue("failed")))),
        set_policy("", patch!(length_max: 1), ExchangeSettingsPatch::default()),
    ];
    for command in refused.iter().chain(&definitions) {
        assert_eq!(
            cluster.root().refusal(command.clone()),
            Rejection::Moving(id),
            "{command:?}"
        );
    }
    assert_eq!(cluster.root().run(subscribe(ConsumerId(1), "jobs", 9, false)), []);
    assert_eq!(cluster.messages("jobs"), before);

    let switch = cluster.copy(id);
    cluster.step(switch);
    for command in refused {
        assert_eq!(cluster.root().refusal(command), Rejection::REROUTE);
    }
    cluster.pass(900);
    cluster.settle(&leased[0], Verdict::Ack);
    let [jobs, failed] = ["jobs", "failed"].map(|it| cluster.group(ONE).counts(it));
    assert_eq!(
        (jobs.published, jobs.acked, jobs.dead_lettered, failed.ready),
        (2, 1, 1, 1)
    );
}

#[test]
fn a_ttl_waits_during_the_pause_whether_the_move_is_done_or_undone() {
    for is_done in [true, false] {
        let mut cluster = with_jobs(patch!(message_ttl: Millis(1_000)));
        cluster.publish("jobs", NewMessage::default());
        cluster.pass(400);
        let id = cluster.begin("jobs", "one");
        cluster.pass(5_000);
        match is_done {
            true => {
                let switch = cluster.copy(id);
                cluster.step(switch);
            }
            false => cluster.cancel(id),
        }
        let group = cluster.groups_of("jobs")[0];
        for (ms, ready) in [(500, 1), (200, 0)] {
            cluster.pass(ms);
            assert_eq!(
                cluster.group(group).counts("jobs").ready,
                ready,
                "done: {is_done}"
            );
        }
    }
}

#[test]
fn a_retry_is_refused_only_while_its_queue_moves_and_is_executed_once() {
    let mut cluster = with_jobs(patch!());
    let publish = Command::Publish(Publish::to_queue(queue("jobs"), vec![NewMessage::default()]));
    let Ok(Reply::Published(first)) = cluster.root().request(5, publish.clone()) else {
        panic!()
    };
    let id = cluster.begin("jobs", "one");
    assert_eq!(
        cluster.root().request(6, publish.clone()),
        Err(Rejection::Moving(id))
    );
    cluster.cancel(id);
    assert!(cluster.root().request(6, publish.clone()).is_ok());
    cluster.move_to("jobs", "one");
    let Ok(Reply::Published(again)) = cluster.group(ONE).request(5, publish.clone()) else {
        panic!()
    };
    assert_eq!(again.first.in_shard(ONE).to_string(), first.first.to_string());
    assert!(cluster.group(ONE).request(6, publish).is_ok());
    assert_eq!(cluster.group(ONE).counts("jobs").ready, 2);
}

#[test]
fn a_shard_does_not_drop_what_the_default_exchange_routes_to_a_queue_that_has_left() {
    let mut cluster = with_jobs(patch!());
    cluster.root().run(default_exchange());
    cluster.root().declare("stays", patch!());
    cluster.move_to("stays", "one");
    cluster.move_to("jobs", "one");
    cluster.move_to("jobs", "three");
    let to = |queues: &[&str]| Publish {
        target: Target::Exchange {
            name: exchange(DEFAULT_EXCHANGE),
            mandatory: false,
        },
        messages: queues.iter().map(|name| message(name, 0)).collect(),
    };
    let transact = |publishes| Command::Transact {
        settlements: Vec::new(),
        publishes,
    };
    for command in [
        transact(vec![to(&["jobs"])]),
        transact(vec![to(&["stays"]), to(&["jobs"])]),
        Command::Offer(to(&["stays", "jobs"])),
    ] {
        assert_eq!(cluster.group(ONE).outcome(command), Err(Rejection::REROUTE));
    }
    cluster.group(ONE).run(transact(vec![to(&["stays", "missing"])]));
    assert_eq!(cluster.group(ONE).counts("stays").ready, 1);
}

/// Each key has a queue, and with `are_chained` an exchange in front of that queue.
#[test]
fn a_shard_confirms_nothing_by_the_rest_of_the_routes_that_are_leaving_it() {
    for are_chained in [false, true] {
        let (mut cluster, keys) = (Cluster::new(), 0..=DEFINITIONS_PER_ENTRY_MAX);
        let root = cluster.root();
        let mut apply = |command| drop(support::apply(&mut root.broker, root.now, command));
        let exchange_in_one = |name: &str| declare_exchange(name, placed_exchange("one"));
        let keys = Vec::from_iter(keys.map(|number| format!("q{number}")));
        let inner = keys.iter().filter(|_| are_chained);
        inner.for_each(|key| apply(exchange_in_one(key)));
        apply(exchange_in_one("orders"));
        for key in &keys {
            apply(declare(key, placed("one", patch!())));
            let mut first = binding("orders", key, key);
            if are_chained {
                apply(Command::Bind(binding(key, key, key)));
                first.destination = Destination::Exchange(exchange(key));
            }
            apply(Command::Bind(first));
        }
        cluster.follow();
        let id = cluster.begin("q0", "three");
        let switch = cluster.copy(id);
        cluster.step_in_root(switch);

        let wanted = cluster.root().broker.definitions(ONE).unwrap();
        let source = cluster.group(ONE);
        while let Some(define) = source.broker.next_define(&wanted) {
            source.run(Command::Define(define.into()));
            let outcome = source.outcome(Command::Publish(Publish {
                target: Target::Exchange {
                    name: exchange("orders"),
                    mandatory: false,
                },
                messages: vec![message("q0", 0)],
            }));
            assert!(
                matches!(
                    outcome,
                    Err(Rejection::Moving(_) | Rejection::ExchangeNotFound(_))
                ),
                "{are_chained}: {outcome:?}"
            );
        }
    }
}

#[test]
fn an_applied_ack_that_is_retried_after_a_move_is_never_stale() {
    let mut cluster = with_jobs(patch!());
    cluster.move_to("jobs", "three");
    cluster.publish("jobs", NewMessage::default());
    let leased = cluster.get("jobs").unwrap();
    let (ack, shard) = (
        settle(&leased, Verdict::Ack),
        cluster.root().broker.group_of_token(leased.token),
    );
    assert!(cluster.group(shard).request(5, ack.clone()).is_ok());
    for (to, group) in [("one", ONE), ("root", ROOT)] {
        cluster.move_to("jobs", to);
        let retried = cluster.group(group).request(5, ack.clone());
        assert_eq!(retried, Err(Rejection::RequestForgotten), "{to}");
    }
}

#[test]
fn a_message_keeps_its_id_and_its_dedup_id_wherever_it_goes() {
    let mut cluster = with_jobs(patch!());
    let (id, _) = cluster.publish("jobs", keyed("", "order-1"));
    for to in ["one", "three", "root"] {
        cluster.move_to("jobs", to);
        let (original, is_duplicate) = cluster.publish("jobs", keyed("", "order-1"));
        assert_eq!((original.to_string(), is_duplicate), (id.to_string(), true));
        let found = cluster.groups_of("jobs").into_iter().filter_map(|shard| {
            let broker = &cluster.groups[&shard].broker;
            let found = broker.find(&queue("jobs"), &Selector::Message(id.seen_from(shard)))?;
            Some((
                broker.content_key(found.id)?,
                Vec::from_iter(broker.snapshot().contents()),
            ))
        });
        let [(key, contents)] = &Vec::from_iter(found)[..] else {
            panic!("in {to}")
        };
        assert_eq!(contents, &[(*key, 1)]);
    }
    cluster.root().run(Command::Operate {
        queue: queue("jobs"),
        messages: vec![Selector::Message(id)],
        operation: Operation::Delete,
    });
    assert_eq!(cluster.root().broker.snapshot().contents().count(), 0);
}

#[test]
fn a_consumer_gets_its_moved_lease_again_and_the_end_of_its_session_releases_it() {
    let mut cluster = with_jobs(patch!());
    cluster.publish("jobs", NewMessage::default());
    let leased = cluster.root().run(subscribe(ConsumerId(1), "jobs", 1, false));
    cluster.move_to("jobs", "one");
    assert!(
        cluster
            .root()
            .broker
            .moves()
            .shards_with_leases_of(SESSION)
            .eq([ONE])
    );
    cluster.pass(3_600_000);
    cluster.group(ONE).run(attach());
    let again = cluster.group(ONE).run(subscribe(ConsumerId(1), "jobs", 1, false));
    assert_eq!((again[0].token, again[0].redelivered), (leased[0].token, false));

    let id = cluster.begin("jobs", "three");
    cluster
        .group(ONE)
        .end_session(|session, epoch| Command::AbortSession { session, epoch });
    let switch = cluster.copy(id);
    cluster.step(switch);
    assert_eq!(cluster.get("jobs").unwrap().token.attempt, 1);
}

#[test]
fn an_outdated_copy_can_neither_import_nor_switch() {
    let mut cluster = with_jobs(patch!());
    cluster.publish("jobs", NewMessage::default());
    let id = cluster.begin("jobs", "one");
    let outdated = cluster.copy(id);
    let items = cluster.root().broker.export(1, ROOT, Cursor::default()).items;
    let current = cluster.copy(id);
    let import = Import {
        copy: 1,
        shard: ONE,
        grants: 0,
        items,
    };
    cluster
        .group(ONE)
        .refusal(Command::ChangeShard(ShardChange::Import(import.into())));
    cluster.root().refusal(change(PlacementChange::Move(outdated)));
    cluster.step(current);
    assert_eq!(cluster.group(ONE).counts("jobs").ready, 1);
}

#[test]
fn what_a_target_cannot_hold_is_refused_and_a_whole_vhost_leaves_it_behind() {
    let mut cluster = with_jobs(patch!(single_active_consumer: true));
    let root = cluster.root();
    root.assert_refused(begin("jobs", "three"), "cannot have a single active consumer");
    root.run(declare_exchange(
        PUBSUB_EXCHANGE,
        ExchangeSettingsPatch::default(),
    ));
    root.declare("channel", patch!());
    root.run(Command::Bind(binding(PUBSUB_EXCHANGE, "channel", "")));
    root.assert_refused(begin("channel", "one"), "includes exchange amq.pubsub");
    let id = cluster.begin("*", "one");
    cluster.root().run(begin("*", "one"));
    cluster
        .root()
        .assert_refused(begin("jobs", "one"), "only one runs at a time");
    cluster
        .root()
        .assert_refused(change(PlacementChange::Delete(name("one"))), "running move");
    let switch = cluster.copy(id);
    cluster.step(switch);
    cluster.root().declare("later", patch!());
    cluster.root().declare("jobs", placed("root", patch!()));
    assert_eq!(
        ["jobs", "channel", "later"].map(|it| cluster.groups_of(it)[0]),
        [ONE, ROOT, ONE]
    );
}

#[test]
fn a_new_queue_follows_the_exchange_that_it_is_bound_to() {
    let mut cluster = Cluster::new();
    cluster
        .root()
        .run(declare_exchange("placed", placed_exchange("one")));
    cluster
        .root()
        .run(declare_exchange("old", placed_exchange("root")));
    cluster.root().declare("a", patch!());
    cluster.root().run(Command::Bind(binding("placed", "a", "")));

    // Only its shards know whether a placed queue is still new.
    cluster.root().run(set_default("three"));
    cluster.root().declare("b", patch!());
    let bind = Command::Bind(binding("old", "b", ""));
    let Rejection::Moving(id) = cluster.root().refusal(bind.clone()) else {
        panic!()
    };
    let switch = cluster.copy(id);
    cluster.step(switch);
    cluster.root().run(bind);
    assert_eq!(["a", "b"].map(|it| cluster.groups_of(it)[0]), [ONE, ROOT]);

    // A new exchange follows a queue that cannot.
    cluster
        .root()
        .run(declare_exchange("new", ExchangeSettingsPatch::default()));
    cluster.root().run(Command::Bind(binding("new", "b", "")));
    assert_eq!(
        cluster.root().broker.placement_of_exchange(&exchange("new")),
        None
    );
}

#[test]
fn what_names_the_original_placement_follows_what_has_left_it() {
    let mut cluster = Cluster::new();
    cluster.root().run(declare_exchange("x", placed_exchange("one")));
    cluster.root().declare("failed", placed("one", patch!()));
    cluster.follow();
    cluster.move_to("*", "root");
    cluster.move_to("*", "three");

    cluster.root().declare("bound", placed("one", patch!()));
    let bind = Command::Bind(binding("x", "bound", ""));
    let Rejection::Moving(id) = cluster.root().refusal(bind.clone()) else {
        panic!()
    };
    let switch = cluster.copy(id);
    cluster.step(switch);
    cluster.root().run(bind);
    let to_failed = patch!(dead_letter_queue: Some(queue("failed")));
    for _ in 0..2 {
        cluster.root().declare("bound", placed("one", patch!()));
        cluster.root().declare("source", placed("one", to_failed.clone()));
    }
    assert_eq!(["bound", "source"].map(|it| cluster.groups_of(it)), [THREE; 2]);

    let root = cluster.root();
    root.assert_refused(declare("other", placed("root", to_failed)), "placement move");
    root.declare("other", placed("root", patch!()));
    root.assert_refused(Command::Bind(binding("x", "other", "")), "placement move");
}

#[test]
fn a_queue_that_cannot_follow_is_told_why() {
    let mut root = Log::root();
    root.run(declare_exchange("x", placed_exchange("three")));
    root.declare("ledger", patch!(single_active_consumer: true));
    root.assert_refused(
        Command::Bind(binding("x", "ledger", "")),
        "single active consumer",
    );
}

fn with_leases_at_their_limit() -> Cluster {
    let mut cluster = with_jobs(patch!(leased_max: 3));
    // The leased ones have no key, and so end up in one partition.
    for group in ["", "", "", "a", "b", "c", "d", "e", "f"] {
        cluster.publish("jobs", keyed(group, ""));
    }
    while cluster.get("jobs").is_some() {}
    cluster
}

#[test]
fn moved_leases_count_against_max_leased_in_all_partitions() {
    let mut cluster = with_leases_at_their_limit();
    cluster.move_to("jobs", "three");
    assert!(cluster.get("jobs").is_none());
}

#[test]
fn a_plan_names_the_links_and_policies_that_it_cannot_take_along() {
    let mut root = Log::root();
    root.run(default_exchange());
    root.declare("work", patch!());
    root.declare(
        "wait",
        patch!(dead_letter_exchange: Some(exchange(DEFAULT_EXCHANGE))),
    );
    root.run(set_policy(
        "^new$",
        placed("one", patch!()),
        ExchangeSettingsPatch::default(),
    ));
    let plan = |selection, to| {
        (root
            .broker
            .plan_move(&VhostName::default(), &selection, &name(to)))
        .unwrap()
    };
    let work = Selection::Named(vec![Destination::Queue(queue("work"))]);
    assert_eq!(
        plan(work, "one").unlinked_sources,
        [Destination::Queue(queue("wait"))]
    );
    assert_eq!(
        ["one", "three"].map(|to| plan(Selection::All, to).other_policies.len()),
        [0, 1]
    );
}

#[test]
fn a_queue_that_has_held_a_message_does_not_follow() {
    let mut root = Log::root();
    root.run(declare_exchange("x", placed_exchange("one")));
    root.declare("it's used", patch!());
    root.publish("it's used", &[0]);
    let bind = Command::Bind(binding("x", "it's used", ""));
    root.assert_refused(bind, r"run `quorate placement move 'it'\''s used' --to one`");
}

#[test]
fn no_declare_and_no_policy_strands_dead_letters() {
    let mut root = Log::root();
    root.declare("retry", patch!(dead_letter_queue: Some(queue("jobs"))));
    root.run(set_default("one"));
    root.declare("jobs", patch!());
    assert!(root.broker.placement_of_queue(&queue("jobs")).is_none());

    let mut root = Log::root();
    root.declare("retry", patch!(dead_letter_queue: Some(queue("jobs"))));
    root.assert_refused(
        declare("jobs", placed("one", patch!())),
        "quorate placement move retry --to one",
    );
    root.declare("local", patch!());
    root.run(declare_exchange("dlx", placed_exchange("one")));
    let policy = |pattern| {
        let queue = patch!(dead_letter_exchange: Some(exchange("dlx")));
        set_policy(pattern, queue, ExchangeSettingsPatch::default())
    };
    root.assert_refused(policy("^local$"), "quorate placement move local --to one");
    root.run(policy("^new$"));
    root.declare("new", patch!());
    assert_eq!(
        root.broker
            .placement_of_queue(&queue("new"))
            .map(|it| it.shards[0]),
        Some(ONE)
    );
}

#[test]
fn no_change_of_a_policy_puts_one_in_force_that_strands_dead_letters() {
    let mut root = Log::root();
    root.declare("local", patch!());
    root.run(declare_exchange("dlx", placed_exchange("one")));
    let shield = |pattern| Policy {
        priority: 1,
        definition: r#"{"max-length":9}"#.to_owned(),
        ..policy("shield", pattern, patch!(ready_max: Some(9)))
    };
    root.run(Command::SetPolicy(shield("^local$").into()));
    let outranked = Policy {
        definition: r#"{"dead-letter-exchange":"dlx"}"#.to_owned(),
        ..policy(
            "p",
            "^local$",
            patch!(dead_letter_exchange: Some(exchange("dlx"))),
        )
    };
    root.run(Command::SetPolicy(outranked.clone().into()));

    let advice = "policy 'p' in vhost '/' would take effect";
    root.assert_refused(Command::ClearPolicy(shield("").id), advice);
    root.assert_refused(Command::SetPolicy(shield("^other$").into()), advice);
    root.run(Command::SetPolicy(shield("^loc").into()));
    root.run(Command::ClearPolicy(outranked.id));
    root.run(Command::ClearPolicy(shield("").id));
}
