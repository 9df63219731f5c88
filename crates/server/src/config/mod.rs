//! The arguments of `quorate serve`, and the validation of its [`Settings`] into a [`Config`].

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU8;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use quorate_gateway_grpc::ClientAliases;
use quorate_gateway_http::{RabbitmqMetrics, Sites};
use quorate_node::Recovery;
use quorate_node::audit::{Audit, AuditFile};
use quorate_node::config::{Exposure, Logins};
use quorate_node::listener::{PeerTransport, Proxies};
use quorate_node::tls::{ClusterSecrets, Port, Tls, TlsSettings, Usage};
use quorate_node::types::{IssuerSettings, MachineVersion, Millis, QueueType, SPAN_MAX, Secret, UserName};
use quorate_tls::ClusterSecret;
use quorate_values::{CLIENT_PORT, PEER_PORT, address, host, host_port, ip_address, items, text};
use serde::Deserialize as _;

use crate::definitions::Definitions;
use crate::exit::Fatal;
use crate::first_user::FirstUser;
use crate::gateways::Endpoint;
use crate::protocols::PROTOCOLS;
use crate::rabbitmq::{self, CONFIG_DIR, Translated, Variables};
use crate::settings::{Overrides, Settings, host_name};
use crate::telemetry::LogFormat;
use crate::{cluster_secret, first_user, recovery, transition};

/// A smaller journal keeps so few chunks that most traces find nothing.
const JOURNAL_BYTES_MIN: u64 = 1 << 20;

/// A smaller size was probably meant in MiB or GiB.
const PLAUSIBLE_BYTES_MIN: u64 = 16 << 10;

/// Arguments of `quorate serve`.
#[derive(Debug, Args)]
pub(crate) struct ServeArgs {
    /// Read settings from this TOML file; its keys are the names of the flags
    #[arg(long, env = "QUORATE_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print the settings as they would be used, as TOML, and exit
    #[arg(long)]
    pub(crate) print_config: bool,
    /// Disaster recovery, when a majority is lost for good: make this node, with its
    /// data, a new cluster of one. Give it once; see docs/recovery.md
    #[arg(long, conflicts_with = "restore")]
    force_new_cluster: bool,
    /// Start a new cluster of one from a file of `quorate cluster backup`, or with - from standard
    /// input. The data directory must be empty
    #[arg(long, value_name = "FILE")]
    restore: Option<PathBuf>,
    /// For an operator who is locked out: make this user an administrator, with the
    /// password in QUORATE_NEW_PASSWORD. Give it once, on any one node
    #[arg(long, value_name = "USER", value_parser = UserName::new)]
    reset_admin: Option<UserName>,
    /// Exit when this parent process exits
    #[arg(long, value_name = "PID", hide = true)]
    pub(crate) die_with_parent: Option<u32>,
    #[command(flatten)]
    overrides: Overrides,
}

impl ServeArgs {
    /// Reads the file, merges all sources, and validates the result.
    pub(crate) fn load(self) -> Result<Config, Fatal> {
        let in_file = |problem: String| {
            let path = self.config.as_deref().unwrap_or(Path::new("settings"));
            Fatal::usage(format!("{}: {problem}", path.display()))
        };
        let restart = recovery::Restart::of_process();
        let read = |path: &PathBuf| match restart.as_ref().and_then(|it| it.piped_file.clone()) {
            Some(text) => Ok(text),
            None => io::read_to_string(text::decode(File::open(path)?)?),
        };
        let file = self.config.as_ref().map(read).transpose();
        let file = file.map_err(|error| in_file(format!("cannot read the configuration file: {error}")))?;
        let mut settings =
            Settings::merge(&self.overrides, file.as_deref().unwrap_or_default()).map_err(in_file)?;
        let mut translated = Translated::default();
        if settings.rabbitmq_defaults == Some(true) {
            let is_flag = |name: &str| self.overrides.is_flag(name);
            translated = Variables::of_process()
                .and_then(|variables| {
                    rabbitmq::translate(&mut settings, &is_flag, variables, CONFIG_DIR.as_ref())
                })
                .map_err(Fatal::usage)?;
        }
        let mut config = Config::new(settings, translated)?;
        if file.as_ref().is_some_and(|file| file.trim().is_empty()) {
            config.warnings.push("the configuration file is empty".to_owned());
        }
        config
            .warnings
            .extend(overridden_tls(file.as_deref().unwrap_or_default()));
        config.piped_file = file.filter(|_| !self.config.as_deref().is_some_and(Path::is_file));
        if let Some(restart) = restart {
            config.node.recovery = Some(Recovery::WithSurvivors(restart.survivors));
            return Ok(config);
        }
        // Flags only: in a file or a variable they would act again at every start.
        let forced = self.force_new_cluster.then_some(Recovery::ForceNewCluster);
        config.node.recovery = self.restore.map(Recovery::Restore).or(forced);
        if let Some(user) = self.reset_admin {
            let Some(password) = std::env::var("QUORATE_NEW_PASSWORD")
                .ok()
                .filter(|password| !password.is_empty())
            else {
                return refuse("reset-admin", "needs the new password in QUORATE_NEW_PASSWORD");
            };
            config.reset_admin = Some((user, Secret(password)));
        }
        Ok(config)
    }
}

/// Validated settings.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    /// For `--print-config`.
    settings: Settings,
    /// Settings that are valid, but probably mistakes.
    pub(crate) warnings: Vec<String>,
    pub(crate) bind: IpAddr,
    pub(crate) client_listen: SocketAddr,
    pub(crate) client_aliases: ClientAliases,
    pub(crate) http_port: u16,
    /// False if RabbitMQ's configuration closes or restricts its metrics, and the health port would be a way around that.
    pub(crate) http_has_metrics: bool,
    /// The listeners that are off until their port is set.
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) amqp: quorate_gateway_amqp::Config,
    /// None if the metrics under RabbitMQ's names have no plain listener. Their port is None unless a setting names it.
    pub(crate) rabbitmq_metrics_port: Option<Option<u16>>,
    pub(crate) rabbitmq_metrics: RabbitmqMetrics,
    pub(crate) web: quorate_gateway_web::Config,
    pub(crate) proxies: Proxies,
    tls_settings: Option<TlsSettings>,
    /// Set by [`load_keys`](Self::load_keys), like `secrets`.
    pub(crate) tls: Option<Tls>,
    pub(crate) secrets: ClusterSecrets,
    /// No setting says that the node may refuse the clients of release 0.6.0.
    pub(crate) checks_former_clients: bool,
    pub(crate) reset_admin: Option<(UserName, Secret<String>)>,
    pub(crate) first_user: Option<FirstUser>,
    /// The setting `require-login`.
    pub(crate) require_login: Option<bool>,
    /// The text of a configuration file that cannot be read again.
    pub(crate) piped_file: Option<String>,
    /// RabbitMQ's configuration makes this the default queue type. None = classic.
    pub(crate) default_queue_type: Option<QueueType>,
    /// From RabbitMQ's configuration.
    pub(crate) issuer: Option<Box<IssuerSettings>>,
    pub(crate) definitions: Definitions,
    pub(crate) pid_file: Option<PathBuf>,
    pub(crate) threads: NonZeroU8,
    pub(crate) drain_timeout: Duration,
    pub(crate) ready_file: Option<PathBuf>,
    pub(crate) log: String,
    pub(crate) log_format: LogFormat,
    advertise_host: String,
    advertise_client: Option<String>,
    pub(crate) node: quorate_node::Config,
}

impl Config {
    fn new(mut settings: Settings, translated: Translated) -> Result<Self, Fatal> {
        let bind = known(settings.bind, "bind")?;
        let peer_port = known(settings.peer_port, "peer-port")?;
        let client_port = known(settings.client_port, "client-port")?;
        // A host without a port is taken to use the same port as this node.
        let peers = normalize("peers", &mut settings.peers, |peer| address(peer, peer_port))?;
        let peer_dial = normalize("peer-dial", &mut settings.peer_dial, |rule| {
            address_pair(rule, PEER_PORT)
        })?;
        let client_alias = normalize("client-alias", &mut settings.client_alias, |rule| {
            address_pair(rule, CLIENT_PORT)
        })?;
        for list in [
            &mut settings.web_origin,
            &mut settings.web_host,
            &mut settings.web_nodes,
            &mut settings.tls_optional,
            &mut settings.proxy_protocol_from,
        ] {
            normalize("", list, |item| Ok(item.to_lowercase()))?;
        }
        for (key, given, port) in [
            ("advertise-client", &mut settings.advertise_client, client_port),
            ("advertise-peer", &mut settings.advertise_peer, peer_port),
        ] {
            *given = given
                .as_deref()
                .map(|text| address(text, port))
                .transpose()
                .or_else(|problem| refuse(key, problem))?;
        }
        if let Some(text) = &mut settings.advertise_host {
            let advice = "; advertise-client and advertise-peer take host:port";
            *text = host(text)
                .or_else(|problem| refuse("advertise-host", problem + advice))?
                .to_owned();
        }
        let heartbeat = known(settings.heartbeat, "heartbeat")?.0;
        let election_timeout_min = known(settings.election_timeout_min, "election-timeout-min")?.0;
        let election_timeout_max = known(settings.election_timeout_max, "election-timeout-max")?.0;

        let advertise_host = settings.advertise_host.clone().unwrap_or_else(|| {
            if bind.is_unspecified() {
                host_name()
            } else {
                SocketAddr::new(bind, 0).ip().to_string()
            }
        });
        let advertise_peer = match &settings.advertise_peer {
            Some(address) => Some(address.clone()),
            None if peer_port > 0 => Some(host_port(&advertise_host, peer_port)),
            // The node knows the port when it has it.
            None if !bind.is_unspecified() => None,
            None => {
                return refuse(
                    "peer-port",
                    "0 needs advertise-peer, or bind with the address of one interface",
                );
            }
        };
        for (number, peer) in peers.iter().enumerate() {
            if peers[..number].contains(peer) {
                return refuse("peers", format!("{peer} is listed twice"));
            }
            if bind.is_loopback()
                && !is_loopback(peer)
                && advertise_peer.as_ref() != Some(peer)
                && peer_dial.is_empty()
            {
                return refuse(
                    "bind",
                    format!(
                        "{bind} cannot be reached by {peer}; set bind = \"0.0.0.0\" (or an address of this machine)"
                    ),
                );
            }
        }
        if heartbeat.is_zero() || election_timeout_min < heartbeat * 2 {
            return refuse(
                "election-timeout-min",
                "must be at least twice the heartbeat, which must not be zero",
            );
        }
        if election_timeout_max <= election_timeout_min {
            return refuse("election-timeout-max", "must be larger than election-timeout-min");
        }

        let journal_bytes = known(settings.journal_bytes, "journal-bytes")?.0;
        if (1..JOURNAL_BYTES_MIN).contains(&journal_bytes) {
            return refuse("journal-bytes", "must be 0, for none, or at least 1MiB");
        }

        let (floor, newest) = (MachineVersion::FLOOR, MachineVersion::NEWEST);
        let machine_version_max = settings.machine_version_max.map_or(newest, MachineVersion);
        if !(floor..=newest).contains(&machine_version_max) {
            return refuse("machine-version-max", format!("must be {floor} to {newest}"));
        }

        let peer_host = advertise_peer
            .as_deref()
            .and_then(|address| address.rsplit_once(':'));
        let peer_host = peer_host.map_or_else(|| bind.to_string(), |(host, _)| host.to_owned());
        let mut node = quorate_node::Config {
            machine_version_max,
            name: known(settings.name.clone(), "name")?,
            has_default_name: settings.name == Some(host_name()),
            data_dir: known(settings.data.clone(), "data")?,
            log_engine: settings.log_engine.map(Into::into),
            peer_listen: SocketAddr::new(bind, peer_port),
            peer_advertise: advertise_peer,
            peers,
            peer_dial: pairs(&peer_dial).collect(),
            heartbeat,
            election_timeout_min,
            election_timeout_max,
            snapshot_log_bytes: known(settings.snapshot_log_bytes, "snapshot-log-bytes")?.0,
            log_keep_bytes: known(settings.log_keep_bytes, "log-keep-bytes")?.0,
            journal_bytes,
            journal_age: known(settings.journal_age, "journal-age")?.0,
            disk_free_min: settings.disk_free_min.map(|size| size.0),
            memory_max: settings.memory_max.map(|size| size.0),
            node_down_after: known(settings.node_down_after, "node-down-after")?.0,
            amqp_routing: quorate_gateway_amqp::stored_routing,
            ..quorate_node::Config::default()
        };
        if let Some(max) = settings.metrics_queues_max {
            node.limits.metrics_queues_max = max as usize;
        }
        if known(settings.standalone, "standalone")? {
            // No other host could use this address.
            if settings.rabbitmq_defaults == Some(true)
                && bind.is_unspecified()
                && let Some(advertised) = node
                    .peer_advertise
                    .as_ref()
                    .and_then(|it| it.parse::<SocketAddr>().ok())
                && advertised.ip().is_loopback()
            {
                node.peer_listen.set_ip(advertised.ip());
            }
            make_standalone(&mut node)?;
        }
        // An empty variable is what a template gives for a machine without a zone.
        let zone = settings
            .zone
            .as_deref()
            .map(str::trim)
            .filter(|zone| !zone.is_empty());
        node.zone = match zone.map(quorate_node::types::ZoneName::new).transpose() {
            Ok(zone) => zone,
            Err(problem) => return refuse("zone", problem.to_string()),
        };
        node.auto_join = known(settings.auto_join, "auto-join")?;
        if node.auto_join && node.peers.is_empty() {
            return refuse("auto-join", "needs peers, at which the node finds its cluster");
        }
        let is_rabbitmq = settings.rabbitmq_defaults == Some(true);
        node.requires_login = settings.require_login == Some(true);
        for (key, is_set) in [
            ("rabbitmq-defaults", is_rabbitmq),
            ("require-login", node.requires_login),
        ] {
            if is_set && !node.is_standalone {
                return refuse(key, "needs standalone");
            }
        }
        let first_user = match (is_rabbitmq, settings.initial_admin.as_deref()) {
            (true, Some(_)) => {
                return refuse(
                    "initial-admin",
                    "cannot be combined with rabbitmq-defaults; set only one of them",
                );
            }
            (true, None) => translated.first_user,
            (false, name) => FirstUser::admin(name)?,
        };
        let has_proxies = settings
            .proxy_protocol_from
            .as_ref()
            .is_some_and(|list| !list.is_empty());
        let mut addresses = translated.endpoints.iter().filter_map(|it| it.ip).chain([bind]);
        node.logins = Logins {
            exposure: match settings.open {
                Some(true) => Exposure::Open,
                _ if has_proxies || addresses.any(|ip| !ip.to_canonical().is_loopback()) => Exposure::Closed,
                _ => Exposure::Loopback,
            },
            loopback_users: translated.loopback_users,
            follows_rabbitmq: is_rabbitmq,
        };
        let adds_admin = first_user.is_some()
            && first_user::is_first_start(&node.data_dir)
            && !transition::has_new_disk(&node.data_dir);
        let checks_former_clients = settings.open != Some(false) && !is_rabbitmq && !adds_admin;
        let mut definitions =
            Definitions::read(settings.definitions.as_deref().unwrap_or_default()).map_err(Fatal::usage)?;
        definitions.is_always_imported = translated.always_imports;
        definitions.needs_all_access = is_rabbitmq;
        let offered = known(settings.amqp_heartbeat, "amqp-heartbeat")?.0;
        let Some(heartbeat_seconds) = offered
            .as_secs()
            .try_into()
            .ok()
            .filter(|_| offered.subsec_nanos() == 0)
        else {
            return refuse("amqp-heartbeat", "must be whole seconds, at most 65535");
        };
        let consumer_timeout = known(settings.amqp_consumer_timeout, "amqp-consumer-timeout")?.0;
        let consumer_timeout =
            Millis(consumer_timeout.as_millis().try_into().unwrap_or(u64::MAX)).min(SPAN_MAX);
        // RabbitMQ has no such port, so it is shared only on request, and never as a way around a restriction.
        let shares_grpc = settings.advertise_client.is_some() && !translated.restricts_access;
        Ok(Self {
            warnings: [translated.warnings, sizes_without_unit(&settings)].concat(),
            bind,
            client_listen: match is_rabbitmq && !bind.is_loopback() && !shares_grpc {
                true => (Ipv4Addr::LOCALHOST, client_port).into(),
                false => (bind, client_port).into(),
            },
            client_aliases: client_aliases(&client_alias)?,
            http_has_metrics: !translated.lacks_metrics_port || settings.rabbitmq_metrics_port.is_some(),
            http_port: known(settings.http_port, "http-port")?,
            endpoints: PROTOCOLS
                .iter()
                .flat_map(|row| (row.ports)(&settings).map(|port| Some(Endpoint::new(row.protocol, port?))))
                .flatten()
                .chain(translated.endpoints)
                .chain(is_rabbitmq.then(Endpoint::control))
                .collect(),
            amqp: quorate_gateway_amqp::Config {
                heartbeat_seconds,
                consumer_timeout,
                sasl: translated.sasl,
            },
            rabbitmq_metrics_port: Some(settings.rabbitmq_metrics_port)
                .filter(|port| port.is_some() || (is_rabbitmq && !translated.lacks_metrics_port)),
            rabbitmq_metrics: RabbitmqMetrics {
                is_per_object: settings.rabbitmq_metrics_per_object == Some(true),
                is_open: is_rabbitmq && !translated.metrics_need_login,
            },
            web: quorate_gateway_web::Config {
                sites: Sites::new(
                    settings.web_origin.iter().flatten(),
                    settings.web_host.iter().flatten().chain(&settings.advertise_host),
                )
                .or_else(|problem| refuse("web-origin", &problem))?
                .with_nodes(settings.web_nodes.iter().flatten())
                .or_else(|problem| refuse("web-nodes", &problem))?,
                checks_tags: is_rabbitmq,
            },
            proxies: Proxies::new(settings.proxy_protocol_from.as_deref().unwrap_or_default())
                .or_else(|problem| refuse("proxy-protocol-from", problem))?,
            tls_settings: tls_settings(&settings, peer_host)?,
            tls: None,
            secrets: ClusterSecrets::default(),
            checks_former_clients,
            reset_admin: None,
            first_user,
            require_login: settings.require_login,
            piped_file: None,
            default_queue_type: translated.default_queue_type,
            issuer: translated.issuer,
            definitions,
            pid_file: translated.pid_file,
            threads: known(settings.threads, "threads")?,
            drain_timeout: known(settings.drain_timeout, "drain-timeout")?.0,
            ready_file: settings.ready_file.clone(),
            log: known(settings.log.clone(), "log")?,
            log_format: known(settings.log_format, "log-format")?,
            advertise_host,
            advertise_client: settings.advertise_client.clone(),
            node,
            settings,
        })
    }

    /// Reads the files of TLS and the cluster secret. It writes nothing.
    pub(crate) fn load_keys(&mut self) -> Result<(), Fatal> {
        self.tls = self
            .tls_settings
            .clone()
            .map(Tls::load)
            .transpose()
            .map_err(Fatal::usage)?;
        for endpoint in &mut self.endpoints {
            let loaded = endpoint.tls.clone().map(Tls::load).transpose();
            endpoint.loaded_tls = loaded.map_err(Fatal::usage)?;
        }
        let configured = quorate_cli::cluster_secret(self.settings.cluster_secret_file.as_deref());
        let mut secrets = cluster_secret::with_kept(configured.map_err(Fatal::usage)?, self.data())?;
        let peer_ip = self.node.peer_listen.ip();
        if secrets.is_empty() && !peer_ip.to_canonical().is_loopback() {
            match &self.tls_settings {
                _ if self.node.is_standalone => secrets.push(ClusterSecret::generate()),
                Some(tls) if !tls.optional.contains(&Port::Peer) => {}
                Some(_) => {
                    return refuse(
                        "tls-optional",
                        format!("remove `peer`, or else: {}", lacks_secret(peer_ip)),
                    );
                }
                None => return refuse("cluster-secret-file", lacks_secret(peer_ip)),
            }
        }
        self.secrets = ClusterSecrets::new(secrets, self.tls.as_ref());
        self.secrets.set_retired(cluster_secret::retired(self.data())?);
        Ok(())
    }

    /// The node's configuration, given the bound client address.
    ///
    /// # Errors
    ///
    /// If its audit log cannot be opened.
    pub(crate) fn node(&self, client: SocketAddr) -> Result<quorate_node::Config, Fatal> {
        let advertised = self.advertise_client.clone();
        let client_advertise = advertised.unwrap_or_else(|| host_port(&self.advertise_host, client.port()));
        let audit = match &self.settings.audit_file {
            None => Audit::default(),
            Some(path) => match AuditFile::open(path) {
                Ok(file) => Audit::to(Arc::new(file)),
                Err(error) => return refuse("audit-file", format!("{}: {error}", path.display())),
            },
        };
        Ok(quorate_node::Config {
            client_advertise,
            audit,
            transport: Arc::new(PeerTransport::new(
                self.tls.clone(),
                &self.secrets,
                &self.node.peer_dial,
            )),
            ..self.node.clone()
        })
    }

    /// Where the node keeps its data.
    pub(crate) fn data(&self) -> &Path {
        &self.node.data_dir
    }

    /// The bytes of `--memory-max`, if it is set.
    pub(crate) fn memory_max(&self) -> Option<u64> {
        self.node.memory_max
    }

    /// See [`recovery::prepare`].
    pub(crate) fn prepare_recovery(&mut self) -> Result<recovery::Prepared, Fatal> {
        recovery::prepare(&self.node.data_dir, &mut self.node.recovery)
    }

    /// The settings as a file.
    pub(crate) fn to_toml(&self) -> String {
        toml::to_string_pretty(&self.settings).expect("all settings can be written as TOML")
    }
}

fn lacks_secret(bind: IpAddr) -> String {
    format!(
        "a node that listens on {bind} needs the cluster's secret, so that no stranger can join.
  On one machine, run:    quorate secret new cluster.secret
  Copy that file to every node, and start each with:    --cluster-secret-file cluster.secret
See docs/first-cluster.md, or docs/upgrading.md for a cluster that runs"
    )
}

fn sizes_without_unit(settings: &Settings) -> Vec<String> {
    let sizes = [
        ("memory-max", settings.memory_max),
        ("disk-free-min", settings.disk_free_min),
        ("snapshot-log-bytes", settings.snapshot_log_bytes),
        ("log-keep-bytes", settings.log_keep_bytes),
    ];
    let warnings = sizes.into_iter().filter_map(|(key, size)| {
        let bytes = size?.0;
        (1..PLAUSIBLE_BYTES_MIN)
            .contains(&bytes)
            .then(|| format!("{key} is only {bytes} bytes; a larger size needs a unit, as in {bytes}MiB"))
    });
    warnings.collect()
}

/// Client commands read the same variables, so an operator's shell may have them by accident.
fn overridden_tls(file: &str) -> Vec<String> {
    let table = file.parse::<toml::Table>().unwrap_or_default();
    let overridden = ["ca", "cert", "key"].into_iter().filter_map(|name| {
        let variable = format!("QUORATE_TLS_{}", name.to_uppercase());
        let differs = table.get(&format!("tls-{name}"))?.as_str()? != std::env::var(&variable).ok()?;
        differs.then(|| {
            format!(
                "{variable} overrides tls-{name} of the configuration file; unset it if it is for a client"
            )
        })
    });
    overridden.collect()
}

fn tls_settings(settings: &Settings, host: String) -> Result<Option<TlsSettings>, Fatal> {
    let require_client_cert = settings.tls_require_client_cert == Some(true);
    let optional: Result<BTreeSet<Port>, _> = settings
        .tls_optional
        .iter()
        .flatten()
        .map(|text| port_kind(text))
        .collect();
    let optional = optional.or_else(|problem| refuse("tls-optional", problem))?;
    let client_ca = settings.tls_client_ca.clone();
    let client_ports =
        match [&settings.tls_client_ports_cert, &settings.tls_client_ports_key].map(Clone::clone) {
            [Some(cert), Some(key)] => Some((cert, key)),
            [None, None] => None,
            _ => {
                return refuse(
                    "tls-client-ports-cert",
                    "set both it and tls-client-ports-key, or neither",
                );
            }
        };
    let needs_tls =
        client_ca.is_some() || client_ports.is_some() || require_client_cert || !optional.is_empty();
    match [&settings.tls_cert, &settings.tls_key, &settings.tls_ca].map(Clone::clone) {
        [Some(cert), Some(key), Some(ca)] => Ok(Some(TlsSettings {
            cert,
            key,
            ca,
            usage: Usage::Node(host),
            client_ports,
            client_ca,
            require_client_cert,
            optional,
        })),
        [None, None, None] if !needs_tls => Ok(None),
        _ => refuse(
            "tls-cert",
            "TLS needs all of tls-cert, tls-key and tls-ca; `quorate tls init` writes them. If QUORATE_TLS_CA is set for a client, unset it",
        ),
    }
}

fn port_kind(text: &str) -> Result<Port, serde::de::value::Error> {
    Port::deserialize(serde::de::value::StrDeserializer::new(text))
}

/// Makes the node the only entry of its own peer list.
fn make_standalone(node: &mut quorate_node::Config) -> Result<(), Fatal> {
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

fn client_aliases(rules: &[String]) -> Result<ClientAliases, Fatal> {
    let mut seen = BTreeSet::new();
    for address in pairs(rules).flat_map(<[String; 2]>::from) {
        if !seen.insert(address.to_ascii_lowercase()) {
            return refuse("client-alias", format!("{address} is listed twice"));
        }
    }
    Ok(pairs(rules).collect())
}

/// Replaces a list with the canonical form of its items, which `--print-config` shows, and returns them.
fn normalize(
    key: &str,
    list: &mut Option<Vec<String>>,
    parse: impl Fn(&str) -> Result<String, String>,
) -> Result<Vec<String>, Fatal> {
    if let Some(list) = list {
        *list = items(list)
            .map(parse)
            .collect::<Result<_, _>>()
            .or_else(|problem| refuse(key, problem))?;
    }
    Ok(list.clone().unwrap_or_default())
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

fn pairs(rules: &[String]) -> impl Iterator<Item = (String, String)> {
    let split = rules.iter().filter_map(|rule| rule.split_once('='));
    split.map(|(advertised, other)| (advertised.to_owned(), other.to_owned()))
}

fn known<T>(value: Option<T>, key: &str) -> Result<T, Fatal> {
    value.ok_or_else(|| Fatal::usage(format!("{key} is not set")))
}

fn refuse<T>(key: &str, problem: impl fmt::Display) -> Result<T, Fatal> {
    Err(Fatal::usage(format!("{key}: {problem}")))
}

fn is_loopback(address: &str) -> bool {
    address
        .rsplit_once(':')
        .is_some_and(|(host, _)| ip_address(host).is_ok_and(|ip| ip.is_loopback()))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Program {
        #[command(flatten)]
        serve: ServeArgs,
    }

    fn load(flags: &[&str], text: &str) -> Result<Config, String> {
        let program = Program::try_parse_from(["quorate"].iter().chain(flags))
            .unwrap_or_else(|error| panic!("{error}"));
        Config::new(
            Settings::merge(&program.serve.overrides, text)?,
            Translated::default(),
        )
        .map_err(|error| error.to_string())
    }

    fn config(flags: &[&str], text: &str) -> Config {
        load(flags, text).unwrap_or_else(|error| panic!("{error}"))
    }

    fn problem(text: &str) -> String {
        load(&[], text).expect_err("it is refused")
    }

    #[test]
    fn values_are_read_as_people_write_them() {
        let text = "bind = \"0.0.0.0\"\npeers = \"a, b:1,\"\njournal-bytes = 2097152\nlog-engine = \"SLED\"\ndata = \"~/q\"";
        let node = config(
            &["--memory-max", "1.5GiB", "--peer-dial", "a=x, b:1 = y:2,"],
            text,
        )
        .node;
        assert_eq!(node.peers, ["a:7401", "b:1"]);
        assert_eq!((node.journal_bytes, node.memory_max), (2 << 20, Some(3 << 29)));
        assert_eq!(
            (&*node.peer_dial["a:7401"], &*node.peer_dial["b:1"]),
            ("x:7401", "y:2")
        );
        assert_eq!(
            Some(node.data_dir),
            std::env::home_dir().map(|home| home.join("q"))
        );
    }

    #[test]
    fn localhost_is_an_address() {
        assert_eq!(config(&["--bind", "LocalHost"], "").bind, Ipv4Addr::LOCALHOST);
        assert_eq!(
            config(&[], "# CR\rbind = \"localhost\"\r").bind,
            Ipv4Addr::LOCALHOST
        );
        assert_eq!(config(&["--bind", "[::1]"], "").bind, Ipv6Addr::LOCALHOST);
    }

    #[test]
    fn a_size_that_lacks_its_unit_gets_a_warning() {
        assert!(config(&[], "memory-max = 512").warnings[0].contains("512MiB"));
        assert!(config(&[], "memory-max = 0").warnings.is_empty());
    }

    #[test]
    fn flags_win_over_the_file_and_the_file_over_defaults() {
        let text = "client-port = 9000\nhttp-port = 9080\nheartbeat = \"60ms\"\n";
        let config = config(&["--client-port", "9100"], text);
        assert_eq!(config.client_listen.port(), 9100);
        assert_eq!(config.http_port, 9080);
        assert_eq!(config.node.heartbeat, Duration::from_millis(60));
        assert_eq!(config.node.peer_listen.port(), 7401);
    }

    #[test]
    fn the_log_engine_is_unset_unless_it_is_named() {
        use quorate_node::LogEngine::{Segments, Sled};
        let text = "log-engine = \"segments\"";
        assert_eq!(config(&[], "").node.log_engine, None);
        assert_eq!(config(&[], text).node.log_engine, Some(Segments));
        assert_eq!(
            config(&["--log-engine", "sled"], text).node.log_engine,
            Some(Sled)
        );
        assert!(problem("log-engine = \"files\"").contains("expected `sled` or `segments`"));
    }

    #[test]
    fn every_setting_can_come_from_the_environment() {
        let command = <Program as clap::CommandFactory>::command();
        for argument in command.get_arguments().filter(|argument| {
            !["print_config", "force_new_cluster", "restore", "reset_admin"]
                .contains(&argument.get_id().as_str())
        }) {
            let flag = argument.get_long().expect("all have a flag");
            let env = argument.get_env().map(|env| env.to_string_lossy().into_owned());
            let expected = format!("QUORATE_{}", flag.to_uppercase().replace('-', "_"));
            if !argument.is_hide_set() {
                assert_eq!(env, Some(expected));
            }
        }
    }

    #[test]
    fn the_printed_settings_read_back_as_the_same() {
        let config = config(
            &[
                "--peers",
                "a:7401,b:7401",
                "--bind",
                "0.0.0.0",
                "--peer-dial",
                "b:7401=10.0.0.2:7401",
            ],
            "log-format = \"json\"",
        );
        let again = load(&[], &config.to_toml()).unwrap();
        assert_eq!(again.settings, config.settings);
        assert_eq!(again.node.peer_dial["b:7401"], "10.0.0.2:7401");
        assert_eq!(again.log_format, LogFormat::Json);
    }

    #[test]
    fn an_audit_log_is_opened_if_it_is_asked_for_and_only_then() {
        let bound = SocketAddr::from(([127, 0, 0, 1], 1));
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("audit.jsonl");
        let none = config(&[], "").node(bound).unwrap();
        assert_eq!(format!("{:?}", none.audit), "Audit(off)");
        let flag = ["--audit-file", file.to_str().unwrap()];
        let kept = config(&flag, "").node(bound).unwrap();
        assert_eq!(format!("{:?}", kept.audit), "Audit(on)");
        assert!(file.exists());
        let nowhere = config(&["--audit-file", "/nowhere/audit.jsonl"], "").node(bound);
        let problem = nowhere.unwrap_err().to_string();
        assert!(
            problem.starts_with("audit-file: /nowhere/audit.jsonl: "),
            "{problem}"
        );
    }

    #[test]
    fn an_unknown_key_is_named_with_its_line() {
        let problem = problem("name = \"a\"\nheartbaet = \"60ms\"\n");
        assert!(
            problem.starts_with("line 2: unknown field `heartbaet`"),
            "{problem}"
        );
    }

    #[test]
    fn a_wrong_value_is_named_with_its_line() {
        let problem = problem("# comment\nsnapshot-log-bytes = \"64 megs\"\n");
        assert!(
            problem.starts_with("line 2: `64 megs` is not a size"),
            "{problem}"
        );
    }

    #[test]
    fn what_cannot_work_is_refused_with_the_key() {
        for (text, expected) in [
            ("name\u{a0}= \"a\"", "line 1: column 5 has a no-break space"),
            ("name = “a”", "line 1: column 8 has a typographic quote"),
            ("bind = \"localhost:1\"", "line 1: `localhost:1` has a port"),
            ("heartbeat = \"150ms\"", "election-timeout-min: "),
            ("election-timeout-min = \"400ms\"", "election-timeout-max: "),
            ("peers = [\"a:b\"]", "peers: `a:b` is not"),
            (
                "advertise-host = \"a:7400\"",
                "advertise-host: `a:7400` has a port",
            ),
            (
                "peers = [\"127.0.0.1:1\", \"127.0.0.1:1\"]",
                "peers: 127.0.0.1:1 is listed twice",
            ),
            (
                "peers = [\"127.0.0.1:7401\", \"b:7401\"]",
                "bind: 127.0.0.1 cannot be reached by b:7401",
            ),
            ("bind = \"0.0.0.0\"\npeer-port = 0", "peer-port: "),
            ("advertise-client = \"here:\"", "advertise-client: "),
            (
                "client-alias = [\"a:1\"]",
                "client-alias: `a:1` is not of the form host:port=host:port",
            ),
            (
                "client-alias = [\"a:1=x:1\", \"b:1=X:1\"]",
                "client-alias: X:1 is listed twice",
            ),
            (
                "client-alias = [\"a:1=x:1\", \"a:1=y:1\"]",
                "client-alias: a:1 is listed twice",
            ),
            (
                "standalone = true\npeers = [\"127.0.0.1:7401\"]",
                "standalone: cannot be combined with peers",
            ),
            ("tls-client-ports-key = \"k\"", "tls-client-ports-cert: set both"),
            (
                "tls-client-ports-cert = \"c\"\ntls-client-ports-key = \"k\"",
                "tls-cert: TLS needs all",
            ),
            ("proxy-protocol-from = \"lb\"", "proxy-protocol-from: `lb` is not"),
            ("initial-admin = \"root\"", "initial-admin: needs its password"),
            ("initial-admin = \"guest\"", "initial-admin: guest cannot"),
            (
                "initial-admin = \"a\"\nstandalone = true\nrabbitmq-defaults = true",
                "initial-admin: cannot be combined",
            ),
            ("require-login = true", "require-login: needs standalone"),
            ("amqp-heartbeat = \"500ms\"", "amqp-heartbeat: "),
            ("definitions = \"/nowhere\"", "definitions: /nowhere is neither"),
            ("auto-join = true", "auto-join: needs peers"),
            ("rabbitmq-defaults = true", "rabbitmq-defaults: needs standalone"),
            ("machine-version-max = 0", "machine-version-max: must be 6 to "),
            ("machine-version-max = 5", "machine-version-max: must be 6 to "),
            ("machine-version-max = 200", "machine-version-max: must be 6 to "),
            (
                "standalone = true\npeer-port = 0",
                "standalone: needs a peer-port",
            ),
            (
                "standalone = true\npeer-port = 0\nadvertise-peer = \"a:1\"",
                "standalone: needs a peer-port",
            ),
            ("journal-bytes = \"64KiB\"", "journal-bytes: "),
        ] {
            let problem = problem(text);
            assert!(problem.starts_with(expected), "{text}: {problem}");
        }
    }

    #[test]
    fn the_machine_version_may_be_held_at_the_floor() {
        for version in [MachineVersion::FLOOR, MachineVersion::NEWEST] {
            let node = config(&[], &format!("machine-version-max = {version}")).node;
            assert_eq!(node.machine_version_max, version);
        }
    }

    #[test]
    fn a_standalone_node_is_its_only_peer_and_dials_itself_locally() {
        for (bind, local) in [
            ("0.0.0.0", "127.0.0.1:7401"),
            ("::", "[::1]:7401"),
            ("10.0.0.2", "10.0.0.2:7401"),
        ] {
            let node = config(&["--standalone", "--bind", bind], "advertise-host = \"a\"").node;
            assert_eq!(node.peers, ["a:7401"]);
            assert_eq!(node.peer_dial["a:7401"], local);
        }
        let overridden = config(&["--standalone=false"], "standalone = true");
        assert!(overridden.node.peers.is_empty());
    }

    #[test]
    fn the_peer_port_of_the_rabbitmq_image_is_closed_to_other_hosts() {
        let flags = ["--standalone", "--rabbitmq-defaults", "--bind", "0.0.0.0"];
        let listens = |text| config(&flags, text).node.peer_listen.to_string();
        assert_eq!(listens("advertise-host = \"127.0.0.1\""), "127.0.0.1:7401");
        assert_eq!(listens("advertise-host = \"a\""), "0.0.0.0:7401");
    }

    #[test]
    fn others_are_told_the_real_port_and_a_name_they_can_reach() {
        let bound = SocketAddr::from(([0, 0, 0, 0], 7777));
        let told = |text| config(&[], text).node(bound).unwrap().client_advertise;
        assert_eq!(told("client-port = 0"), "127.0.0.1:7777");
        assert_eq!(told("bind = \"0.0.0.0\""), format!("{}:7777", host_name()));
        assert_eq!(told("bind = \"::1\""), "[::1]:7777");
        assert_eq!(
            told("bind = \"0.0.0.0\"\nadvertise-host = \"broker-0\""),
            "broker-0:7777"
        );
        assert_eq!(told("advertise-client = \"lb:80\""), "lb:80");
        assert_eq!(
            config(&[], "advertise-host = \"b\"")
                .node
                .peer_advertise
                .as_deref(),
            Some("b:7401")
        );
        assert_eq!(config(&[], "peer-port = 0").node.peer_advertise, None);
    }
}
