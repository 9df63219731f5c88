//! The settings of the ports for clients: where they listen, who may use them, and their gateways.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use quorate_gateway_amqp::Sasl;
use quorate_gateway_http::Sites;
use quorate_node::config::{Exposure, Logins};
use quorate_node::types::{Millis, SPAN_MAX};

use super::{known, refuse};
use crate::exit::Fatal;
use crate::gateways::Endpoint;
use crate::protocols::PROTOCOLS;
use crate::rabbitmq::Translated;
use crate::settings::Settings;

pub(super) fn logins(settings: &Settings, translated: &Translated, bind: IpAddr) -> Logins {
    let has_proxies = (settings.proxy_protocol_from.as_ref()).is_some_and(|list| !list.is_empty());
    let mut addresses = (translated.endpoints.iter())
        .filter_map(|endpoint| endpoint.ip)
        .chain([bind]);
    Logins {
        exposure: match settings.open {
            Some(true) => Exposure::Open,
            _ if has_proxies || addresses.any(|ip| !ip.to_canonical().is_loopback()) => Exposure::Closed,
            _ => Exposure::Loopback,
        },
        loopback_users: translated.loopback_users.clone(),
        follows_rabbitmq: settings.rabbitmq_defaults == Some(true),
    }
}

pub(super) fn grpc_listen(
    settings: &Settings,
    translated: &Translated,
    bind: IpAddr,
) -> Result<SocketAddr, Fatal> {
    // RabbitMQ has no such port, so it is shared only on request, and never as a way around a restriction.
    let is_shared = settings.advertise_client.is_some() && !translated.restricts_access;
    let is_local = settings.rabbitmq_defaults == Some(true) && !bind.is_loopback() && !is_shared;
    let ip = if is_local {
        Ipv4Addr::LOCALHOST.into()
    } else {
        bind
    };
    Ok(SocketAddr::new(ip, known(settings.client_port, "client-port")?))
}

/// `translated` are the listeners from RabbitMQ's configuration.
pub(super) fn endpoints(settings: &Settings, translated: Vec<Endpoint>) -> Vec<Endpoint> {
    PROTOCOLS
        .iter()
        .flat_map(|row| (row.ports)(settings).map(|port| Some(Endpoint::new(row.protocol, port?))))
        .flatten()
        .chain(translated)
        .chain((settings.rabbitmq_defaults == Some(true)).then(Endpoint::control))
        .collect()
}

pub(super) fn amqp(settings: &Settings, sasl: Sasl) -> Result<quorate_gateway_amqp::Config, Fatal> {
    let heartbeat = known(settings.amqp_heartbeat, "amqp-heartbeat")?.0;
    let (Ok(heartbeat_seconds), 0) = (heartbeat.as_secs().try_into(), heartbeat.subsec_nanos()) else {
        return refuse("amqp-heartbeat", "must be whole seconds, at most 65535");
    };
    let timeout = known(settings.amqp_consumer_timeout, "amqp-consumer-timeout")?.0;
    Ok(quorate_gateway_amqp::Config {
        heartbeat_seconds,
        consumer_timeout: Millis(timeout.as_millis().try_into().unwrap_or(u64::MAX)).min(SPAN_MAX),
        sasl,
    })
}

pub(super) fn web(settings: &Settings) -> Result<quorate_gateway_web::Config, Fatal> {
    let hosts = settings.web_host.iter().flatten().chain(&settings.advertise_host);
    let sites = Sites::new(settings.web_origin.iter().flatten(), hosts)
        .or_else(|problem| refuse("web-origin", &problem))?
        .with_nodes(settings.web_nodes.iter().flatten())
        .or_else(|problem| refuse("web-nodes", &problem))?;
    Ok(quorate_gateway_web::Config {
        sites,
        checks_tags: settings.rabbitmq_defaults == Some(true),
    })
}
