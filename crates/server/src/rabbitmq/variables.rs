//! The `RABBITMQ_` variables. Names are given here without that prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::text_file;

const PREFIX: &str = "RABBITMQ_";
/// The name of the data directory below RabbitMQ's.
const DATA_NAME: &str = "quorate";

/// All variables of the process, and which of them were used.
#[derive(Debug, Default)]
pub(crate) struct Variables {
    values: BTreeMap<String, String>,
    used: BTreeSet<String>,
}

impl<K: Into<String>, V: Into<String>> FromIterator<(K, V)> for Variables {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(pairs: I) -> Self {
        let pairs = pairs.into_iter().map(|(name, value)| (name.into(), value.into()));
        Self {
            values: pairs.filter(|(name, value)| is_set(name, value)).collect(),
            used: BTreeSet::new(),
        }
    }
}

/// As in RabbitMQ, an empty variable counts as unset, except that an empty list of plugins enables none.
fn is_set(name: &str, value: &str) -> bool {
    !value.is_empty() || name == "RABBITMQ_ENABLED_PLUGINS"
}

impl Variables {
    pub(crate) fn of_process() -> Result<Self, String> {
        let pairs = std::env::vars_os().filter_map(|(name, value)| {
            let name = name.into_string().ok()?;
            match value.into_string() {
                Ok(value) => Some(Ok((name, value))),
                Err(_) => name
                    .starts_with(PREFIX)
                    .then(|| Err(format!("{name}: is not UTF-8"))),
            }
        });
        pairs.collect()
    }

    /// Adds the plain assignments of `rabbitmq-env.conf`, which is a shell script. The process's variables win.
    pub(super) fn add_file(&mut self, config_dir: &Path, warnings: &mut Vec<String>) -> Result<(), String> {
        let path = self.path("CONF_ENV_FILE", config_dir.join("rabbitmq-env.conf"));
        if !text_file::is_file(&path)? {
            return Ok(());
        }
        let mut values = BTreeMap::new();
        for (line, number) in text_file::read(&path)?.lines().zip(1..) {
            let line = line.split(" #").next().unwrap_or_default().trim();
            let assignment = line.strip_prefix("export ").unwrap_or(line).split_once('=');
            match assignment.filter(|(name, value)| !name.contains(' ') && is_plain(value)) {
                _ if line.is_empty() || line.starts_with('#') => {}
                Some((name, value)) => {
                    let name = format!("{PREFIX}{}", name.trim_start_matches(PREFIX));
                    values.insert(name, unquoted(value).to_owned());
                }
                None if may_restrict_access(line) => {
                    return Err(format!(
                        "{}:{number} may restrict access, and only plain assignments are read; write the value out",
                        path.display()
                    ));
                }
                None => warnings.push(format!(
                    "{}:{number} is ignored: only plain assignments are read",
                    path.display()
                )),
            }
        }
        values.retain(|name, value| is_set(name, value));
        values.append(&mut self.values);
        self.values = values;
        Ok(())
    }

    pub(super) fn take(&mut self, name: &str) -> Option<String> {
        self.take_any(&format!("{PREFIX}{name}"))
    }

    /// Does not count as a use.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.values.get(&format!("{PREFIX}{name}")).map(String::as_str)
    }

    /// A variable with any name.
    pub(super) fn take_any(&mut self, name: &str) -> Option<String> {
        self.used.insert(name.to_owned());
        self.values.get(name).cloned()
    }

    /// The value of a variable, or the content of the file that its `_FILE` form names.
    pub(super) fn take_or_read(&mut self, name: &str) -> Result<Option<String>, String> {
        match (self.take(name), self.take(&format!("{name}_FILE"))) {
            (value, None) => Ok(value),
            (Some(_), Some(_)) => Err(format!("set only one of {PREFIX}{name} and {PREFIX}{name}_FILE")),
            (None, Some(path)) => {
                let problem = |problem| format!("{PREFIX}{name}_FILE: {problem}");
                match text_file::read(Path::new(&path))
                    .map_err(problem)?
                    .trim_end_matches('\n')
                {
                    "" => Err(problem(format!("{path} is empty"))),
                    value => Ok(Some(value.to_owned())),
                }
            }
        }
    }

    pub(super) fn path(&mut self, name: &str, default: PathBuf) -> PathBuf {
        self.take(name).map_or(default, PathBuf::from)
    }

    /// The data goes where RabbitMQ's would, because the volume is mounted there. Data in `configured` stays in use.
    pub(super) fn data_dir(&mut self, configured: PathBuf, warnings: &mut Vec<String>) -> PathBuf {
        let base = self.take("MNESIA_DIR").or_else(|| self.take("MNESIA_BASE"));
        let Some(wanted) = base
            .map(|base| Path::new(&base).join(DATA_NAME))
            .filter(|it| *it != configured)
        else {
            return configured;
        };
        if !configured.join("IDENTITY").exists() {
            return wanted;
        }
        warnings.push(format!(
            "RABBITMQ_MNESIA_BASE or RABBITMQ_MNESIA_DIR is not honoured, because {} has data: messages stay there, and are lost with \
             its volume; stop the node and move that directory to {}",
            configured.display(),
            wanted.display()
        ));
        configured
    }

    /// The full names of RabbitMQ's variables that were not used.
    pub(super) fn unused(&self) -> impl Iterator<Item = &str> {
        let names = self.values.keys().filter(|name| name.starts_with(PREFIX));
        names
            .filter(|name| !self.used.contains(*name))
            .map(String::as_str)
    }
}

/// Whether a line of a shell script includes another script, or names a variable that can lead to a restriction.
fn may_restrict_access(line: &str) -> bool {
    let names = [
        "CONFIG_FILE",
        "DEFAULT_USER",
        "DEFAULT_PASS",
        "ENABLED_PLUGINS",
        "NODE_IP_ADDRESS",
        "SSL_",
    ];
    let has_arguments = line.contains("SERVER_") && line.contains("_ARGS");
    line.starts_with(". ")
        || line.starts_with("source ")
        || has_arguments
        || names.iter().any(|name| line.contains(name))
}

/// Whether a shell reads it as one word, without an expansion, that ends on this line.
fn is_plain(value: &str) -> bool {
    let inner = unquoted(value);
    let ends_word = |c: char| match inner.len() < value.len() {
        true => value.starts_with(c),
        false => c.is_whitespace() || ";&|'\"\\".contains(c),
    };
    !inner.contains(['$', '`']) && !inner.replace("\\\"", "").contains(ends_word)
}

/// Without a pair of quotes around it.
pub(super) fn unquoted(text: &str) -> &str {
    let inner = |quote| text.strip_circumfix(quote, quote);
    inner('"').or_else(|| inner('\'')).unwrap_or(text)
}
