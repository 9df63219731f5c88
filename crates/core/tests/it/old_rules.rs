//! Old rules that no recorded log reaches, each in the last version that has it and in the first without it.

use bytes::Bytes;
use quorate_core::MachineVersion;
use quorate_core::access::AccessChange;
use quorate_core::command::{
    Command, DEDUP_CANCEL_HEADER, DedupMode, ExchangeSettingsPatch, Publish, SettingsPatch, Target, Verdict,
};
use quorate_core::ids::{Millis, ShardId, VhostName};
use quorate_core::quota::{Quota, QuotaOwner};

use crate::log::{Log, binding, declare_exchange, exchange, message, patch, queue};
use crate::streams::stream;
use crate::support;

#[test]
fn early_letters_dropped() {
    for (version, dead) in [(2, 0), (3, 1)] {
        let mut log = Log::at(MachineVersion(version));
        log.declare("jobs", SettingsPatch::amqp_defaults());
        log.publish("jobs", &[0]);
        log.run(Command::UpdateQueue {
            name: queue("jobs"),
            settings: Box::new(patch!(dead_letter_exchange: Some(exchange("missing")))),
        });
        reject_first(&mut log);
        assert_eq!(log.counts("jobs").dead, dead, "version {version}");
    }
}

#[test]
fn backlog_ends_with_queue() {
    for (version, queues) in [(3, 0), (4, 1)] {
        let mut log = Log::at(MachineVersion(version));
        log.declare("jobs", patch!(dead_letter_queue: Some(queue("missing"))));
        log.publish("jobs", &[0]);
        reject_first(&mut log);
        log.run(Command::DeleteQueueIgnoringLeases {
            name: queue("jobs"),
            if_empty: false,
            if_unused: false,
        });
        assert_eq!(log.broker.queue_count(), queues, "version {version}");
    }
}

#[test]
fn partial_revision_forgotten() {
    for (version, is_recorded) in [(3, false), (4, true)] {
        let mut root = Log::root_at(MachineVersion(version));
        for number in 0..=quorate_core::limits::DEFINITIONS_PER_ENTRY_MAX {
            let declare = Command::DeclareQueue {
                name: queue(&number.to_string()),
                settings: Box::new(patch!(placement: crate::placements::name("one"))),
            };
            support::apply(&mut root.broker, root.now, declare);
        }
        let mut shard = Log::at(MachineVersion(version));
        let wanted = root.broker.definitions(ShardId(1)).unwrap();
        shard.run(Command::Define(shard.broker.next_define(&wanted).unwrap().into()));
        assert_eq!(
            shard.broker.begun_revision() > 0,
            is_recorded,
            "version {version}"
        );
    }
}

#[test]
fn delay_queue_forgets_cancels() {
    for (version, ready) in [(5, 1), (6, 0)] {
        let mut log = Log::at(MachineVersion(version));
        let delaying = ExchangeSettingsPatch {
            declared_arguments: Some(r#"{"x-delayed-type":"direct"}"#.to_owned()),
            ..ExchangeSettingsPatch::default()
        };
        log.run(declare_exchange("later", delaying));
        let mut cancel = message("jobs", 0);
        cancel.delay = Millis(100);
        let fields = cancel.routing_fields.get_or_insert_default();
        fields.dedup_id = "edit".to_owned();
        fields
            .headers
            .insert(DEDUP_CANCEL_HEADER.to_owned(), "true".to_owned());
        log.run(Command::Publish(Publish {
            target: Target::Exchange {
                name: exchange("later"),
                mandatory: false,
            },
            messages: vec![cancel],
        }));

        support::upgrade_to_floor(&mut log.broker);
        log.declare("jobs", patch!(dedup_mode: DedupMode::Replace));
        log.run(Command::Bind(binding("later", "jobs", "jobs")));
        log.now += 100;
        log.run(Command::Tick);
        assert_eq!(log.counts("jobs").ready, ready, "version {version}");
    }
}

#[test]
fn stream_counts_beyond_limit() {
    for (version, is_accepted) in [(5, false), (6, true)] {
        let mut log = Log::at(MachineVersion(version));
        log.declare("events", stream(patch!(bytes_max: 500)));
        let quota = Quota {
            bytes: Some(750),
            ..Quota::default()
        };
        let owner = QuotaOwner::Vhost(VhostName::default());
        log.run(Command::ChangeAccess(AccessChange::SetQuota(owner, quota).into()));
        let accepted = [(); 2].map(|()| {
            let publish = Command::Publish(Publish::to_queue(queue("events"), vec![message("", 0)]));
            log.apply_with(publish, &[Bytes::from(vec![0; 500])]).outcomes[0].is_ok()
        });
        assert_eq!(accepted, [true, is_accepted], "version {version}");
    }
}

fn reject_first(log: &mut Log) {
    let leased = log.get("jobs").unwrap();
    log.settle(
        &[leased],
        &Verdict::DeadLetter {
            reason: String::new(),
        },
    );
}
