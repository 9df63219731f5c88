//! The program's part in backups and recoveries: pipes, `verify-backup`, and the marker of a superseded node.

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Read};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anstream::println;
use clap::Args;
use quorate_node::types::ShardId;
use quorate_node::{Backup, Failure, RESTORE_FILE, Recovery};

use crate::exit::{self, Exit, Fatal};
use crate::first_user::write_marker;

/// Keeps a superseded node from serving again while it cannot reach the new cluster.
const SUPERSEDED_FILE: &str = "SUPERSEDED";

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
pub(crate) struct PipeCopy(PathBuf);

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
                "shard {shard}: left out; after a restore, run `quorate placement recover {shard} --empty --force`"
            );
        }
    }
    println!("the backup can be restored");
    Ok(())
}

/// Refuses a superseded directory unless it is recovered. Copies a backup that is not a regular file into the directory.
pub(crate) fn prepare(data: &Path, recovery: &mut Option<Recovery>) -> Result<Option<PipeCopy>, Fatal> {
    let (marker, copy) = (data.join(SUPERSEDED_FILE), data.join(RESTORE_FILE));
    match recovery {
        None => match fs::read_to_string(&marker) {
            Ok(why) => Err(Fatal::new(
                Exit::Data,
                format!("{}: {}", marker.display(), why.trim()),
            )),
            Err(_) => Ok(None),
        },
        Some(Recovery::Restore(file))
            if file == Path::new("-")
                || fs::metadata(&file).is_ok_and(|it| !it.is_file() && !it.is_dir()) =>
        {
            let (mut source, copy) = (open(file)?, PipeCopy(copy));
            // Owner only: the backup contains every message.
            let create = || {
                File::options()
                    .write(true)
                    .create(true)
                    .truncate(true)
                    .mode(0o600)
                    .open(&copy.0)
            };
            let copied = fs::create_dir_all(data).and_then(|()| io::copy(&mut source, &mut create()?));
            copied.map_err(|error| {
                Fatal::new(
                    Exit::Storage,
                    format!("copy the backup to {}: {error}", copy.0.display()),
                )
            })?;
            file.clone_from(&copy.0);
            Ok(Some(copy))
        }
        Some(_) => Ok(None),
    }
}

/// The node has started, so a recovery has made it a cluster that is not superseded.
pub(crate) fn finish(data: &Path) {
    let _ = fs::remove_file(data.join(SUPERSEDED_FILE));
}

/// [`exit::stopped`], which also records that the node is superseded.
pub(crate) fn stopped(data: &Path, failure: &Failure) -> Fatal {
    if let Failure::Superseded(_) = failure
        && let Err(error) = write_marker(&data.join(SUPERSEDED_FILE), &format!("{failure}\n"))
    {
        tracing::warn!(%error, "record that this node is superseded");
    }
    exit::stopped(failure)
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
