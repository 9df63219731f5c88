//! Announces this node's zone, and finds the groups that the loss of one zone would stop.

use std::collections::BTreeMap;

use quorate_core::ids::{NodeId, ShardId};
use quorate_core::placement::Placements;
use quorate_core::sites::{SiteChange, Sites};

use super::{CHECK_EVERY, SiteController, site_command};
use crate::controllers::placed::Zone;
use crate::shard::COMMIT_WITHIN;

/// The fewest zones in which a group keeps a majority without any one of them.
const ZONES_NEEDED: usize = 3;

/// A zone whose loss would stop Raft groups.
#[derive(Clone, Debug)]
pub struct ZoneRisk {
    /// The zone, or the name of a node that has none.
    pub zone: String,
    /// They would have no majority.
    pub shards: Vec<ShardId>,
    /// The same for people.
    pub problem: String,
    /// What to do about it.
    pub repair: &'static str,
}

impl SiteController {
    /// Ends once a current state of the root has the zone of this node's settings.
    pub(super) async fn announce_zone(&self) {
        let (root, zone) = (self.groups.root(), self.zone.as_ref());
        #[expect(clippy::let_underscore_must_use, reason = "the root has the sender")]
        let _ = root
            .announced
            .subscribe()
            .wait_for(|is_announced| *is_announced)
            .await;
        while !self.is_zone_recorded() {
            let set = site_command(SiteChange::SetZone(self.groups.node_id(), zone.cloned()));
            root.propose_own(set, COMMIT_WITHIN).await;
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    /// A placement that is created before then would ignore the zone.
    pub(crate) fn check_zone_is_recorded(&self) -> Result<(), String> {
        match self.is_zone_recorded() {
            true => Ok(()),
            false => Err("has not announced its zone yet".to_owned()),
        }
    }

    fn is_zone_recorded(&self) -> bool {
        self.groups
            .look_at_root(|state| state.sites().zones.get(&self.groups.node_id()) == self.zone.as_ref())
    }

    pub(super) fn zone_risks(&self, sites: &Sites) -> Vec<ZoneRisk> {
        let voters = self.groups.active_nodes();
        if !voters.iter().any(|node| sites.zones.contains_key(node)) {
            return Vec::new();
        }
        let mut groups = BTreeMap::from([(ShardId::ROOT, voters.clone())]);
        self.groups.look_at_placements(|all| {
            let shards = all.shards.iter();
            groups.extend(shards.map(|(shard, it)| (*shard, it.wanted().map(|it| it.node).collect())));
        });
        let mut stopped = BTreeMap::from_iter(
            voters
                .iter()
                .map(|node| (Zone::of(*node, &sites.zones), Vec::new())),
        );
        for (zone, shards) in &mut stopped {
            let is_left = |node: &&NodeId| Zone::of(**node, &sites.zones) != *zone;
            let lost = groups
                .iter()
                .filter(|(_, nodes)| nodes.iter().filter(is_left).count() <= nodes.len() / 2);
            shards.extend(lost.map(|(shard, _)| *shard));
        }
        let (members, has_enough) = (
            self.groups.root().consensus.status().members,
            stopped.len() >= ZONES_NEEDED,
        );
        let risks = stopped.into_iter().filter(|(_, shards)| !shards.is_empty());
        let risks = risks.map(|(zone, shards)| {
            let (noun, zone) = match zone {
                Zone::Named(name) => ("zone", name.to_string()),
                Zone::Unnamed(node) => {
                    let member = members.iter().find(|it| it.node_id == node);
                    ("node", member.map_or_default(|it| it.name.clone()))
                }
            };
            ZoneRisk {
                problem: format!("the loss of {noun} {zone} would stop {}", groups_text(&shards)),
                repair: match (has_enough, shards[0]) {
                    (false, _) => "run nodes in three zones",
                    (true, ShardId::ROOT) => {
                        "add or remove nodes until every zone has fewer than half of the voters"
                    }
                    (true, _) => self
                        .groups
                        .look_at_placements(|all| repair_of(&shards, all, voters.len())),
                },
                zone,
                shards,
            }
        });
        risks.collect()
    }
}

/// What spreads these shards, in a cluster with enough zones.
fn repair_of(shards: &[ShardId], all: &Placements, voter_count: usize) -> &'static str {
    let records = || shards.iter().filter_map(|shard| all.shards.get(shard));
    if records().all(|it| it.wanted().count() < it.replica_count().min(voter_count)) {
        "start the nodes that are down, and wait for the missing replicas"
    } else if records().any(|it| it.replica_count() > ZONES_NEEDED) {
        "run `quorate cluster rebalance`; with five replicas, two zones need two nodes each"
    } else {
        "run `quorate cluster rebalance`"
    }
}

/// Such as "the root and shards 2, 5".
fn groups_text(groups: &[ShardId]) -> String {
    let shards = Vec::from_iter(
        groups
            .iter()
            .filter(|it| **it != ShardId::ROOT)
            .map(ToString::to_string),
    );
    let root = groups.contains(&ShardId::ROOT).then(|| "the root".to_owned());
    let shards = match &shards[..] {
        [] => None,
        [one] => Some(format!("shard {one}")),
        several => Some(format!("shards {}", several.join(", "))),
    };
    Vec::from_iter(root.into_iter().chain(shards)).join(" and ")
}
