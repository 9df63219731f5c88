//! RPCs for exchanges and bindings.

use quorate_node::types::VhostName;
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;

use crate::{answer_size, convert};

type Answer<T> = Result<T, BrokerError>;

pub(crate) async fn declare_exchange(
    broker: Broker,
    vhost: VhostName,
    request: v1::DeclareExchangeRequest,
) -> Answer<v1::DeclareExchangeResponse> {
    let id = convert::request_id(request.request_id)?;
    let name = convert::exchange_name(&vhost, &request.name)?;
    let kind = convert::exchange_kind(request.kind)?;
    let settings = convert::exchange_settings_patch(&vhost, request.settings)?;
    let (position, created) = broker.declare_exchange(id, name, kind, settings).await?;
    Ok(v1::DeclareExchangeResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
        created,
    })
}

pub(crate) async fn update_exchange(
    broker: Broker,
    vhost: VhostName,
    request: v1::UpdateExchangeRequest,
) -> Answer<v1::UpdateExchangeResponse> {
    let id = convert::request_id(request.request_id)?;
    let name = convert::exchange_name(&vhost, &request.name)?;
    let settings = convert::exchange_settings_patch(&vhost, request.settings)?;
    let (position, ()) = broker.update_exchange(id, name, settings).await?;
    Ok(v1::UpdateExchangeResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
    })
}

pub(crate) async fn delete_exchange(
    broker: Broker,
    vhost: VhostName,
    request: v1::DeleteExchangeRequest,
) -> Answer<v1::DeleteExchangeResponse> {
    let id = convert::request_id(request.request_id)?;
    let name = convert::exchange_name(&vhost, &request.name)?;
    let (position, ()) = broker.delete_exchange(id, name, request.if_unused).await?;
    Ok(v1::DeleteExchangeResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
    })
}

pub(crate) async fn list_exchanges(
    broker: Broker,
    vhost: VhostName,
    request: v1::ListExchangesRequest,
) -> Answer<v1::ListExchangesResponse> {
    if let Some(name) = convert::optional(&request.name, |name| convert::exchange_name(&vhost, name))? {
        let (read_index, exchange) = broker.exchange(&name).await?;
        return Ok(v1::ListExchangesResponse {
            exchanges: vec![convert::exchange_info(exchange)],
            next: String::new(),
            read_index,
        });
    }
    let size = convert::page_size(request.page_size)?;
    let after = convert::optional(&request.after, |name| convert::exchange_name(&vhost, name))?;
    // Fetching one extra item shows whether there is a next page.
    let (read_index, mut exchanges) = broker.exchanges(&vhost, after.as_ref(), size + 1).await?;
    let more = exchanges.len() > size;
    exchanges.truncate(size);
    let mut exchanges: Vec<_> = exchanges.into_iter().map(convert::exchange_info).collect();
    let more = answer_size::truncate(&mut exchanges).is_some() || more;
    let last = exchanges.last().filter(|_| more);
    Ok(v1::ListExchangesResponse {
        next: last.map_or_else(String::new, |exchange| exchange.name.clone()),
        exchanges,
        read_index,
    })
}

pub(crate) async fn bind(
    broker: Broker,
    vhost: VhostName,
    request: v1::BindRequest,
) -> Answer<v1::BindResponse> {
    let id = convert::request_id(request.request_id)?;
    let binding = convert::binding(&vhost, request.binding)?;
    let (position, created) = broker.bind(id, binding).await?;
    Ok(v1::BindResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
        created,
    })
}

pub(crate) async fn unbind(
    broker: Broker,
    vhost: VhostName,
    request: v1::UnbindRequest,
) -> Answer<v1::UnbindResponse> {
    let id = convert::request_id(request.request_id)?;
    let binding = convert::binding(&vhost, request.binding)?;
    let (position, ()) = broker.unbind(id, binding).await?;
    Ok(v1::UnbindResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
    })
}
