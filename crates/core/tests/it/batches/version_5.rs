//! The samples of machine version 5.

use bytes::Bytes;
use quorate_core::access::{AccessChange, Secret};
use quorate_core::batch::{self, Batch};
use quorate_core::command::{
    Command, Destination, NewMessage, Publish, Request, SettingsPatch, Target, Verdict,
};
use quorate_core::ids::{ConsumerId, Millis, NodeId, QueueId, QueueName, ShardId, Timestamp, VhostName};
use quorate_core::limits::PENDING_DELETES_PER_ENTRY_MAX;
use quorate_core::outcome::Rejection;
use quorate_core::placement::{
    Cursor, DeleteCheckStep, Import, Item, MoveRequest, MoveStep, PlacementChange, Selection, ShardChange,
};
use quorate_core::policy::QueueType;
use quorate_core::sites::SiteChange;
use quorate_core::stream::{Pack, Start};
use quorate_core::vhost::VhostInfo;

use super::{V5, check_kept_entry, check_kept_snapshot, encode, kept, read_sample, replay, upgrade_entry};
use crate::log::patch;
use crate::streams::{RECOVERED_AT, stream, trim, with_history};
use crate::support;

/// A timed-out consumer, a dead letter with a full target, a message with properties, and a delete check.
#[test]
fn version_5_is_written_as_it_was() {
    let name = |name| QueueName::new(name).unwrap();
    let declare = |queue, settings| Command::DeclareQueue {
        name: name(queue),
        settings,
    };
    let full = patch!(ready_max: Some(0));
    let jobs = patch!(deliveries_max: 1, lease: Millis(1_000), dead_letter_queue: Some(name("full")));
    let check = |step| Command::ChangePlacement(Box::new(PlacementChange::DeleteCheck(name("full"), step)));
    let commands = [
        declare("full", Box::new(full)),
        declare("jobs", Box::new(jobs)),
        crate::log::attach(),
        Command::Consume {
            session: crate::log::SESSION,
            consumer: ConsumerId(1),
            queue: name("jobs"),
            credit: 1,
            lease: None,
            name: String::new(),
            priority: 0,
        },
        Command::Publish(Publish::to_queue(name("jobs"), vec![NewMessage::default()])),
        check(DeleteCheckStep::Begin),
        check(DeleteCheckStep::Empty(2)),
        check(DeleteCheckStep::End(1)),
    ];
    let (version, requests) = (V5, commands.map(|command| Request { id: None, command }));
    let written = encode(
        version,
        Timestamp(20_000),
        &requests,
        &[Bytes::from_static(b"\x01\0\0\0pbody")],
    );
    assert_eq!(kept("batch-v5.bin", &written), written);
    let expiry = encode(version, Timestamp(21_000), &[], &[]);
    let broker = replay([upgrade_entry(version), written, expiry]);
    assert_eq!(broker.counts(&name("jobs")).unwrap().dead_letter_backlog, 1);
    check_kept_snapshot("snapshot-v5.bin", broker, version);
}

/// A fork, a salvaged node, the rule on logins, and a running move with its longest pause.
#[test]
fn the_records_of_recoveries_are_written_as_they_were() {
    let (version, jobs) = (V5, QueueName::new("jobs").unwrap());
    let fork = quorate_core::fork::Fork {
        cluster: [7; 16],
        term: 3,
        index: 90,
        led_since: Timestamp(5),
    };
    let request = MoveRequest {
        vhost: VhostName::default(),
        selection: Selection::Named(vec![Destination::Queue(jobs.clone())]),
        to: crate::placements::name("one"),
        messages: 0,
    };
    let commands = [
        Command::ChangeSites(SiteChange::RecordFork(fork).into()),
        Command::ChangeSites(SiteChange::RecordSalvaged(NodeId(4)).into()),
        Command::ChangeAccess(AccessChange::SetLoginRule(quorate_core::access::LoginRule::Required).into()),
        Command::ChangePlacement(PlacementChange::Move(MoveStep::BeginWithin(request, Millis(9_000))).into()),
    ];
    let commands = check_kept_entry("batch-v5-recovery.bin", commands, version);

    let mut root = crate::log::Log::root_at(version);
    root.declare("jobs", patch!());
    for command in commands {
        root.run(command);
    }
    assert_eq!(root.broker.forks().of(fork.cluster), Some(&fork));
    assert_eq!(
        root.broker.moves().current.as_ref().unwrap().pause_max,
        Some(Millis(9_000))
    );
    check_kept_snapshot("snapshot-v5-recovery.bin", root.broker, version);
}

#[test]
fn issuers_of_version_5_keep_their_encoding() {
    use quorate_core::issuer::{Claim, Fetched, IssuerChange, IssuerSettings, KeyKind, SigningKey};
    let (version, name) = (V5, quorate_core::ids::IssuerName::new("corp").unwrap());
    let settings = IssuerSettings {
        url: "https://id.example".to_owned(),
        audience: "mq".to_owned(),
        scope_aliases: [("ops".to_owned(), vec!["mq.tag:monitoring".to_owned()])].into(),
        ..IssuerSettings::default()
    };
    let fetched = |id: &str| Fetched {
        keys: vec![SigningKey {
            id: id.to_owned(),
            kind: KeyKind::Ed25519,
            algorithm: Some("EdDSA".to_owned()),
            bytes: vec![3; 32],
        }],
        ..Fetched::default()
    };
    let claim = Claim {
        name: "sub".to_owned(),
        value: "pod".to_owned(),
    };
    let changes = [
        IssuerChange::Set {
            id: 7,
            secret: quorate_core::access::Secret([9; 32]),
            settings: settings.clone().into(),
            replace: false,
        },
        IssuerChange::SetFetched {
            source: settings.source(),
            fetched: fetched("current").into(),
        },
        IssuerChange::SetFetched {
            source: Default::default(),
            fetched: fetched("of an earlier address").into(),
        },
        IssuerChange::Map(claim, quorate_core::ids::UserName::new("guest").ok()),
    ];
    let commands =
        changes.map(|change| Command::ChangeAccess(AccessChange::ChangeIssuer(name.clone(), change).into()));
    let commands = check_kept_entry("batch-v5-issuers.bin", commands, version);

    let mut root = crate::log::Log::root_at(version);
    for command in commands {
        root.run(command);
    }
    let issuer = &root.broker.issuers()[&name];
    assert_eq!((&issuer.fetched, issuer.mappings.len()), (&fetched("current"), 1));
    check_kept_snapshot("snapshot-v5-issuers.bin", root.broker, version);
}

/// The commands, values and outcomes that the other samples lack.
#[test]
fn the_remaining_commands_of_version_5_stay_readable() {
    use quorate_core::access::LoginRule;
    use quorate_core::issuer::{Claim, Fetched, IssuerChange, IssuerSettings, KeyKind, SigningKey};
    let (queue, text) = (QueueName::new("events").unwrap(), str::to_owned);
    let key = |kind| SigningKey {
        id: text("kid"),
        kind,
        algorithm: None,
        bytes: vec![3, 4],
    };
    let settings = IssuerSettings {
        url: text("url"),
        jwks_url: text("jwks"),
        ca_file: text("ca"),
        bearer_file: text("bearer"),
        keys: [KeyKind::Rsa, KeyKind::P256].map(key).into(),
        default_key: text("default"),
        algorithms: vec![text("RS256")],
        audience: text("mq"),
        ignores_audience: true,
        scope_prefix: Some(text("prefix")),
        scope_claims: vec![text("roles")],
        scope_aliases: [(text("ops"), vec![text("scope")])].into(),
        name_claims: vec![text("login")],
        checks_at_login_only: false,
        excludes_stored_logins: true,
        dashboard_client_id: text("client"),
        dashboard_parameters: [(text("name"), text("value"))].into(),
    };
    let fetched = Fetched {
        keys: vec![key(KeyKind::P384)],
        authorization_endpoint: text("authorize"),
        token_endpoint: text("token"),
    };
    let claim = Claim {
        name: text("sub"),
        value: text("pod"),
    };
    let issuer = |change| {
        let name = quorate_core::ids::IssuerName::new("corp").unwrap();
        Command::ChangeAccess(AccessChange::ChangeIssuer(name, change).into())
    };
    let login_rule = |rule| Command::ChangeAccess(AccessChange::SetLoginRule(rule).into());
    let commands = [
        issuer(IssuerChange::Set {
            id: 7,
            secret: Secret([9; 32]),
            settings: settings.clone().into(),
            replace: true,
        }),
        issuer(IssuerChange::SetFetched {
            source: settings.source(),
            fetched: fetched.into(),
        }),
        issuer(IssuerChange::Map(claim, None)),
        issuer(IssuerChange::Remove),
        login_rule(LoginRule::Optional),
        login_rule(LoginRule::RequiredOnceGuestChanges),
        Command::UpdateQueue {
            name: queue.clone(),
            settings: Box::new(stream(patch!(offset_min: 1 << 40))),
        },
        Command::Publish(Publish {
            target: Target::Import(queue.clone()),
            messages: Vec::new(),
        }),
    ];
    check_kept_entry("batch-v5-more.bin", commands, V5);

    let problem = text("is a stream");
    let outcomes = [Err(Rejection::WrongQueueType { queue, problem })];
    let written = batch::encode_outcomes(&outcomes);
    let kept = kept("outcomes-v5.bin", &written);
    assert_eq!(batch::decode_outcomes(&kept).unwrap(), outcomes);
    assert_eq!(kept, written, "outcomes are written otherwise than they were");
}

#[test]
fn the_commands_of_streams_are_written_as_they_were() {
    let (version, name) = (V5, QueueName::new("events").unwrap());
    let info = VhostInfo {
        default_queue_type: Some(QueueType::Stream),
        ..VhostInfo::default()
    };
    let (queue, offset, count) = (QueueId(1 << 16), 1 << 40, 40);
    let commands = [
        Command::DeclareQueue {
            name: name.clone(),
            settings: Box::new(stream(patch!(max_age: Millis(60_000)))),
        },
        Command::UpdateQueue {
            name: name.clone(),
            settings: Box::new(with_history()),
        },
        Command::SetPolicy(crate::queue_rules::policies::policy("p", "^jobs$", with_history()).into()),
        Command::ChangeAccess(AccessChange::SetVhostInfo(VhostName::default(), info).into()),
        Command::TrimStream {
            name: name.clone(),
            before: offset,
        },
        Command::Pack(Pack { queue, offset, count }),
        Command::Publish(Publish {
            target: Target::Replay(name),
            messages: vec![NewMessage::default()],
        }),
    ];
    let requests = commands.map(|command| Request { id: None, command });
    let contents = [&b"block"[..], b"replayed"].map(Bytes::from_static);
    let written = encode(version, Timestamp(20_000), &requests, &contents);
    assert_eq!(kept("batch-v5-streams.bin", &written), written);
    assert_eq!(Batch::decode(written).unwrap().requests, requests);
}

/// A block with a dead letter, a trim within it, loose messages, a gap, a history, the pending delete of a deep stream, and a move.
#[test]
fn the_blocks_frames_and_pieces_of_streams_are_written_as_they_were() {
    let (version, mut root) = (V5, crate::log::Log::root_at(V5));
    let events = QueueName::new("events").unwrap();
    root.declare("events", stream(patch!()));
    let letters = patch!(dead_letter_queue: Some(events.clone()), dead_letter_history: true);
    root.declare(
        "jobs",
        SettingsPatch {
            keep_acked: Some(Millis(60_000)),
            keep_bytes: Some(900),
            ..letters
        },
    );
    root.append("events", 2, 0);
    root.append("jobs", 2, 0);
    root.now += 5;
    root.ack("jobs", 1);
    let (leased, reason) = (root.get("jobs").unwrap(), "no".to_owned());
    root.settle(&[leased], &Verdict::DeadLetter { reason });

    let run = root.short_run("events", 3).unwrap();
    let (block, messages) = (
        root.block_of(ShardId::ROOT, &run),
        root.read_from(ShardId::ROOT, "events", Start::First),
    );
    let sample = kept("block-v5.bin", &block);
    assert_eq!(sample, block);
    root.pack(ShardId::ROOT, &run);
    let chunk = root
        .broker
        .read_stream(run.pack.queue, Start::First, 1)
        .unwrap()
        .chunks
        .remove(0);
    assert_eq!(chunk.messages(ShardId::ROOT, sample.clone()), Ok(messages));
    assert!((0..sample.len()).all(|end| chunk.messages(ShardId::ROOT, sample.slice(..end)).is_err()));

    root.run(trim("events", 1));
    root.recover(RECOVERED_AT);
    root.append("events", 1, 0);
    root.declare("later", stream(patch!()));
    root.run(Command::ChangePlacement(
        PlacementChange::Move(MoveStep::Begin(MoveRequest {
            vhost: VhostName::default(),
            selection: Selection::Named(vec![Destination::Queue(events)]),
            to: crate::placements::name("one"),
            messages: 0,
        }))
        .into(),
    ));
    let (id, copy) = (root.broker.index(), 7);
    root.run(Command::ChangePlacement(
        PlacementChange::Move(MoveStep::Copy { id, copy }).into(),
    ));
    let items = root.broker.export(copy, ShardId::ROOT, Cursor::default()).items;
    assert_eq!(items.iter().map(Item::messages).sum::<u64>(), 4);
    let import = Import {
        copy,
        shard: ShardId(1),
        grants: 0,
        items,
    };
    let command = Command::ChangeShard(ShardChange::Import(import.into()));
    let contents = vec![Bytes::new(); command.contents()];
    let written = encode(
        version,
        Timestamp(20_000),
        &[Request { id: None, command }],
        &contents,
    );
    assert_eq!(kept("batch-v5-streams-move.bin", &written), written);

    // One entry drops all but the last of these.
    root.append("later", PENDING_DELETES_PER_ENTRY_MAX + 1, 0);
    let (name, if_empty, if_unused) = (QueueName::new("later").unwrap(), false, false);
    root.run(Command::DeleteQueue {
        name,
        if_empty,
        if_unused,
    });
    check_kept_snapshot("snapshot-v5-streams.bin", root.broker, version);
    let mut restored = support::restore(&read_sample("snapshot-v5-streams.bin"));
    assert_eq!(
        support::apply(&mut restored, root.now, Command::Tick)
            .effects
            .len(),
        1
    );
}
