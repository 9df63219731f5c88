//! Keeps the machine version within what every member supports.
//!
//! Two leader operations could break that: raising the version and adding a node. Each locks
//! [`Versions::required`] from its check until its result is visible to the other.
//!
//! This program serves no version below [the floor](MachineVersion::FLOOR). A Raft group that is below it only replays its
//! log, until a leader upgrades it. A majority is enough for that, or one lost node would keep old data closed for good.

use std::ops::RangeInclusive;

use quorate_core::MachineVersion;
use quorate_core::ids::ShardId;
use quorate_proto::internal as wire;
use tokio::sync::{Mutex, MutexGuard};

use crate::consensus::reads;
use crate::error::{MembershipError, OlderMember, UpgradeBlocked};
use crate::members::membership::Membership;
use crate::members::survey::Survey;
use crate::members::transition::Transition;

pub(crate) struct Versions {
    /// The newest version that this node agrees to.
    pub(crate) own_max: MachineVersion,
    /// The newest version that this node has allowed an upgrade to, applied or not.
    required: Mutex<MachineVersion>,
}

impl Versions {
    pub(crate) fn new(own_max: MachineVersion) -> Self {
        Self {
            own_max,
            required: Mutex::new(MachineVersion::FLOOR),
        }
    }
}

/// A version on the wire.
pub(crate) fn from_wire(version: u32) -> MachineVersion {
    MachineVersion(u8::try_from(version).unwrap_or(u8::MAX))
}

fn supported(hello: &wire::HelloResponse) -> RangeInclusive<MachineVersion> {
    from_wire(hello.machine_version_min)..=from_wire(hello.machine_version_max)
}

/// Whether a member that answers runs the last release. The machine versions alone do not tell, because
/// `--machine-version-max` lowers those of this release.
fn has_last_release(survey: &Survey) -> bool {
    let mut answers = survey.peers.iter().filter_map(|peer| peer.hello.as_ref());
    answers.any(|hello| {
        *supported(hello).end() < Transition::ENDS_AT && hello.version != env!("CARGO_PKG_VERSION")
    })
}

impl Membership {
    /// The newest version that this node agrees to for its group. A shard's never passes the root's, because until that is
    /// raised any node may be rolled back, or be given a replica.
    pub(crate) fn version_max(&self) -> MachineVersion {
        match self.identity.shard {
            ShardId::ROOT => self.versions.own_max,
            _ => self.versions.own_max.min(self.groups.root_version()),
        }
    }

    /// Succeeds if every member says now that it supports `version`. A member that is silent may have been rolled back.
    /// For the floor, a minority of the voters may be silent, and any learner.
    pub(crate) async fn allow_upgrade(&self, version: MachineVersion) -> Result<(), UpgradeBlocked> {
        let mut required = self.versions.required.lock().await;
        let too_old = |label: &str, max| format!("node {label} supports versions up to {max}");
        let mut reasons = Vec::new();
        let label = format!("{} ({})", self.identity.member.name, self.identity.node_id);
        let mut holds = Vec::from_iter(
            (self.pool.transport().transition().and_then(Transition::hold)).map(|hold| (label.clone(), hold)),
        );
        if self.versions.own_max < version {
            reasons.push(too_old(&label, self.versions.own_max));
        } else if self.version_max() < version {
            reasons.push(format!("the root has version {}", self.version_max()));
        }
        let survey = self.survey().await;
        let may_be_silent = version == MachineVersion::FLOOR
            && survey.has_majority()
            && (self.identity.shard != ShardId::ROOT || !has_last_release(&survey));
        for peer in survey.peers {
            match peer.hello.as_ref().map(supported) {
                Some(range) if range.contains(&version) => {}
                Some(range) => reasons.push(too_old(&peer.label(), *range.end())),
                None if may_be_silent => {}
                None => reasons.push(format!("node {} does not answer", peer.label())),
            }
            let hold = peer.hello.as_ref().map(|hello| hello.transition_hold.clone());
            holds.extend(
                hold.filter(|hold| !hold.is_empty())
                    .map(|hold| (peer.label(), hold)),
            );
        }
        if version == Transition::ENDS_AT && self.identity.shard == ShardId::ROOT {
            reasons.extend(holds.iter().map(|(label, hold)| format!("node {label} {hold}")));
        }
        // The node may yet exit and tell its operator to go back.
        let is_unchecked = self
            .pool
            .transport()
            .transition()
            .is_some_and(Transition::is_unchecked);
        if version == MachineVersion::FLOOR && is_unchecked {
            reasons.push(format!("node {label} has not checked its logins yet"));
        }
        if !reasons.is_empty() {
            return Err(UpgradeBlocked { version, reasons });
        }
        *required = version.max(*required);
        Ok(())
    }

    /// Refuses to run below the floor beside a member that keeps the cluster there. This node would serve no client and never
    /// compact its log, and as the leader it would stop the whole cluster. Once any member has the floor, an older one exits instead.
    pub(crate) fn check_members_reach_floor(&self, survey: &Survey) -> Result<(), OlderMember> {
        let answers = || (survey.peers.iter()).filter_map(|peer| Some((peer, peer.hello.as_ref()?)));
        let is_upgraded = !self.state.is_below_floor()
            || answers().any(|(_, hello)| from_wire(hello.machine_version) >= MachineVersion::FLOOR);
        if is_upgraded || self.identity.shard != ShardId::ROOT {
            return Ok(());
        }
        if let Some((peer, _)) = answers().find(|(_, hello)| *supported(hello).end() < MachineVersion::FLOOR)
        {
            return Err(OlderMember::Running(peer.label()));
        }
        // The last release raises the version only when every member answers.
        match survey.peers.iter().find(|peer| peer.hello.is_none()) {
            Some(peer) if has_last_release(survey) => Err(OlderMember::Silent(peer.label())),
            _ => Ok(()),
        }
    }

    pub(crate) async fn has_member_of_last_release(&self) -> bool {
        has_last_release(&self.survey().await)
    }

    /// Refuses a node that could not apply the log. No upgrade is allowed while the guard lives.
    pub(crate) async fn admit_version(
        &self,
        address: &str,
        hello: &wire::HelloResponse,
    ) -> Result<MutexGuard<'_, MachineVersion>, MembershipError> {
        let required = self.versions.required.lock().await;
        let range = supported(hello);
        if *range.end() < MachineVersion::NEWEST {
            // An earlier leader's upgrade may be in the log and not applied yet.
            reads::barrier(&self.raft, self.identity.node_id, self.contact.timeout.get()).await?;
        }
        let needed = self.state.broker.read().machine_version().max(*required);
        if range.contains(&needed) {
            return Ok(required);
        }
        Err(MembershipError::Refused(format!(
            "the node at {address} supports machine versions {} to {}, and the cluster has version {needed}; \
             run the same release on it as on the members",
            range.start(),
            range.end(),
        )))
    }
}
