//! A node's cluster secret: `quorate secret new`, the copy in the data directory, and a change of the secret.
//!
//! The data directory has every secret that the node accepts. A new one is added to them, and replaces them once every member has
//! it. So a change needs one restart of each node, and a file that was generated again cannot split a cluster.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anstream::println;
use anyhow::Context as _;
use clap::Subcommand;
use quorate_node::Broker;
use quorate_node::tls::ClusterSecrets;
use quorate_tls::ClusterSecret;

use crate::exit::{Exit, Fatal};
use crate::marker;

/// One secret in each line, the newest first.
pub(crate) const KEPT_FILE: &str = "CLUSTER_SECRET";

/// The same for the secrets that were dropped. A recovered cluster dials the nodes that it has superseded with them.
const RETIRED_FILE: &str = "RETIRED_SECRETS";
const RETIRED_MAX: usize = 4;

const ASK_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub(crate) enum SecretCommand {
    /// Write a new cluster secret to a file that only its owner can read. An existing secret is kept
    #[command(after_help = "Example:\n  quorate secret new cluster.secret")]
    New {
        /// Give every node a copy, as --cluster-secret-file
        file: PathBuf,
    },
}

pub(crate) fn run(SecretCommand::New { file }: SecretCommand) -> Result<(), Fatal> {
    if file.exists() {
        quorate_cli::cluster_secret(Some(&file))
            .map_err(|problem| Fatal::usage(format!("{problem}, once this file is removed")))?;
        println!("kept {}", file.display());
        return Ok(());
    }
    let dir = file
        .parent()
        .filter(|dir| *dir != Path::new(""))
        .unwrap_or(Path::new("."));
    let write = || {
        let mut new = tempfile::NamedTempFile::new_in(dir)?;
        writeln!(new, "{}", ClusterSecret::generate().expose())?;
        new.as_file().sync_all()?;
        new.persist_noclobber(&file)?;
        File::open(dir)?.sync_all()
    };
    write().with_context(|| format!("write {}", file.display()))?;
    println!("wrote {}", file.display());
    Ok(())
}

/// The secrets of a starting node, the newest first: the configured one, and those in its data directory.
pub(crate) fn with_kept(configured: Option<ClusterSecret>, data: &Path) -> Result<Vec<ClusterSecret>, Fatal> {
    let mut kept = read(&data.join(KEPT_FILE))?;
    kept.retain(|secret| Some(secret) != configured.as_ref());
    Ok(configured.into_iter().chain(kept).collect())
}

/// Writes the secrets to the data directory of a node that has started.
pub(crate) async fn keep(secrets: &[ClusterSecret], data: &Path) -> Result<(), Fatal> {
    write(secrets, data.join(KEPT_FILE)).await
}

pub(crate) fn retired(data: &Path) -> Result<Vec<ClusterSecret>, Fatal> {
    read(&data.join(RETIRED_FILE))
}

/// Keeps the secret with which the node has caught up, and drops the former ones once every member has the newest.
pub(crate) async fn drop_former(secrets: &ClusterSecrets, broker: &Broker, data: &Path) -> Result<(), Fatal> {
    let all = secrets.all();
    // It may not know all members yet.
    broker.caught_up_once().await;
    if all.len() < 2 {
        return keep(&all, data).await;
    }
    let mut logged = Vec::new();
    loop {
        let unproven = broker.unproven_members().await;
        if unproven.is_empty() {
            break;
        }
        if unproven != logged {
            let nodes = unproven.join(", ");
            tracing::warn!(
                "the former cluster secret stays valid until these nodes run with the new one: {nodes}"
            );
            logged = unproven;
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
    let mut dropped = [&all[1..], &retired(data)?].concat();
    dropped.truncate(RETIRED_MAX);
    write(&dropped, data.join(RETIRED_FILE)).await?;
    keep(&all[..1], data).await?;
    secrets.set_retired(dropped);
    secrets.drop_former();
    tracing::info!("every member has the new cluster secret, and the former one is no longer valid");
    Ok(())
}

fn read(path: &Path) -> Result<Vec<ClusterSecret>, Fatal> {
    let damaged = |problem: String| Fatal::new(Exit::Data, format!("{}: {problem}", path.display()));
    match fs::read_to_string(path) {
        Ok(lines) => lines.lines().map(|line| line.parse().map_err(damaged)).collect(),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        Err(error) if error.kind() == ErrorKind::InvalidData => Err(damaged(error.to_string())),
        Err(error) => Err(Fatal::new(
            Exit::Storage,
            format!("read {}: {error}", path.display()),
        )),
    }
}

async fn write(secrets: &[ClusterSecret], path: PathBuf) -> Result<(), Fatal> {
    let lines = String::from_iter(secrets.iter().map(|secret| format!("{}\n", secret.expose())));
    match lines.is_empty() {
        true => Ok(()),
        false => marker::store(path, lines).await,
    }
}
