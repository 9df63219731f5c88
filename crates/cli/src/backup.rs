//! `quorate cluster backup`

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_client::Client;
use serde_json::json;
use tokio::fs::{self, File};
use tokio::io::AsyncWriteExt as _;

use crate::exit::Failure;
use crate::interrupts::Interrupts;
use crate::options::Context;
use crate::values::bytes;

const PROGRESS_EVERY: Duration = Duration::from_secs(1);

/// Writes to a temporary file and renames it, so `path` holds either a complete backup or its previous content.
pub(crate) async fn run(
    path: &Path,
    skip_unavailable: bool,
    client: &Client,
    context: &Context,
) -> Result<(), Failure> {
    if fs::metadata(path).await.is_ok_and(|existing| !existing.is_file()) || path == Path::new("-") {
        return Err(Failure::Usage(format!(
            "{}: name a regular file for the backup",
            path.display()
        )));
    }
    let mut draft = path.as_os_str().to_owned();
    draft.push(format!(".{}.partial", std::process::id()));
    let draft = PathBuf::from(draft);

    let mut interrupts = Interrupts::listen()?;
    let written = tokio::select! {
        written = write(path, &draft, skip_unavailable, client) => written,
        () = interrupts.next() => Err(Failure::Interrupted),
    };
    if written.is_err() {
        let _ = fs::remove_file(&draft).await;
    }
    let (index, length, skipped) = written?;
    for shard in &skipped {
        note!(
            "the backup lacks the messages of shard {shard}; after a restore, run `quorate placement recover {shard} --empty --force`"
        );
    }
    context.output.show(
        || json!({ "file": path.display().to_string(), "bytes": length, "index": index, "skipped_shards": skipped }),
        || format!("{}: {}, up to log index {index}\n", path.display(), bytes(length)),
    )
}

/// Returns the log index of the backup, its length, and the shards that it leaves out.
async fn write(
    path: &Path,
    draft: &Path,
    skip_unavailable: bool,
    client: &Client,
) -> Result<(u64, u64, Vec<u32>), Failure> {
    let failed = |source| Failure::Io {
        action: format!("write {}", path.display()),
        source,
    };
    let mut options = File::options();
    // Owner only: the backup contains every message.
    #[cfg(unix)]
    options.mode(0o600);
    let mut file = options
        .write(true)
        .create_new(true)
        .open(draft)
        .await
        .map_err(failed)?;

    note!("waiting for the leader to write a snapshot");
    if crate::placement::note_unavailable(client).await && !skip_unavailable {
        note!("the backup waits for those shards; --skip-unavailable leaves them out");
    }
    let mut backup = match skip_unavailable {
        true => client.cluster().backup_available().await?,
        false => client.cluster().backup().await?,
    };
    let (mut index, mut length, mut skipped) = (0, 0, Vec::new());
    let mut told_at: Option<Instant> = None;
    while let Some(part) = backup.next().await? {
        file.write_all(&part.data).await.map_err(failed)?;
        (index, length, skipped) = (part.index, length + part.data.len() as u64, part.skipped_shards);
        if told_at.is_none_or(|at| at.elapsed() >= PROGRESS_EVERY) {
            note!(
                "{} of about {}",
                bytes(length),
                bytes(part.estimated_bytes.max(length))
            );
            told_at = Some(Instant::now());
        }
    }
    commit(file, draft, path).await.map_err(failed)?;
    Ok((index, length, skipped))
}

async fn commit(mut file: File, draft: &Path, path: &Path) -> io::Result<()> {
    // `sync_all` does not report the error of a write that was still in flight.
    file.flush().await?;
    file.sync_all().await?;
    fs::rename(draft, path).await?;
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))
        .await?
        .sync_all()
        .await
}
