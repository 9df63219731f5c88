//! Timed-out consumers, lines of waiting dead letters, limits on bodies, the global queue type, forks and the rule on logins.

use bytes::Bytes;
use quorate_core::MachineVersion;
use quorate_core::access::{AccessChange, GUEST, LoginRule};
use quorate_core::batch::{self, Batch};
use quorate_core::command::{
    Command, ExchangeSettingsPatch, Overflow, Publish, Request, SettingsPatch, Verdict,
};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, Millis, NodeId, Timestamp, UserName};

use crate::log::{Log, SESSION, binding, declare_exchange, exchange, message, patch, queue};
use crate::support;

const LEASE_MS: u64 = 1_000;

impl Log {
    fn consume(&mut self, id: u32, credit: u32) -> Vec<Leased> {
        self.run(Command::Consume {
            session: SESSION,
            consumer: ConsumerId(id),
            queue: queue("jobs"),
            credit,
            lease: Some(Millis(LEASE_MS)),
            name: String::new(),
            priority: 0,
        })
    }

    fn after_a_lease(&mut self) -> Vec<Leased> {
        self.now += LEASE_MS;
        self.run(Command::Tick)
    }

    /// Publishes a content with so many bytes of properties and of body.
    fn publish_content(&mut self, properties: u32, body: usize) {
        let content = [
            &properties.to_le_bytes()[..],
            &vec![0; properties as usize + body],
        ]
        .concat();
        let command = Command::Publish(Publish::to_queue(queue("jobs"), vec![message("", 0)]));
        let (version, requests) = (self.broker.machine_version(), [Request { id: None, command }]);
        let entry = batch::encode(version, Timestamp(self.now), &requests, &[Bytes::from(content)]);
        (self.broker).apply_batch(self.broker.index() + 1, &Batch::decode(entry).unwrap());
        support::go_on_from_snapshot(&mut self.broker);
    }
}

fn backlog_of_jobs(settings: SettingsPatch) -> Log {
    let mut log = Log::new();
    log.declare("jobs", settings);
    log.publish("jobs", &[0; 50]);
    log
}

#[test]
fn a_hung_consumer_causes_dead_letters_ever_more_rarely() {
    let mut log = backlog_of_jobs(patch!(deliveries_max: 3));
    log.consume(1, 10);
    (0..60).for_each(|_| drop(log.after_a_lease()));
    assert_eq!(log.counts("jobs").dead, 6);
}

#[test]
fn a_settlement_gives_a_timed_out_consumer_its_credit_back_and_a_release_does_not() {
    for is_late in [true, false] {
        let mut log = backlog_of_jobs(patch!(deliveries_max: 3));
        let first = log.consume(1, 10);
        let probe = log.after_a_lease();
        let probe = log.settle(&probe, &Verdict::Release);
        assert_eq!(probe.len(), 1);
        let settled = if is_late { &first[4..5] } else { &probe[..] };
        log.settle(settled, &Verdict::Ack);
        assert_eq!(log.counts("jobs").leased, 10);
    }
}

#[test]
fn a_late_settlement_ends_a_pause() {
    let mut log = backlog_of_jobs(patch!(deliveries_max: 1));
    let first = log.consume(1, 2);
    assert!(log.after_a_lease().is_empty());
    assert_eq!(log.settle(&first[..1], &Verdict::Ack).len(), 2);
}

#[test]
fn without_an_attempt_limit_a_timed_out_consumer_keeps_its_credit() {
    let mut log = backlog_of_jobs(patch!(deliveries_max: 0));
    log.consume(1, 10);
    assert_eq!(log.after_a_lease().len(), 10);
}

#[test]
fn a_timed_out_consumer_without_credit_gives_up_the_active_role() {
    let settings = patch!(deliveries_max: 0, single_active_consumer: true);
    let mut log = backlog_of_jobs(settings);
    log.consume(1, 1);
    let again = log.after_a_lease();
    log.consume(1, 0);
    log.settle(&again, &Verdict::Release);
    assert_eq!(log.consume(2, 3).len(), 3);
}

#[test]
fn a_full_target_holds_up_only_its_own_dead_letters_and_keeps_their_order() {
    let mut log = Log::new();
    log.run(declare_exchange("work", ExchangeSettingsPatch::default()));
    for name in ["reports", "mail"] {
        log.declare(name, patch!(length_max: 1));
        log.run(Command::Bind(binding("work", name, name)));
    }
    log.declare(
        "wait",
        patch!(message_ttl: Millis(1), dead_letter_exchange: Some(exchange("work"))),
    );
    let keys = ["reports"; 200].into_iter().chain(["mail"; 5]);
    let messages = keys.map(|key| message(key, 0)).collect();
    log.run(Command::Publish(Publish::to_queue(queue("wait"), messages)));
    let mut arrived = Vec::new();
    for _ in 0..5 {
        log.after_a_lease();
        let got = Vec::from_iter(log.get("mail"));
        log.settle(&got, &Verdict::Ack);
        arrived.extend(got.iter().map(|it| it.message));
    }
    assert!(arrived.len() == 5 && arrived.is_sorted(), "{arrived:?}");
    assert_eq!(log.counts("wait").dead_letter_backlog, 199);
}

#[test]
fn the_limit_on_ready_bytes_counts_bodies_also_of_earlier_messages() {
    for overflow in [Overflow::DropHead, Overflow::Reject] {
        for (version, expected) in [(MachineVersion(4), 3), (MachineVersion::NEWEST, 10)] {
            let mut log = Log::at(version);
            log.declare("jobs", patch!(overflow: overflow));
            (0..3).for_each(|_| log.publish_content(200, 100));
            let (name, settings) = (queue("jobs"), patch!(ready_bytes_max: Some(1_000)));
            log.run(Command::UpdateQueue {
                name,
                settings: Box::new(settings),
            });
            (0..9).for_each(|_| log.publish_content(200, 100));
            assert_eq!(log.counts("jobs").ready, expected, "{version}, {overflow:?}");
        }
    }
}

#[test]
fn the_response_to_a_lease_has_room_for_derived_headers_from_version_7_on() {
    for (version, expected) in [(MachineVersion(6), 63), (MachineVersion::NEWEST, 42)] {
        let mut log = Log::at(version);
        log.declare("jobs", patch!());
        (0..70).for_each(|_| log.publish_content(32 << 10, 32 << 10));
        log.run(Command::Lease {
            queue: queue("jobs"),
            count_max: 1_000,
            lease: None,
            wait: Millis(0),
            node: NodeId(1),
        });
        assert_eq!(log.counts("jobs").leased, expected, "{version}");
    }
}

#[test]
fn a_global_parameter_is_the_default_queue_type() {
    let mut log = Log::new();
    let (name, json) = ("default_queue_type".to_owned(), Some(r#""quorum""#.to_owned()));
    log.run(Command::ChangeAccess(Box::new(AccessChange::SetParameter {
        name,
        json,
    })));
    log.declare("jobs", patch!(arguments: [].into(), dead_letter_history: true));
    assert!(log.broker.settings(&queue("jobs")).unwrap().is_quorum());
}

#[test]
fn a_superseded_copy_lists_the_unacked_messages_after_its_fork() {
    let mut log = Log::new();
    log.declare("jobs", patch!());
    log.publish("jobs", &[0]);
    let fork = log.broker.fork_at([1; 16], 1, log.broker.index());
    log.publish("jobs", &[9, 5, 0]);
    let [acked, _held] = [(); 2].map(|()| log.get("jobs").unwrap());
    log.settle(&[acked], &Verdict::Ack);
    let counts = [Some(&fork), None].map(|fork| log.broker.messages_after(fork).len());
    assert_eq!(counts, [2, 3]);
}

#[test]
fn logins_stay_required_once_guest_has_changed() {
    let (mut log, guest) = (Log::new(), UserName::new(GUEST).unwrap());
    let watch = || AccessChange::SetLoginRule(LoginRule::RequiredOnceGuestChanges);
    let password = AccessChange::UpdateUser {
        name: guest.clone(),
        password_hash: Some(quorate_core::access::Secret("$argon2id$guest".to_owned())),
        role: None,
    };
    for (change, rule) in [
        (password, LoginRule::Optional),
        (watch(), LoginRule::RequiredOnceGuestChanges),
        (AccessChange::DeleteUser(guest), LoginRule::Required),
        (watch(), LoginRule::Required),
        (AccessChange::SetEnabled(false), LoginRule::Optional),
    ] {
        log.run(Command::ChangeAccess(change.into()));
        assert_eq!(log.broker.login_rule(), rule);
    }
}
