//! `quorate cluster backup`

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_client::Client;
use serde_json::json;

use crate::exit::Failure;
use crate::interrupts::Interrupts;
use crate::options::Context;
use crate::values::bytes;

const PROGRESS_EVERY: Duration = Duration::from_secs(1);

/// Where a backup comes from.
pub(crate) struct Source {
    pub(crate) client: Client,
    /// The address of the standby that serves it, instead of the leader.
    pub(crate) standby: Option<String>,
    pub(crate) skip_unavailable: bool,
}

/// The log index of a backup, its length, and the shards that it leaves out.
type Written = (u64, u64, Vec<u32>);

pub(crate) async fn run(path: &Path, source: &Source, context: &Context) -> Result<(), Failure> {
    let is_pipe = path == Path::new("-");
    let (index, length, skipped) = match is_pipe {
        true if io::stdout().is_terminal() => {
            return Err(Failure::Usage(
                "- writes the backup to a pipe, and standard output is a terminal".to_owned(),
            ));
        }
        true => source.write(&mut io::stdout(), "the backup").await?,
        false => write_file(path, source).await?,
    };
    for shard in &skipped {
        note!(
            "the backup lacks the messages of shard {shard}; after a restore, run `quorate cluster recover`"
        );
    }
    let summary = format!("{}, up to log index {index}", bytes(length));
    if is_pipe {
        note!("{summary}");
        return Ok(());
    }
    context.output.show(
        || json!({ "file": path.display().to_string(), "bytes": length, "index": index, "skipped_shards": skipped }),
        || format!("{}: {summary}\n", path.display()),
    )
}

/// Writes to a temporary file and renames it, so `path` holds either a complete backup or its previous content.
async fn write_file(path: &Path, source: &Source) -> Result<Written, Failure> {
    let name = path.display().to_string();
    if fs::metadata(path).is_ok_and(|existing| !existing.is_file()) {
        return Err(Failure::Usage(format!(
            "{name}: name a regular file for the backup, or - for a pipe"
        )));
    }
    let mut draft = path.as_os_str().to_owned();
    draft.push(format!(".{}.partial", std::process::id()));
    let draft = PathBuf::from(draft);
    let write = async {
        let mut options = File::options();
        // Owner only: the backup contains every message.
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let file = options.write(true).create_new(true).open(&draft);
        let mut file = file.map_err(failed(&name))?;
        let written = source.write(&mut file, &name).await?;
        commit(&file, &draft, path).map_err(failed(&name))?;
        Ok(written)
    };
    let mut interrupts = Interrupts::listen()?;
    let written = tokio::select! {
        written = write => written,
        () = interrupts.next() => Err(Failure::Interrupted),
    };
    if written.is_err() {
        let _ = fs::remove_file(&draft);
    }
    written
}

impl Source {
    async fn write(&self, to: &mut (dyn Write + Send), name: &str) -> Result<Written, Failure> {
        let mut backup = self.start().await?;
        let (mut index, mut length, mut skipped) = (0, 0, Vec::new());
        let mut told_at: Option<Instant> = None;
        while let Some(part) = backup.next().await? {
            to.write_all(&part.data).map_err(failed(name))?;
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
        to.flush().map_err(failed(name))?;
        Ok((index, length, skipped))
    }

    async fn start(&self) -> Result<quorate_client::Backup, Failure> {
        let cluster = self.client.cluster();
        if let Some(address) = &self.standby {
            note!(
                "waiting for the standby to write a snapshot; if it hears from no leader, the backup has only what had reached it"
            );
            return Ok(cluster
                .backup_from_standby(address, self.skip_unavailable)
                .await?);
        }
        note!("waiting for the leader to write a snapshot");
        if crate::placement::note_unavailable(&self.client).await && !self.skip_unavailable {
            note!("the backup waits for those shards; --skip-unavailable leaves them out");
        }
        Ok(match self.skip_unavailable {
            true => cluster.backup_available().await?,
            false => cluster.backup().await?,
        })
    }
}

fn failed(name: &str) -> impl Fn(io::Error) -> Failure {
    move |source| Failure::Io {
        action: format!("write {name}"),
        source,
    }
}

fn commit(file: &File, draft: &Path, path: &Path) -> io::Result<()> {
    file.sync_all()?;
    fs::rename(draft, path)?;
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
}
