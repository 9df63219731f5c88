//! Names the keys, variables and plugins that were not honoured, and RabbitMQ's data.

use std::path::{Path, PathBuf};

use super::keys::Key;
use super::{Translation, Variables, tls};

/// The plugins whose function is built in.
pub(super) const BUILT_IN_PLUGINS: [&str; 8] = [
    "rabbitmq_amqp1_0",
    "rabbitmq_auth_mechanism_ssl",
    "rabbitmq_consistent_hash_exchange",
    "rabbitmq_delayed_message_exchange",
    "rabbitmq_management",
    "rabbitmq_management_agent",
    "rabbitmq_prometheus",
    "rabbitmq_web_dispatch",
];

const MEMBERS: &str = "cluster_formation.classic_config.nodes";
const NO_CLUSTER: &str =
    "this is a single node, whose messages would not be replicated; see docs/install.md for a cluster";
const OTHER_VOLUME: &str =
    "messages would be stored outside that directory; set QUORATE_DATA to a directory in it";
const NO_REVOCATION: &str = "client certificates are checked against the CA only";

/// The keys that pass options to a listener's socket.
const SOCKET_OPTIONS: [&str; 4] = [
    "tcp_listen_options",
    "management.listener",
    "management.tcp",
    "prometheus.tcp",
];
/// A listener with TLS takes its keys, so one that is left belongs to a listener that was not recognised.
const TLS_OPTIONS: [&str; 4] = [
    "management.ssl",
    "management.tcp.ssl",
    "prometheus.ssl",
    "prometheus.tcp.ssl",
];

/// Why a setting cannot be ignored.
enum Danger {
    /// It restricts access.
    Access(&'static str),
    /// Data would be lost.
    Data(&'static str),
}

impl Translation<'_> {
    /// A list of cluster members that names only this node asks for a single node.
    pub(super) fn check_members(&mut self, variables: &mut Variables) {
        let hostname = variables.take_any("HOSTNAME");
        let hostname = hostname.or_else(|| std::fs::read_to_string("/proc/sys/kernel/hostname").ok());
        let hostname = hostname.unwrap_or_default();
        let name = variables.get("NODENAME").unwrap_or("rabbit");
        let (name, host) = name.split_once('@').unwrap_or((name, hostname.trim()));
        let short = |host: &str| host.split('.').next().unwrap_or_default().to_ascii_lowercase();
        let is_own = |key: &Key| match key.value.split_once('@') {
            Some((its_name, its_host)) => {
                let is_short_form =
                    !(its_host.contains('.') && host.contains('.')) && short(its_host) == short(host);
                its_name == name && (its_host == host || its_host == "localhost" || is_short_form)
            }
            None => matches!(key.value.as_str(), "disc" | "disk"),
        };
        if self.keys.iter().filter(|key| key.is_under(MEMBERS)).all(is_own) {
            self.keys.take_all(MEMBERS);
        }
    }

    pub(super) fn name_the_rest(&mut self, variables: &Variables, data: &Path) {
        let mut ignored = Vec::new();
        for key in self
            .keys
            .iter()
            .filter(|key| !is_as_here(key, self.result.issuer.is_some()))
        {
            ignored.push((key.to_string(), danger_of_key(key)));
        }
        ignored.extend(
            variables
                .unused()
                .map(|name| (name.to_owned(), danger_of_variable(name))),
        );
        for name in self
            .plugins
            .iter()
            .flatten()
            .filter(|name| !BUILT_IN_PLUGINS.contains(&name.as_str()))
        {
            let danger = (name == "rabbitmq_trust_store").then_some(Danger::Access(NO_REVOCATION));
            ignored.push((format!("the plugin {}", name.escape_debug()), danger));
        }
        for (name, danger) in ignored {
            match danger {
                Some(Danger::Access(why)) => self.restrictions.push(format!("{name}: {why}")),
                Some(Danger::Data(why)) => self.unsafe_to_ignore.push(format!("{name}: {why}")),
                None => self.result.warnings.push(format!("{name} is ignored")),
            }
        }
        self.result.warnings.extend(data_of_rabbitmq(data));
    }
}

/// Whether the key asks for what a node does anyway.
fn is_as_here(key: &Key, has_issuer: bool) -> bool {
    // In a pair of Erlang terms, the backend that authenticates has become a part of the name.
    let is_internal =
        key.value.trim_start_matches("rabbit_auth_backend_") == "internal" && !key.name.contains("rabbit_");
    (key.is_under("auth_backends") && is_internal)
        || (is_http_backend(key) && is_internal && !has_issuer)
        || tls::is_default_version(key)
        || (key.name == "log.console" && key.as_bool() == Some(true))
        || (key.name == "log.file" && key.as_bool() == Some(false))
}

/// The second name is that of Erlang's format.
fn is_http_backend(key: &Key) -> bool {
    key.is_under("http_dispatch.auth_backends") || key.is_under("web_dispatch.auth_backends")
}

fn danger_of_key(key: &Key) -> Option<Danger> {
    let is_on = key.as_bool() != Some(false) && key.value != "none";
    let access = access_opened_without(key, is_on).map(Danger::Access);
    access.or_else(|| data_lost_without(key, is_on).map(Danger::Data))
}

fn access_opened_without(key: &Key, is_on: bool) -> Option<&'static str> {
    let name = key.name.as_str();
    let last = name.rsplit('.').next().unwrap_or_default();
    Some(match name {
        _ if key.is_under("auth_backends") => "only the users and permissions of this node are checked",
        _ if is_http_backend(key) => "HTTP has the same logins as AMQP",
        "definitions.import_backend" | "definitions.https.url" => {
            "definitions are read from local files only"
        }
        _ if !is_on => return None,
        "credential_validator.validation_backend" if key.value.ends_with("accept_everything") => return None,
        _ if key.is_under("credential_validator") => "a user can be given any password",
        "management.disable_basic_auth" => "the management API accepts passwords",
        "management.require_auth_for_api_reference" => "/openapi.json needs no login",
        _ if key.is_under("management.restrictions") => "an administrator can change everything",
        _ if matches!(
            last,
            "connection_max" | "ranch_connection_max" | "max_connections"
        ) =>
        {
            return (key.value == "0").then_some("clients could connect");
        }
        _ if TLS_OPTIONS.iter().any(|prefix| key.is_under(prefix)) || name.contains(".ssl_opts") => {
            "that listener would have no TLS; give it management.ssl.port or prometheus.ssl.port, and a certfile"
        }
        "proxy_protocol" => "set QUORATE_PROXY_PROTOCOL_FROM to the addresses of the proxies instead",
        _ if key.is_under("trust_store") || last == "crl_check" || name.contains(".verify_fun") => {
            NO_REVOCATION
        }
        _ if SOCKET_OPTIONS.iter().any(|prefix| key.is_under(prefix))
            && name
                .split('.')
                .any(|part| matches!(part, "ip" | "ifaddr" | "bind_to_device")) =>
        {
            "give the address in listeners.tcp, management.tcp.ip or prometheus.tcp.ip instead"
        }
        _ => return None,
    })
}

fn data_lost_without(key: &Key, is_on: bool) -> Option<&'static str> {
    Some(match key.name.as_str() {
        _ if key.is_under(MEMBERS) && is_on => NO_CLUSTER,
        "cluster_formation.peer_discovery_backend" if !key.value.ends_with("classic_config") => NO_CLUSTER,
        "raft.data_dir" | "ra.data_dir" | "mnesia.dir" => OTHER_VOLUME,
        _ => return None,
    })
}

fn danger_of_variable(name: &str) -> Option<Danger> {
    match name {
        "RABBITMQ_QUORUM_DIR" => Some(Danger::Data(OTHER_VOLUME)),
        _ if name.starts_with("RABBITMQ_SSL_") || name.starts_with("RABBITMQ_MANAGEMENT_SSL_") => {
            Some(Danger::Access(
                "clients would connect without TLS; set listeners.ssl or management.ssl in rabbitmq.conf",
            ))
        }
        _ => None,
    }
}

/// A warning for each directory of a RabbitMQ node beside the data directory, or around it.
fn data_of_rabbitmq(data: &Path) -> Vec<String> {
    let parent = data.parent().unwrap_or(data);
    let siblings = parent
        .read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    // The contents of a node's directory may be readable only by RabbitMQ's user.
    let has_data = |dir: &PathBuf| {
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        dir.join("msg_stores").exists()
            || (dir.is_dir() && name.starts_with("rabbit@") && !name.ends_with("-plugins-expand"))
    };
    let warning = |dir: PathBuf| {
        format!(
            "{} has RabbitMQ's data, which is neither read nor changed: its messages, queues and users are not here; \
             docs/rabbitmq.md shows how to move them",
            dir.display()
        )
    };
    siblings
        .chain([parent.to_owned()])
        .filter(has_data)
        .map(warning)
        .collect()
}
