//! `--rabbitmq-defaults`: a node that takes its settings from RabbitMQ's files and variables.
//!
//! All sources become keys of `rabbitmq.conf`. Each part of the translation removes the keys that it honours, and the rest
//! is named in a warning, or refuses the start. No message contains a value that could be a secret.
//!
//! | file | purpose |
//! | --- | --- |
//! | `variables` | the `RABBITMQ_` variables, `rabbitmq-env.conf`, and the data directory |
//! | `keys` | the keys, and the order of their sources |
//! | `conf`, `erlang` | the two file formats |
//! | `listeners` | the ports |
//! | `tls` | the TLS options of a listener |
//! | `logins` | loopback users, the anonymous login and the SASL mechanisms |
//! | `resources` | the heartbeat, and the memory and disk limits |
//! | `users` | the default user and the definitions |
//! | `oauth` | the OAuth 2 plugin |
//! | `ignored` | what is left over, and which of it is unsafe to ignore |
//! | `tools` | `rabbitmqctl`, `rabbitmqadmin` and `rabbitmq-plugins` |

mod conf;
mod erlang;
mod ignored;
mod keys;
mod listeners;
mod logins;
mod oauth;
mod resources;
#[cfg(test)]
mod tests;
mod tls;
pub(crate) mod tools;
mod users;
mod variables;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use quorate_gateway_amqp::Sasl;
use quorate_node::types::{IssuerSettings, QueueType, UserName};

use self::keys::Keys;
pub(crate) use self::variables::Variables;
use crate::first_user::{self, FirstUser};
use crate::gateways::Endpoint;
use crate::settings::Settings;

/// The directory of RabbitMQ's configuration files.
pub(crate) const CONFIG_DIR: &str = "/etc/rabbitmq";

/// What RabbitMQ's configuration asks for, besides the [`Settings`] that it has changed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Translated {
    pub(crate) first_user: Option<FirstUser>,
    /// Listeners that no setting can express.
    pub(crate) endpoints: Vec<Endpoint>,
    /// The port of RabbitMQ's metrics is not opened by default.
    pub(crate) lacks_metrics_port: bool,
    /// That port needs a login.
    pub(crate) metrics_need_login: bool,
    /// They log in from the loopback address only.
    pub(crate) loopback_users: BTreeSet<UserName>,
    pub(crate) sasl: Sasl,
    /// AMQP or the management API needs TLS, certificates or certain interfaces, and the gRPC port must not be a way around that.
    pub(crate) restricts_access: bool,
    /// Definitions are imported even if they have not changed.
    pub(crate) always_imports: bool,
    /// None = classic.
    pub(crate) default_queue_type: Option<QueueType>,
    pub(crate) issuer: Option<Box<IssuerSettings>>,
    pub(crate) pid_file: Option<PathBuf>,
    pub(crate) warnings: Vec<String>,
}

struct Translation<'a> {
    settings: &'a mut Settings,
    /// Whether the setting of this name was given as a flag.
    is_flag: &'a dyn Fn(&str) -> bool,
    keys: Keys,
    /// None without a list of plugins.
    plugins: Option<BTreeSet<String>>,
    result: Translated,
    /// Settings that restrict access, and cannot be honoured. They stop every start.
    restrictions: Vec<String>,
    /// Settings whose absence would lose data. They stop the first start.
    unsafe_to_ignore: Vec<String>,
}

/// Changes the settings that RabbitMQ's configuration has a value for, unless they were given as flags.
pub(crate) fn translate(
    settings: &mut Settings,
    is_flag: &dyn Fn(&str) -> bool,
    mut variables: Variables,
    config_dir: &Path,
) -> Result<Translated, String> {
    let mut result = Translated::default();
    variables.add_file(config_dir, &mut result.warnings)?;
    let mut data = settings.data.clone().unwrap_or_default();
    if !is_flag("data") {
        data = variables.data_dir(data, &mut result.warnings);
    }
    settings.data = Some(data.clone());
    result.pid_file = variables.take("PID_FILE").map(PathBuf::from);
    let mut translation = Translation {
        settings,
        is_flag,
        keys: Keys::read(&mut variables, config_dir, &mut result.warnings)?,
        plugins: keys::plugins(&mut variables, config_dir)?,
        result,
        restrictions: Vec::new(),
        unsafe_to_ignore: Vec::new(),
    };
    translation.check_members(&mut variables);
    translation.default_queue_type();
    translation.loopback_users(config_dir)?;
    let certificates_log_in = translation.mechanisms()?;
    translation.listeners(certificates_log_in)?;
    translation.resources()?;
    translation.users(&data, config_dir)?;
    translation.oauth();
    translation.name_the_rest(&variables, &data);
    if !translation.restrictions.is_empty() {
        return Err(format!(
            "the start is refused, because these settings of RabbitMQ restrict access and cannot be honoured; remove them, or see docs/rabbitmq-image.md:\n  {}",
            translation.restrictions.join("\n  ")
        ));
    }
    let (mut result, unsafe_to_ignore) = (translation.result, translation.unsafe_to_ignore);
    // A later start goes on, because its messages would be unreachable otherwise.
    if first_user::is_first_start(&data) && !unsafe_to_ignore.is_empty() {
        return Err(format!(
            "the first start is refused, because these settings of RabbitMQ cannot be honoured; remove them, or see docs/rabbitmq-image.md:\n  {}",
            unsafe_to_ignore.join("\n  ")
        ));
    }
    let ignored = unsafe_to_ignore.into_iter();
    result
        .warnings
        .extend(ignored.map(|it| format!("not honoured: {it}")));
    Ok(result)
}

impl Translation<'_> {
    fn default_queue_type(&mut self) {
        let Some(key) = self.keys.take("default_queue_type") else {
            return;
        };
        // Erlang's format also has the names of modules.
        match key.value.trim_start_matches("rabbit_").trim_end_matches("_queue") {
            "classic" | "undefined" => {}
            "quorum" => self.result.default_queue_type = Some(QueueType::Quorum),
            "stream" => self.result.default_queue_type = Some(QueueType::Stream),
            _ => self
                .unsafe_to_ignore
                .push(key.invalid("classic, quorum or stream")),
        }
    }

    /// Whether `source` may change a setting. If a flag has set it, that is named.
    fn may_set(&mut self, setting: &str, source: &dyn std::fmt::Display) -> bool {
        let is_flag = (self.is_flag)(&setting.replace('-', "_"));
        if is_flag {
            self.result
                .warnings
                .push(format!("{source} is overridden by --{setting}"));
        }
        !is_flag
    }
}
