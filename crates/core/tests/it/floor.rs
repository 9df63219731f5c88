//! One entry takes the state of any earlier release to the floor.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use quorate_core::browse::{Filter, MessageView};
use quorate_core::command::Command;
use quorate_core::ids::{MessageId, QueueName};
use quorate_core::{Applied, MachineVersion, QueueView, StateMachine, invariants};

use crate::recorded_logs::released_logs;
use crate::support::{self, upgrade_to_floor};

#[test]
fn one_entry_upgrades_each_recorded_state_as_one_entry_for_each_version_does() {
    let mut versions = BTreeMap::<u8, usize>::new();
    let mut failed = Vec::new();
    for released in released_logs() {
        let end = released.length_below_floor();
        for length in [end / 3, end * 2 / 3, end]
            .into_iter()
            .filter(|length| *length > 0)
        {
            let version = released.replay(length).machine_version();
            *versions.entry(version.0).or_default() += 1;
            let name = format!(
                "{} under version {version}, after {length} entries",
                released.log.name
            );
            if catch_unwind(AssertUnwindSafe(|| {
                check_upgrade(&name, || released.replay(length));
            }))
            .is_err()
            {
                failed.push(name);
            }
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
    assert!(
        (1..MachineVersion::FLOOR.0).all(|version| versions[&version] > 100),
        "{versions:?}"
    );
}

fn check_upgrade(name: &str, old_state: impl Fn() -> StateMachine) {
    let mut upgraded = old_state();
    upgrade_to_floor(&mut upgraded);
    assert_eq!(upgraded.machine_version(), MachineVersion::FLOOR, "{name}");
    assert_eq!(invariants::check(&upgraded), [], "{name}");

    // Any entry does the work that is due, which may remove messages.
    let mut stepwise = old_state();
    run(&mut stepwise, Command::BeginLeadership);
    assert!(
        stored(&upgraded) == stored(&stepwise),
        "{name}: the upgrade changes the messages"
    );

    let mut restored = support::restored(&upgraded);
    assert_eq!(restored.state_hash(), upgraded.state_hash(), "{name}");
    assert!(support::image(&restored) == support::image(&upgraded), "{name}");

    for to in (stepwise.machine_version().0 + 1..=MachineVersion::FLOOR.0).map(MachineVersion) {
        run(&mut stepwise, Command::Upgrade { to });
    }
    let index_max = upgraded.index() + 1_000;
    while [&upgraded, &restored, &stepwise].into_iter().any(has_due_work) {
        assert!(upgraded.index() < index_max, "{name}: the work does not end");
        assert_eq!(
            run(&mut restored, Command::Tick),
            run(&mut upgraded, Command::Tick),
            "{name}"
        );
        run(&mut stepwise, Command::Tick);
    }
    assert_eq!(queues(&upgraded), queues(&stepwise), "{name}");
    assert_eq!(
        upgraded.exchanges(None, usize::MAX),
        stepwise.exchanges(None, usize::MAX),
        "{name}"
    );
}

/// Applies a command without advancing time.
fn run(broker: &mut StateMachine, command: Command) -> Applied {
    support::apply(broker, broker.now().0, command)
}

fn has_due_work(broker: &StateMachine) -> bool {
    broker
        .next_deadline()
        .is_some_and(|deadline| deadline <= broker.now())
}

fn queues(broker: &StateMachine) -> Vec<(QueueView, Vec<MessageView>)> {
    let with_messages = |queue: QueueView| {
        let page = broker.browse(&queue.name, 0, usize::MAX, usize::MAX, &Filter::default());
        (queue, page.unwrap().messages)
    };
    broker
        .queues(None, usize::MAX)
        .into_iter()
        .map(with_messages)
        .collect()
}

/// The number and the ids of the messages of each queue that has any. A stream's are only counted.
fn stored(broker: &StateMachine) -> BTreeMap<QueueName, (u64, Vec<MessageId>)> {
    let of_queue = |(QueueView { name, counts, .. }, messages): (_, Vec<MessageView>)| {
        let count = counts.ready + counts.delayed + counts.leased + counts.dead;
        let ids = messages.iter().map(|message| message.id).collect();
        (count > 0).then_some((name, (count, ids)))
    };
    queues(broker).into_iter().filter_map(of_queue).collect()
}
