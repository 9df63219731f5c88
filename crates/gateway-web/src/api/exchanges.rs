//! Exchanges and their bindings.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::Path;
use futures_util::TryStreamExt as _;
use quorate_client::{
    Binding, DeclareExchange, DeleteExchange, Destination, ExchangeSettings, HeaderMatch, UpdateExchange,
};
use quorate_json::{self as json, Position};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{Answer, Routes, routes};
use crate::caller::Caller;
use crate::input::{Input, Query, With as _, duration, header_pairs};
use crate::problem::{Problem, Result};

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ExchangeInput {
    /// `direct`, `fanout`, `topic`, `headers`, `x-consistent-hash`, `x-modulus-hash` or `x-local-random`. A new exchange needs it, and it
    /// cannot be changed.
    kind: Option<String>,
    alternate_exchange: Option<String>,
    dedup_window_ms: Option<u64>,
    dedup_max_ids: Option<u32>,
    /// The placement in which it routes, or `root` for none. Only a move changes it.
    placement: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Conditions {
    /// Refuse if it has bindings.
    if_unused: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct RouteInput {
    #[serde(default)]
    routing_key: String,
    /// `name=value`
    #[serde(default)]
    header: Vec<String>,
}

/// A binding to a `queue` or to an `exchange`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct BindingInput {
    queue: Option<String>,
    exchange: Option<String>,
    #[serde(default)]
    routing_key: String,
    headers: Option<HeaderMatchInput>,
}

/// What a headers exchange compares.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
struct HeaderMatchInput {
    /// One condition is enough.
    any: bool,
    headers: BTreeMap<String, String>,
    present: Vec<String>,
}

/// The exchanges of a vhost.
#[derive(Serialize, ToSchema)]
struct ExchangeList {
    /// In the order of their names.
    exchanges: Vec<json::ExchangeDetails>,
}

/// The result of a declare.
#[derive(Serialize, ToSchema)]
struct ExchangeDeclared {
    #[serde(flatten)]
    position: Position,
    /// False if it existed with this kind and these settings.
    created: bool,
    /// The exchange's name.
    exchange: String,
}

/// The result of an update or a delete.
#[derive(Serialize, ToSchema)]
struct ExchangeChanged {
    #[serde(flatten)]
    position: Position,
    /// The exchange's name.
    exchange: String,
}

/// The result of a bind.
#[derive(Serialize, ToSchema)]
struct BindingAdded {
    #[serde(flatten)]
    position: Position,
    /// As it was given.
    binding: json::Binding,
    /// False if it existed.
    created: bool,
}

/// The result of an unbind.
#[derive(Serialize, ToSchema)]
struct BindingRemoved {
    #[serde(flatten)]
    position: Position,
    /// As it was given.
    binding: json::Binding,
}

pub(super) fn routes() -> Routes {
    routes! {
        list_exchanges as LIST_EXCHANGES,
        show_exchange as READ,
        declare_exchange as DECLARE_EXCHANGE,
        update_exchange as UPDATE_EXCHANGE,
        delete_exchange as DELETE_EXCHANGE,
        preview_route as PREVIEW_ROUTE,
        bind as BIND,
        unbind as UNBIND,
    }
}

/// List all exchanges with their bindings.
#[utoipa::path(get, path = "/api/v1/exchanges")]
async fn list_exchanges(Caller(client): Caller) -> Answer<ExchangeList> {
    let exchanges: Vec<_> = client.list_exchange_details().try_collect().await?;
    Ok(Json(ExchangeList {
        exchanges: exchanges.iter().map(json::exchange_details).collect(),
    }))
}

/// Show an exchange with its bindings.
#[utoipa::path(get, path = "/api/v1/exchanges/{exchange}")]
async fn show_exchange(
    Caller(client): Caller,
    Path(exchange): Path<String>,
) -> Answer<json::ExchangeDetails> {
    Ok(Json(json::exchange_details(
        &client.exchange_details(&exchange).await?,
    )))
}

/// Create an exchange, or check that it has this kind and these settings.
#[utoipa::path(put, path = "/api/v1/exchanges/{exchange}", request_body = ExchangeInput)]
async fn declare_exchange(
    Caller(client): Caller,
    Path(exchange): Path<String>,
    Input(input): Input<ExchangeInput>,
) -> Answer<ExchangeDeclared> {
    let kind = input.kind.as_deref().unwrap_or_default().parse()?;
    let declared = client
        .declare_exchange(&exchange, kind)
        .with(input.placement.clone(), DeclareExchange::placement)
        .settings(input.into())
        .send()
        .await?;
    Ok(Json(ExchangeDeclared {
        position: declared.commit,
        created: declared.created,
        exchange,
    }))
}

/// Change settings of an exchange.
#[utoipa::path(patch, path = "/api/v1/exchanges/{exchange}", request_body = ExchangeInput)]
async fn update_exchange(
    Caller(client): Caller,
    Path(exchange): Path<String>,
    Input(input): Input<ExchangeInput>,
) -> Answer<ExchangeChanged> {
    if input.kind.is_some() {
        return Err(Problem::invalid("the kind of an exchange cannot be changed"));
    }
    let commit = client
        .update_exchange(&exchange)
        .with(input.placement.clone(), UpdateExchange::placement)
        .settings(input.into())
        .send()
        .await?;
    Ok(Json(ExchangeChanged {
        position: commit,
        exchange,
    }))
}

/// Delete an exchange with its bindings.
#[utoipa::path(delete, path = "/api/v1/exchanges/{exchange}", params(Conditions))]
async fn delete_exchange(
    Caller(client): Caller,
    Path(exchange): Path<String>,
    Query(conditions): Query<Conditions>,
) -> Answer<ExchangeChanged> {
    let call = client
        .delete_exchange(&exchange)
        .with_flag(conditions.if_unused == Some(true), DeleteExchange::if_unused);
    let commit = call.send().await?;
    Ok(Json(ExchangeChanged {
        position: commit,
        exchange,
    }))
}

/// List the queues that a message would reach, without publishing it.
#[utoipa::path(get, path = "/api/v1/exchanges/{exchange}/route", params(RouteInput))]
async fn preview_route(
    Caller(client): Caller,
    Path(exchange): Path<String>,
    Query(input): Query<RouteInput>,
) -> Answer<json::Route> {
    let headers = header_pairs(&input.header)?;
    Ok(Json(
        client
            .preview_route(&exchange, &input.routing_key, headers)
            .await?,
    ))
}

/// Route messages from an exchange to a queue or to another exchange.
#[utoipa::path(post, path = "/api/v1/exchanges/{exchange}/bind", request_body = BindingInput)]
async fn bind(
    Caller(client): Caller,
    Path(exchange): Path<String>,
    Input(input): Input<BindingInput>,
) -> Answer<BindingAdded> {
    let binding = input.of(exchange)?;
    let bound = client.bind(binding.clone()).await?;
    Ok(Json(BindingAdded {
        position: bound.commit,
        binding: json::binding(&binding),
        created: bound.created,
    }))
}

/// Remove a binding.
#[utoipa::path(post, path = "/api/v1/exchanges/{exchange}/unbind", request_body = BindingInput)]
async fn unbind(
    Caller(client): Caller,
    Path(exchange): Path<String>,
    Input(input): Input<BindingInput>,
) -> Answer<BindingRemoved> {
    let binding = input.of(exchange)?;
    let commit = client.unbind(binding.clone()).await?;
    Ok(Json(BindingRemoved {
        position: commit,
        binding: json::binding(&binding),
    }))
}

impl BindingInput {
    fn of(self, source: String) -> Result<Binding> {
        let destination = match (self.queue, self.exchange) {
            (Some(queue), None) => Destination::Queue(queue),
            (None, Some(exchange)) => Destination::Exchange(exchange),
            _ => return Err(Problem::invalid("give either a queue or an exchange")),
        };
        let headers = self.headers.map(
            |HeaderMatchInput {
                 any,
                 headers,
                 present,
             }| HeaderMatch {
                any,
                headers,
                present,
            },
        );
        Ok(Binding::new(source, destination)
            .routing_key(self.routing_key)
            .with(headers, Binding::headers))
    }
}

impl From<ExchangeInput> for ExchangeSettings {
    fn from(input: ExchangeInput) -> Self {
        Self {
            alternate_exchange: input.alternate_exchange,
            dedup_window: duration(input.dedup_window_ms),
            dedup_max_ids: input.dedup_max_ids,
        }
    }
}
