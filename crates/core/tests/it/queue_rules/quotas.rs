//! Quotas of queues and bytes in random entries of several commands, which is where the time of measuring matters.

use proptest::prelude::RngExt as _;
use proptest::test_runner::{RngAlgorithm, TestRng};
use quorate_core::access::{AccessChange, Role, Secret};
use quorate_core::command::{
    Command, Operation, Overflow, Publish, PurgeStates, Request, Selector, SettingsPatch, Settlement, Verdict,
};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, Millis, QueueName, Timestamp, UserName, VhostName};
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::quota::{Quota, QuotaOwner};
use quorate_core::{MachineVersion, Meta, invariants, limits};

use crate::log::{Log, SESSION, message};

/// The state hashes of all seeds, combined, as the first release of machine version 2 computes them.
const RELEASED_HASHES: u128 = 136_177_890_871_662_584_904_888_053_781_992_093_118;

#[test]
fn quotas_refuse_exactly_what_machine_version_2_refuses() {
    let (mut hashes, mut refusals) = (0, 0);
    for seed in 0..60 {
        eprintln!("seed {seed}");
        let mut random = Random(TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]));
        let (mut broker, mut held) = (Log::at(MachineVersion(3)).broker, Vec::new());
        for entry in 0..200 {
            let commands = (0..random.pick(&[1, 4, 12])).map(|_| random.command(&mut held));
            let requests: Vec<_> = commands.map(|command| Request { id: None, command }).collect();
            let count = requests.iter().map(|request| request.command.contents()).sum();
            let contents: Vec<u32> = (0..count).map(|_| random.pick(&[0, 1, 3, 7])).collect();
            let meta = Meta {
                index: broker.index() + 1,
                at: Timestamp(1_000 + 10 * entry),
                digest: 0,
            };
            for outcome in broker.apply(meta, &requests, &contents).outcomes {
                match outcome {
                    Ok(Reply::Leased(leased)) => held.extend(leased),
                    Err(Rejection::QueueFull { limit, .. }) if limit.contains("quota") => refusals += 1,
                    _ => {}
                }
            }
            assert_eq!(invariants::check(&broker), [], "{requests:?}");
        }
        hashes ^= broker.state_hash();
    }
    assert!(refusals > 1_000, "only {refusals} publishes reached a quota");
    assert_eq!(hashes, RELEASED_HASHES);
}

struct Random(TestRng);

impl Random {
    fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.0.random_range(0..of.len())].clone()
    }

    fn vhost(&mut self) -> VhostName {
        VhostName::new(self.pick(&["/", "/", "eu"])).unwrap()
    }

    fn user(&mut self) -> UserName {
        UserName::new(self.pick(&["ann", "bob"])).unwrap()
    }

    fn queue(&mut self) -> QueueName {
        QueueName::in_vhost(&self.vhost(), self.pick(&["a", "b", "c"])).unwrap()
    }

    fn publish(&mut self) -> Publish {
        Publish::to_queue(self.queue(), vec![message("", 0); self.pick(&[1, 2])])
    }

    fn settings(&mut self) -> SettingsPatch {
        let (user, target) = (self.user(), self.queue());
        SettingsPatch {
            declared_by: self.pick(&[None, Some(None), Some(Some(user))]),
            dead_letter_queue: self.pick(&[None, Some(Some(target))]),
            message_ttl: self.pick(&[None, Some(Millis(100))]),
            length_max: self.pick(&[None, Some(3)]),
            overflow: Some(Overflow::DropHead),
            ..SettingsPatch::default()
        }
    }

    fn access(&mut self) -> AccessChange {
        let (vhost, name) = (self.vhost(), self.user());
        let owner = self.pick(&[QuotaOwner::Vhost(vhost), QuotaOwner::User(name.clone())]);
        let quota = Quota {
            queues: self.pick(&[None, None, Some(2)]),
            bytes: self.pick(&[None, Some(12), Some(30)]),
            ..Quota::default()
        };
        match self.0.random_range(0..6) {
            0 => AccessChange::DeleteUser(name),
            1..=2 => AccessChange::AddUser {
                name,
                key: Secret([0; 32]),
                password_hash: None,
                role: Role::User,
            },
            _ => AccessChange::SetQuota(owner, quota),
        }
    }

    fn command(&mut self, held: &mut Vec<Leased>) -> Command {
        let (name, if_empty) = (self.queue(), false);
        match self.0.random_range(0..50) {
            0..=4 => Command::DeclareQueue {
                name,
                settings: Box::new(self.settings()),
            },
            5..=6 => Command::UpdateQueue {
                name,
                settings: Box::new(self.settings()),
            },
            7 => Command::DeleteQueue {
                name,
                if_empty,
                if_unused: false,
            },
            8 => Command::PurgeQueue {
                name,
                states: PurgeStates::WAITING,
            },
            9..=10 => Command::DeclareVhost { name: self.vhost() },
            11 => Command::DeleteVhost {
                name: self.vhost(),
                if_empty,
            },
            12..=15 => Command::ChangeAccess(Box::new(self.access())),
            16..=22 => Command::Get {
                session: SESSION,
                consumer: ConsumerId(0),
                queue: name,
            },
            23..=30 if !held.is_empty() => {
                let reject = Verdict::DeadLetter {
                    reason: String::new(),
                };
                let settlements = vec![Settlement {
                    token: held.swap_remove(self.0.random_range(0..held.len())).token,
                    verdict: self.pick(&[Verdict::Ack, Verdict::Ack, reject]),
                }];
                let publishes = (0..self.pick(&[0, 0, 2])).map(|_| self.publish()).collect();
                Command::Transact {
                    settlements,
                    publishes,
                }
            }
            31 if !held.is_empty() => Command::Operate {
                queue: name,
                messages: vec![Selector::Message(self.pick(held).message)],
                operation: Operation::Move { to: self.queue() },
            },
            _ => Command::Publish(self.publish()),
        }
    }
}

#[test]
fn the_record_of_the_set_up_has_room_beyond_the_parameters_of_clients() {
    let set = |name: String| {
        let json = Some("1".to_owned());
        Command::ChangeAccess(Box::new(AccessChange::SetParameter { name, json }))
    };
    for (version, has_room) in [(MachineVersion::V6, false), (MachineVersion::V7, true)] {
        let mut log = Log::at(version);
        for number in 0..limits::PARAMETERS_MAX {
            crate::support::apply(&mut log.broker, log.now, set(number.to_string()));
        }
        assert!(log.outcome(set("more".to_owned())).is_err());
        let record = set(format!("{}step", quorate_core::access::SETUP_PARAMETER_PREFIX));
        assert_eq!(log.outcome(record).is_ok(), has_room);
    }
}
