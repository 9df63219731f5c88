//! The samples of link credit and annotations under machine version 6.

use bytes::Bytes;
use quorate_core::batch::{self, Batch};
use quorate_core::command::{Command, Destination, Request, SettingsPatch, Settlement, Verdict};
use quorate_core::history::{DeathRecords, LeaseDetails};
use quorate_core::ids::{ConsumerId, QueueId, ShardId, Timestamp, Token, VhostName};
use quorate_core::outcome::Reply;
use quorate_core::placement::{
    Cursor, Import, MoveRequest, MoveStep, PlacementChange, Selection, ShardChange,
};

use super::{V6, check_kept_entry, check_kept_snapshot, kept};
use crate::log::{Log, annotate, annotations, exchange, link_credit, patch, queue, subscribe};
use crate::streams::stream;
use crate::support;

#[test]
fn link_credit_and_annotations_stay_readable() {
    let token = Token {
        queue: QueueId(1),
        position: 2,
        attempt: 3,
        grant: 4,
    };
    let verdicts = [annotate(&[("a", "1"), ("b", "")]), Verdict::Release];
    let settlements = Vec::from(verdicts.map(|verdict| Settlement { token, verdict }));
    let commands = [
        link_credit(ConsumerId(1), 300, 5),
        Command::Settle {
            settlements: settlements.clone(),
        },
        Command::Transact {
            settlements,
            publishes: Vec::new(),
        },
    ];
    check_kept_entry("batch-v6-amqp1.bin", commands, V6);
    let reply = Reply::LinkCredit {
        unreported: 2,
        is_empty: true,
    };
    let bytes = [14, 2, 1];
    assert_eq!(postcard::to_slice(&reply, &mut [0; 8]).unwrap(), bytes);
    assert_eq!(postcard::from_bytes(&bytes), Ok(reply));
}

#[test]
fn lease_details_without_annotations_keep_the_bytes_of_version_5() {
    let history = DeathRecords {
        last_exchange: Some(exchange("x")),
        ..DeathRecords::default()
    };
    let cases: [(_, &[_], &[u8]); 4] = [
        (None, &[], &[3, 1, 0]),
        (Some(&history), &[], &[3, 1, 1, 0, 0, 0, 0, 1, 1, b'x']),
        (None, &[("a", "1")], &[3, 1, 2, 0, 1, 1, b'a', 1, b'1']),
        (
            Some(&history),
            &[("a", "1")],
            &[3, 1, 2, 1, 0, 0, 0, 0, 1, 1, b'x', 1, 1, b'a', 1, b'1'],
        ),
    ];
    for (history, pairs, bytes) in cases {
        let details = LeaseDetails {
            deliveries: 3,
            is_durable: true,
            history: history.cloned(),
            annotations: annotations(pairs),
            ..LeaseDetails::default()
        };
        assert_eq!(postcard::to_slice(&details, &mut [0; 32]).unwrap(), bytes);
        assert_eq!(postcard::from_bytes(bytes), Ok(details));
    }
}

#[test]
fn the_blocks_frames_and_pieces_with_annotations_and_link_credit_stay_readable() {
    let mut root = Log::root_at(V6);
    root.declare("failed", stream(patch!()));
    root.declare(
        "jobs",
        patch!(dead_letter_queue: Some(queue("failed")), dead_letter_history: true),
    );
    root.append("jobs", 2, 0);
    root.run(subscribe(ConsumerId(1), "jobs", 0, false));
    let held = root.run(link_credit(ConsumerId(1), 0, 3));
    root.settle(&held, &annotate(&[("a", "1")]));
    root.settle(
        &held[..1],
        &Verdict::DeadLetter {
            reason: String::new(),
        },
    );
    check_kept_snapshot("snapshot-v6-amqp1.bin", support::restored(&root.broker), V6);
    let block = root.block_of(ShardId::ROOT, &root.short_run("failed", 1).unwrap());
    assert_eq!(kept("block-v6.bin", &block), block);

    let step = |step| Command::ChangePlacement(PlacementChange::Move(step).into());
    root.run(step(MoveStep::Begin(MoveRequest {
        vhost: VhostName::default(),
        selection: Selection::Named(vec![Destination::Queue(queue("jobs"))]),
        to: crate::placements::name("one"),
        messages: 0,
    })));
    let (id, copy) = (root.broker.index(), 7);
    root.run(step(MoveStep::Copy { id, copy }));
    let items = root.broker.export(copy, ShardId::ROOT, Cursor::default()).items;
    let request = |item| {
        let import = Import {
            copy,
            shard: ShardId(1),
            grants: 0,
            items: vec![item],
        };
        let command = Command::ChangeShard(ShardChange::Import(import.into()));

        Request { id: None, command }
    };
    let requests = Vec::from_iter(items.into_iter().filter(|item| item.messages() > 0).map(request));
    let written = batch::encode(V6, Timestamp(20_000), &requests, &[Bytes::new(), Bytes::new()]);
    assert_eq!(kept("batch-v6-amqp1-move.bin", &written), written);
    assert_eq!(Batch::decode(written).unwrap().requests, requests);
}
