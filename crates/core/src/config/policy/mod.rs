//! Policies: settings for the queues and exchanges of a vhost whose names match a pattern.
//!
//! `layers` combines the regular policies that match a name, and likewise the operator policies. `precedence` combines both with
//! the declared settings, and the result is stored as the settings, so that no rule about messages knows of policies. `sweep`
//! applies a change to what exists.

mod histories;
mod layers;
mod links;
mod precedence;
mod sweep;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::layers::{FurtherPolicies, is_rabbitmq_key};
pub(crate) use self::precedence::Subject;
pub use self::precedence::{Overrides, Source};
pub(crate) use self::sweep::Sweep;
use crate::access::{check_count, check_metadata};
use crate::command::{ExchangeSettings, ExchangeSettingsPatch, Settings, SettingsPatch};
use crate::ids::{ExchangeName, PolicyName, QueueName, VhostName};
use crate::legacy::{OldRule, Rules};
use crate::limits::{PATTERN_STEPS_MAX, POLICIES_MAX, POLICY_STATES_MAX};
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Outcome, Rejection, Reply};
use crate::pattern::Pattern;
use crate::queue::invalid;

/// Persisted in entries and snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Its vhost, kind and name.
    pub id: PolicyId,
    /// A [`Pattern`] over names.
    pub pattern: String,
    /// What it may apply to.
    pub apply_to: ApplyTo,
    /// Which of classic and quorum queues it does not apply to, because they lack one of its keys.
    pub unsupported_by: Vec<QueueType>,
    /// Of the policies that have a key, the highest applies.
    pub priority: i64,
    /// The JSON object that it was set with. Only the two patches take effect.
    pub definition: String,
    /// What it sets on a queue.
    pub queue: SettingsPatch,
    /// What it sets on an exchange.
    pub exchange: ExchangeSettingsPatch,
}

/// Identifies a policy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PolicyId {
    /// Its vhost.
    pub vhost: VhostName,
    /// Each kind has names of its own.
    pub kind: PolicyKind,
    /// Its name.
    pub name: PolicyName,
}

/// Who sets a policy, and how it is combined with other settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PolicyKind {
    /// Adds to the declared settings.
    Regular,
    /// Restricts the declared settings and the regular policy. Only an administrator sets one.
    Operator,
}

/// What a policy may apply to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "named as in RabbitMQ")]
pub enum ApplyTo {
    All,
    Queues,
    Exchanges,
    ClassicQueues,
    QuorumQueues,
    Streams,
}

/// The type of a queue, as in RabbitMQ. All are replicated alike, and only a [stream](crate::stream) has rules of its own. Persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "named as in RabbitMQ")]
pub enum QueueType {
    Classic,
    Quorum,
    Stream,
}

/// The policies that apply to a queue or an exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policies {
    /// Its regular policy: the one whose RabbitMQ keys apply, or else the highest.
    pub regular: Option<Arc<Policy>>,
    /// Its operator policy, likewise.
    pub operator: Option<Arc<Policy>>,
    /// The other policies that give it settings, each with the names of those. They are not sent between nodes.
    #[serde(skip)]
    pub further: Vec<(Arc<Policy>, Vec<String>)>,
}

/// All policies, and the changes that are not applied everywhere yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct PolicyTable {
    by_vhost: BTreeMap<VhostName, BTreeMap<(PolicyKind, PolicyName), Compiled>>,
    pub(crate) sweeps: BTreeMap<VhostName, Sweep>,
}

#[derive(Clone, Debug)]
struct Compiled {
    policy: Arc<Policy>,
    pattern: Pattern,
}

/// Counts the steps of several matches, which share the limit of one.
struct Steps {
    used: u64,
    is_shared: bool,
}

impl StateMachine {
    /// All policies, by vhost, kind and name.
    pub fn policies(&self) -> impl Iterator<Item = &Arc<Policy>> {
        self.policies.iter()
    }

    /// The settings that a queue would have under the current policies, after a declare or an update with this patch.
    #[must_use]
    pub fn settings_after(&self, name: &QueueName, patch: &SettingsPatch) -> Settings {
        let declared = match self.settings(name) {
            Some(settings) => settings.declared().patched(patch),
            None => Settings::default().patched(patch),
        };
        self.under_policies(name.vhost(), name.as_str(), declared)
    }

    /// The settings of a queue or an exchange under the policies that match it now.
    pub(crate) fn under_policies<S: Subject>(&self, vhost: &str, name: &str, declared: S) -> S {
        match self.matching_policies(vhost, name, &declared).0 {
            policies if policies.is_empty() => declared,
            policies => declared.under(&policies, self.rules),
        }
    }

    /// The policies that match a name, and the steps that it took to find them. Each kind has its own limit, so that
    /// regular policies cannot keep an operator policy from matching.
    pub(crate) fn matching_policies(
        &self,
        vhost: &str,
        name: &str,
        settings: &impl Subject,
    ) -> (Vec<&Policy>, u64) {
        self.matching_in(&self.policies, vhost, name, settings)
    }

    fn matching_in<'a>(
        &self,
        table: &'a PolicyTable,
        vhost: &str,
        name: &str,
        settings: &impl Subject,
    ) -> (Vec<&'a Policy>, u64) {
        let (mut matching, mut used) = (Vec::new(), 0);
        for kind in [PolicyKind::Regular, PolicyKind::Operator] {
            let mut steps = Steps::under(self.rules);
            let found = (table.in_vhost(vhost))
                .filter(|it| it.policy.id.kind == kind && it.matches(name, settings, &mut steps));
            matching.extend(found.map(|it| &*it.policy));
            used += steps.used;
        }
        (matching, used)
    }

    pub(crate) fn set_policy(&mut self, policy: &Policy) -> Outcome {
        let PolicyId { vhost, kind, name } = &policy.id;
        policy.check()?;
        policy
            .placements()
            .try_for_each(|name| self.placements.get(name).map(drop))?;
        self.check_scope(
            vhost.as_str(),
            &Settings::default().patched(&policy.queue).target_vhosts(),
        )?;
        let alternate = policy
            .exchange
            .alternate
            .iter()
            .flatten()
            .map(ExchangeName::vhost)
            .next();
        self.check_scope(vhost.as_str(), &[alternate])?;
        match self.policies.get(vhost.as_str(), *kind, name) {
            Some(known) if *known.policy == *policy => return Ok(Reply::Created(false)),
            Some(_) => {}
            None => check_count(self.policies.len(), POLICIES_MAX, "policies")?,
        }
        let compiled = Compiled::new(policy.clone())?;
        self.check_pattern_states(&compiled)?;
        self.check_partitioned_queues(&compiled)?;
        self.check_links_after(&policy.id, Some(&compiled))?;
        self.check_histories_stay(&compiled)?;
        self.check_keys_keep_retention(&compiled)?;
        let is_new = self.policies.insert_compiled(compiled);
        self.policies.start_sweep(&policy.id);
        Ok(Reply::Created(is_new))
    }

    /// A policy that is no larger than the one it replaces always fits.
    fn check_pattern_states(&self, new: &Compiled) -> Result<(), Rejection> {
        if self.rules.has(OldRule::PolicyLimitsUnshared) {
            return Ok(());
        }
        let PolicyId { vhost, kind, name } = &new.policy.id;
        let states = |compiled: &Compiled| compiled.pattern.states();
        let more =
            states(new).saturating_sub(self.policies.get(vhost.as_str(), *kind, name).map_or(0, states));
        let used: u64 = self.policies.in_vhost(vhost.as_str()).map(states).sum();
        if more > 0 && used + more > POLICY_STATES_MAX {
            return Err(Rejection::LimitExceeded(format!(
                "{POLICY_STATES_MAX} automaton states in the policies of one vhost; clear some, or lower the counts of their repeats"
            )));
        }
        Ok(())
    }

    /// Refuses a policy whose settings cannot be divided among the partitions of a queue that it matches.
    fn check_partitioned_queues(&self, compiled: &Compiled) -> Result<(), Rejection> {
        if self
            .placements
            .by_name
            .values()
            .all(|placement| placement.shards.len() == 1)
        {
            return Ok(());
        }
        let policy = &*compiled.policy;
        let mut steps = Steps::under(self.rules);
        for name in self.placement_index.placed_queues_in(&policy.id.vhost) {
            let settings = &*self.existing_queue(self.names[name]).head.settings;
            if let Err(rejection) =
                self.check_partitions(name, &settings.declared().under(&[policy], self.rules))
                && compiled.matches(name.as_str(), settings, &mut steps)
            {
                return Err(rejection);
            }
            if steps.are_used_up() {
                let problem =
                    "takes too many steps on the partitioned queues; simplify it, or anchor it with `^`";
                return Err(invalid("pattern", problem.to_owned()));
            }
        }
        Ok(())
    }

    pub(crate) fn clear_policy(&mut self, id: &PolicyId) -> Outcome {
        self.check_vhost(&id.vhost)?;
        self.check_links_after(id, None)?;
        let policies = self.policies.by_vhost.get_mut(&id.vhost);
        let existed = policies.is_some_and(|policies| policies.remove(&(id.kind, id.name.clone())).is_some());
        if existed {
            self.policies.start_sweep(id);
        }
        Ok(Reply::Deleted {
            count: existed.into(),
        })
    }
}

impl Policies {
    /// All of them.
    pub fn iter(&self) -> impl Iterator<Item = &Policy> {
        let further = self.further.iter().map(|(policy, _)| policy);
        (self.regular.iter().chain(&self.operator).chain(further)).map(|policy| &**policy)
    }

    /// The policy of a kind that a setting's value comes from, if it comes from that kind.
    #[must_use]
    pub fn giving(&self, kind: PolicyKind, setting: &str) -> Option<&Policy> {
        let mut further = self.further.iter().filter(|(policy, _)| policy.id.kind == kind);
        let further = further.find(|(_, settings)| settings.iter().any(|given| given == setting));
        further.map(|(policy, _)| &**policy).or_else(|| self.main(kind))
    }

    /// [`regular`](Self::regular) or [`operator`](Self::operator).
    #[must_use]
    pub fn main(&self, kind: PolicyKind) -> Option<&Policy> {
        match kind {
            PolicyKind::Regular => self.regular.as_deref(),
            PolicyKind::Operator => self.operator.as_deref(),
        }
    }

    fn find(&self, id: &PolicyId) -> Option<&Policy> {
        self.iter().find(|policy| policy.id == *id)
    }

    fn without(&self, id: &PolicyId) -> Vec<&Policy> {
        self.iter().filter(|policy| policy.id != *id).collect()
    }
}

impl PolicyTable {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Policy>> {
        self.by_vhost
            .values()
            .flat_map(BTreeMap::values)
            .map(|compiled| &compiled.policy)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_vhost.values().map(BTreeMap::len).sum()
    }

    /// Returns false if it replaces one.
    pub(crate) fn insert(&mut self, policy: Policy) -> Result<bool, Rejection> {
        Ok(self.insert_compiled(Compiled::new(policy)?))
    }

    fn insert_compiled(&mut self, compiled: Compiled) -> bool {
        let PolicyId { vhost, kind, name } = compiled.policy.id.clone();
        let policies = self.by_vhost.entry(vhost).or_default();
        policies.insert((kind, name), compiled).is_none()
    }

    pub(crate) fn remove_vhost(&mut self, vhost: &VhostName) {
        self.by_vhost.remove(vhost);
        self.sweeps.remove(vhost);
    }

    /// The policies that were applied to these settings, unless they have been cleared since.
    pub(crate) fn applied(&self, vhost: &str, settings: &impl Subject) -> Policies {
        let of = |kind| Some(self.get(vhost, kind, settings.policy(kind)?)?.policy.clone());
        let further = settings.further_policies().iter().filter_map(|further| {
            let policy = self.get(vhost, further.kind, &further.name)?.policy.clone();
            Some((policy, further.settings.clone()))
        });
        Policies {
            regular: of(PolicyKind::Regular),
            operator: of(PolicyKind::Operator),
            further: further.collect(),
        }
    }

    fn get(&self, vhost: &str, kind: PolicyKind, name: &PolicyName) -> Option<&Compiled> {
        self.by_vhost.get(vhost)?.get(&(kind, name.clone()))
    }

    fn in_vhost(&self, vhost: &str) -> impl Iterator<Item = &Compiled> {
        self.by_vhost.get(vhost).into_iter().flat_map(BTreeMap::values)
    }
}

impl Compiled {
    fn new(policy: Policy) -> Result<Self, Rejection> {
        Ok(Self {
            pattern: Pattern::stored(&policy.pattern).map_err(|problem| invalid("pattern", problem))?,
            policy: Arc::new(policy),
        })
    }

    fn matches(&self, name: &str, settings: &impl Subject, steps: &mut Steps) -> bool {
        let allowed = PATTERN_STEPS_MAX - if steps.is_shared { steps.used } else { 0 };
        let mut left = allowed;
        let matches = settings.accepts(name, &self.policy) && self.pattern.is_match_within(name, &mut left);
        steps.used += allowed - left;
        matches
    }
}

impl Steps {
    fn under(rules: Rules) -> Self {
        let is_shared = !rules.has(OldRule::PolicyLimitsUnshared);
        Self { used: 0, is_shared }
    }

    fn are_used_up(&self) -> bool {
        self.is_shared && self.used >= PATTERN_STEPS_MAX
    }
}

impl Policy {
    /// Every setting is within its bounds, and may be set by a policy.
    pub fn check(&self) -> Result<(), Rejection> {
        const DECLARE_ONLY: [&str; 8] = [
            "transient",
            "auto_delete",
            "owner",
            "arguments",
            "declared_by",
            "internal",
            "by_queue_name",
            "hash_header",
        ];
        if let Some(name) = self
            .queue
            .names()
            .chain(self.exchange.names())
            .find(|name| DECLARE_ONLY.contains(name))
        {
            return Err(invalid(name, "only a declare sets it".to_owned()));
        }
        check_metadata("definition", [&self.definition])?;
        self.check_history_applies()?;
        Settings::default().patched(&self.queue).check()?;
        ExchangeSettings::default().patched(&self.exchange).check()
    }
}

impl ApplyTo {
    /// Every one, with its name in the public API.
    pub const NAMED: [(&str, Self); 6] = [
        ("all", Self::All),
        ("queues", Self::Queues),
        ("exchanges", Self::Exchanges),
        ("classic_queues", Self::ClassicQueues),
        ("quorum_queues", Self::QuorumQueues),
        ("streams", Self::Streams),
    ];

    /// As the public API spells it.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::NAMED[self as usize].0
    }
}

impl QueueType {
    /// Every one.
    pub const ALL: [Self; 3] = [Self::Classic, Self::Quorum, Self::Stream];

    /// As RabbitMQ spells it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Quorum => "quorum",
            Self::Stream => "stream",
        }
    }
}

impl fmt::Display for PolicyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operator = if self.kind == PolicyKind::Operator {
            "operator "
        } else {
            ""
        };
        write!(f, "{operator}policy '{}' in vhost '{}'", self.name, self.vhost)
    }
}
