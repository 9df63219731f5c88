//! When an upgrade takes effect.

use quorate_core::StateMachine;
use quorate_core::batch::Batch;
use quorate_core::command::{Command, Request};

use super::{FLOOR, V1, V2, replay, upgrade, upgrade_entry};

#[test]
fn an_upgrade_is_in_force_from_the_next_entry_and_never_undone() {
    assert_eq!(replay([]).machine_version(), V1);
    assert_eq!(replay([upgrade_entry(V2)]).machine_version(), V2);
    assert_eq!(
        replay([upgrade_entry(FLOOR), upgrade_entry(V2)]).machine_version(),
        FLOOR
    );

    // The two versions hash an entry differently, so the hash shows which one applied it.
    let hash_after = |command| {
        let meta = Batch::decode(upgrade_entry(V2)).unwrap().meta(1);
        let mut broker = StateMachine::before_log();
        broker.apply(meta, &[Request { id: None, command }], &[]);
        let first = broker.state_hash();
        broker.apply(quorate_core::Meta { index: 2, ..meta }, &[upgrade(V1)], &[]);
        (first, broker.state_hash())
    };
    let (upgraded, not_upgraded) = (hash_after(upgrade(V2).command), hash_after(Command::Tick));
    assert_eq!(upgraded.0, not_upgraded.0);
    assert_ne!(upgraded.1, not_upgraded.1);
}
