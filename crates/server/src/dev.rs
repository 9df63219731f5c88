//! `quorate dev`: runs a cluster on this machine for development.
//!
//! Each node is a separate process with its own ports, so killing or suspending one behaves as in a real deployment.
//! Nodes are not restarted.

use std::fs::{File, TryLockError};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};

use clap::Args;
use quorate_test_cluster::{Cluster, Ports};

use crate::commands::this_program;
use crate::exit::{Exit, Fatal};
use crate::log_engine::LogEngineArgs;
use crate::output::print;
use crate::protocols::{DEV_AMQP_OFFSET, DEV_WEB_OFFSET, PROTOCOLS, Protocol, Row};
use crate::signals::Signals;

const NODES_DEFAULT: u16 = 3;
/// The client port of a further node would be the first node's port for metrics.
const NODES_MAX: u16 = 8;
const FIRST_PORT: u16 = 7400;
/// The default port of `amqp://localhost`.
const STANDARD_AMQP_PORT: u16 = 5672;
/// The default port of RabbitMQ's management tools.
const STANDARD_WEB_PORT: u16 = 15672;
/// The default port of `redis://localhost`.
const STANDARD_REDIS_PORT: u16 = 6379;

/// Options of `quorate dev`.
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Directory for the nodes' data and logs; kept between runs
    #[arg(long, default_value = "quorate-data", value_name = "DIR")]
    data: PathBuf,
    /// Number of nodes: 1 to 8 [default: as many as the data directory has, or 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    nodes: Option<u16>,
    /// Client port of the first node; each further node uses 10 more. Relative to its client port, a node has its peer
    /// port at +1, the line protocol at +2, AMQP at +3, Redis at +4, ZeroMQ at +5 and +6, the HTTP API at +7, and
    /// health and metrics at +80. With the default, AMQP also listens on 5672, 5673 and 5674, and the first node
    /// serves HTTP on 15672 and Redis on 6379, each if it is free
    #[arg(
        long,
        env = "QUORATE_FIRST_PORT",
        hide_env_values = true,
        default_value_t = FIRST_PORT,
        value_name = "PORT"
    )]
    first_port: u16,
    /// Log filter of the nodes, such as info or debug
    #[arg(long, default_value = "info", value_name = "FILTER")]
    log: String,
    #[command(flatten)]
    engine: LogEngineArgs,
}

pub(crate) async fn run(args: DevArgs) -> Result<(), Fatal> {
    let mut signals = Signals::listen()?;
    let nodes = node_count(args.nodes, &args.data).map_err(Fatal::usage)?;
    let ports = ports(args.first_port, nodes).ok_or_else(|| {
        Fatal::usage(format!(
            "--first-port is too high: the nodes need ports up to this one plus {}",
            70 + 10 * nodes
        ))
    })?;
    check_free(&ports)?;
    let _lock = lock(&args.data)?;
    let mut builder = args
        .engine
        .apply(Cluster::builder(nodes.into()))
        .default_threads()
        .allow_panics();
    let takes = |standard| args.first_port == FIRST_PORT && is_free(standard);
    let mut amqp_urls = Vec::new();
    for (node, standard) in (STANDARD_AMQP_PORT..).take(nodes.into()).enumerate() {
        let own = ports[node].client + DEV_AMQP_OFFSET;
        let mut urls = format!("amqp://127.0.0.1:{own}");
        if node < NODES_DEFAULT.into() && takes(standard) {
            builder = builder.setting_of(node, "extra-amqp-port", standard.to_string());
            urls += &format!(" amqp://127.0.0.1:{standard}");
        }
        amqp_urls.push(urls);
        for (row, offset, _) in dev_ports() {
            builder = builder.setting_of(node, &row.setting(), (ports[node].client + offset).to_string());
        }
    }
    let mut standard_urls = Vec::new();
    if takes(STANDARD_WEB_PORT) {
        let url = format!("http://127.0.0.1:{STANDARD_WEB_PORT}");
        builder = builder
            .setting_of(0, "extra-web-port", STANDARD_WEB_PORT.to_string())
            // A dashboard from this port calls the other nodes when its own fails.
            .setting(
                "web-origin",
                format!("{url},http://localhost:{STANDARD_WEB_PORT}"),
            );
        standard_urls.push(url);
    }
    if takes(STANDARD_REDIS_PORT) {
        builder = builder.setting_of(0, "extra-redis-port", STANDARD_REDIS_PORT.to_string());
        standard_urls.push(format!("redis://127.0.0.1:{STANDARD_REDIS_PORT}"));
    }
    let web_urls = |host| {
        ports
            .iter()
            .map(move |ports| format!("http://{host}:{}", ports.client + DEV_WEB_OFFSET))
    };
    let web_nodes: Vec<_> = web_urls("127.0.0.1").chain(web_urls("localhost")).collect();
    let starting = builder
        .setting("web-nodes", web_nodes.join(","))
        .binary(this_program()?)
        .data_dir(&args.data)
        .ports(ports)
        .setting("log", args.log)
        .start();
    let mut cluster = tokio::select! {
        cluster = starting => cluster?,
        at_once = signals.at_once() => return Err(at_once),
    };
    // Unknown when the cluster requires logins.
    let leader = cluster.leader_now().await;
    for (node, amqp) in amqp_urls.iter().enumerate() {
        let Ports { client, peer, http } = cluster.ports(node);
        let role = leader.map_or("", |leader| if node == leader { "leads" } else { "follows" });
        print(format!(
            "node {node}  clients {}  {amqp}  peers 127.0.0.1:{peer}  http://127.0.0.1:{http}/metrics  pid {}  {role}",
            cluster.endpoint(node),
            cluster.process_id(node).unwrap_or_default(),
        ));
        let others = dev_ports().filter(|(row, ..)| row.protocol != Protocol::Amqp);
        let others =
            Vec::from_iter(others.map(|(_, offset, shown)| format!("{shown}127.0.0.1:{}", client + offset)));
        print(format!("        {}", others.join("  ")));
        if node == 0 && !standard_urls.is_empty() {
            print(format!("        also {}", standard_urls.join("  ")));
        }
    }
    print(format!(
        "data and logs are in {}; Ctrl-C stops all",
        args.data.display()
    ));

    // Nodes that exit are reported but not restarted, so that developers can test failures.
    let mut gone = Vec::new();
    let signal = loop {
        tokio::select! {
            signal = signals.next() => break signal,
            (node, status) = cluster.any_exit(&gone) => {
                print(format!("node {node} has ended: {status}; its log is {}", cluster.log_file(node).display()));
                print("to start it again, press Ctrl-C and repeat this command");
                gone.push(node);
            }
        }
    };
    print(format!("{signal}: stopping; a second signal stops immediately"));
    let ended = tokio::select! {
        ended = cluster.terminate_all() => ended?,
        at_once = signals.at_once() => return Err(at_once),
    };
    match ended.iter().find(|(_, status)| !status.success()) {
        None => Ok(()),
        Some((node, status)) => Err(Fatal::new(
            Exit::Failed,
            format!("node {node} did not stop cleanly: {status}"),
        )),
    }
}

/// The protocols that every node serves, each with the distance of its port and the text before its address.
fn dev_ports() -> impl Iterator<Item = (&'static Row, u16, &'static str)> {
    PROTOCOLS
        .iter()
        .filter_map(|row| row.dev.map(|(offset, shown)| (row, offset, shown)))
}

/// The members of a cluster are stored with its data, so a directory keeps its number of nodes.
fn node_count(asked: Option<u16>, data: &Path) -> Result<u16, String> {
    let stored = (1..=NODES_MAX).rfind(|count| data.join(format!("node-{}", count - 1)).is_dir());
    match (asked, stored) {
        (Some(asked), Some(stored)) if asked != stored => Err(format!(
            "--nodes is {asked}, but the cluster in {} has {stored}; choose another --data, or delete that directory",
            data.display()
        )),
        _ => Ok(asked.or(stored).unwrap_or(NODES_DEFAULT)),
    }
}

/// Refuses a port that is in use before the nodes start, because a node that fails prints its whole log.
fn check_free(ports: &[Ports]) -> Result<(), Fatal> {
    let mut all = ports.iter().flat_map(|ports| {
        let protocols = dev_ports().map(|(_, offset, _)| ports.client + offset);
        [ports.client, ports.peer, ports.http]
            .into_iter()
            .chain(protocols)
    });
    match all.find(|port| !is_free(*port)) {
        None => Ok(()),
        Some(port) => Err(Fatal::new(
            Exit::Failed,
            format!(
                "port {port} is in use, perhaps by another `quorate dev`; stop that, or choose another --first-port and --data"
            ),
        )),
    }
}

/// Locks the data directory, so that a second `quorate dev` fails with one line instead of the logs of its nodes.
fn lock(data: &Path) -> Result<Option<File>, Fatal> {
    // A directory that cannot be created or locked is left to the nodes, whose errors name the cause.
    let dir = quorate_node::private::create_dir(data)
        .and_then(|()| File::open(data))
        .ok();
    match dir.as_ref().map(File::try_lock) {
        Some(Err(TryLockError::WouldBlock)) => Err(Fatal::new(
            Exit::Failed,
            format!(
                "another `quorate dev` uses {}; stop that, or choose another --data",
                data.display()
            ),
        )),
        _ => Ok(dir),
    }
}

/// On macOS the bind succeeds beside a server that listens on all addresses, and would take over its local clients.
fn is_free(port: u16) -> bool {
    let address = (Ipv4Addr::LOCALHOST, port);
    let can_bind = TcpListener::bind(address).is_ok();
    can_bind && TcpStream::connect(address).is_err()
}

fn ports(first: u16, nodes: u16) -> Option<Vec<Ports>> {
    let of = |node: u16| {
        let client = first.checked_add(10 * node)?;
        Some(Ports {
            client,
            peer: client.checked_add(1)?,
            http: client.checked_add(80)?,
        })
    };
    (0..nodes).map(of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_ten_ports_apart() {
        let ports = ports(7400, 3).expect("there is room");
        assert_eq!(
            ports[0],
            Ports {
                client: 7400,
                peer: 7401,
                http: 7480
            }
        );
        assert_eq!(
            ports[2],
            Ports {
                client: 7420,
                peer: 7421,
                http: 7500
            }
        );
        assert_eq!(super::ports(65_500, 3), None);
    }

    #[test]
    fn a_data_directory_serves_one_cluster_at_a_time() {
        let data = tempfile::tempdir().unwrap();
        let first = lock(data.path());
        assert!(first.is_ok() && lock(data.path()).is_err());
    }

    #[test]
    fn a_data_directory_keeps_its_number_of_nodes() {
        let data = tempfile::tempdir().unwrap();
        let count = |asked| node_count(asked, data.path());
        assert_eq!([count(None), count(Some(6))], [Ok(3), Ok(6)]);
        std::fs::create_dir(data.path().join("node-5")).unwrap();
        assert_eq!([count(None), count(Some(6))], [Ok(6), Ok(6)]);
        assert!(count(Some(3)).unwrap_err().contains("has 6"));
    }
}
