//! The definitions that a node imports at its start, before it serves a client.
//!
//! The cluster records the hashes of those that it has imported, so a node with a new disk does not import them again. A file in the
//! data directory has the hash of the node's last start. A start with the same definitions waits for no leader.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};

use quorate_node::Broker;
use quorate_node::broker::SetupStep;
use quorate_node::types::{Secret, VhostName};
use quorate_rabbitmq::definitions::{Report, import};
use serde::Deserialize;
use serde_json::Value;
use tracing::{error, info, warn};

use crate::exit::Fatal;
use crate::first_user::{record, retry, wait_if};
use crate::transition::Start;
use crate::{marker, text_file};

const HASH_FILE: &str = "DEFINITIONS_IMPORTED";
/// The hash of each file at the node's last start. It stands in for the cluster's record, which an older release has not left.
const FILES_FILE: &str = "DEFINITION_FILES";
/// The node has left their import out, because an older release has probably done it. The cluster does not record that.
const ASSUMED_FILE: &str = "DEFINITIONS_ASSUMED";
/// The cluster records the hashes of this many files of a directory. Later ones count as changed at every change of the directory.
const FILES_RECORDED_MAX: usize = 150;
const USERS: &str = "users";
/// The kinds of definitions that decide who may do what.
const ACCESS_KINDS: [&str; 3] = [USERS, "permissions", "topic_permissions"];

/// The files, in the order of their import.
#[derive(Clone, Debug, Default)]
pub(crate) struct Definitions {
    files: Vec<(PathBuf, Secret<String>)>,
    /// The names of the users that they define.
    pub(crate) users: Vec<String>,
    /// They are imported even if they have not changed.
    pub(crate) is_always_imported: bool,
    /// A skipped user or permission is an error at every start, because the former one would stay in force.
    pub(crate) needs_all_access: bool,
}

/// The kind and the user of each definition of access in the changed files so far.
#[derive(Default)]
struct ChangedAccess(BTreeSet<(&'static str, String)>);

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

    /// Imports them, unless the cluster has. With `is_strict`, a definition that is skipped is an error, and otherwise logged.
    pub(crate) async fn import(
        &self,
        broker: &Broker,
        data: &Path,
        is_strict: bool,
        start: Start<'_>,
    ) -> Result<(), Fatal> {
        if self.files.is_empty() {
            return Ok(());
        }
        self.import_if_changed(broker, data, is_strict, start).await?;
        marker::store(data.join(FILES_FILE), self.hashes_of_files()).await
    }

    async fn import_if_changed(
        &self,
        broker: &Broker,
        data: &Path,
        is_strict: bool,
        start: Start<'_>,
    ) -> Result<(), Fatal> {
        let (hash, hash_file) = (hash_of(&self.files), data.join(HASH_FILE));
        // Discarded: without the file, the cluster's record decides.
        let previous = tokio::fs::read_to_string(&hash_file).await.ok();
        let assumed_file = data.join(ASSUMED_FILE);
        let imports = match previous {
            _ if self.is_always_imported => true,
            Some(previous) if previous == hash => {
                // An older release has left no record in the cluster.
                if !assumed_file.exists() {
                    record(broker, SetupStep::Definitions, hash, false);
                }
                return Ok(());
            }
            previous => {
                broker.caught_up_once().await;
                let imported = broker.setup_record(SetupStep::Definitions);
                match previous {
                    // The files have changed, perhaps back to earlier ones.
                    Some(_) => imported.last() != Some(&hash),
                    None if imported.contains(&hash) => false,
                    None if start.may_repeat_older_setup(broker) => {
                        warn!(
                            "the definitions are not imported, because an older release may have imported them into this \
                             cluster; if they are new, run `quorate definitions import`"
                        );
                        marker::store(assumed_file, String::new()).await?;
                        return marker::store(hash_file, hash).await;
                    }
                    None => true,
                }
            }
        };
        if imports {
            let known = match broker.setup_record(SetupStep::DefinitionFiles).pop() {
                _ if self.is_always_imported => String::new(),
                Some(known) => known,
                // Discarded: without the file, all count as changed.
                None => (tokio::fs::read_to_string(data.join(FILES_FILE)).await).unwrap_or_default(),
            };
            self.import_files(broker, &known, is_strict).await?;
            let hashes = self.hashes_of_files();
            wait_if(true, record(broker, SetupStep::DefinitionFiles, hashes, true)).await;
            broker.catch_up_if_possible().await;
        }
        // Discarded: it is usually missing, and otherwise only keeps later starts from repeating this record.
        drop(tokio::fs::remove_file(assumed_file).await);
        wait_if(
            true,
            record(broker, SetupStep::Definitions, hash.clone(), imports),
        )
        .await;
        marker::store(hash_file, hash).await
    }

    fn hashes_of_files(&self) -> String {
        let files = self.files.iter().take(FILES_RECORDED_MAX);
        Vec::from_iter(files.map(|file| hash_of(std::slice::from_ref(file)))).join(" ")
    }

    /// `known` has the hashes of the files that have not changed.
    async fn import_files(&self, broker: &Broker, known: &str, is_strict: bool) -> Result<(), Fatal> {
        // A dry run of a later file would miss what the earlier ones define.
        if is_strict && let [(path, text)] = &self.files[..] {
            check_complete(path, &import_file(broker, path, &text.0, true).await?)?;
        }
        let mut changed = ChangedAccess::default();
        for file @ (path, text) in &self.files {
            let hash = hash_of(std::slice::from_ref(file));
            let text = changed.select(&text.0, !known.split(' ').any(|known| known == hash));
            let report = import_file(broker, path, &text, false).await?;
            let lacks_access = (report.counts.iter())
                .any(|counts| counts.skipped > 0 && ACCESS_KINDS.contains(&counts.kind));
            match check_complete(path, &report) {
                Err(skipped) if is_strict || (self.needs_all_access && lacks_access) => return Err(skipped),
                Err(skipped) => error!("{skipped}"),
                Ok(()) => {
                    info!(file = %path.display(), "definitions imported");
                    for note in &report.notes {
                        warn!(file = %path.display(), "{}", note.replace(char::is_control, " "));
                    }
                }
            }
        }
        Ok(())
    }
}

impl ChangedAccess {
    /// What is imported of the next file. One that has not changed must not bring back a deleted user or a former password, but
    /// it still overrides the changed files before it.
    fn select(&mut self, text: &str, has_changed: bool) -> String {
        let Ok(mut file) = serde_json::from_str::<Value>(text) else {
            // The import names the mistake.
            return text.to_owned();
        };
        for kind in ACCESS_KINDS {
            let Some(entries) = file.get_mut(kind).and_then(Value::as_array_mut) else {
                continue;
            };
            let user_of = |entry: &Value| entry[if kind == USERS { "name" } else { "user" }].to_string();
            if has_changed {
                self.0.extend(entries.iter().map(|entry| (kind, user_of(entry))));
            } else {
                entries.retain(|entry| {
                    [kind, USERS]
                        .iter()
                        .any(|kind| self.0.contains(&(kind, user_of(entry))))
                });
            }
        }
        match has_changed {
            true => text.to_owned(),
            false => file.to_string(),
        }
    }
}

/// It is stored, so a test holds its value.
fn hash_of(files: &[(PathBuf, Secret<String>)]) -> String {
    let mut hasher = DefaultHasher::new();
    files.iter().for_each(|(_, text)| text.0.hash(&mut hasher));
    hasher.finish().to_string()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unchanged_file_overrides_a_changed_one_and_brings_back_no_other_user() {
        let mut changed = ChangedAccess::default();
        changed.select(r#"{"users":[{"name":"app","password":"dev"}]}"#, true);
        let later = |users: &[&str]| {
            serde_json::json!({
                "users": Vec::from_iter(users.iter().map(|name| serde_json::json!({ "name": name }))),
                "permissions": Vec::from_iter(users.iter().map(|name| serde_json::json!({ "user": name }))),
                "queues": [{ "name": "jobs" }],
            })
            .to_string()
        };
        assert_eq!(
            changed.select(&later(&["app", "deleted"]), false),
            later(&["app"])
        );
    }

    /// With another hash, every node would import its files again, and so bring back deleted users.
    #[test]
    fn the_hash_is_that_of_release_0_6_0() {
        let file = (
            PathBuf::new(),
            Secret(r#"{"vhosts":[{"name":"shop"}]}"#.to_owned()),
        );
        assert_eq!(hash_of(&[file]), "514501773273523650");
    }
}
