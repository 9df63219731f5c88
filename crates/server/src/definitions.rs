//! The definitions that a node imports at its start, before it serves a client.
//!
//! A definition is imported once, because a second import would bring back what an operator has deleted since. So the cluster records
//! the hashes of the files that it has imported, and of the definitions that it has skipped, which each start tries again. Files in the
//! data directory have the hashes of the node's last start. A start with the same definitions waits for no leader.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::path::{Path, PathBuf};

use quorate_node::broker::SetupStep;
use quorate_node::types::{Secret, VhostName};
use quorate_node::{Broker, BrokerError};
use quorate_rabbitmq::definitions::{Report, Selection, import, import_selected};
use serde::Deserialize;
use tracing::{error, info, warn};

use crate::exit::Fatal;
use crate::first_user::{record, retry, wait_if};
use crate::transition::Start;
use crate::{marker, text_file};

const HASH_FILE: &str = "DEFINITIONS_IMPORTED";
/// The hash of each file at the node's last start.
const FILES_FILE: &str = "DEFINITION_FILES";
/// The node has left their import out, because an older release has probably done it. The cluster does not record that.
const ASSUMED_FILE: &str = "DEFINITIONS_ASSUMED";
/// A list in the cluster's record has at most this many hashes, so that it fits into a global parameter.
const HASHES_RECORDED_MAX: usize = 150;
/// The kinds of definitions that decide who may do what.
const ACCESS_KINDS: [&str; 3] = ["users", "permissions", "topic_permissions"];

type Hashes = BTreeSet<String>;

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
        let hash = hash_of(self.files.iter().map(|(_, text)| &text.0));
        let assumed_file = data.join(ASSUMED_FILE);
        // Discarded: without the file, the cluster's record decides.
        let previous = tokio::fs::read_to_string(data.join(HASH_FILE)).await.ok();
        let is_unchanged = previous.as_ref() == Some(&hash) && !self.is_always_imported;
        if !is_unchanged {
            broker.caught_up_once().await;
        }
        let imported = broker.setup_record(SetupStep::Definitions);
        let is_imported = match previous {
            _ if self.is_always_imported => false,
            // The files may have changed back to earlier ones.
            Some(_) => is_unchanged || imported.last() == Some(&hash),
            None => imported.contains(&hash),
        };

        if is_imported {
            tokio::spawn(self.clone().retry_skipped(broker.clone()));
            // An older release has left no record in the cluster.
            if !assumed_file.exists() {
                record(broker, SetupStep::Definitions, hash.clone(), false);
            }
        } else if previous.is_none() && !self.is_always_imported && start.may_repeat_older_setup(broker) {
            warn!(
                "the definitions are not imported, because an older release may have imported them into this \
                 cluster; if they are new, run `quorate definitions import`"
            );
            marker::store(assumed_file, String::new()).await?;
        } else {
            self.import_changes(broker, data, is_strict).await?;
            // Discarded: it is usually missing, and otherwise only keeps later starts from repeating this record.
            drop(tokio::fs::remove_file(assumed_file).await);
            wait_if(true, record(broker, SetupStep::Definitions, hash.clone(), true)).await;
            broker.catch_up_if_possible().await;
        }
        marker::store(data.join(HASH_FILE), hash).await?;
        marker::store(data.join(FILES_FILE), joined(&self.hashes(), usize::MAX)).await
    }

    fn hashes(&self) -> Hashes {
        self.files.iter().map(|(_, text)| hash_of([&text.0])).collect()
    }

    async fn import_changes(&self, broker: &Broker, data: &Path, is_strict: bool) -> Result<(), Fatal> {
        let mut known = Hashes::new();
        if !self.is_always_imported {
            // Discarded: without the file, the cluster's record decides.
            let own = (tokio::fs::read_to_string(data.join(FILES_FILE)).await).unwrap_or_default();
            known = &recorded(broker, SetupStep::DefinitionFiles) | &split(&own);
        }
        // A dry run of a later file would miss what the earlier ones define.
        if is_strict && let [(path, text)] = &self.files[..] {
            let dry_run = retry(|| import(broker, VhostName::default(), text.0.clone(), true)).await;
            check_complete(path, &dry_run.map_err(|error| unusable(path, &error))?)?;
        }
        self.import_files(broker, &known, is_strict).await?;
        let hashes = joined(&self.hashes(), HASHES_RECORDED_MAX);
        wait_if(true, record(broker, SetupStep::DefinitionFiles, hashes, true)).await;
        Ok(())
    }

    /// It runs beside the start, so that a node without a majority still serves its operator.
    async fn retry_skipped(self, broker: Broker) {
        broker.caught_up_once().await;
        if !recorded(&broker, SetupStep::SkippedDefinitions).is_empty()
            && let Err(failed) = self.import_files(&broker, &self.hashes(), false).await
        {
            error!("{failed}");
        }
    }

    /// Imports the files that are not `known`, and the definitions that were skipped before.
    async fn import_files(&self, broker: &Broker, known: &Hashes, is_strict: bool) -> Result<(), Fatal> {
        let skipped_before = recorded(broker, SetupStep::SkippedDefinitions);
        let count_skipped = |reports: &[Report]| reports.iter().map(|report| report.skipped.len()).sum();
        let mut reports = self.import_each(broker, known, &skipped_before).await?;
        // A file may need what a later one defines.
        let mut count_before = usize::MAX;
        while self.files.len() > 1 && (1..count_before).contains(&count_skipped(&reports)) {
            count_before = count_skipped(&reports);
            reports = self.import_each(broker, known, &skipped_before).await?;
        }

        let mut skipped = skipped_before.clone();
        for ((path, _), report) in self.files.iter().zip(&reports) {
            for label in &report.labels {
                skipped.remove(&hash_of([label]));
            }
            skipped.extend(report.skipped.iter().map(|label| hash_of([label])));
            self.log(path, report, is_strict)?;
        }
        if skipped != skipped_before {
            let hashes = joined(&skipped, HASHES_RECORDED_MAX);
            wait_if(true, record(broker, SetupStep::SkippedDefinitions, hashes, true)).await;
        }
        Ok(())
    }

    /// A known file still overrides the changed files before it.
    async fn import_each(
        &self,
        broker: &Broker,
        known: &Hashes,
        skipped: &Hashes,
    ) -> Result<Vec<Report>, Fatal> {
        let mut wanted = skipped.clone();
        let mut reports = Vec::new();
        for (path, Secret(text)) in &self.files {
            let is_known = known.contains(&hash_of([text]));
            let selection: Selection<'_> = &|label| !is_known || wanted.contains(&hash_of([label]));
            let imported = retry(|| import_selected(broker, text.clone(), selection)).await;
            let report = imported.map_err(|error| unusable(path, &error))?;
            wanted.extend(report.labels.iter().map(|label| hash_of([label])));
            reports.push(report);
        }
        Ok(reports)
    }

    fn log(&self, path: &Path, report: &Report, is_strict: bool) -> Result<(), Fatal> {
        let lacks_access =
            (report.counts.iter()).any(|counts| counts.skipped > 0 && ACCESS_KINDS.contains(&counts.kind));
        match check_complete(path, report) {
            Err(skipped) if is_strict || (self.needs_all_access && lacks_access) => return Err(skipped),
            Err(skipped) => error!("{skipped}"),
            Ok(()) if report.labels.is_empty() => {}
            Ok(()) => {
                info!(file = %path.display(), "definitions imported");
                for note in &report.notes {
                    warn!(file = %path.display(), "{}", note.replace(char::is_control, " "));
                }
            }
        }
        Ok(())
    }
}

/// It is stored, so a test holds its value.
fn hash_of(texts: impl IntoIterator<Item = impl Hash>) -> String {
    let mut hasher = DefaultHasher::new();
    texts.into_iter().for_each(|text| text.hash(&mut hasher));
    hasher.finish().to_string()
}

fn recorded(broker: &Broker, step: SetupStep) -> Hashes {
    split(&broker.setup_record(step).concat())
}

fn split(list: &str) -> Hashes {
    list.split_whitespace().map(str::to_owned).collect()
}

fn joined(hashes: &Hashes, count_max: usize) -> String {
    Vec::from_iter(hashes.iter().take(count_max).map(String::as_str)).join(" ")
}

fn unusable(path: &Path, error: &BrokerError) -> Fatal {
    Fatal::usage(format!("{}: {error}", path.display()))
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

    /// With another hash, every node would import its files again, and so bring back deleted users.
    #[test]
    fn the_hash_is_that_of_release_0_6_0() {
        assert_eq!(hash_of([r#"{"vhosts":[{"name":"shop"}]}"#]), "514501773273523650");
    }
}
