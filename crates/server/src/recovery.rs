//! The program's part in backups and recoveries: pipes, `verify-backup`, the restart in a recovery, and the marker of a superseded
//! node.

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anstream::println;
use clap::Args;
use quorate_node::private;
use quorate_node::types::ShardId;
use quorate_node::{Backup, Failure, Node, RESTORE_FILE, Recovery, StartError, Survivors, restore};
use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::exit::{self, Exit, Fatal};
use crate::{marker, output};

/// Keeps a superseded node from serving again while it cannot reach the new cluster.
const SUPERSEDED_FILE: &str = "SUPERSEDED";
/// Holds a [`Restart`] as JSON. Only this program sets it.
const RESTART_VARIABLE: &str = "_QUORATE_RECOVERY";
/// The time for the response to the call that has caused a restart, and the limit for the node's stop.
const RESTART_AFTER: Duration = Duration::from_millis(100);
const STOP_WITHIN: Duration = Duration::from_secs(5);

/// What a process passes to the one that replaces it in a recovery.
#[derive(Serialize, Deserialize)]
pub(crate) struct Restart {
    pub(crate) survivors: Survivors,
    /// The configuration file, if it was a pipe.
    pub(crate) piped_file: Option<String>,
}

impl Restart {
    /// None at an ordinary start.
    pub(crate) fn of_process() -> Option<Self> {
        serde_json::from_str(&std::env::var(RESTART_VARIABLE).ok()?).ok()
    }
}

/// Arguments of `verify-backup`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  quorate verify-backup quorate.backup\n  zstd -dc quorate.backup.zst | quorate verify-backup -"
)]
pub(crate) struct VerifyArgs {
    /// A file of `quorate cluster backup`, or - for standard input
    file: PathBuf,
}

/// The copy of a backup from a pipe, which a restore reads several times. It is deleted when this is dropped.
struct PipeCopy(PathBuf);

/// What [`prepare`] has done in the data directory.
pub(crate) struct Prepared {
    is_marked: bool,
    _copy: Option<PipeCopy>,
}

impl Prepared {
    /// [`exit::not_started`]. A restore that is refused has written nothing, so its directory may start without it.
    pub(crate) fn not_started(&self, data: &Path, error: &StartError) -> Fatal {
        if self.is_marked
            && matches!(error, StartError::RecoveryRefused(_) | StartError::Backup { .. })
            && !data.join("shards").exists()
        {
            drop(restore::finish(data));
        }
        exit::not_started(error)
    }
}

pub(crate) fn verify(VerifyArgs { file }: &VerifyArgs) -> Result<(), Fatal> {
    let sections = Backup::verify(open(file)?).map_err(|problem| unreadable(file, problem))?;
    for section in sections
        .iter()
        .rev()
        .take(1)
        .chain(&sections[..sections.len() - 1])
    {
        let group = match section.shard {
            ShardId::ROOT => "the root".to_owned(),
            shard => format!("shard {shard}"),
        };
        println!(
            "{group}: {} messages, up to log index {} of {}",
            section.messages, section.index, section.at
        );
        for shard in &section.lacks {
            println!(
                "shard {shard}: left out; after a restore, run `quorate cluster recover`, which starts it empty"
            );
        }
    }
    println!("the backup can be restored");
    Ok(())
}

/// Refuses a superseded directory unless it is recovered. Marks an empty one before a restore, so that a crash leaves none that
/// would serve without the backup. Copies a backup that is not a regular file into the directory.
pub(crate) fn prepare(data: &Path, recovery: &mut Option<Recovery>) -> Result<Prepared, Fatal> {
    let marker = data.join(SUPERSEDED_FILE);
    if let (None, Ok(why)) = (&recovery, fs::read_to_string(&marker)) {
        return Err(Fatal::new(
            Exit::Data,
            format!("{}: {}", marker.display(), why.trim()),
        ));
    }
    let has_backup =
        matches!(recovery, Some(Recovery::Restore(file)) if file == Path::new("-") || file.exists());
    let is_marked = has_backup
        && restore::begin_if_empty(data).map_err(|error| Fatal::new(Exit::Storage, error.to_string()))?;
    let _copy = copy_pipe(data, recovery)?;
    Ok(Prepared { is_marked, _copy })
}

fn copy_pipe(data: &Path, recovery: &mut Option<Recovery>) -> Result<Option<PipeCopy>, Fatal> {
    match recovery {
        Some(Recovery::Restore(file))
            if file == Path::new("-")
                || fs::metadata(&file).is_ok_and(|it| !it.is_file() && !it.is_dir()) =>
        {
            let (mut source, copy) = (open(file)?, PipeCopy(data.join(RESTORE_FILE)));
            let copied = private::create_dir(data)
                .and_then(|()| io::copy(&mut source, &mut private::create_file(&copy.0)?));
            copied.map_err(|error| {
                Fatal::new(
                    Exit::Storage,
                    format!("copy the backup to {}: {error}", copy.0.display()),
                )
            })?;
            file.clone_from(&copy.0);
            Ok(Some(copy))
        }
        _ => Ok(None),
    }
}

/// The node has started, so a recovery has made it a cluster that is not superseded.
pub(crate) fn finish(data: &Path) {
    let _ = fs::remove_file(data.join(SUPERSEDED_FILE));
}

/// [`exit::stopped`], which also records that the node is superseded. A recovery from this node's log restarts the program instead.
pub(crate) async fn stopped(config: &Config, node: Node, failure: Failure) -> Fatal {
    match &failure {
        Failure::Superseded(_) => {
            if let Err(error) = marker::write(&config.data().join(SUPERSEDED_FILE), &format!("{failure}\n")) {
                tracing::warn!(%error, "record that this node is superseded");
            }
        }
        Failure::Recovering(survivors) => {
            tracing::warn!("restarting, because {failure}");
            tokio::time::sleep(RESTART_AFTER).await;
            let _ = tokio::time::timeout(STOP_WITHIN, Box::pin(node.stop())).await;
            let restart = Restart {
                survivors: survivors.clone(),
                piped_file: config.piped_file.clone(),
            };
            output::flush();
            let error = exit::restart_with([(RESTART_VARIABLE, &*serde_json::json!(restart).to_string())]);
            let problem = format!(
                "restart for a recovery: {error}; start this node, and repeat `quorate cluster recover`"
            );
            return Fatal::new(Exit::Node, problem);
        }
        _ => {}
    }
    exit::stopped(&failure)
}

fn open(file: &Path) -> Result<Box<dyn Read + Send>, Fatal> {
    match file == Path::new("-") {
        true if io::stdin().is_terminal() => Err(Fatal::usage(
            "- reads the backup from a pipe, and standard input is a terminal",
        )),
        true => Ok(Box::new(io::stdin())),
        false => Ok(Box::new(
            File::open(file).map_err(|error| unreadable(file, error))?,
        )),
    }
}

fn unreadable(file: &Path, problem: impl std::fmt::Display) -> Fatal {
    Fatal::new(Exit::Data, format!("{}: {problem}", file.display()))
}

impl Drop for PipeCopy {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}
