//! Commands as a gateway builds them, and the exchanges that a protocol promises.

use futures_util::future::try_join_all;
use quorate_core::command::{Command, ExchangeKind, ExchangeSettingsPatch};
use quorate_core::ids::ExchangeName;
use quorate_core::outcome::{Rejection, Reply};

use super::{Answered, Broker};
use crate::error::BrokerError;

impl Broker {
    /// Runs a command that publishes nothing, with the caller's permissions.
    pub async fn execute(&self, command: Command) -> Answered<Reply> {
        self.one(None, command).await
    }

    /// Declares the missing ones of the exchanges that a protocol promises to every client. It needs no permission.
    pub async fn declare_builtin_exchanges(
        &self,
        mut exchanges: Vec<(ExchangeName, ExchangeKind, ExchangeSettingsPatch)>,
    ) -> Result<(), BrokerError> {
        self.consensus()
            .with_state(|state| exchanges.retain(|(name, ..)| state.exchange_settings(name).is_none()));
        if exchanges.is_empty() {
            return Ok(());
        }
        self.shard().catch_up().await?;
        self.shard().check_version()?;
        let declares = exchanges.into_iter().map(|(name, kind, settings)| async move {
            match self
                .pipeline()
                .submit(Some(Command::DeclareExchange { name, kind, settings }))
                .await
            {
                Err(BrokerError::Rejected(Rejection::ExchangeConflict { .. })) => Ok(()),
                declared => declared.map(drop),
            }
        });
        let declared = tokio::time::timeout_at(self.deadline(), try_join_all(declares)).await;
        declared.map_err(|_| BrokerError::NoLeader)??;
        self.shard().catch_up().await
    }
}
