//! Placements: the root's rules and records, and the shards that get their definitions from it.
//!
//! A [`Log`] goes on from a snapshot after each command, so every test also covers the snapshots of a root and a shard.

mod former_owners;
mod moves;
mod random;
mod replicas;
mod rules;
mod shards;
mod shares;
mod standbys;

use quorate_core::command::{Command, ExchangeSettingsPatch, SettingsPatch};
use quorate_core::ids::{NodeId, PlacementName, PolicyName, ShardId, VhostName};
use quorate_core::outcome::Rejection;
use quorate_core::placement::{PlacementChange, ShardRecord};
use quorate_core::policy::{Policy, PolicyId, PolicyKind};
use quorate_core::version::MachineVersion;

use crate::log::{self, Log};
use crate::queue_rules::policies::policy;

/// The only shard of the placement `one`.
const ONE: ShardId = ShardId(1);
/// The shards of the placement `three`.
const THREE: [ShardId; 3] = [ShardId(2), ShardId(3), ShardId(4)];

impl Log {
    /// A root with the placements `one` and `three`, both ready.
    pub(crate) fn root() -> Self {
        Self::root_at(MachineVersion::NEWEST)
    }

    pub(crate) fn root_at(version: MachineVersion) -> Self {
        let mut root = Self::at(version);
        root.run(create("one", 1));
        root.run(create("three", 3));
        for shard in [ONE].into_iter().chain(THREE) {
            root.settle_shard(shard);
        }
        root
    }

    fn shard(&self, shard: ShardId) -> Self {
        let mut log = Self::new();
        log.follow(self, shard);
        log
    }

    /// Applies the root's definitions. Returns the number of entries that this took.
    fn follow(&mut self, root: &Self, shard: ShardId) -> usize {
        let wanted = root.broker.definitions(shard).unwrap();
        let mut entries = 0;
        while let Some(define) = self.broker.next_define(&wanted) {
            self.run(Command::Define(define.into()));
            entries += 1;
            assert!(entries < 10, "the definitions do not converge");
        }
        entries
    }

    fn record(&self, shard: ShardId) -> &ShardRecord {
        &self.broker.placements().shards[&shard]
    }

    fn settle_shard(&mut self, shard: ShardId) {
        self.run(change(PlacementChange::Settle(
            shard,
            self.record(shard).changed_at,
        )));
    }

    #[track_caller]
    fn refusal(&mut self, command: Command) -> Rejection {
        self.outcome(command).unwrap_err()
    }
}

pub(crate) fn name(name: &str) -> PlacementName {
    PlacementName::new(name).unwrap()
}

fn nodes(ids: &[u64]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

fn change(change: PlacementChange) -> Command {
    Command::ChangePlacement(change.into())
}

fn create(placement: &str, partitions: usize) -> Command {
    change(PlacementChange::Create {
        name: name(placement),
        partitions: vec![nodes(&[1, 2, 3]); partitions],
    })
}

fn set_default(placement: &str) -> Command {
    change(PlacementChange::SetDefault(
        VhostName::default(),
        Some(name(placement)),
    ))
}

fn placed(placement: &str, settings: SettingsPatch) -> SettingsPatch {
    SettingsPatch {
        placement: Some(name(placement)),
        ..settings
    }
}

fn placed_exchange(placement: &str) -> ExchangeSettingsPatch {
    ExchangeSettingsPatch {
        placement: Some(name(placement)),
        ..ExchangeSettingsPatch::default()
    }
}

fn default_exchange() -> Command {
    let settings = ExchangeSettingsPatch {
        by_queue_name: Some(true),
        ..ExchangeSettingsPatch::default()
    };
    log::declare_exchange(quorate_core::command::DEFAULT_EXCHANGE, settings)
}

fn policy_id() -> PolicyId {
    PolicyId {
        vhost: VhostName::default(),
        kind: PolicyKind::Regular,
        name: PolicyName::new("p").unwrap(),
    }
}

fn set_policy(pattern: &str, queue: SettingsPatch, exchange: ExchangeSettingsPatch) -> Command {
    Command::SetPolicy(Box::new(Policy {
        exchange,
        ..policy("p", pattern, queue)
    }))
}

fn declare(queue: &str, settings: SettingsPatch) -> Command {
    let name = log::queue(queue);
    Command::DeclareQueue {
        name,
        settings: Box::new(settings),
    }
}

fn update(queue: &str, settings: SettingsPatch) -> Command {
    let name = log::queue(queue);
    Command::UpdateQueue {
        name,
        settings: Box::new(settings),
    }
}

fn delete(queue: &str) -> Command {
    Command::DeleteQueue {
        name: log::queue(queue),
        if_empty: false,
        if_unused: false,
    }
}
