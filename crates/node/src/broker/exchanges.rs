//! Declares, updates, deletes and lists exchanges and bindings.

use std::collections::BTreeMap;

use quorate_core::browse::ExchangeView;
use quorate_core::command::{Binding, Command, Destination, ExchangeKind, ExchangeSettingsPatch};
use quorate_core::ids::{ExchangeName, QueueName, RequestId, VhostName};
use quorate_core::limits::ROUTING_KEY_BYTES_MAX;
use quorate_core::outcome::{Rejection, Reply};

use super::Broker;
use super::builtin::undeclared;
use crate::access::{Action, Rights};
use crate::common::error::{BrokerError, unexpected};
use crate::common::position::Answered;

impl Broker {
    /// Whether any exchange routes by a header whose name has this prefix.
    #[must_use]
    pub fn routes_by_header(&self, prefix: &str) -> bool {
        self.root()
            .consensus
            .with_state(|state| state.routes_by_header(prefix))
    }

    /// Declares an exchange. Returns true if it was created.
    pub async fn declare_exchange(
        &self,
        id: Option<RequestId>,
        name: ExchangeName,
        kind: ExchangeKind,
        settings: ExchangeSettingsPatch,
    ) -> Answered<bool> {
        self.created(id, Command::DeclareExchange { name, kind, settings })
            .await
    }

    /// Changes the given settings of an exchange.
    pub async fn update_exchange(
        &self,
        id: Option<RequestId>,
        name: ExchangeName,
        settings: ExchangeSettingsPatch,
    ) -> Answered<()> {
        self.propose_change(id, Command::UpdateExchange { name, settings })
            .await
    }

    /// Deletes an exchange, with the bindings from and to it.
    pub async fn delete_exchange(
        &self,
        id: Option<RequestId>,
        name: ExchangeName,
        if_unused: bool,
    ) -> Answered<()> {
        self.propose_change(id, Command::DeleteExchange { name, if_unused })
            .await
    }

    /// Adds a binding unless it exists. Returns true if it was created.
    pub async fn bind(&self, id: Option<RequestId>, binding: Binding) -> Answered<bool> {
        self.created(id, Command::Bind(binding)).await
    }

    /// Removes a binding, if it is there.
    pub async fn unbind(&self, id: Option<RequestId>, binding: Binding) -> Answered<()> {
        self.propose_change(id, Command::Unbind(binding)).await
    }

    /// Returns the read index and one exchange. Linearizable.
    pub async fn exchange(&self, name: &ExchangeName) -> Result<(u64, ExchangeView), BrokerError> {
        let (index, mut exchange) = self
            .requester
            .look(false, |state, rights| {
                rights.check(Action::Inspect, name)?;
                Ok(visible(
                    state
                        .exchange(name)
                        .or_else(|| {
                            undeclared(name).filter(|_| state.vhosts().any(|it| it.as_str() == name.vhost()))
                        })
                        .ok_or_else(|| Rejection::ExchangeNotFound(name.clone()))?,
                    rights,
                ))
            })
            .await?;
        Box::pin(
            self.services
                .summaries
                .complete_exchanges(std::slice::from_mut(&mut exchange)),
        )
        .await;
        Ok((index, exchange))
    }

    /// Up to `count_max` exchanges of a vhost after a name. Linearizable.
    pub async fn exchanges(
        &self,
        vhost: &VhostName,
        after: Option<&ExchangeName>,
        count_max: usize,
    ) -> Result<(u64, Vec<ExchangeView>), BrokerError> {
        let (index, mut exchanges): (_, Vec<_>) = self
            .requester
            .look(false, |state, rights| {
                let names = state
                    .exchange_names_in(vhost, after)
                    .filter(|name| rights.allows(Action::Inspect, *name))
                    .take(count_max);
                Ok(names
                    .filter_map(|name| Some(visible(state.exchange(name)?, rights)))
                    .collect())
            })
            .await?;
        Box::pin(self.services.summaries.complete_exchanges(&mut exchanges)).await;
        Ok((index, exchanges))
    }

    /// The queues that a message would reach and the exchanges that it would pass, by name, without those that the
    /// caller may not see. Linearizable.
    pub async fn preview_route(
        &self,
        exchange: &ExchangeName,
        key: &str,
        headers: &BTreeMap<String, String>,
    ) -> Result<(Vec<QueueName>, Vec<ExchangeName>), BrokerError> {
        self.declare_for(Action::Inspect, [exchange]).await?;
        let (_, rights) = self.requester.begin_read(false).await?;
        rights.check(Action::Inspect, exchange)?;
        if key.len() > ROUTING_KEY_BYTES_MAX {
            let problem = format!("at most {ROUTING_KEY_BYTES_MAX} bytes, not {}", key.len());
            return Err(BrokerError::Invalid {
                field: "routing_key",
                problem,
            });
        }
        let route = self
            .root()
            .consensus
            .with_state(|state| state.preview_route(exchange, key, headers));
        let (mut queues, mut exchanges) =
            route.ok_or_else(|| Rejection::ExchangeNotFound(exchange.clone()))?;
        queues.retain(|name| rights.allows(Action::Inspect, name));
        exchanges.retain(|name| rights.allows(Action::Inspect, name));
        queues.sort_unstable();
        exchanges.sort_unstable();
        Ok((queues, exchanges))
    }

    pub(super) async fn created(&self, id: Option<RequestId>, command: Command) -> Answered<bool> {
        match self.propose(id, command).await? {
            (position, Reply::Created(created) | Reply::Declared { created }) => Ok((position, created)),
            (_, other) => Err(unexpected(&other)),
        }
    }
}

/// An exchange without its bindings to destinations that the caller may not see.
fn visible(mut exchange: ExchangeView, rights: &Rights<'_>) -> ExchangeView {
    exchange.bindings.retain(|binding| match &binding.destination {
        Destination::Queue(queue) => rights.allows(Action::Inspect, queue),
        Destination::Exchange(exchange) => rights.allows(Action::Inspect, exchange),
    });
    exchange
}
