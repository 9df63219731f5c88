//! The samples of machine version 4.

use bytes::Bytes;
use quorate_core::StateMachine;
use quorate_core::batch::{self, Batch};
use quorate_core::command::{
    Binding, Command, CopyLimits, Destination, ExchangeKind, ExchangeSettingsPatch, NewMessage, Publish,
    Request, StoredFields,
};
use quorate_core::ids::{NodeId, PlacementName, QueueId, QueueName, ShardId, Timestamp, VhostName, ZoneName};
use quorate_core::outcome::Rejection;
use quorate_core::placement::{
    Import, MoveRequest, MoveStep, PlacementChange, Selection, ShardChange, Share,
};
use quorate_core::quota::QuotaOwner;
use quorate_core::sites::{SiteChange, Superseded};

use super::{V4, check_kept_snapshot, encode, kept, replay, upgrade_entry};
use crate::log::exchange;

#[test]
fn version_4_can_be_read_and_its_snapshot_restored() {
    let name = QueueName::new("later").unwrap();
    let message = NewMessage {
        deliver_at: Timestamp(90_000),
        ..NewMessage::default()
    };
    let commands = [
        Command::DeclareQueue {
            name: name.clone(),
            settings: Box::default(),
        },
        Command::Publish(Publish::to_queue(name, vec![message])),
        Command::SetWallOffset(quorate_core::WallOffset(-7_000)),
    ];
    let requests = commands.map(|command| Request { id: None, command });
    let written = encode(V4, Timestamp(20_000), &requests, &[Bytes::from_static(b"x")]);
    let broker = replay([upgrade_entry(V4), written.clone()]);

    let kept = kept("batch-v4.bin", &written);
    assert_eq!(Batch::decode(kept.clone()).unwrap().requests, requests);
    assert_eq!(kept, written, "version 4 is written otherwise than it was");
    check_kept_snapshot("snapshot-v4.bin", broker, V4);
}

#[test]
fn the_placement_changes_of_version_4_stay_readable() {
    let changes = [
        PlacementChange::SetUnavailable([ShardId(2), ShardId(5)].into()),
        PlacementChange::Restart(ShardId(2), NodeId(4)),
    ];
    let requests = changes.map(|change| Request {
        id: None,
        command: Command::ChangePlacement(Box::new(change)),
    });
    let written = encode(V4, Timestamp(20_000), &requests, &[]);

    let kept = kept("batch-v4-placements.bin", &written);
    assert_eq!(Batch::decode(kept.clone()).unwrap().requests, requests);
    assert_eq!(kept, written, "version 4 is written otherwise than it was");
}

/// The items and leases of a move have private fields. `tests/samples/format-7-version-4` has them.
#[test]
fn the_other_commands_and_the_outcome_that_version_4_adds_stay_readable() {
    let (big, queue) = (PlacementName::new("big").unwrap(), QueueId(9));
    let begin = |selection| {
        MoveStep::Begin(MoveRequest {
            vhost: VhostName::default(),
            selection,
            to: big.clone(),
            messages: 3,
        })
    };
    let steps = [
        begin(Selection::All),
        begin(Selection::Named(vec![Destination::Exchange(exchange("events"))])),
        MoveStep::Copy { id: 4, copy: 5 },
        MoveStep::Switch {
            copy: 5,
            leases: Vec::new(),
        },
        MoveStep::Cancel {
            id: 4,
            reason: "by hand".to_owned(),
        },
    ];
    let create = PlacementChange::CreateReplicated {
        name: big.clone(),
        partitions: vec![vec![NodeId(1), NodeId(2)]],
        replicas: 5,
    };
    let placements = steps.map(PlacementChange::Move).into_iter().chain([create]);
    let shards = [
        ShardChange::SetShares([(queue, Share::default())].into()),
        ShardChange::Trim(queue, vec![1, 2]),
        ShardChange::Recovered,
        ShardChange::Import(Box::new(Import {
            copy: 5,
            shard: ShardId(2),
            grants: 6,
            items: Vec::new(),
        })),
    ];
    let sites = [
        SiteChange::SetZone(NodeId(1), Some(ZoneName::new("north").unwrap())),
        SiteChange::AddStandby(NodeId(2)),
        SiteChange::Forget(NodeId(3)),
        SiteChange::Switch {
            voters: [NodeId(2)].into(),
            standbys: [NodeId(1)].into(),
        },
        SiteChange::EndSwitch([NodeId(2)].into()),
        SiteChange::Recovered(Some(Superseded {
            cluster: [7; 16],
            by: NodeId(2),
            index: 8,
            addresses: vec!["a:7401".to_owned()],
        })),
    ];
    let fields = StoredFields {
        exchange: Some(exchange("events")),
        routing_key: "key".to_owned(),
        extra_keys: vec!["copy".to_owned()],
        headers: Some([("tier".to_owned(), "gold".to_owned())].into()),
    };
    let letters = [
        Command::RouteLetters {
            queue,
            letters: [(1, Some(fields)), (2, None)].into(),
        },
        Command::SetCopyLimits(CopyLimits {
            is_alarm: true,
            bytes: [(QuotaOwner::Vhost(VhostName::default()), 100)].into(),
        }),
    ];
    let commands = (placements.map(|change| Command::ChangePlacement(change.into())))
        .chain(shards.map(Command::ChangeShard))
        .chain(sites.map(|change| Command::ChangeSites(change.into())))
        .chain(letters);
    let requests = Vec::from_iter(commands.map(|command| Request { id: None, command }));
    let written = encode(V4, Timestamp(20_000), &requests, &[]);
    let entry = kept("batch-v4-more.bin", &written);
    assert_eq!(Batch::decode(entry.clone()).unwrap().requests, requests);
    assert_eq!(entry, written, "version 4 is written otherwise than it was");

    let outcomes = [Err(Rejection::Moving(4))];
    let written = batch::encode_outcomes(&outcomes);
    let kept = kept("outcomes-v4.bin", &written);
    assert_eq!(batch::decode_outcomes(&kept).unwrap(), outcomes);
    assert_eq!(kept, written, "outcomes are written otherwise than they were");
}

#[test]
fn the_declared_arguments_of_a_binding_stay_readable_and_end_with_it() {
    let binding = Binding {
        source: exchange("events"),
        destination: Destination::Exchange(exchange("events")),
        routing_key: String::new(),
        headers: None,
    };
    let bind = |arguments: &str| Command::BindAsDeclared {
        binding: binding.clone(),
        arguments: arguments.to_owned(),
    };

    let declare = Command::DeclareExchange {
        name: exchange("events"),
        kind: ExchangeKind::Headers,
        settings: ExchangeSettingsPatch::default(),
    };
    let entry = |commands: Vec<Command>| {
        let requests = Vec::from_iter(commands.into_iter().map(|command| Request { id: None, command }));
        encode(V4, Timestamp(20_000), &requests, &[])
    };
    let written = entry(vec![declare, bind(r#"{"x-a":1}"#), bind(r#"{"x-a":2}"#)]);
    assert_eq!(kept("batch-v4-bindings.bin", &written), written);
    let log = [upgrade_entry(V4), written];
    let arguments = |broker: &StateMachine| {
        let view = broker.exchange(&exchange("events")).unwrap();
        view.binding_arguments.get(&binding).map(ToString::to_string)
    };
    let broker = replay(log.clone());

    assert_eq!(arguments(&broker).unwrap(), r#"{"x-a":1}"#);
    check_kept_snapshot("snapshot-v4-bindings.bin", broker, V4);

    let again = entry(vec![
        Command::Unbind(binding.clone()),
        Command::Bind(binding.clone()),
    ]);
    assert_eq!(arguments(&replay(log.into_iter().chain([again]))), None);
}
