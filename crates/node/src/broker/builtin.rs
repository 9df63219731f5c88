//! Commands as a gateway builds them, and the exchanges that every vhost has.
//!
//! A standard exchange is declared when it is first used, so that it gets the placement that the vhost has then.

use std::collections::BTreeSet;

use futures_util::future::{BoxFuture, try_join_all};
use quorate_core::browse::ExchangeView;
use quorate_core::command::{
    Command, DEFAULT_EXCHANGE, Destination, ExchangeKind, ExchangeSettings, ExchangeSettingsPatch,
    PUBSUB_EXCHANGE,
};
use quorate_core::ids::{ExchangeName, ShardId, VhostName};
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::policy::Policies;

use super::Broker;
use crate::access::{Action, authorized_publishes};
use crate::common::error::BrokerError;
use crate::common::position::Answered;

const STANDARD: [(&str, ExchangeKind); 7] = [
    (DEFAULT_EXCHANGE, ExchangeKind::Direct),
    ("amq.direct", ExchangeKind::Direct),
    ("amq.fanout", ExchangeKind::Fanout),
    ("amq.topic", ExchangeKind::Topic),
    ("amq.headers", ExchangeKind::Headers),
    ("amq.match", ExchangeKind::Headers),
    (PUBSUB_EXCHANGE, ExchangeKind::Topic),
];

/// The standard exchanges of a vhost.
pub fn standard_exchanges(
    vhost: &VhostName,
) -> impl Iterator<Item = (ExchangeName, ExchangeKind, ExchangeSettingsPatch)> + use<> {
    let declaration = |(text, kind)| {
        let name = ExchangeName::in_vhost(vhost, text).expect("the standard names are valid");
        (name, kind, standard_settings(text))
    };
    STANDARD.map(declaration).into_iter()
}

/// The kind of a standard exchange. None for any other.
#[must_use]
pub fn standard_kind(exchange: &ExchangeName) -> Option<ExchangeKind> {
    let found = STANDARD.iter().find(|(name, _)| *name == exchange.as_str());
    found.map(|(_, kind)| *kind)
}

/// A standard exchange before its first use. None for any other.
#[must_use]
pub fn undeclared(name: &ExchangeName) -> Option<ExchangeView> {
    Some(ExchangeView {
        name: name.clone(),
        kind: standard_kind(name)?,
        settings: ExchangeSettings::default().patched(&standard_settings(name.as_str())),
        policies: Policies::default(),
        received: 0,
        unroutable: 0,
        duplicates: 0,
        bindings: Vec::new(),
        binding_arguments: std::sync::Arc::default(),
    })
}

fn standard_settings(name: &str) -> ExchangeSettingsPatch {
    ExchangeSettingsPatch {
        by_queue_name: Some(name == DEFAULT_EXCHANGE),
        ..ExchangeSettingsPatch::default()
    }
}

impl Broker {
    /// Runs a command that publishes nothing, with the caller's permissions.
    pub async fn execute(&self, command: Command) -> Answered<Reply> {
        self.propose(None, command).await
    }

    /// Declares all standard exchanges that a vhost lacks. It needs no permission.
    pub async fn declare_standard_exchanges(&self, vhost: &VhostName) -> Result<(), BrokerError> {
        let names = Vec::from_iter(standard_exchanges(vhost).map(|(name, ..)| name));
        self.declare_standard(self.missing_standard(&names)).await
    }

    /// Those of these exchanges that are standard ones, and not declared yet.
    pub(crate) fn missing_standard<'a>(
        &self,
        names: impl IntoIterator<Item = &'a ExchangeName>,
    ) -> Vec<ExchangeName> {
        let is_missing = |name: &&ExchangeName| {
            standard_kind(name).is_some()
                && self
                    .groups()
                    .look_at_root(|state| state.exchange_settings(name).is_none())
        };
        let missing = BTreeSet::from_iter(names.into_iter().filter(is_missing));
        missing.into_iter().cloned().collect()
    }

    /// The standard exchanges that must be declared before a command, if the caller may run it.
    pub(crate) fn missing_for(&self, command: &Command) -> Vec<ExchangeName> {
        // Without a binding, any other exchange routes nothing.
        let if_default = |name: Option<&Option<ExchangeName>>| {
            self.missing_standard(
                name.into_iter()
                    .flatten()
                    .filter(|it| it.as_str() == DEFAULT_EXCHANGE),
            )
        };
        let missing = match command {
            Command::Bind(binding) | Command::BindAsDeclared { binding, .. } => match &binding.destination {
                Destination::Exchange(to) => self.missing_standard([&binding.source, to]),
                Destination::Queue(_) => self.missing_standard([&binding.source]),
            },
            Command::UpdateExchange { name, .. } => self.missing_standard([name]),
            // The declare then conflicts with it.
            Command::DeclareExchange { name, kind, .. } if standard_kind(name) != Some(*kind) => {
                self.missing_standard([name])
            }
            Command::DeclareQueue { settings, .. } | Command::UpdateQueue { settings, .. } => {
                if_default(settings.dead_letter_exchange.as_ref())
            }
            Command::SetPolicy(policy) => if_default(policy.queue.dead_letter_exchange.as_ref()),
            _ => self.missing_standard(
                authorized_publishes(command)
                    .iter()
                    .filter_map(|it| it.target.exchange()),
            ),
        };
        match missing.is_empty()
            || self
                .rights()
                .is_ok_and(|rights| rights.quietly().command(command).is_ok())
        {
            true => missing,
            false => Vec::new(),
        }
    }

    /// Declares missing standard exchanges for a call that uses them. If that fails, the call reports why it cannot go on.
    pub(crate) async fn declare_on_use(&self, missing: Vec<ExchangeName>) {
        if !missing.is_empty() && self.root().consensus.hears_leader() {
            #[expect(clippy::let_underscore_must_use, reason = "the call then finds no exchange")]
            let _ = self.declare_standard(missing).await;
        }
    }

    /// [`declare_on_use`](Self::declare_on_use) for those of these exchanges on which the caller has a permission.
    pub(super) async fn declare_for<'a>(
        &self,
        action: Action,
        names: impl IntoIterator<Item = &'a ExchangeName>,
    ) -> Result<(), BrokerError> {
        let mut missing = self.missing_standard(names);
        if !missing.is_empty() {
            let rights = self.rights()?;
            missing.retain(|name| rights.allows(action, name));
        }
        self.declare_on_use(missing).await;
        Ok(())
    }

    #[inline(never)]
    fn declare_standard(&self, missing: Vec<ExchangeName>) -> BoxFuture<'_, Result<(), BrokerError>> {
        Box::pin(async move {
            if missing.is_empty() {
                return Ok(());
            }
            self.root().catch_up().await?;
            let declares = missing.into_iter().map(async |name| {
                let kind = standard_kind(&name).expect("only standard exchanges are missing");
                let settings = standard_settings(name.as_str());
                let declare = Command::DeclareExchange { name, kind, settings };
                match self.requester.submit_own(ShardId::ROOT, Some(declare)).await {
                    Err(BrokerError::Rejected(Rejection::ExchangeConflict { .. })) => Ok(()),
                    declared => declared.map(drop),
                }
            });
            let declared = tokio::time::timeout_at(self.root().deadline(), try_join_all(declares)).await;
            declared.map_err(|_| BrokerError::NoLeader)??;
            self.root().catch_up().await
        })
    }
}
