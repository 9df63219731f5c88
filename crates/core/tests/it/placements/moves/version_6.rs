//! The samples of a move under machine version 6.

use quorate_core::command::{Command, DedupMode, NewMessage, Publish, SettingsPatch, Target};
use quorate_core::ids::{ConsumerId, Millis};
use quorate_core::placement::{MoveStep, PlacementChange, ShardChange};
use quorate_core::rate_limit::Rate;
use quorate_core::version::MachineVersion;

use super::{Cluster, ONE, change};
use crate::batches::{check_kept_entry, check_kept_snapshot, kept};
use crate::log::{SESSION, message, patch, queue};
use crate::support::restored;

const V6: MachineVersion = MachineVersion::V6;

fn keyed(group: &str, dedup_id: &str) -> NewMessage {
    let mut message = message("", 0);
    let fields = message.routing_fields.get_or_insert_default();
    (fields.group, fields.dedup_id) = (group.to_owned(), dedup_id.to_owned());
    message
}

/// `latest` has buckets, turns, a successor and a replayed message. The first consumer of `single` has let its lease expire.
fn with_every_piece() -> Cluster {
    let mut cluster = Cluster::at(V6);
    let rate = Rate::parse("5/h").unwrap();
    cluster.root().declare(
        "latest",
        patch!(dedup_mode: DedupMode::Replace, rate_limit: rate, group_rate_limit: rate),
    );
    cluster.publish("latest", keyed("gold", "held"));
    cluster.publish("latest", keyed("silver", "edit"));
    cluster.get("latest").unwrap();
    cluster.publish("latest", keyed("gold", "held"));
    cluster.publish("latest", keyed("silver", "edit"));
    let target = Target::Replayed {
        queue: queue("latest"),
        source: cluster.root().broker.queue_named(&queue("latest")).unwrap(),
        letters: [].into(),
    };
    let messages = vec![NewMessage::default()];
    cluster.root().run(Command::Publish(Publish { target, messages }));

    cluster
        .root()
        .declare("single", patch!(single_active_consumer: true));
    for (id, lease_ms) in [(1, 1_000), (2, 60_000)] {
        cluster.root().run(Command::Consume {
            session: SESSION,
            consumer: ConsumerId(id),
            queue: queue("single"),
            credit: 5,
            lease: Some(Millis(lease_ms)),
            name: id.to_string(),
            priority: 0,
        });
    }
    cluster.publish("single", NewMessage::default());
    cluster.pass(1_000);
    cluster
}

#[test]
fn the_pieces_the_inventory_the_switch_and_both_groups_stay_readable() {
    let mut cluster = with_every_piece();
    let (id, mut commands) = (cluster.begin("*", "one"), Vec::new());
    let copier = cluster.copy_with(id, |import| {
        commands.push(Command::ChangeShard(ShardChange::Import(import.clone().into())));
        1
    });
    let pieces = format!("{commands:?}");
    for piece in ["Bucket", "Consumer", "Marks", "Turn", "Succession", "Replaced"] {
        assert!(pieces.contains(&format!("Item({piece}(")), "no {piece}");
    }

    let inventory = cluster.groups[&ONE].broker.inventory(cluster.copies, None);
    let written = postcard::to_vec(&inventory).unwrap();
    assert_eq!(kept("inventory-v6.bin", &written), written);

    let switch = cluster.conclude(copier);
    assert!(matches!(switch, MoveStep::VerifiedSwitch { .. }), "{switch}");
    commands.push(change(PlacementChange::Move(switch.clone())));
    check_kept_entry("batch-v6-move.bin", commands, V6);

    // The target waits for the consumers of `single`.
    cluster.step(switch);
    check_kept_snapshot(
        "snapshot-v6-move-source.bin",
        restored(&cluster.root().broker),
        V6,
    );
    check_kept_snapshot(
        "snapshot-v6-move-target.bin",
        restored(&cluster.group(ONE).broker),
        V6,
    );
}
