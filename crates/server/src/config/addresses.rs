//! The addresses in the settings: their canonical form, and those that the node advertises.

use std::collections::BTreeSet;
use std::net::IpAddr;

use quorate_gateway_grpc::ClientAliases;
use quorate_values::{CLIENT_PORT, PEER_PORT, address, host, host_port, ip_address, items};

use super::{known, refuse};
use crate::exit::Fatal;
use crate::settings::{Settings, host_name};

/// Replaces every address with its canonical form, which `--print-config` shows.
pub(super) fn normalize(settings: &mut Settings) -> Result<(), Fatal> {
    let peer_port = known(settings.peer_port, "peer-port")?;
    let client_port = known(settings.client_port, "client-port")?;
    // A host without a port is taken to use the same port as this node.
    normalize_list("peers", &mut settings.peers, |peer| address(peer, peer_port))?;
    normalize_list("peer-dial", &mut settings.peer_dial, |rule| {
        address_pair(rule, PEER_PORT)
    })?;
    normalize_list("client-alias", &mut settings.client_alias, |rule| {
        address_pair(rule, CLIENT_PORT)
    })?;
    for list in [
        &mut settings.web_origin,
        &mut settings.web_host,
        &mut settings.web_nodes,
        &mut settings.tls_optional,
        &mut settings.proxy_protocol_from,
    ] {
        normalize_list("", list, |item| Ok(item.to_lowercase()))?;
    }
    for (key, given, port) in [
        ("advertise-client", &mut settings.advertise_client, client_port),
        ("advertise-peer", &mut settings.advertise_peer, peer_port),
    ] {
        if let Some(text) = given {
            *text = address(text, port).or_else(|problem| refuse(key, problem))?;
        }
    }
    if let Some(text) = &mut settings.advertise_host {
        let advice = "; advertise-client and advertise-peer take host:port";
        *text = host(text)
            .or_else(|problem| refuse("advertise-host", problem + advice))?
            .to_owned();
    }
    Ok(())
}

pub(super) fn advertise_host(settings: &Settings, bind: IpAddr) -> String {
    match &settings.advertise_host {
        Some(host) => host.clone(),
        None if bind.is_unspecified() => host_name(),
        None => bind.to_string(),
    }
}

/// None if the node learns its port when it listens.
pub(super) fn advertise_peer(settings: &Settings, bind: IpAddr, port: u16) -> Result<Option<String>, Fatal> {
    match &settings.advertise_peer {
        Some(address) => Ok(Some(address.clone())),
        None if port > 0 => Ok(Some(host_port(&advertise_host(settings, bind), port))),
        None if !bind.is_unspecified() => Ok(None),
        None => refuse(
            "peer-port",
            "0 needs advertise-peer, or bind with the address of one interface",
        ),
    }
}

/// The host under which peers reach the node.
pub(super) fn peer_host(advertised: Option<&str>, bind: IpAddr) -> String {
    let parts = advertised.and_then(|address| address.rsplit_once(':'));
    parts.map_or_else(|| bind.to_string(), |(host, _)| host.to_owned())
}

/// Refuses a peer that is listed twice, or cannot reach the node.
pub(super) fn check_peers(node: &quorate_node::Config) -> Result<(), Fatal> {
    let bind = node.peer_listen.ip();
    for (number, peer) in node.peers.iter().enumerate() {
        if node.peers[..number].contains(peer) {
            return refuse("peers", format!("{peer} is listed twice"));
        }
        let is_remote = !is_loopback(peer) && node.peer_advertise.as_ref() != Some(peer);
        if bind.is_loopback() && is_remote && node.peer_dial.is_empty() {
            let advice = "set bind = \"0.0.0.0\" (or an address of this machine)";
            return refuse("bind", format!("{bind} cannot be reached by {peer}; {advice}"));
        }
    }
    Ok(())
}

pub(super) fn client_aliases(rules: Option<&[String]>) -> Result<ClientAliases, Fatal> {
    let mut seen = BTreeSet::new();
    for address in pairs(rules).flat_map(<[String; 2]>::from) {
        if !seen.insert(address.to_ascii_lowercase()) {
            return refuse("client-alias", format!("{address} is listed twice"));
        }
    }
    Ok(pairs(rules).collect())
}

/// Replaces a list with the canonical form of its items.
fn normalize_list(
    key: &str,
    list: &mut Option<Vec<String>>,
    parse: impl Fn(&str) -> Result<String, String>,
) -> Result<(), Fatal> {
    if let Some(list) = list {
        *list = items(list)
            .map(parse)
            .collect::<Result<_, _>>()
            .or_else(|problem| refuse(key, problem))?;
    }
    Ok(())
}

/// Parses `advertised=other`, two addresses of the same listener.
fn address_pair(text: &str, default_port: u16) -> Result<String, String> {
    let (advertised, other) = text
        .split_once('=')
        .ok_or_else(|| format!("`{text}` is not of the form host:port=host:port"))?;
    Ok(format!(
        "{}={}",
        address(advertised, default_port)?,
        address(other, default_port)?
    ))
}

pub(super) fn pairs(rules: Option<&[String]>) -> impl Iterator<Item = (String, String)> {
    let split = rules
        .into_iter()
        .flatten()
        .filter_map(|rule| rule.split_once('='));
    split.map(|(advertised, other)| (advertised.to_owned(), other.to_owned()))
}

fn is_loopback(address: &str) -> bool {
    address
        .rsplit_once(':')
        .is_some_and(|(host, _)| ip_address(host).is_ok_and(|ip| ip.is_loopback()))
}
