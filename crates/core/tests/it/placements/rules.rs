//! Which placement a declare gets, and what the root refuses.

use quorate_core::command::{
    Binding, Command, DEFAULT_EXCHANGE, Destination, ExchangeSettingsPatch, Operation, Overflow,
    PUBSUB_EXCHANGE, Publish, REPLY_TO, Selector, SettingsPatch, Target, Verdict,
};
use quorate_core::ids::{ConsumerId, QueueName, VhostName};
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::placement::{DeleteCheckStep, PlacementChange};
use quorate_core::policy::Policy;
use quorate_core::version::MachineVersion;

use super::{
    change, create, declare, default_exchange, delete, name, placed, placed_exchange, policy_id, set_default,
    set_policy, update,
};
use crate::log::{Log, binding, declare_exchange, exchange, message, patch, queue, subscribe};
use crate::queue_rules::policies::policy;

impl Log {
    /// Of the queue and of the exchange with this name.
    fn placements_of(&self, name: &str) -> [&str; 2] {
        let broker = &self.broker;
        [
            broker.placement_of_queue(&queue(name)),
            broker.placement_of_exchange(&exchange(name)),
        ]
        .map(|placement| placement.map_or("root", |it| it.name.as_str()))
    }

    fn declare_both(&mut self, name: &str, placement: Option<&str>) -> [&str; 2] {
        self.declare(name, placement.map_or(patch!(), |it| placed(it, patch!())));
        self.run(declare_exchange(name, placement.map_or_default(placed_exchange)));
        self.placements_of(name)
    }

    #[track_caller]
    fn assert_crosses(&mut self, command: Command) {
        let outcome = match self.outcome(command.clone()) {
            Err(Rejection::TransactionRefused { cause, .. }) => Err(*cause),
            other => other,
        };
        assert!(
            matches!(outcome, Err(Rejection::CrossPlacement(_))),
            "{command:?}: {outcome:?}"
        );
    }

    #[track_caller]
    pub(super) fn assert_refused(&mut self, command: Command, text: &str) {
        let rejection = self.refusal(command).to_string();
        assert!(rejection.contains(text), "{rejection}");
    }
}

#[test]
fn a_declare_comes_before_a_policy_and_a_policy_before_the_default_of_the_vhost() {
    let mut root = Log::root();
    assert_eq!(root.declare_both("p-early", None), ["root"; 2]);
    root.run(set_default("one"));
    root.run(set_policy(
        "^p-",
        placed("three", patch!()),
        placed_exchange("three"),
    ));
    assert_eq!(root.declare_both("other", None), ["one"; 2]);
    assert_eq!(root.declare_both("p-late", None), ["three"; 2]);
    assert_eq!(root.declare_both("p-named", Some("one")), ["one"; 2]);
    assert_eq!(root.declare_both("p-none", Some("root")), ["root"; 2]);
    assert_eq!(root.declare_both("p-early", None), ["root"; 2]);

    root.run(set_policy(
        "^p-",
        placed("root", patch!()),
        placed_exchange("root"),
    ));
    assert_eq!(root.declare_both("p-exempt", None), ["root"; 2]);
    root.run(Command::ClearPolicy(policy_id()));
    root.run(set_default("root"));
    assert_eq!(root.placements_of("p-late"), ["three"; 2]);
    assert_eq!(root.declare_both("last", None), ["root"; 2]);
}

#[test]
fn direct_replies_and_the_built_in_exchanges_ignore_the_default() {
    let mut root = Log::root();
    root.run(set_default("one"));
    assert_eq!(root.declare_both(&format!("{REPLY_TO}.a"), None)[0], "root");
    for built_in in [DEFAULT_EXCHANGE, PUBSUB_EXCHANGE] {
        root.assert_refused(
            declare_exchange(built_in, placed_exchange("one")),
            "cannot have one",
        );
        assert_eq!(root.declare_both(built_in, None)[1], "root");
    }
}

#[test]
fn a_placement_must_exist_and_be_ready() {
    let mut root = Log::root();
    for command in [
        declare("q", placed("new", patch!())),
        declare_exchange("x", placed_exchange("new")),
        set_default("new"),
        set_policy("", placed("new", patch!()), ExchangeSettingsPatch::default()),
        set_policy("", patch!(), placed_exchange("new")),
        change(PlacementChange::Delete(name("new"))),
    ] {
        assert_eq!(root.refusal(command), Rejection::PlacementNotFound(name("new")));
    }
    root.run(create("new", 2));
    for shard in root.broker.placements().by_name[&name("new")].shards.clone() {
        root.assert_refused(
            declare("q", placed("new", patch!())),
            &format!("not ready, because shard {shard}"),
        );
        root.settle_shard(shard);
    }
    assert_eq!(root.declare_both("q", Some("new")), ["new"; 2]);
}

#[test]
fn the_placement_of_a_queue_or_an_exchange_never_changes() {
    let mut root = Log::root();
    root.declare_both("a", Some("one"));
    root.declare_both("b", None);
    let update_exchange = |name, settings| Command::UpdateExchange {
        name: exchange(name),
        settings,
    };
    for (name, is, asked) in [("a", "one", "three"), ("a", "one", "root"), ("b", "root", "one")] {
        let differs = format!("placement: is {is}, asked {asked}");
        root.assert_refused(declare(name, placed(asked, patch!())), &differs);
        root.assert_refused(declare_exchange(name, placed_exchange(asked)), &differs);
        root.assert_refused(update(name, placed(asked, patch!())), "only the first declare");
        root.assert_refused(
            update_exchange(name, placed_exchange(asked)),
            "only the first declare",
        );
        root.run(update(name, placed(is, patch!(length_max: 5))));
        root.run(update_exchange(name, placed_exchange(is)));
        assert_eq!(root.declare_both(name, Some(is)), [is; 2]);
    }
}

#[test]
fn links_stay_within_one_placement() {
    for (from, to) in [("one", "three"), ("one", "root"), ("root", "one"), ("one", "one")] {
        let mut root = Log::root();
        root.run(default_exchange());
        root.declare_both("from", Some(from));
        root.declare_both("to", Some(to));
        let with_alternate = |name| ExchangeSettingsPatch {
            alternate: Some(Some(exchange(name))),
            ..placed_exchange(from)
        };
        root.run(declare_exchange("early", with_alternate("late")));
        let mut links = vec![
            Command::Bind(binding("from", "to", "")),
            Command::Bind(Binding {
                destination: Destination::Exchange(exchange("to")),
                ..binding("from", "to", "")
            }),
            declare_exchange("new", with_alternate("to")),
            declare_exchange("late", placed_exchange(to)),
            Command::UpdateExchange {
                name: exchange("from"),
                settings: with_alternate("to"),
            },
        ];
        let to_default = Some(exchange(DEFAULT_EXCHANGE));
        for (new, target) in [
            ("a", patch!(dead_letter_queue: Some(queue("to")))),
            ("b", patch!(dead_letter_exchange: Some(exchange("to")))),
            (
                "c",
                patch!(dead_letter_exchange: to_default, dead_letter_routing_key: Some("to".to_owned())),
            ),
        ] {
            let old = format!("old-{new}");
            root.declare(&old, placed(from, patch!()));
            links.extend([declare(new, placed(from, target.clone())), update(&old, target)]);
        }
        for link in links {
            if from == to {
                root.run(link);
            } else {
                root.assert_crosses(link);
            }
        }
    }
}

#[test]
fn what_partitions_cannot_share_is_refused() {
    let rate_limit = quorate_core::rate_limit::Rate::parse("10/s").unwrap();
    let always = [
        patch!(single_active_consumer: true),
        patch!(leased_max: 2),
        patch!(rate_limit: rate_limit, rate_burst: 2),
        patch!(rate_limit: rate_limit),
    ];
    for settings in always {
        let mut root = Log::root();
        root.declare("whole", placed("one", settings.clone()));
        root.assert_crosses(declare("split", placed("three", settings.clone())));
        root.declare("split", placed("three", patch!()));
        root.assert_crosses(update("split", settings.clone()));
        let policy = |pattern| set_policy(pattern, settings.clone(), ExchangeSettingsPatch::default());
        root.assert_crosses(policy("^split"));
        root.run(policy("^whole"));
    }
}

#[test]
fn a_consumer_is_refused_under_a_policy_that_partitions_cannot_share() {
    let mut root = Log::root();
    let hidden = policy("hidden", "^split", patch!(single_active_consumer: true));
    root.run(Command::SetPolicy(Box::new(Policy {
        priority: -1,
        ..hidden
    })));
    let shield = patch!(single_active_consumer: false);
    root.run(set_policy("^split", shield, ExchangeSettingsPatch::default()));
    root.declare("split", placed("three", patch!()));
    root.run(Command::ClearPolicy(policy_id()));
    root.assert_crosses(subscribe(ConsumerId(1), "split", 1, false));
}

#[test]
fn a_definition_needs_only_the_revision_of_its_own_last_change() {
    let mut root = Log::root();
    root.declare_both("old", Some("three"));
    // Without the restore that `run` adds, which sets every revision to the current one.
    let mut needed_after = |command| {
        crate::support::apply(&mut root.broker, root.now, command);
        root.broker
            .revision_of(&Destination::Queue(queue("old")))
            .unwrap()
    };
    let declared = needed_after(Command::Tick);
    let bound = needed_after(Command::Bind(binding("old", "old", "")));
    assert!(bound > declared);
    for command in [
        declare("new", placed("three", patch!())),
        Command::Bind(binding("old", "new", "")),
        Command::Bind(binding("old", "old", "")),
    ] {
        assert_eq!(needed_after(command), bound);
    }
}

#[test]
fn a_delete_if_empty_is_refused_without_a_delete_check() {
    let mut root = Log::root();
    root.declare("q", placed("one", patch!()));
    let (name, if_empty, if_unused) = (queue("q"), true, false);
    root.assert_crosses(Command::DeleteQueue {
        name: name.clone(),
        if_empty,
        if_unused,
    });
    root.assert_crosses(Command::DeleteQueueIgnoringLeases {
        name,
        if_empty,
        if_unused,
    });
    let name = VhostName::new("eu").unwrap();
    root.run(Command::DeclareVhost { name: name.clone() });
    root.run(Command::DeclareQueue {
        name: QueueName::in_vhost(&name, "q").unwrap(),
        settings: Box::new(placed("one", patch!())),
    });
    root.assert_crosses(Command::DeleteVhost { name, if_empty });
    root.run(delete("q"));
}

#[test]
fn the_root_never_holds_a_message_of_a_placed_queue() {
    for settings in [
        patch!(),
        patch!(length_max: 1, overflow: Overflow::DropHead),
        patch!(ready_max: Some(0), overflow: Overflow::DropHead),
        patch!(ready_max: Some(0), dead_letter_overflow: true, dead_letter_exchange: Some(exchange("x"))),
    ] {
        let mut root = Log::root_at(MachineVersion(3));
        root.run(default_exchange());
        root.declare("full", patch!(ready_max: Some(0)));
        // Their target is declared later, so version 3 accepts these links.
        root.declare("direct", patch!(dead_letter_queue: Some(queue("q"))));
        root.declare("routed", patch!(dead_letter_exchange: Some(exchange(DEFAULT_EXCHANGE)), dead_letter_routing_key: Some("q".to_owned()), discard_dead_letters: true));
        root.declare("q", placed("one", settings));
        root.run(declare_exchange("x", placed_exchange("one")));
        root.run(Command::Bind(binding("x", "q", "q")));
        let to = MachineVersion::NEWEST;
        root.run(Command::Upgrade { to });

        let through = |name| Target::Exchange {
            name: exchange(name),
            mandatory: false,
        };
        for target in [Target::Queue(queue("q")), through("x"), through(DEFAULT_EXCHANGE)] {
            let publish = Publish {
                target,
                messages: vec![message("q", 0)],
            };
            root.assert_crosses(Command::Publish(publish.clone()));
            root.assert_crosses(Command::Transact {
                settlements: Vec::new(),
                publishes: vec![publish.clone()],
            });
            root.assert_crosses(Command::Offer(publish));
        }
        let (name, extra_keys) = (exchange(DEFAULT_EXCHANGE), vec!["q".to_owned()]);
        root.assert_crosses(Command::Offer(Publish {
            target: Target::ExchangeWithKeys { name, extra_keys },
            messages: vec![message("full", 0)],
        }));
        for source in ["direct", "routed"] {
            root.publish(source, &[0]);
            let leased = root.get(source).unwrap();
            let messages = vec![Selector::Message(leased.message)];
            root.settle(
                &[leased],
                &Verdict::DeadLetter {
                    reason: String::new(),
                },
            );
            let to = Some(queue("q"));
            for operation in [
                Operation::Move { to: queue("q") },
                Operation::Redrive { to, continues: None },
            ] {
                let (queue, messages) = (queue(source), messages.clone());
                let rejection = match root.outcome(Command::Operate {
                    queue,
                    messages,
                    operation,
                }) {
                    Ok(Reply::Operated { mut results, .. }) => results.remove(0).unwrap_err(),
                    other => other.unwrap_err(),
                };
                assert!(matches!(rejection, Rejection::CrossPlacement(_)), "{rejection}");
            }
            assert_eq!(root.counts(source).dead, 1);
        }
        assert_eq!(root.counts("q"), quorate_core::QueueCounts::default());
    }
}

#[test]
fn a_placement_is_deleted_only_when_nothing_uses_it() {
    let mut root = Log::root();
    root.declare_both("a", Some("one"));
    root.run(set_policy(
        "",
        placed("one", patch!()),
        ExchangeSettingsPatch::default(),
    ));
    root.run(set_default("one"));
    let delete_placement = || change(PlacementChange::Delete(name("one")));
    for (obstacle, removal) in [
        ("holds queue a", delete("a")),
        (
            "holds exchange a",
            Command::DeleteExchange {
                name: exchange("a"),
                if_unused: false,
            },
        ),
        ("is named by", Command::ClearPolicy(policy_id())),
        ("is the default of vhost /", set_default("root")),
    ] {
        root.assert_refused(delete_placement(), obstacle);
        root.run(removal);
    }
    root.run(delete_placement());
    assert!(root.broker.definitions(super::ONE).is_none());
    root.run(create("one", 1));
    assert_eq!(
        root.broker.placements().by_name[&name("one")].shards[0].0,
        5,
        "ids are not reused"
    );
}

#[test]
fn a_create_is_idempotent_and_bounded() {
    let mut root = Log::root();
    assert_eq!(root.outcome(create("three", 3)), Ok(Reply::Created(false)));
    root.assert_refused(create("three", 2), "create another one");
    root.assert_refused(create("root", 1), "stands for no placement");
    root.assert_refused(create("new", 0), "1 to 64");
    root.assert_refused(create("new", 65), "1 to 64");
    root.assert_refused(create("new", 13), "16 replicas");
    for ids in [&[][..], &[1, 1]] {
        let (name, partitions) = (name("new"), vec![super::nodes(ids)]);
        root.assert_refused(change(PlacementChange::Create { name, partitions }), "each once");
    }
    assert_eq!(root.outcome(create("new", 12)), Ok(Reply::Created(true)));
}

#[test]
fn a_delete_if_empty_needs_the_count_that_was_taken_during_the_current_check() {
    let mut root = Log::root();
    root.declare("q", placed("one", patch!()));
    let step = |step| Command::ChangePlacement(Box::new(PlacementChange::DeleteCheck(queue("q"), step)));
    let delete = Command::DeleteQueue {
        name: queue("q"),
        if_empty: true,
        if_unused: false,
    };
    root.run(step(DeleteCheckStep::Begin));
    let first = root.broker.index();
    root.assert_crosses(delete.clone());
    for next in [
        DeleteCheckStep::End(first),
        DeleteCheckStep::Begin,
        DeleteCheckStep::Empty(first),
    ] {
        root.run(step(next));
    }
    root.assert_crosses(delete.clone());
    let (_, second) = root.broker.delete_checks().next().unwrap();
    root.run(step(DeleteCheckStep::Empty(second.id)));
    root.run(delete);
}
