//! The validation of the [`Settings`] of `quorate serve` into a [`Config`].

mod addresses;
mod args;
mod clients;
mod keys;
mod node;
#[cfg(test)]
mod tests;

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU8;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_gateway_grpc::ClientAliases;
use quorate_gateway_http::RabbitmqMetrics;
use quorate_node::audit::{Audit, AuditFile};
use quorate_node::listener::{PeerTransport, Proxies};
use quorate_node::tls::{ClusterSecrets, Tls, TlsSettings};
use quorate_node::types::{IssuerSettings, QueueType, Secret, UserName};
use quorate_values::host_port;

pub(crate) use self::args::ServeArgs;
use crate::definitions::Definitions;
use crate::exit::Fatal;
use crate::first_user::{self, FirstUser};
use crate::gateways::Endpoint;
use crate::rabbitmq::Translated;
use crate::settings::Settings;
use crate::telemetry::LogFormat;
use crate::{recovery, transition};

/// A smaller size was probably meant in MiB or GiB.
const PLAUSIBLE_BYTES_MIN: u64 = 16 << 10;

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
        addresses::normalize(&mut settings)?;
        let bind = known(settings.bind, "bind")?;
        let is_rabbitmq = settings.rabbitmq_defaults == Some(true);
        let mut node = node::config(&settings, bind)?;
        node.logins = clients::logins(&settings, &translated, bind);
        let client_listen = clients::grpc_listen(&settings, &translated, bind)?;
        let first_user = choose_first_user(&settings, translated.first_user)?;
        let adds_admin = first_user.is_some()
            && first_user::is_first_start(&node.data_dir)
            && !transition::has_new_disk(&node.data_dir);
        let mut definitions =
            Definitions::read(settings.definitions.as_deref().unwrap_or_default()).map_err(Fatal::usage)?;
        definitions.is_always_imported = translated.always_imports;
        definitions.needs_all_access = is_rabbitmq;
        let peer_host = addresses::peer_host(node.peer_advertise.as_deref(), bind);
        Ok(Self {
            warnings: [translated.warnings, sizes_without_unit(&settings)].concat(),
            bind,
            amqp: clients::amqp(&settings, translated.sasl)?,
            client_listen,
            client_aliases: addresses::client_aliases(settings.client_alias.as_deref())?,
            http_has_metrics: !translated.lacks_metrics_port || settings.rabbitmq_metrics_port.is_some(),
            http_port: known(settings.http_port, "http-port")?,
            endpoints: clients::endpoints(&settings, translated.endpoints),
            rabbitmq_metrics_port: Some(settings.rabbitmq_metrics_port)
                .filter(|port| port.is_some() || (is_rabbitmq && !translated.lacks_metrics_port)),
            rabbitmq_metrics: RabbitmqMetrics {
                is_per_object: settings.rabbitmq_metrics_per_object == Some(true),
                is_open: is_rabbitmq && !translated.metrics_need_login,
            },
            web: clients::web(&settings)?,
            proxies: Proxies::new(settings.proxy_protocol_from.as_deref().unwrap_or_default())
                .or_else(|problem| refuse("proxy-protocol-from", problem))?,
            tls_settings: keys::tls_settings(&settings, peer_host)?,
            tls: None,
            secrets: ClusterSecrets::default(),
            checks_former_clients: settings.open != Some(false) && !is_rabbitmq && !adds_admin,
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
            advertise_host: addresses::advertise_host(&settings, bind),
            advertise_client: settings.advertise_client.clone(),
            node,
            settings,
        })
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

/// `translated` is the user from RabbitMQ's configuration.
fn choose_first_user(settings: &Settings, translated: Option<FirstUser>) -> Result<Option<FirstUser>, Fatal> {
    match (settings.rabbitmq_defaults, settings.initial_admin.as_deref()) {
        (Some(true), Some(_)) => refuse(
            "initial-admin",
            "cannot be combined with rabbitmq-defaults; set only one of them",
        ),
        (Some(true), None) => Ok(translated),
        (_, name) => FirstUser::admin(name),
    }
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

fn known<T>(value: Option<T>, key: &str) -> Result<T, Fatal> {
    value.ok_or_else(|| Fatal::usage(format!("{key} is not set")))
}

fn refuse<T>(key: &str, problem: impl fmt::Display) -> Result<T, Fatal> {
    Err(Fatal::usage(format!("{key}: {problem}")))
}
