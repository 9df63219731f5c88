//! The definitions that a node imports at its start, before it serves a client.
//!
//! A file in the data directory has the hash of those that were imported last. A start with the same ones imports nothing,
//! and so waits for no leader.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};

use quorate_node::Broker;
use quorate_node::types::{Secret, VhostName};
use quorate_rabbitmq::definitions::{Report, import};
use serde::Deserialize;
use tracing::{error, info, warn};

use crate::exit::Fatal;
use crate::first_user::{retry, store_marker};
use crate::text_file;

const HASH_FILE: &str = "DEFINITIONS_IMPORTED";

/// The files, in the order of their import.
#[derive(Clone, Debug, Default)]
pub(crate) struct Definitions {
    files: Vec<(PathBuf, Secret<String>)>,
    /// The names of the users that they define.
    pub(crate) users: Vec<String>,
    /// They are imported even if they have not changed.
    pub(crate) is_always_imported: bool,
}

#[derive(Deserialize)]
#[serde(expecting = "an object with RabbitMQ's definitions")]
struct Users {
    #[serde(default)]
    users: Vec<User>,
}

#[derive(Deserialize)]
struct User {
    name: String,
}

impl Definitions {
    /// Each path is a file, or a directory of them.
    pub(crate) fn read(paths: &[String]) -> Result<Self, String> {
        let mut all = Self::default();
        for path in paths.iter().map(Path::new) {
            let files = text_file::matching(path)?;
            if files.is_empty() {
                return Err(format!(
                    "definitions: {} is neither a file nor a directory with files",
                    path.display()
                ));
            }
            for file in files {
                let text = text_file::read(&file)?;
                let parsed: Users =
                    serde_json::from_str(&text).map_err(|error| format!("{}: {error}", file.display()))?;
                all.users.extend(parsed.users.into_iter().map(|user| user.name));
                all.files.push((file, Secret(text)));
            }
        }
        Ok(all)
    }

    /// With `is_strict`, a definition that is skipped is an error. Otherwise it is logged, and tried again at the next start.
    pub(crate) async fn import(&self, broker: &Broker, data: &Path, is_strict: bool) -> Result<(), Fatal> {
        // A release with another hash function imports them once more.
        let mut hasher = DefaultHasher::new();
        self.files.iter().for_each(|(_, text)| text.0.hash(&mut hasher));
        let (hash, hash_file) = (hasher.finish().to_string(), data.join(HASH_FILE));
        let known = tokio::fs::read_to_string(&hash_file).await;
        let is_unchanged = known.is_ok_and(|known| known == hash);
        if self.files.is_empty() || (is_unchanged && !self.is_always_imported) {
            return Ok(());
        }
        // A dry run of a later file would miss what the earlier ones define.
        if is_strict && let [(path, text)] = &self.files[..] {
            check_complete(path, &import_file(broker, path, &text.0, true).await?)?;
        }
        let mut is_complete = true;
        for (path, text) in &self.files {
            let report = import_file(broker, path, &text.0, false).await?;
            match check_complete(path, &report) {
                Err(skipped) if is_strict => return Err(skipped),
                Err(skipped) => {
                    error!("{skipped}");
                    is_complete = false;
                }
                Ok(()) => {
                    info!(file = %path.display(), "definitions imported");
                    for note in &report.notes {
                        warn!(file = %path.display(), "{}", note.replace(char::is_control, " "));
                    }
                }
            }
        }
        store_marker(hash_file, if is_complete { hash } else { String::new() }).await
    }
}

async fn import_file(broker: &Broker, path: &Path, text: &str, is_dry_run: bool) -> Result<Report, Fatal> {
    let imported = retry(|| import(broker, VhostName::default(), text.to_owned(), is_dry_run)).await;
    imported.map_err(|error| Fatal::usage(format!("{}: {error}", path.display())))
}

fn check_complete(path: &Path, report: &Report) -> Result<(), Fatal> {
    if report.counts.iter().all(|counts| counts.skipped == 0) {
        return Ok(());
    }
    let notes = report
        .notes
        .iter()
        .map(|note| format!("\n  {}", note.replace(char::is_control, " ")));
    Err(Fatal::usage(format!(
        "{}: some definitions cannot be imported; correct or remove those that are skipped:{}",
        path.display(),
        String::from_iter(notes)
    )))
}
