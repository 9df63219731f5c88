//! Exchanges, which route messages to queues.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use futures_util::{Stream, TryStreamExt as _};
use quorate_proto::v1;

use crate::binding::Binding;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::message::{Commit, commit, given, millis};
use crate::pages::pages;
use crate::policy::AppliedPolicies;
use crate::queue::Declared;

/// How an exchange matches messages to bindings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ExchangeKind {
    /// Routes to the bindings whose key equals the routing key.
    Direct,
    /// Routes to all bindings.
    Fanout,
    /// Routes to the bindings whose pattern matches the routing key: `*` matches one word, `#` any number of
    /// words.
    Topic,
    /// Routes to the bindings whose [`HeaderMatch`](crate::HeaderMatch) matches the message's headers.
    Headers,
    /// Routes to one binding, by a hash of the routing key. The key of a binding is its weight, a positive integer.
    /// When a binding is added or removed, only its share of the keys moves.
    ConsistentHash,
    /// Routes to one binding: the hash of the routing key, modulo the number of bindings.
    ModulusHash,
    /// Routes to one of the bound queues, at random. The key of a binding is empty.
    LocalRandom,
}

/// Settings of an exchange.
///
/// In a declare, an unset field takes the default for a new exchange and matches any value of an existing
/// one. In an update, an unset field is unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExchangeSettings {
    /// The exchange that receives the messages this one cannot route. Empty (default) means none.
    pub alternate_exchange: Option<String>,
    /// How long dedup ids are remembered. Zero (default) disables deduplication.
    pub dedup_window: Option<Duration>,
    /// The maximum number of remembered dedup ids: 1 to 1,000,000; default 100,000.
    pub dedup_max_ids: Option<u32>,
}

/// Settings, counts and bindings of an exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExchangeInfo {
    /// The exchange name.
    pub name: String,
    /// The exchange kind. `None` if this version of the library does not recognize it.
    pub kind: Option<ExchangeKind>,
    /// The effective settings, with every field set.
    pub settings: ExchangeSettings,
    /// Messages published to or routed through the exchange.
    pub received: u64,
    /// Messages that the exchange could not route.
    pub unroutable: u64,
    /// Messages discarded as duplicates by their dedup id.
    pub duplicates: u64,
    /// The bindings whose source is this exchange.
    pub bindings: Vec<Binding>,
}

/// An [`ExchangeInfo`] plus its policy and placement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExchangeDetails {
    /// Settings, counts and bindings.
    pub info: ExchangeInfo,
    /// The exchange's policy, and the sources of its settings.
    pub policies: AppliedPolicies,
    /// The [placement](crate::placement) in which it routes.
    pub placement: Option<String>,
}

/// Builder for a request that declares an exchange; see [`Client::declare_exchange`].
#[derive(Debug)]
#[must_use = "nothing happens until `send` is called"]
pub struct DeclareExchange {
    client: Client,
    name: String,
    kind: ExchangeKind,
    settings: ExchangeSettings,
    placement: Option<String>,
}

/// Builder for a request that updates an exchange; see [`Client::update_exchange`].
#[derive(Debug)]
#[must_use = "nothing happens until `send` is called"]
pub struct UpdateExchange {
    client: Client,
    name: String,
    settings: ExchangeSettings,
    placement: Option<String>,
}

/// Builder for a request that deletes an exchange; see [`Client::delete_exchange`].
#[derive(Debug)]
#[must_use = "nothing happens until `send` is called"]
pub struct DeleteExchange {
    client: Client,
    request: v1::DeleteExchangeRequest,
}

/// The result of `Client::preview_route`. It leaves out what the user may not see.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct Route {
    /// The queues that would get the message, by name.
    pub queues: Vec<String>,
    /// The exchanges that it would pass, by name.
    pub exchanges: Vec<String>,
}

/// Exchanges per page of a listing.
const PAGE_SIZE: u32 = 100;

impl Client {
    /// Ensures that an exchange exists.
    ///
    /// ```no_run
    /// use quorate_client::{Binding, ExchangeKind};
    ///
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// client.declare_exchange("orders", ExchangeKind::Topic).send().await?;
    /// client.declare_queue("billing").send().await?;
    /// client.bind(Binding::new("orders", "billing").routing_key("*.paid")).await?;
    /// # Ok(()) }
    /// ```
    pub fn declare_exchange(&self, name: impl Into<String>, kind: ExchangeKind) -> DeclareExchange {
        DeclareExchange {
            client: self.clone(),
            name: name.into(),
            kind,
            settings: ExchangeSettings::default(),
            placement: None,
        }
    }

    /// Changes settings of an exchange.
    pub fn update_exchange(&self, name: impl Into<String>) -> UpdateExchange {
        UpdateExchange {
            client: self.clone(),
            name: name.into(),
            settings: ExchangeSettings::default(),
            placement: None,
        }
    }

    /// Deletes an exchange, and the bindings from and to it.
    pub fn delete_exchange(&self, name: impl Into<String>) -> DeleteExchange {
        let request = v1::DeleteExchangeRequest {
            name: name.into(),
            ..Default::default()
        };
        DeleteExchange {
            client: self.clone(),
            request,
        }
    }

    /// Returns the settings, counts and bindings of an exchange. The read is linearizable.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `EXCHANGE_NOT_FOUND`. [`Invalid`](crate::Error::Invalid) if
    /// the name is empty. [`Unreachable`](crate::Error::Unreachable) if no response arrives.
    pub async fn describe_exchange(&self, name: impl Into<String>) -> Result<ExchangeInfo> {
        Ok(self.exchange_details(name).await?.info)
    }

    /// Like [`describe_exchange`](Self::describe_exchange), but also returns the exchange's policy.
    ///
    /// # Errors
    ///
    /// As for [`describe_exchange`](Self::describe_exchange).
    pub async fn exchange_details(&self, name: impl Into<String>) -> Result<ExchangeDetails> {
        let name = name.into();
        if name.is_empty() {
            // On the wire, an empty name lists all exchanges.
            return Err(Error::Invalid("the exchange name must not be empty".to_owned()));
        }
        let request = v1::ListExchangesRequest {
            name,
            ..Default::default()
        };
        let exchange = self.call(request).await?.exchanges.pop();
        Ok(exchange.unwrap_or_default().into())
    }

    /// Returns where an exchange would route a message, without publishing one. Linearizable.
    ///
    /// # Errors
    ///
    /// Refused with `EXCHANGE_NOT_FOUND`, or no leader is reachable.
    pub async fn preview_route(
        &self,
        exchange: &str,
        routing_key: &str,
        headers: BTreeMap<String, String>,
    ) -> Result<Route> {
        let request = v1::PreviewRouteRequest {
            exchange: exchange.to_owned(),
            routing_key: routing_key.to_owned(),
            headers,
        };
        let v1::PreviewRouteResponse { queues, exchanges } = self.call(request).await?;
        Ok(Route { queues, exchanges })
    }

    /// Streams all exchanges in name order, fetching pages on demand. Each page is a linearizable read. The
    /// stream ends after the first error.
    pub fn list_exchanges(&self) -> impl Stream<Item = Result<ExchangeInfo>> + Send + Unpin + 'static {
        self.list_exchange_details().map_ok(|exchange| exchange.info)
    }

    /// Like [`list_exchanges`](Self::list_exchanges), but also returns the policy of each exchange.
    pub fn list_exchange_details(
        &self,
    ) -> impl Stream<Item = Result<ExchangeDetails>> + Send + Unpin + 'static {
        let client = self.clone();
        pages(String::new(), move |after| {
            let client = client.clone();
            async move {
                let request = v1::ListExchangesRequest {
                    page_size: PAGE_SIZE,
                    after,
                    name: String::new(),
                };
                let page = client.call(request).await?;
                let exchanges = page.exchanges.into_iter().map(ExchangeDetails::from).collect();
                Ok((exchanges, given(page.next)))
            }
        })
    }
}

macro_rules! settings_setters {
    ($builder:ident) => {
        impl $builder {
            /// Replaces all settings given so far, except the placement.
            pub fn settings(mut self, settings: ExchangeSettings) -> Self {
                self.settings = settings;
                self
            }

            /// Sets the exchange that receives the messages this one cannot route. Empty means none.
            pub fn alternate_exchange(mut self, name: impl Into<String>) -> Self {
                self.settings.alternate_exchange = Some(name.into());
                self
            }

            /// Sets how long dedup ids are remembered. Zero disables deduplication.
            pub fn dedup_window(mut self, window: Duration) -> Self {
                self.settings.dedup_window = Some(window);
                self
            }

            /// Sets the maximum number of remembered dedup ids: 1 to 1,000,000.
            pub fn dedup_max_ids(mut self, ids: u32) -> Self {
                self.settings.dedup_max_ids = Some(ids);
                self
            }

            /// Sets the [placement](crate::placement) in which it routes, or `root` for none. The first declare sets
            /// it, and only a [move](crate::Client::move_queues) changes it. The default is that of the objects that it is
            /// linked to, of its policy, or else of its vhost.
            pub fn placement(mut self, name: impl Into<String>) -> Self {
                self.placement = Some(name.into());
                self
            }
        }
    };
}

settings_setters!(DeclareExchange);
settings_setters!(UpdateExchange);

impl DeclareExchange {
    /// Sends the request.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `EXCHANGE_CONFLICT` if the exchange exists with another kind
    /// or other settings (the context lists them), `INVALID_ARGUMENT` or `LIMIT_EXCEEDED`.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives.
    pub async fn send(self) -> Result<Declared> {
        let settings = v1::ExchangeSettings {
            placement: self.placement,
            ..self.settings.into()
        };
        let request = v1::DeclareExchangeRequest {
            request_id: None,
            name: self.name,
            kind: self.kind.to_wire().into(),
            settings: Some(settings),
        };
        let answer = self.client.call(request).await?;
        Ok(Declared {
            commit: commit(answer.commit),
            created: answer.created,
        })
    }
}

impl UpdateExchange {
    /// Sends the request.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `EXCHANGE_NOT_FOUND` or `INVALID_ARGUMENT`.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives.
    pub async fn send(self) -> Result<Commit> {
        let settings = v1::ExchangeSettings {
            placement: self.placement,
            ..self.settings.into()
        };
        let request = v1::UpdateExchangeRequest {
            request_id: None,
            name: self.name,
            settings: Some(settings),
        };
        Ok(commit(self.client.call(request).await?.commit))
    }
}

impl DeleteExchange {
    /// Refuses the delete if the exchange is the source or destination of a binding.
    pub fn if_unused(mut self) -> Self {
        self.request.if_unused = true;
        self
    }

    /// Sends the request.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `EXCHANGE_NOT_FOUND` or `EXCHANGE_IN_USE`.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives.
    pub async fn send(self) -> Result<Commit> {
        Ok(commit(self.client.call(self.request).await?.commit))
    }
}

impl ExchangeKind {
    const ALL: [Self; 7] = [
        Self::Direct,
        Self::Fanout,
        Self::Topic,
        Self::Headers,
        Self::ConsistentHash,
        Self::ModulusHash,
        Self::LocalRandom,
    ];

    /// Returns the name used on the command line, such as `direct` or `x-consistent-hash`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Fanout => "fanout",
            Self::Topic => "topic",
            Self::Headers => "headers",
            Self::ConsistentHash => "x-consistent-hash",
            Self::ModulusHash => "x-modulus-hash",
            Self::LocalRandom => "x-local-random",
        }
    }

    fn to_wire(self) -> v1::ExchangeKind {
        match self {
            Self::Direct => v1::ExchangeKind::Direct,
            Self::Fanout => v1::ExchangeKind::Fanout,
            Self::Topic => v1::ExchangeKind::Topic,
            Self::Headers => v1::ExchangeKind::Headers,
            Self::ConsistentHash => v1::ExchangeKind::ConsistentHash,
            Self::ModulusHash => v1::ExchangeKind::ModulusHash,
            Self::LocalRandom => v1::ExchangeKind::LocalRandom,
        }
    }
}

impl fmt::Display for ExchangeKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for ExchangeKind {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self> {
        let mut kinds = Self::ALL.into_iter();
        kinds.find(|kind| kind.as_str() == name).ok_or_else(|| {
            Error::Invalid(format!(
                "{name:?} is not an exchange kind; use direct, fanout, topic, headers, x-consistent-hash, x-modulus-hash or x-local-random"
            ))
        })
    }
}

impl From<ExchangeSettings> for v1::ExchangeSettings {
    fn from(settings: ExchangeSettings) -> Self {
        Self {
            alternate_exchange: settings.alternate_exchange,
            dedup_window_ms: settings.dedup_window.map(millis),
            dedup_max_ids: settings.dedup_max_ids,
            placement: None,
        }
    }
}

impl From<v1::ExchangeSettings> for ExchangeSettings {
    fn from(wire: v1::ExchangeSettings) -> Self {
        Self {
            alternate_exchange: wire.alternate_exchange,
            dedup_window: wire.dedup_window_ms.map(Duration::from_millis),
            dedup_max_ids: wire.dedup_max_ids,
        }
    }
}

impl From<v1::ExchangeInfo> for ExchangeDetails {
    fn from(mut wire: v1::ExchangeInfo) -> Self {
        Self {
            policies: wire.policies.take().unwrap_or_default().into(),
            placement: wire
                .settings
                .as_mut()
                .and_then(|settings| settings.placement.take()),
            info: wire.into(),
        }
    }
}

impl From<v1::ExchangeInfo> for ExchangeInfo {
    fn from(wire: v1::ExchangeInfo) -> Self {
        let mut kinds = ExchangeKind::ALL.into_iter();
        Self {
            kind: kinds.find(|kind| kind.to_wire() == wire.kind()),
            settings: wire.settings.unwrap_or_default().into(),
            name: wire.name,
            received: wire.received,
            unroutable: wire.unroutable,
            duplicates: wire.duplicates,
            bindings: wire.bindings.into_iter().map(Binding::from).collect(),
        }
    }
}
