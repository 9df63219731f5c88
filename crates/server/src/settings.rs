//! The settings of `quorate serve` and their sources: flags, then `QUORATE_*` variables, then the file, then defaults.

use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU8;
use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches, ValueEnum};
use quorate_values::text::lookalike;
use quorate_values::{CLIENT_PORT, Duration, PEER_PORT, Size};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use crate::log_engine::LogEngine;
use crate::runtime;
use crate::telemetry::LogFormat;

pub(crate) const DATA_DEFAULT: &str = "quorate-data";

/// Every setting. A field is the flag `--name`, the variable `QUORATE_NAME` and the key `name` of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) struct Settings {
    /// Name of the node in status and logs [default: the host's name]
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Availability zone or rack of the node. The replicas of a shard are spread over the zones [default: a zone of its own]
    #[arg(long)]
    pub(crate) zone: Option<String>,
    /// Data directory [default: quorate-data]
    #[arg(long, value_name = "DIR")]
    #[serde(deserialize_with = "path")]
    pub(crate) data: Option<PathBuf>,
    /// Storage engine for the Raft log of a new data directory; an existing directory keeps
    /// its engine [default: sled]
    #[arg(long, value_name = "ENGINE")]
    #[serde(deserialize_with = "choice")]
    pub(crate) log_engine: Option<LogEngine>,

    /// IP address of all listeners, or localhost. Beyond loopback, nodes need the cluster secret or a certificate, and
    /// clients a login: see docs/first-cluster.md [default: 127.0.0.1]
    #[arg(long, value_name = "ADDR", value_parser = quorate_values::ip_address)]
    #[serde(deserialize_with = "ip_address")]
    pub(crate) bind: Option<IpAddr>,
    /// Port for clients; 0 picks one [default: 7400]
    #[arg(long, value_name = "PORT")]
    pub(crate) client_port: Option<u16>,
    /// Port for the other nodes; 0 picks one [default: 7401]
    #[arg(long, value_name = "PORT")]
    pub(crate) peer_port: Option<u16>,
    /// Port for /healthz, /readyz and /metrics; 0 picks one. The HTTP API and the dashboard are on
    /// --web-port [default: 7480]
    #[arg(long, value_name = "PORT")]
    pub(crate) http_port: Option<u16>,
    /// Port for AMQP 0-9-1, usually 5672; 0 picks one [default: none]
    #[arg(long, value_name = "PORT")]
    pub(crate) amqp_port: Option<u16>,
    /// A second port for AMQP, which `quorate dev` uses for 5672
    #[arg(long, value_name = "PORT", hide = true)]
    pub(crate) extra_amqp_port: Option<u16>,
    /// The heartbeat that AMQP clients are offered, in whole seconds; 0 = none [default: 60s]
    #[arg(long, value_name = "DURATION")]
    pub(crate) amqp_heartbeat: Option<Duration>,
    /// Deliver a message again if an AMQP consumer has not settled it for this long, unless its queue has a timeout; 0 = never
    /// [default: 0s]
    #[arg(long, value_name = "DURATION")]
    pub(crate) amqp_consumer_timeout: Option<Duration>,
    /// Port for the dashboard, the HTTP API and RabbitMQ's management API, usually 7407; 0 picks one [default: none]
    #[arg(long, value_name = "PORT")]
    pub(crate) web_port: Option<u16>,
    /// A second web port, which `quorate dev` uses for 15672
    #[arg(long, value_name = "PORT", hide = true)]
    pub(crate) extra_web_port: Option<u16>,
    /// Port for the line protocol, usually 7402; 0 picks one [default: none]
    #[arg(long, value_name = "PORT")]
    pub(crate) line_port: Option<u16>,
    /// Port for Redis pub/sub, usually 6379; 0 picks one [default: none]
    #[arg(long, value_name = "PORT")]
    pub(crate) redis_port: Option<u16>,
    /// A second port for Redis, which `quorate dev` uses for 6379
    #[arg(long, value_name = "PORT", hide = true)]
    pub(crate) extra_redis_port: Option<u16>,
    /// Port for ZeroMQ PUB sockets, usually 7405; 0 picks one [default: none]
    #[arg(long, value_name = "PORT")]
    pub(crate) zmq_in_port: Option<u16>,
    /// Port for ZeroMQ SUB sockets, usually 7406; 0 picks one [default: none]
    #[arg(long, value_name = "PORT")]
    pub(crate) zmq_out_port: Option<u16>,
    /// Further origins whose pages may call the HTTP ports, such as `https://app.example.com` [default: none]
    #[arg(long, value_name = "ORIGIN,…")]
    #[serde(deserialize_with = "list")]
    pub(crate) web_origin: Option<Vec<String>>,
    /// Further domain names under which the HTTP ports serve callers without a login, and browsers that log in as guest:guest; * is any [default: none]
    #[arg(long, value_name = "NAME,…")]
    #[serde(deserialize_with = "list")]
    pub(crate) web_host: Option<Vec<String>>,
    /// URLs of the web ports of all nodes as browsers reach them, the same list on each. An open
    /// dashboard switches to another of them when its node fails [default: none]
    #[arg(long, value_name = "URL,…")]
    #[serde(deserialize_with = "list")]
    pub(crate) web_nodes: Option<Vec<String>>,
    /// Maximum number of queues, and of exchanges, with their own metric series [default: 1000]
    #[arg(long, value_name = "N")]
    pub(crate) metrics_queues_max: Option<u32>,
    /// Port for metrics under RabbitMQ's names, usually 15692. It may be the http-port; 0 picks one
    /// [default: 15692 with rabbitmq-defaults, otherwise none]
    #[arg(long, value_name = "PORT")]
    pub(crate) rabbitmq_metrics_port: Option<u16>,
    /// Give each queue and channel its own series in /metrics on that port, as in /metrics/per-object
    /// [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub(crate) rabbitmq_metrics_per_object: Option<bool>,

    /// File with the secret that admits nodes, encrypts the peer port and logs the operator in; `quorate secret new` writes one.
    /// Without it, QUORATE_CLUSTER_SECRET may have the value [default: the node's last secret; a standalone node on a network generates one]
    #[arg(long, value_name = "FILE")]
    #[serde(deserialize_with = "path")]
    pub(crate) cluster_secret_file: Option<PathBuf>,
    /// Admit clients without a login, and guest, from a network: anyone who reaches a client port then has full access. It never
    /// opens the peer port, and does not override `auth enable` [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub(crate) open: Option<bool>,
    /// This node's certificate chain (PEM). It turns on TLS on every port, mutual
    /// between nodes. Renewed files are loaded automatically [default: none]
    #[arg(long, value_name = "FILE")]
    #[serde(deserialize_with = "path")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// Its private key
    #[arg(long, value_name = "FILE")]
    #[serde(deserialize_with = "path")]
    pub(crate) tls_key: Option<PathBuf>,
    /// The CA of the nodes. Any holder of a server certificate from it that names a host may join
    #[arg(long, value_name = "FILE")]
    #[serde(deserialize_with = "path")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Another certificate chain for all ports but the peer port and the health port, such as one
    /// of a public CA [default: tls-cert]
    #[arg(long, value_name = "FILE")]
    #[serde(deserialize_with = "path")]
    pub(crate) tls_client_ports_cert: Option<PathBuf>,
    /// Its private key
    #[arg(long, value_name = "FILE")]
    #[serde(deserialize_with = "path")]
    pub(crate) tls_client_ports_key: Option<PathBuf>,
    /// The CA of client certificates [default: tls-ca]
    #[arg(long, value_name = "FILE")]
    #[serde(deserialize_with = "path")]
    pub(crate) tls_client_ca: Option<PathBuf>,
    /// Refuse TLS clients that have no certificate, except on the health port
    /// [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub(crate) tls_require_client_cert: Option<bool>,
    /// Ports that also accept plain text: peer, client, amqp, http, web,
    /// line, redis, zmq. The peer port of a node with a cluster secret accepts that instead [default: none]
    #[arg(long, value_name = "PORT,…")]
    #[serde(deserialize_with = "list")]
    pub(crate) tls_optional: Option<Vec<String>>,
    /// Addresses or networks of proxies that begin each connection with a PROXY header, version 1 or 2, on all
    /// ports but the peer port and the health port [default: none]
    #[arg(long, value_name = "ADDR[/BITS],…")]
    #[serde(deserialize_with = "list")]
    pub(crate) proxy_protocol_from: Option<Vec<String>>,

    /// Host by which others reach this node, without a port [default: the bind address, or the
    /// host's name if that is 0.0.0.0 or ::]
    #[arg(long, value_name = "HOST")]
    pub(crate) advertise_host: Option<String>,
    /// Where clients reach this node [default: the advertised host, client port]
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) advertise_client: Option<String>,
    /// Client addresses of all nodes on a second network, the same list on each. A
    /// client that dials an alias gets aliases in redirects and status
    #[arg(long, value_name = "ADVERTISED=ALIAS,…")]
    #[serde(deserialize_with = "list")]
    pub(crate) client_alias: Option<Vec<String>>,
    /// Where other nodes reach this node [default: the advertised host, peer port]
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) advertise_peer: Option<String>,

    /// Peer addresses of all initial members, this node included, the same list on
    /// each of them: a:7401,b:7401,c:7401. Without it a node without data waits to be
    /// added to a cluster. A node with data looks there for members that have moved
    #[arg(long, value_name = "HOST:PORT,…")]
    #[serde(deserialize_with = "list")]
    pub(crate) peers: Option<Vec<String>>,
    /// If this node has no data and its peers have formed a cluster, join that without `cluster add`, in place of a
    /// member that had this address. It waits until a majority runs [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub(crate) auto_join: Option<bool>,
    /// Form a single-node cluster if there is no data. It
    /// survives restarts, but not the loss of its disk [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub(crate) standalone: Option<bool>,
    /// With standalone: read RabbitMQ's configuration files and RABBITMQ_ variables, and create its default user at
    /// the first start; see docs/rabbitmq-image.md [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub(crate) rabbitmq_defaults: Option<bool>,
    /// Once in the life of a cluster, before this node serves a client: unless logins are on, add this administrator with the
    /// password in QUORATE_INITIAL_ADMIN_PASSWORD and turn them on. An existing user is never changed [default: none]
    #[arg(long, value_name = "USER")]
    pub(crate) initial_admin: Option<String>,
    /// With standalone: make the cluster require logins, also on loopback and with open, until a start with false. Unlike
    /// `auth enable`, it leaves guest a user like any other [default: unchanged; true with rabbitmq-defaults]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub(crate) require_login: Option<bool>,
    /// Import this file of RabbitMQ's definitions, or this directory of them, before serving a client: once for the
    /// cluster, and whenever they have changed. If they have users, logins are required [default: none]
    #[arg(long, value_name = "PATH")]
    #[serde(deserialize_with = "list")]
    pub(crate) definitions: Option<Vec<String>>,
    /// Dial another address than a peer advertises, for address translation
    #[arg(long, value_name = "ADVERTISED=DIALLED,…")]
    #[serde(deserialize_with = "list")]
    pub(crate) peer_dial: Option<Vec<String>>,

    /// Interval between a leader's heartbeats [default: 125ms]
    #[arg(long, value_name = "DURATION")]
    pub(crate) heartbeat: Option<Duration>,
    /// Shortest time without a leader after which a node campaigns [default: 250ms]
    #[arg(long, value_name = "DURATION")]
    pub(crate) election_timeout_min: Option<Duration>,
    /// Longest time without a leader after which a node campaigns; also the leader's lease [default: 400ms]
    #[arg(long, value_name = "DURATION")]
    pub(crate) election_timeout_max: Option<Duration>,
    /// Leases held through an unreachable node are released after this time [default: 10s]
    #[arg(long, value_name = "DURATION")]
    pub(crate) node_down_after: Option<Duration>,
    /// Newest machine version that this node agrees to, 6 or 7. Set it to the version in force
    /// to keep a rollback possible after an upgrade [default: the newest]
    #[arg(long, value_name = "N")]
    pub(crate) machine_version_max: Option<u8>,
    /// Log size that triggers a snapshot; it is raised for large snapshots, see docs/limits.md
    /// [default: 128MiB]
    #[arg(long, value_name = "SIZE")]
    pub(crate) snapshot_log_bytes: Option<Size>,
    /// Log kept from before the last snapshot, for lagging followers [default: 64MiB]
    #[arg(long, value_name = "SIZE")]
    pub(crate) log_keep_bytes: Option<Size>,
    /// Size limit of the journal that `trace` reads: 0 turns it off, otherwise at
    /// least 1MiB; the oldest events are deleted first [default: 256MiB]
    #[arg(long, value_name = "SIZE")]
    pub(crate) journal_bytes: Option<Size>,
    /// Age limit of the journal's events [default: 7days]
    #[arg(long, value_name = "DURATION")]
    pub(crate) journal_age: Option<Duration>,

    /// Publishes are refused while less disk space is free, besides what the next
    /// snapshot needs; 0 = never [default: a quarter of the file system, at most 1GiB]
    #[arg(long, value_name = "SIZE")]
    pub(crate) disk_free_min: Option<Size>,
    /// Publishes are refused while the node uses more memory; 0 = never [default: 60%
    /// of the machine's memory or of its cgroup's limit]
    #[arg(long, value_name = "SIZE")]
    pub(crate) memory_max: Option<Size>,
    /// Threads for clients and consensus, 1 to 255; disk writes have their own
    /// [default: half the cores]
    #[arg(long, value_name = "N")]
    pub(crate) threads: Option<NonZeroU8>,
    /// Time after SIGTERM to transfer leadership and finish calls [default: 20s]
    #[arg(long, value_name = "DURATION")]
    pub(crate) drain_timeout: Option<Duration>,
    /// Write the applied commands to this file, as JSON lines, for fault injection: see
    /// docs/internals/audit-log.md [default: none]
    #[arg(long, value_name = "FILE", hide = true)]
    #[serde(deserialize_with = "path")]
    pub(crate) audit_file: Option<PathBuf>,
    /// Write the bound addresses to this file, as JSON, once all are bound
    #[arg(long, value_name = "FILE")]
    #[serde(deserialize_with = "path")]
    pub(crate) ready_file: Option<PathBuf>,
    /// Log level, or a filter such as info,quorate_raft=debug
    /// [default: $RUST_LOG, or info]
    #[arg(long, value_name = "FILTER")]
    pub(crate) log: Option<String>,
    /// Format of log lines [default: human]
    #[arg(long, value_name = "FORMAT")]
    #[serde(deserialize_with = "choice")]
    pub(crate) log_format: Option<LogFormat>,
}

/// The settings that flags and variables give.
#[derive(Debug)]
pub(crate) struct Overrides(ArgMatches);

impl Settings {
    /// Merges all sources. An error of the file names its line.
    pub(crate) fn merge(overrides: &Overrides, file: &str) -> Result<Self, String> {
        let file = file.replace("\r\n", "\n").replace('\r', "\n");
        let from_file: Self = toml::from_str(&file).map_err(|error| describe(&error, &file))?;
        let mut table = toml::Table::new();
        for layer in [Self::defaults(), from_file] {
            table.extend(toml::Table::try_from(layer).map_err(|error| error.to_string())?);
        }
        let mut settings: Self = table.try_into().map_err(|error| error.to_string())?;
        settings
            .update_from_arg_matches(&overrides.0)
            .map_err(|error| error.to_string())?;
        Ok(settings)
    }

    /// The defaults that the help texts name. The others are derived from the machine, the data or other settings.
    fn defaults() -> Self {
        let node = quorate_node::Config::default();
        Self {
            name: Some(host_name()),
            data: Some(PathBuf::from(DATA_DEFAULT)),
            bind: Some(IpAddr::V4(Ipv4Addr::LOCALHOST)),
            client_port: Some(CLIENT_PORT),
            peer_port: Some(PEER_PORT),
            http_port: Some(7480),
            amqp_heartbeat: Some(Duration(std::time::Duration::from_secs(60))),
            amqp_consumer_timeout: Some(Duration(std::time::Duration::ZERO)),
            client_alias: Some(Vec::new()),
            peers: Some(Vec::new()),
            auto_join: Some(false),
            standalone: Some(false),
            peer_dial: Some(Vec::new()),
            heartbeat: Some(Duration(node.heartbeat)),
            election_timeout_min: Some(Duration(node.election_timeout_min)),
            election_timeout_max: Some(Duration(node.election_timeout_max)),
            node_down_after: Some(Duration(node.node_down_after)),
            snapshot_log_bytes: Some(Size(node.snapshot_log_bytes)),
            log_keep_bytes: Some(Size(node.log_keep_bytes)),
            journal_bytes: Some(Size(node.journal_bytes)),
            journal_age: Some(Duration(node.journal_age)),
            threads: Some(runtime::default_threads()),
            drain_timeout: Some(Duration(std::time::Duration::from_secs(20))),
            log: Some(std::env::var("RUST_LOG").unwrap_or_else(|_| "info".to_owned())),
            log_format: Some(LogFormat::Human),
            ..Self::default()
        }
    }
}

impl Overrides {
    /// Whether the field of this name was given on the command line.
    pub(crate) fn is_flag(&self, name: &str) -> bool {
        self.0.value_source(name) == Some(ValueSource::CommandLine)
    }
}

impl Args for Overrides {
    fn augment_args(command: Command) -> Command {
        let settings = Settings::augment_args(Command::new("settings"));
        command.args(settings.get_arguments().map(|flag| {
            let variable = format!("QUORATE_{}", flag.get_id().as_str().to_uppercase());
            flag.clone().env(variable).hide_env_values(true)
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Overrides {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.clone_from(matches);
        Ok(())
    }
}

pub(crate) fn host_name() -> String {
    let name = nix::unistd::gethostname()
        .ok()
        .and_then(|name| name.into_string().ok());
    name.filter(|name| !name.is_empty())
        .unwrap_or_else(|| "localhost".to_owned())
}

fn describe(error: &toml::de::Error, file: &str) -> String {
    let Some(span) = error.span() else {
        return error.message().to_owned();
    };
    let index = file[..span.start].matches('\n').count();
    let without_comment = file.lines().nth(index).and_then(|line| line.split('#').next());
    match without_comment.and_then(lookalike) {
        Some(found) => format!("line {}: {found} ({})", index + 1, error.message()),
        None if error.message().ends_with("expected a string") => {
            format!(
                "line {}: {}; put the value in quotes, with its unit if it has one",
                index + 1,
                error.message()
            )
        }
        None => format!("line {}: {}", index + 1, error.message()),
    }
}

/// An array, or one string as in a flag.
fn list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    match toml::Value::deserialize(deserializer)? {
        toml::Value::String(text) => Ok(Some(vec![text])),
        array => array
            .try_into()
            .map(Some)
            .map_err(|_| D::Error::custom("expected a list of strings")),
    }
}

fn choice<'de, D: Deserializer<'de>, T: ValueEnum>(deserializer: D) -> Result<Option<T>, D::Error> {
    let text = String::deserialize(deserializer)?;
    T::from_str(text.trim(), true).map(Some).map_err(|_| {
        let names = T::value_variants().iter().filter_map(T::to_possible_value);
        let names: Vec<_> = names.map(|value| format!("`{}`", value.get_name())).collect();
        D::Error::custom(format!("unknown value `{text}`, expected {}", names.join(" or ")))
    })
}

fn ip_address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<IpAddr>, D::Error> {
    quorate_values::ip_address(&String::deserialize(deserializer)?)
        .map(Some)
        .map_err(D::Error::custom)
}

fn path<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<PathBuf>, D::Error> {
    quorate_values::path(PathBuf::deserialize(deserializer)?)
        .map(Some)
        .map_err(D::Error::custom)
}
