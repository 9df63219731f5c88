//! Names the keys, variables and plugins that were not honoured, and RabbitMQ's data.

use std::path::{Path, PathBuf};

use super::keys::Key;
use super::{Translation, Variables};

/// The plugins whose function is built in.
pub(super) const BUILT_IN_PLUGINS: [&str; 7] = [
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

impl Translation<'_> {
    pub(super) fn check_mechanisms(&mut self) {
        let mechanisms = Vec::from_iter(self.keys.iter().filter(|key| key.is_under("auth_mechanisms")));
        if let Some(key) = mechanisms.first()
            && !mechanisms.iter().any(|key| key.value.ends_with("PLAIN"))
        {
            let problem = format!("{key}: logins with a password cannot be turned off");
            self.unsafe_to_ignore.push(problem);
        }
    }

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
        for key in self.keys.iter().filter(|key| !is_as_here(key)) {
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
            let danger = (name == "rabbitmq_trust_store").then_some(NO_REVOCATION);
            ignored.push((format!("the plugin {}", name.escape_debug()), danger));
        }
        for (name, danger) in ignored {
            match danger {
                Some(danger) => self.unsafe_to_ignore.push(format!("{name}: {danger}")),
                None => self.result.warnings.push(format!("{name} is ignored")),
            }
        }
        self.result.warnings.extend(data_of_rabbitmq(data));
    }
}

/// Whether the key asks for what a node does anyway.
fn is_as_here(key: &Key) -> bool {
    let is_internal = key.value.trim_start_matches("rabbit_auth_backend_") == "internal";
    // In a pair of Erlang terms, the backend that authenticates has become a part of the name.
    (key.is_under("auth_backends") && is_internal && !key.name.contains("rabbit_"))
        || (key.is_under("auth_mechanisms") && key.value.ends_with("PLAIN"))
        || (key.name == "log.console" && key.as_bool() == Some(true))
        || (key.name == "log.file" && key.as_bool() == Some(false))
}

/// Why ignoring a key would open access or lose data.
fn danger_of_key(key: &Key) -> Option<&'static str> {
    let (name, is_on) = (
        key.name.as_str(),
        key.as_bool() != Some(false) && key.value != "none",
    );
    let danger = match name {
        _ if key.is_under("auth_backends") => "only the users and permissions of this node are checked",
        _ if key.is_under(MEMBERS) && is_on => NO_CLUSTER,
        "cluster_formation.peer_discovery_backend" if !key.value.ends_with("classic_config") => NO_CLUSTER,
        "definitions.import_backend" | "definitions.https.url" => {
            "definitions are read from local files only"
        }
        "raft.data_dir" | "ra.data_dir" | "mnesia.dir" => OTHER_VOLUME,
        "management.disable_basic_auth" if is_on => "the management API accepts passwords",
        "prometheus.authentication.enabled" if is_on => "RabbitMQ's metrics are served without a login",
        _ if key.is_under("management.restrictions") && is_on => "an administrator can change everything",
        _ if name.ends_with(".crl_check") && is_on || name.contains(".verify_fun") => NO_REVOCATION,
        _ => return None,
    };
    Some(danger)
}

fn danger_of_variable(name: &str) -> Option<&'static str> {
    match name {
        "RABBITMQ_QUORUM_DIR" => Some(OTHER_VOLUME),
        _ if name.starts_with("RABBITMQ_SSL_") || name.starts_with("RABBITMQ_MANAGEMENT_SSL_") => {
            Some("clients would connect without TLS; set listeners.ssl or management.ssl in rabbitmq.conf")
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
