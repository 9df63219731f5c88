//! The keys of `rabbitmq.conf`, from all sources. Each source overrides those before it:
//!
//! 1. the variables of the AMQP port,
//! 2. `rabbitmq.conf`, and then the files of `conf.d` by name,
//! 3. `rabbitmq.config` or `advanced.config`,
//! 4. Erlang's `ERL_FLAGS`, and then the `_ERL_ARGS` variables,
//! 5. the variables of the default user.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use super::{Variables, conf, erlang};
use crate::text_file;

/// A key and its value. It is displayed as its name and source.
#[derive(Clone)]
pub(super) struct Key {
    pub(super) name: String,
    pub(super) value: String,
    /// A file and its line, or a variable.
    pub(super) source: String,
}

/// The keys that have not been honoured yet.
#[derive(Default)]
pub(super) struct Keys(BTreeMap<String, Key>);

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name.escape_debug(), self.source)
    }
}

impl Key {
    /// An integer may have any of Erlang's forms.
    pub(super) fn parse<T: FromStr>(&self, expected: &str) -> Result<T, String> {
        let as_integer = || erlang::decimal(&self.value)?.parse().ok();
        let parsed = self.value.parse().ok().or_else(as_integer);
        parsed.ok_or_else(|| self.invalid(expected))
    }

    pub(super) fn invalid(&self, expected: &str) -> String {
        format!("{self}: {:?} is not {expected}", self.value)
    }

    /// Its value as a boolean, in any case.
    pub(super) fn as_bool(&self) -> Option<bool> {
        self.value.to_ascii_lowercase().parse().ok()
    }

    /// Whether it is this key, or one below it.
    pub(super) fn is_under(&self, prefix: &str) -> bool {
        let rest = self.name.strip_prefix(prefix);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    }
}

impl Keys {
    pub(super) fn read(
        variables: &mut Variables,
        config_dir: &Path,
        warnings: &mut Vec<String>,
    ) -> Result<Self, String> {
        let mut keys = Self::default();
        let [main, others, advanced] = [
            ("CONFIG_FILE", "rabbitmq"),
            ("CONFIG_FILES", "conf.d/*.conf"),
            ("ADVANCED_CONFIG_FILE", "advanced.config"),
        ]
        .map(|(name, default)| variables.path(name, config_dir.join(default)));
        let candidates = ["", ".config", ".conf"].map(|ending| {
            let mut path = main.clone().into_os_string();
            path.push(ending);
            PathBuf::from(path)
        });
        for path in candidates.iter().chain([&advanced]) {
            text_file::is_file(path)?;
        }
        let found = candidates.iter().find(|path| path.is_file());
        if found.is_none() && main != config_dir.join("rabbitmq") && !main.is_dir() {
            warnings.push(format!("RABBITMQ_CONFIG_FILE: {} does not exist", main.display()));
        }
        let is_erlang = match found {
            Some(path) => erlang::is_format_of(&text_file::read(path)?),
            None => false,
        };
        let (main_conf, erlang) = match is_erlang {
            true => (None, found),
            false => (found, Some(&advanced).filter(|path| path.is_file())),
        };
        for path in candidates.iter().chain([&advanced]) {
            if path.is_dir() && path.extension().is_some() {
                warnings.push(format!(
                    "{} is ignored: it is a directory; check its mount",
                    path.display()
                ));
            } else if let Some(main) =
                found.filter(|main| path.is_file() && *main != path && erlang != Some(path))
            {
                warnings.push(format!(
                    "{} is ignored, because {} is used",
                    path.display(),
                    main.display()
                ));
            }
        }
        let others = text_file::matching(&others)?;
        let near_misses =
            ["rabbitmq.conf.txt", "conf.d"].map(|name| text_file::matching(&config_dir.join(name)));
        let near_misses = near_misses.into_iter().flatten().flatten();
        for path in near_misses
            .filter(|path| path.extension().is_none_or(|it| it != "conf") && !others.contains(path))
        {
            warnings.push(format!(
                "{} is ignored, because its name does not end in .conf",
                path.display()
            ));
        }
        for path in main_conf.into_iter().chain(&others) {
            conf::add_file(&mut keys, path, variables, 0)?;
        }
        if let Some(path) = erlang {
            erlang::add_file(&mut keys, path)?;
        }
        for name in ["ERL_AFLAGS", "ERL_FLAGS", "ERL_ZFLAGS"] {
            let arguments = variables.take_any(name).unwrap_or_default();
            erlang::add_arguments(&mut keys, &arguments, name, warnings)?;
        }
        for name in [
            "SERVER_ERL_ARGS",
            "SERVER_ADDITIONAL_ERL_ARGS",
            "SERVER_START_ARGS",
        ] {
            let arguments = variables.take(name).unwrap_or_default();
            erlang::add_arguments(&mut keys, &arguments, &format!("RABBITMQ_{name}"), warnings)?;
        }
        keys.add_variables(variables)?;
        Ok(keys)
    }

    fn add_variables(&mut self, variables: &mut Variables) -> Result<(), String> {
        for name in ["DEFAULT_USER", "DEFAULT_PASS", "DEFAULT_VHOST"] {
            if let Some(value) = variables.take_or_read(name)? {
                self.set(&name.to_lowercase(), &value, &format!("RABBITMQ_{name}"));
            }
        }
        if self.iter().any(|key| key.is_under("listeners.tcp")) {
            return Ok(());
        }
        let (ip, port) = (variables.take("NODE_IP_ADDRESS"), variables.take("NODE_PORT"));
        if ip.is_some() || port.is_some() {
            let source = if port.is_some() {
                "RABBITMQ_NODE_PORT"
            } else {
                "RABBITMQ_NODE_IP_ADDRESS"
            };
            let ip = ip.filter(|ip| ip != "auto").map_or_default(|ip| ip + ":");
            self.set(
                "listeners.tcp.default",
                &(ip + port.as_deref().unwrap_or("5672")),
                source,
            );
        }
        Ok(())
    }

    pub(super) fn set(&mut self, name: &str, value: &str, source: &str) {
        let [name, value, source] = [name, value, source].map(str::to_owned);
        self.0.insert(name.clone(), Key { name, value, source });
    }

    pub(super) fn get(&self, name: &str) -> Option<&Key> {
        self.0.get(name)
    }

    pub(super) fn take(&mut self, name: &str) -> Option<Key> {
        self.0.remove(name)
    }

    pub(super) fn take_bool(&mut self, name: &str) -> Result<Option<bool>, String> {
        let value = |key: Key| key.as_bool().ok_or_else(|| key.invalid("true or false"));
        self.take(name).map(value).transpose()
    }

    /// Removes a key and those below it.
    pub(super) fn take_all(&mut self, prefix: &str) -> Vec<Key> {
        let taken = self.0.extract_if(.., |_, key| key.is_under(prefix));
        taken.map(|(_, key)| key).collect()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Key> {
        self.0.values()
    }
}

/// The enabled plugins, if a variable or a file lists them.
pub(super) fn plugins(
    variables: &mut Variables,
    config_dir: &Path,
) -> Result<Option<BTreeSet<String>>, String> {
    let path = plugins_file(variables, config_dir);
    match variables.take("ENABLED_PLUGINS") {
        Some(all) if all == "ALL" => Ok(None),
        Some(list) => Ok(Some(quorate_values::items(&[list]).map(str::to_owned).collect())),
        None if text_file::is_file(&path)? => erlang::read_atoms(&path).map(Some),
        None => Ok(None),
    }
}

pub(super) fn plugins_file(variables: &mut Variables, config_dir: &Path) -> PathBuf {
    variables.path("ENABLED_PLUGINS_FILE", config_dir.join("enabled_plugins"))
}
