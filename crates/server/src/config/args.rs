//! The arguments of `quorate serve`, and the sources of its settings.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use quorate_node::Recovery;
use quorate_node::types::{Secret, UserName};
use quorate_values::text;

use super::{Config, refuse};
use crate::exit::Fatal;
use crate::rabbitmq::{self, CONFIG_DIR, Translated, Variables};
use crate::recovery;
use crate::settings::{Overrides, Settings};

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
    pub(super) overrides: Overrides,
}

impl ServeArgs {
    /// Reads the file, merges all sources, and validates the result.
    pub(crate) fn load(self) -> Result<Config, Fatal> {
        let in_file = |problem: String| {
            let path = self.config.as_deref().unwrap_or(Path::new("settings"));
            Fatal::usage(format!("{}: {problem}", path.display()))
        };
        let restart = recovery::Restart::of_process();
        let read = |path: &PathBuf| match restart.as_ref().and_then(|restart| restart.piped_file.clone()) {
            Some(text) => Ok(text),
            None => io::read_to_string(text::decode(File::open(path)?)),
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
