//! Random logs of these commands preserve the invariants, and a broker that is restored after every entry stays equal
//! to one that is never restored.

use proptest::prelude::RngExt as _;
use proptest::test_runner::{RngAlgorithm, TestRng};
use quorate_core::command::{
    Binding, Command, Destination, ExchangeSettingsPatch, Operation, Overflow, Publish, Selector,
    SettingsPatch, Settlement, Target, Verdict,
};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, Millis};
use quorate_core::outcome::Reply;
use quorate_core::policy::PolicyKind;
use quorate_core::rate_limit::Rate;
use quorate_core::{MachineVersion, StateMachine, invariants};

use super::policies::policy;
use crate::log::{Log, SESSION, attach, binding, declare_exchange, exchange, get, message, queue, subscribe};
use crate::support;

const ENTRIES: usize = 250;
/// The state hashes of the first 40 seeds, combined, as release 0.4.0 computes them.
const HASHES_OF_VERSION_4: u128 = 318_986_415_085_769_745_496_797_263_644_143_573_106;
/// The same of release 0.5.0.
const HASHES_OF_VERSION_5: u128 = 26_149_992_304_866_688_628_491_231_030_294_514_988;
/// The same of release 0.6.0.
const HASHES_OF_VERSION_6: u128 = 184_755_436_134_548_779_094_244_803_796_663_700_954;

#[test]
fn random_logs_keep_the_invariants_through_snapshots() {
    let seeds = u8::try_from(support::few_cases().cases).unwrap_or(u8::MAX);
    let brokers = (0..seeds).map(|seed| after_random_log(seed, MachineVersion::NEWEST));
    let dead_lettered: u64 = brokers.map(|broker| broker.totals().counts.dead_lettered).sum();
    assert!(
        dead_lettered > u64::from(seeds),
        "only {dead_lettered} dead letters"
    );
}

#[test]
fn random_logs_of_machine_version_4_give_the_released_state_hashes() {
    let hashes = (0..40).map(|seed| after_random_log(seed, MachineVersion(4)).state_hash());
    assert_eq!(hashes.fold(0, |all, hash| all ^ hash), HASHES_OF_VERSION_4);
}

#[test]
fn random_logs_of_machine_version_5_give_the_released_state_hashes() {
    let hashes = (0..40).map(|seed| after_random_log(seed, MachineVersion(5)).state_hash());
    assert_eq!(hashes.fold(0, |all, hash| all ^ hash), HASHES_OF_VERSION_5);
}

#[test]
fn random_logs_of_machine_version_6_give_the_released_state_hashes() {
    let hashes = (0..40).map(|seed| after_random_log(seed, MachineVersion::V6).state_hash());
    assert_eq!(hashes.fold(0, |all, hash| all ^ hash), HASHES_OF_VERSION_6);
}

fn after_random_log(seed: u8, version: MachineVersion) -> StateMachine {
    eprintln!("seed {seed}");
    let mut random = Random(TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]));
    let (mut kept, mut restored, mut now) = (Log::at(version).broker, Log::at(version).broker, 1_000);
    let mut held: Vec<Leased> = Vec::new();
    for _ in 0..ENTRIES {
        now += random.pick(&[0, 0, 0, 0, 0, 1, 1, 10, 10, 10, 10, 1_000]);
        let epoch = kept.session(SESSION).map(|session| session.epoch);
        let command = random.command(epoch, &mut held);
        let applied = support::apply(&mut kept, now, command.clone());
        assert_eq!(invariants::check(&kept), [], "{command:?}");
        assert_eq!(applied, support::apply_and_restore(&mut restored, now, command));
        if let Ok(Reply::Leased(leased)) = &applied.outcomes[0] {
            held.extend(leased.iter().cloned());
        }
        held.extend(support::deliveries(applied));
    }
    if version >= MachineVersion::FLOOR {
        assert_eq!(support::image(&kept), support::image(&restored));
    }
    kept
}

struct Random(TestRng);

impl Random {
    fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.0.random_range(0..of.len())].clone()
    }

    fn name(&mut self) -> &'static str {
        self.pick(&["a", "b", "c"])
    }

    fn rarely(&mut self) -> bool {
        self.0.random_ratio(1, 5)
    }

    fn consumer(&mut self) -> ConsumerId {
        ConsumerId::in_group(self.pick(&[0, 1, 1]), self.pick(&[1, 2, 3]))
    }

    fn command(&mut self, epoch: Option<u64>, held: &mut Vec<Leased>) -> Command {
        let (session, Some(epoch)) = (SESSION, epoch) else {
            return attach();
        };
        match self.0.random_range(0..40) {
            0..=3 => Command::DeclareQueue {
                name: queue(self.name()),
                settings: Box::new(self.settings()),
            },
            4..=5 => {
                let settings = ExchangeSettingsPatch {
                    auto_delete: Some(self.rarely()),
                    by_queue_name: Some(!self.rarely()),
                    ..ExchangeSettingsPatch::default()
                };
                declare_exchange(self.name(), settings)
            }
            6 => Command::Bind(self.binding()),
            7 => Command::Unbind(self.binding()),
            8..=9 => subscribe(self.consumer(), self.name(), self.pick(&[1, 3]), self.rarely()),
            10 => Command::CancelConsumer {
                session,
                consumer: self.consumer(),
            },
            11 => Command::SetSharedCredit {
                session,
                group: 1,
                credit: self.pick(&[None, Some(1), Some(2)]),
            },
            12..=14 => get(self.name()),
            15 => self.pick(&[
                Command::CloseSession { session, epoch },
                Command::AbortSession { session, epoch },
                Command::AbortSession { session, epoch },
                Command::InterruptSession { session, epoch },
                Command::DetachSession { session, epoch },
                Command::BeginLeadership,
                attach(),
            ]),
            16 if self.rarely() => Command::DeleteQueue {
                name: queue(self.name()),
                if_empty: false,
                if_unused: false,
            },
            17..=30 if !held.is_empty() => {
                let leased = held.swap_remove(self.0.random_range(0..held.len()));
                let reject = Verdict::DeadLetter {
                    reason: String::new(),
                };
                let nack = Verdict::Nack {
                    delay: None,
                    reason: String::new(),
                };
                let verdict = self.pick(&[Verdict::Ack, Verdict::Release, nack, reject.clone(), reject]);
                Command::Settle {
                    settlements: vec![Settlement {
                        token: leased.token,
                        verdict,
                    }],
                }
            }
            32 => {
                let settings = SettingsPatch {
                    auto_delete: None,
                    owner: None,
                    ..self.settings()
                };
                let mut policy = policy(self.name(), self.pick(&["a", "^(?!a)"]), settings);
                policy.id.kind = self.pick(&[PolicyKind::Regular, PolicyKind::Operator]);
                self.pick(&[
                    Command::ClearPolicy(policy.id.clone()),
                    Command::SetPolicy(Box::new(policy)),
                ])
            }
            31 if !held.is_empty() => Command::Operate {
                queue: queue(self.name()),
                messages: vec![Selector::Message(self.pick(held).message)],
                operation: Operation::Redrive {
                    to: None,
                    continues: None,
                },
            },
            _ => {
                let with_keys = Target::ExchangeWithKeys {
                    name: exchange(self.name()),
                    extra_keys: vec![self.name().to_owned()],
                };
                let targets = [Target::Queue(queue(self.name())), with_keys];
                let mut message = message(self.name(), self.pick(&[0, 3, 200]));
                message.routing_fields.as_mut().unwrap().group = self.pick(&["", "", "g", "h"]).to_owned();
                self.pick::<fn(Publish) -> Command>(&[Command::Publish, Command::Offer])(Publish {
                    target: self.pick(&targets),
                    messages: vec![message],
                })
            }
        }
    }

    fn rate(&mut self) -> Option<Rate> {
        Rate::parse(self.pick(&["none", "1/s", "30/s"])).unwrap()
    }

    fn binding(&mut self) -> Binding {
        let mut binding = binding(self.name(), self.name(), self.name());
        if self.rarely() {
            binding.destination = Destination::Exchange(exchange(self.name()));
        }
        binding
    }

    fn settings(&mut self) -> SettingsPatch {
        let (target, key) = (exchange(self.name()), self.name().to_owned());
        SettingsPatch {
            deliveries_max: Some(self.pick(&[0, 2])),
            dead_letter_exchange: Some((!self.rarely()).then_some(target)),
            dead_letter_routing_key: Some(self.pick(&[None, Some(key)])),
            dead_letter_history: Some(!self.rarely()),
            discard_dead_letters: Some(!self.rarely()),
            ready_max: Some(self.pick(&[None, Some(0), Some(2)])),
            overflow: Some(self.pick(&[Overflow::DropHead, Overflow::Reject])),
            message_ttl: Some(Millis(self.pick(&[0, 0, 5]))),
            idle_ttl: Some(Millis(self.pick(&[0, 0, 0, 50]))),
            priority_max: Some(self.pick(&[0, 5])),
            two_priorities: self.rarely().then_some(true),
            dead_letter_overflow: Some(self.rarely()),
            single_active_consumer: Some(self.rarely()),
            auto_delete: Some(self.rarely()),
            owner: Some(self.rarely().then_some(SESSION)),
            rate_limit: self.rarely().then(|| self.rate()),
            group_rate_limit: self.rarely().then(|| self.rate()),
            group_rate_burst: self.rarely().then_some(2),
            leased_max: self.rarely().then(|| self.pick(&[0, 1, 2])),
            ..SettingsPatch::default()
        }
    }
}
