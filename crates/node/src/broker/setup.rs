//! What a node's settings ask of the cluster at its start, and the cluster's record of what is done.
//!
//! The record is in global parameters that no client sees, so snapshots and backups carry it. A node with a new disk then
//! repeats no step, which would bring back a deleted user or a changed password.

use std::time::Duration;

use quorate_core::access::{AccessChange, GUEST, LoginRule, Role, SETUP_PARAMETER_PREFIX};
use quorate_core::ids::UserName;
use quorate_core::{MachineVersion, StateMachine};

use super::Broker;
use crate::common::error::BrokerError;

/// The record of a step has its newest inputs, up to this many.
const INPUTS_MAX: usize = 32;

const CATCH_UP_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// A step that a cluster takes once for each input.
#[derive(Clone, Copy, Debug)]
pub enum SetupStep {
    /// It has one input, whoever the user is.
    FirstUser,
    /// The input is the hash of the files.
    Definitions,
    /// The input has the hash of each file. Only the newest is recorded.
    DefinitionFiles,
    /// The input has the hash of the label of each definition that is still to be imported. Only the newest is recorded.
    SkippedDefinitions,
    /// An older release has run the cluster, and has recorded none of its steps. It has one input.
    OlderRelease,
}

impl SetupStep {
    /// Whether this global parameter is a part of the record.
    #[must_use]
    pub fn is_parameter(name: &str) -> bool {
        name.starts_with(SETUP_PARAMETER_PREFIX)
    }

    fn parameter(self) -> String {
        let name = match self {
            Self::FirstUser => "first_user",
            Self::Definitions => "definitions",
            Self::DefinitionFiles => "definition_files",
            Self::SkippedDefinitions => "skipped_definitions",
            Self::OlderRelease => "older_release",
        };
        format!("{SETUP_PARAMETER_PREFIX}{name}")
    }
}

impl Broker {
    /// Resolves when this node has caught up with a cluster since its start.
    pub async fn caught_up_once(&self) {
        while self
            .root()
            .wait_announced(self.limits().request_timeout)
            .await
            .is_err()
        {}
    }

    /// Waits for a leader, and applies what is committed then. It needs no new entry, so it also ends below the floor of
    /// machine versions.
    pub async fn catch_up(&self) {
        while self.root().catch_up().await.is_err() {
            tokio::time::sleep(CATCH_UP_AGAIN_AFTER).await;
        }
    }

    /// Applies what is committed now, unless there is no leader.
    pub async fn catch_up_if_possible(&self) {
        self.root().catch_up_if_possible().await;
    }

    /// The inputs for which the cluster has taken a step, the newest last, as this node knows them.
    #[must_use]
    pub fn setup_record(&self, step: SetupStep) -> Vec<String> {
        let json = self
            .groups()
            .look_at_root(|state| state.parameters().get(&step.parameter()).cloned());
        // Discarded: only an older release lets a client store anything else, and that is no record.
        json.and_then(|json| serde_json::from_str(&json).ok())
            .unwrap_or_default()
    }

    /// Makes an input the newest in the [record](Self::setup_record) of a step.
    pub async fn record_setup(&self, step: SetupStep, input: &str) -> Result<(), BrokerError> {
        let mut inputs = self.setup_record(step);
        let keeps_earlier = !matches!(step, SetupStep::DefinitionFiles | SetupStep::SkippedDefinitions);
        inputs.retain(|known| keeps_earlier && known != input);
        inputs.push(input.to_owned());
        inputs.drain(..inputs.len().saturating_sub(INPUTS_MAX));
        let (name, json) = (step.parameter(), Some(serde_json::json!(inputs).to_string()));
        self.change_access(None, AccessChange::SetParameter { name, json })
            .await
            .map(drop)
    }

    /// Whether every node requires logins, whatever its settings, as this node knows it.
    #[must_use]
    pub fn cluster_requires_logins(&self) -> bool {
        self.groups().look_at_root(StateMachine::requires_logins)
    }

    /// Whether a user other than `guest` is an administrator with a password, as this node knows it.
    #[must_use]
    pub fn has_administrator(&self) -> bool {
        self.groups()
            .look_at_root(|state| state.administrators().next().is_some())
    }

    /// Whether an import leaves logins optional, as those of release 0.6.0 did. That holds for an import at the start of an upgraded
    /// node: in the upgrade, and later unless it changes a user.
    #[must_use]
    pub fn keeps_logins_optional(&self, changes_users: bool) -> bool {
        let is_upgraded = !self.setup_record(SetupStep::OlderRelease).is_empty();
        let is_upgrading = self.groups().access().secrets.transition().has_run();
        self.is_starting() && (is_upgrading || (is_upgraded && !changes_users))
    }

    /// Makes every node require logins, at once or by a later change, unless they do.
    pub async fn require_logins_by(&self, rule: LoginRule) -> Result<(), BrokerError> {
        self.require_role(Role::Admin)?;
        // A node with the setting `require-login` gives the cluster that rule itself.
        if self.cluster_requires_logins() || self.root().consensus.requires_login() {
            return Ok(());
        }
        self.set_login_rule(rule).await
    }

    /// Gives the cluster this rule, unless it has it.
    pub async fn set_login_rule(&self, rule: LoginRule) -> Result<(), BrokerError> {
        self.root().catch_up_if_possible().await;
        if self.groups().look_at_root(StateMachine::login_rule) != rule {
            let change = self.change_access(None, AccessChange::SetLoginRule(rule));
            self.root().dispatch().wait_applied(change.await?.0.index).await;
        }
        if rule == LoginRule::Required {
            self.groups().access().end_local_requirement();
        }
        Ok(())
    }

    /// Whether this node refuses a caller whom a node of release 0.6.0 would admit, because it can be reached from a network.
    #[must_use]
    pub fn refuses_former_clients(&self) -> bool {
        self.groups()
            .look_at_root(|state| self.groups().access().is_stricter_than(state))
    }

    /// The users of these roles who lose all access to messages in the upgrade from release 0.6.0, which ignores permissions while
    /// no login is needed.
    #[must_use]
    pub fn users_without_permissions(&self, roles: &[Role]) -> Vec<UserName> {
        if self.cluster_requires_logins() {
            return Vec::new();
        }
        self.groups().look_at_root(|state| {
            let users = state.users().iter().filter(|(name, _)| name.as_str() != GUEST);
            let without = users.filter(|(_, user)| roles.contains(&user.role) && user.permissions.is_empty());
            without.map(|(name, _)| name.clone()).collect()
        })
    }

    /// The names of the other members that do not prove now that they have this node's newest secret, or a node certificate.
    pub async fn unproven_members(&self) -> Vec<String> {
        self.root().consensus.unproven_members().await
    }

    /// Whether a member that runs now cannot end the transition from release 0.6.0.
    pub async fn has_member_of_last_release(&self) -> bool {
        self.root().consensus.has_member_of_last_release().await
    }

    /// Waits until a machine version is in force on this node, for at most `within`.
    pub async fn wait_for_version(&self, version: MachineVersion, within: Duration) {
        self.root()
            .wait_for(within, |state| state.machine_version() >= version)
            .await;
    }

    /// The machine version in force, as this node knows it.
    #[must_use]
    pub fn machine_version(&self) -> MachineVersion {
        self.root().machine_version()
    }
}
