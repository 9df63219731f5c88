//! The settings of the node itself: its peers, its timeouts, its storage and its limits.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use quorate_node::Config;
use quorate_node::types::{MachineVersion, ZoneName};

use super::{addresses, known, refuse};
use crate::exit::Fatal;
use crate::settings::{Settings, host_name};

/// A smaller journal keeps so few chunks that most traces find nothing.
const JOURNAL_BYTES_MIN: u64 = 1 << 20;

/// The addresses in `settings` must be [normalized](addresses::normalize).
pub(super) fn config(settings: &Settings, bind: IpAddr) -> Result<Config, Fatal> {
    let mut node = unchecked(settings, bind)?;
    addresses::check_peers(&node)?;
    check_ranges(&node)?;
    if known(settings.standalone, "standalone")? {
        if settings.rabbitmq_defaults == Some(true) {
            close_unreachable_peer_port(&mut node);
        }
        make_standalone(&mut node)?;
    }
    node.zone = zone(settings)?;
    check_combinations(&node, settings)?;
    Ok(node)
}

fn unchecked(settings: &Settings, bind: IpAddr) -> Result<Config, Fatal> {
    let peer_port = known(settings.peer_port, "peer-port")?;
    let mut node = Config {
        machine_version_max: settings
            .machine_version_max
            .map_or(MachineVersion::NEWEST, MachineVersion),
        name: known(settings.name.clone(), "name")?,
        has_default_name: settings.name == Some(host_name()),
        data_dir: known(settings.data.clone(), "data")?,
        log_engine: settings.log_engine.map(Into::into),
        peer_listen: SocketAddr::new(bind, peer_port),
        peer_advertise: addresses::advertise_peer(settings, bind, peer_port)?,
        peers: settings.peers.clone().unwrap_or_default(),
        peer_dial: addresses::pairs(settings.peer_dial.as_deref()).collect(),
        auto_join: known(settings.auto_join, "auto-join")?,
        requires_login: settings.require_login == Some(true),
        heartbeat: known(settings.heartbeat, "heartbeat")?.0,
        election_timeout_min: known(settings.election_timeout_min, "election-timeout-min")?.0,
        election_timeout_max: known(settings.election_timeout_max, "election-timeout-max")?.0,
        snapshot_log_bytes: known(settings.snapshot_log_bytes, "snapshot-log-bytes")?.0,
        log_keep_bytes: known(settings.log_keep_bytes, "log-keep-bytes")?.0,
        journal_bytes: known(settings.journal_bytes, "journal-bytes")?.0,
        journal_age: known(settings.journal_age, "journal-age")?.0,
        disk_free_min: settings.disk_free_min.map(|size| size.0),
        memory_max: settings.memory_max.map(|size| size.0),
        node_down_after: known(settings.node_down_after, "node-down-after")?.0,
        amqp_routing: quorate_gateway_amqp::stored_routing,
        ..Config::default()
    };
    if let Some(max) = settings.metrics_queues_max {
        node.limits.metrics_queues_max = max as usize;
    }
    Ok(node)
}

fn check_ranges(node: &Config) -> Result<(), Fatal> {
    if node.heartbeat.is_zero() || node.election_timeout_min < node.heartbeat * 2 {
        let problem = "must be at least twice the heartbeat, which must not be zero";
        return refuse("election-timeout-min", problem);
    }
    if node.election_timeout_max <= node.election_timeout_min {
        return refuse("election-timeout-max", "must be larger than election-timeout-min");
    }
    if (1..JOURNAL_BYTES_MIN).contains(&node.journal_bytes) {
        return refuse("journal-bytes", "must be 0, for none, or at least 1MiB");
    }
    let (floor, newest) = (MachineVersion::FLOOR, MachineVersion::NEWEST);
    if !(floor..=newest).contains(&node.machine_version_max) {
        return refuse("machine-version-max", format!("must be {floor} to {newest}"));
    }
    Ok(())
}

/// Listens for peers only on an advertised loopback address, because no other host could use it.
fn close_unreachable_peer_port(node: &mut Config) {
    if node.peer_listen.ip().is_unspecified()
        && let Some(Ok(advertised)) = node.peer_advertise.as_deref().map(str::parse::<SocketAddr>)
        && advertised.ip().is_loopback()
    {
        node.peer_listen.set_ip(advertised.ip());
    }
}

/// Makes the node the only entry of its own peer list.
fn make_standalone(node: &mut Config) -> Result<(), Fatal> {
    if !node.peers.is_empty() {
        return refuse(
            "standalone",
            "cannot be combined with peers; set only one of them",
        );
    }
    let listen = node.peer_listen;
    let Some(advertised) = node.peer_advertise.clone().filter(|_| listen.port() > 0) else {
        return refuse("standalone", "needs a peer-port other than 0");
    };
    // To form the cluster the node dials itself, and its advertised address may only work from outside.
    let local = match listen.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    let dialled = SocketAddr::new(local, listen.port()).to_string();
    node.peer_dial.entry(advertised.clone()).or_insert(dialled);
    (node.peers, node.is_standalone) = (vec![advertised], true);
    Ok(())
}

fn zone(settings: &Settings) -> Result<Option<ZoneName>, Fatal> {
    match settings.zone.as_deref().map(str::trim) {
        // An empty variable is what a template gives for a machine without a zone.
        None | Some("") => Ok(None),
        Some(zone) => ZoneName::new(zone)
            .map(Some)
            .or_else(|problem| refuse("zone", problem)),
    }
}

fn check_combinations(node: &Config, settings: &Settings) -> Result<(), Fatal> {
    if node.auto_join && node.peers.is_empty() {
        return refuse("auto-join", "needs peers, at which the node finds its cluster");
    }
    for (key, is_set) in [
        ("rabbitmq-defaults", settings.rabbitmq_defaults == Some(true)),
        ("require-login", node.requires_login),
    ] {
        if is_set && !node.is_standalone {
            return refuse(key, "needs standalone");
        }
    }
    Ok(())
}
