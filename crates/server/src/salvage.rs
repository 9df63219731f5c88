//! `quorate salvage`: publishes the messages that only a superseded copy has.
//!
//! The cluster records up to which entry it has each superseded log: the [`Fork`]. The command reads the messages after that entry
//! from a directory, and each request moves the fork on. So a repetition, or another copy of the same log, publishes nothing twice,
//! apart from the messages of an interrupted request.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use quorate_cli::Reconciliation;
use quorate_client::recovery::{self as wire, SalvageRequest, SalvageResponse, SalvagedMessage};
use quorate_client::{Client, Cluster, Error, Result};
use quorate_node::private;
use quorate_node::types::{Destination, Fork, MessageId, StoredMessage, Timestamp};
use quorate_node::{OpenError, SUPERSEDED_PREFIX, StartError, StoredGroup, UNUSED_PREFIX};
use serde::Serialize;
use tempfile::TempDir;

/// The limits of one request. A single message may be larger.
const REQUEST_MESSAGES_MAX: usize = 1_000;
const REQUEST_BYTES_MAX: u64 = 8 << 20;

const IN_USE: &str = "a running node uses it";

/// Arguments of `salvage`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  quorate salvage /var/lib/quorate --dry-run\n  quorate salvage /var/lib/quorate --endpoint dr-1:7400"
)]
pub(crate) struct SalvageArgs {
    /// The data directory of a former node, or a directory that `quorate cluster status` names. Of a running node, only the
    /// superseded and unused copies are read. Nothing is written to it; its log and snapshot are copied to TMPDIR
    #[arg(value_name = "DIRECTORY")]
    dir: PathBuf,
    /// Count the messages, and publish none
    #[arg(long)]
    dry_run: bool,
    /// Publish all messages of a directory that the cluster has no record of, as after a restore; it may have some already
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    pub(crate) options: quorate_cli::Options,
}

/// What was found in the directory of one Raft group.
#[derive(Default, Serialize)]
struct Found {
    path: String,
    messages: usize,
    bytes: u64,
    /// No fork of its log is known, so all its messages count.
    whole: bool,
}

/// How a log relates to the cluster.
enum Relation {
    /// The cluster continues it.
    Current,
    /// This is its own fork, or that of a log which it was recovered from.
    ForksAt(Fork),
    Unknown,
}

struct Salvage<'a> {
    args: &'a SalvageArgs,
    cluster: Cluster,
    found: Vec<Found>,
    counts: Reconciliation,
}

/// A group's directory, and the working copy that it is read from.
struct Opened {
    group: StoredGroup,
    /// Dropped last.
    _scratch: TempDir,
}

/// Returns the output as JSON and as text, and the counts at both ends.
pub(crate) async fn run(
    args: &SalvageArgs,
    client: Client,
) -> Result<(serde_json::Value, String, Reconciliation)> {
    let mut salvage = Salvage {
        args,
        cluster: client.cluster(),
        found: Vec::new(),
        counts: Reconciliation::default(),
    };
    let is_running = salvage.read_all().await.map_err(|error| {
        match salvage.found.iter().any(|it| it.messages > 0) && !args.dry_run {
            true => interrupted(error),
            false => error,
        }
    })?;
    let (counts, messages) = (salvage.counts.clone(), salvage.counts.accepted);
    let mut text = String::new();
    for found in salvage.found.iter().filter(|it| it.messages > 0) {
        let which = if found.whole {
            "all that it has"
        } else {
            "those after the recovery"
        };
        text += &format!(
            "{}: {} messages, {which}\n",
            found.path.escape_debug(),
            found.messages
        );
    }
    text += &counts.skipped_text();
    text += &match (args.dry_run, is_running) {
        (true, _) => format!("would publish {messages} messages\n"),
        _ if !counts.is_complete() => format!("published {messages} messages; keep the directory\n"),
        (false, true) => format!(
            "published {messages} messages; delete only shards/{SUPERSEDED_PREFIX}* and shards/{UNUSED_PREFIX}* of this running node\n"
        ),
        (false, false) => {
            format!("published {messages} messages; the directory has no others that the cluster lacks\n")
        }
    };
    let json = serde_json::json!({ "dry_run": args.dry_run, "messages": messages, "copies": salvage.found, "counts": counts });
    Ok((json, text, counts))
}

impl Salvage<'_> {
    /// Returns whether a node runs in the directory.
    async fn read_all(&mut self) -> Result<bool> {
        let dir = &self.args.dir;
        if !dir.join("IDENTITY").is_file() {
            return Err(unreadable(
                dir,
                "it is neither a data directory nor one in its shards/",
            ));
        }
        let (mut shards, mut node_id) = (shard_dirs(dir)?, 0);
        let is_related = match open(dir).await? {
            None if is_shard_dir(dir) => return Err(unreadable(dir, IN_USE)),
            None => {
                shards.retain(|path| has_prefix(path, SUPERSEDED_PREFIX) || has_prefix(path, UNUSED_PREFIX));
                None
            }
            Some(opened) => {
                node_id = if is_shard_dir(dir) { 0 } else { opened.group.id.0 };
                Some(self.read(dir, &opened.group, false).await?)
            }
        };
        for path in shards {
            // One that an operator has copied here may be another cluster's.
            let is_related = is_related == Some(true) && !has_prefix(&path, UNUSED_PREFIX);
            match open(&path)
                .await
                .and_then(|opened| opened.ok_or_else(|| unreadable(&path, IN_USE)))
            {
                Ok(opened) => drop(self.read(&path, &opened.group, is_related).await?),
                Err(error) => self.counts.lack_count(&error.to_string()),
            }
        }
        if node_id != 0 && !self.args.dry_run && self.counts.is_complete() {
            let request = SalvageRequest {
                node_id,
                ..SalvageRequest::default()
            };
            self.cluster.salvage(request).await?;
        }
        Ok(is_related.is_none())
    }

    /// Publishes what only this group's log has, and returns whether the cluster knows that log. A shard that was restarted empty has
    /// no fork, so `is_related` tells that the directory is the cluster's.
    async fn read(&mut self, path: &Path, group: &StoredGroup, is_related: bool) -> Result<bool> {
        let Some(cluster_id) = group.end.cluster.filter(|_| group.end.index > 0) else {
            return Ok(false);
        };
        let mut found = Found {
            path: path.display().to_string(),
            ..Found::default()
        };
        // The root also has the forks of its shards.
        let ancestors: Vec<_> = group.with_state(|state| match is_shard_dir(path) {
            true => state.forks().all.iter().map(|it| it.cluster).collect(),
            false => state.sites().superseded.iter().map(|it| it.cluster).collect(),
        });
        let is_known = loop {
            let fork = match self.relation_of(cluster_id, &ancestors).await? {
                Relation::Current => return Ok(true),
                Relation::ForksAt(fork) => Some(fork),
                Relation::Unknown if is_related || self.args.all || has_prefix(path, SUPERSEDED_PREFIX) => {
                    None
                }
                Relation::Unknown => {
                    let problem = "no recovery of this cluster has superseded it; check --endpoint, or publish all its messages with --all";
                    if path == self.args.dir || !has_prefix(path, UNUSED_PREFIX) {
                        return Err(unreadable(path, problem));
                    }
                    self.counts.lack_count(&format!("{}: {problem}", path.display()));
                    return Ok(false);
                }
            };
            found.whole |= fork.is_none();
            match self.publish_after(group, cluster_id, fork, &mut found).await {
                // Another copy of this log is being salvaged.
                Err(Error::Refused(refusal))
                    if refusal
                        .context
                        .get("field")
                        .is_some_and(|it| it == "previous_fork") => {}
                Err(error) if found.messages > 0 || error.may_have_applied() => {
                    return Err(interrupted(error));
                }
                result => break result.map(|()| fork.is_some())?,
            }
        };
        self.found.push(found);
        Ok(is_known)
    }

    /// `ancestors` are the cluster ids that the log had before, the oldest first.
    async fn relation_of(&self, cluster_id: [u8; 16], ancestors: &[[u8; 16]]) -> Result<Relation> {
        let known = self.cluster.forks().await?;
        if known.current_cluster_ids.iter().any(|id| id[..] == cluster_id) {
            return Ok(Relation::Current);
        }
        let fork = ancestors.iter().chain([&cluster_id]).rev().find_map(|&cluster| {
            let found = known.forks.iter().find(|it| it.cluster_id[..] == cluster)?;
            Some(Fork {
                cluster,
                term: found.term,
                index: found.index,
                led_since: Timestamp(found.led_since_ms),
            })
        });
        Ok(fork.map_or(Relation::Unknown, Relation::ForksAt))
    }

    /// Refuses before the first message is published if a queue or an exchange is missing.
    async fn check_destinations(&self, messages: &[StoredMessage]) -> Result<()> {
        let destinations = Vec::from_iter(BTreeSet::from_iter(messages.iter().map(|it| &it.destination)));
        for part in destinations.chunks(REQUEST_MESSAGES_MAX) {
            let request = SalvageRequest {
                messages: part.iter().copied().map(addressed_to).collect(),
                dry_run: true,
                ..SalvageRequest::default()
            };
            self.cluster.salvage(request).await?;
        }
        Ok(())
    }

    /// Counts the messages in `found` once they are published, or in a dry run.
    async fn publish_after(
        &mut self,
        group: &StoredGroup,
        cluster_id: [u8; 16],
        after: Option<Fork>,
        found: &mut Found,
    ) -> Result<()> {
        let all = messages_after(group, after.as_ref()).await?;
        let mut previous = after.filter(|it| it.cluster == cluster_id);
        self.check_destinations(&all).await?;
        let mut left = &all[..];
        loop {
            let part = left.split_off(..request_length(left)).unwrap_or_default();
            if self.args.dry_run {
                self.counts.accepted += part.len() as u64;
            } else {
                let (term, index) =
                    (left.first()).map_or((group.end.term, group.end.index), |next| (0, next.entry - 1));
                let fork = group.with_state(|state| state.fork_at(cluster_id, term, index));
                let answer = self
                    .cluster
                    .salvage(request(group, part, fork, previous).await?)
                    .await?;
                self.count(answer);
                previous = Some(previous.map_or(fork, |it| it.later(fork)));
            }
            self.counts.source += part.len() as u64;
            found.messages += part.len();
            found.bytes += part.iter().map(StoredMessage::own_bytes).sum::<u64>();
            if left.is_empty() {
                let (exclusive, acked) = group.with_state(|state| {
                    let exclusive = state.exclusive_messages_after(after.as_ref());
                    (exclusive, state.history_messages())
                });
                self.counts.source += exclusive + acked;
                self.counts
                    .skip(acked, "skipped: they were acked, and a history is not salvaged");
                self.counts
                    .skip(exclusive, "skipped: an exclusive queue ends with its connection");
                return Ok(());
            }
        }
    }

    fn count(&mut self, answer: SalvageResponse) {
        let counts = &mut self.counts;
        counts.accepted += answer.accepted();
        counts.skip(
            answer.duplicates,
            "skipped: the cluster got the same dedup id within its window",
        );
    }
}

/// None if a node runs in the directory.
async fn open(dir: &Path) -> Result<Option<Opened>> {
    let failed = |error: &dyn std::fmt::Display| {
        unreadable(dir, format_args!("{error}; it is read from a copy in TMPDIR"))
    };
    let scratch = tempfile::Builder::new()
        .prefix("quorate-salvage-")
        .permissions(Permissions::from_mode(private::DIR_MODE))
        .tempdir()
        .map_err(|error| failed(&error))?;
    match StoredGroup::open(dir.to_owned(), scratch.path().join("copy")).await {
        Ok(group) => Ok(Some(Opened {
            group,
            _scratch: scratch,
        })),
        Err(StartError::Open(OpenError::Locked { .. })) => Ok(None),
        Err(error) => Err(failed(&error)),
    }
}

/// All, also those in the blocks of streams, in the order of their entries.
async fn messages_after(group: &StoredGroup, fork: Option<&Fork>) -> Result<Vec<StoredMessage>> {
    let (single, blocks) = group.with_state(|state| (state.messages_after(fork), state.blocks_after(fork)));
    let mut all = Vec::new();
    for block in blocks {
        let content = group.content(block.whole.key, block.whole.bytes).await;
        all.extend(
            block
                .messages(content.map_err(unreadable_message)?)
                .map_err(unreadable_message)?,
        );
    }
    // Within an entry, the messages of a block precede the loose ones of its stream.
    all.extend(single);
    all.sort_by_key(|it| it.entry);
    Ok(all)
}

fn unreadable_message(error: impl std::fmt::Display) -> Error {
    Error::Invalid(format!("a message cannot be read: {error}"))
}

/// How many of the messages fit into one request. Those of one entry stay together if they can, so that none is repeated.
fn request_length(messages: &[StoredMessage]) -> usize {
    let mut bytes = 0;
    let fitting = messages.iter().take(REQUEST_MESSAGES_MAX).take_while(|it| {
        bytes += it.own_bytes();
        bytes <= REQUEST_BYTES_MAX
    });
    let length = fitting.count().max(1).min(messages.len());
    let split_entry = messages.get(length).map(|next| next.entry);
    match messages[..length].partition_point(|it| Some(it.entry) != split_entry) {
        0 => length,
        whole_entries => whole_entries,
    }
}

async fn request(
    group: &StoredGroup,
    part: &[StoredMessage],
    fork: Fork,
    previous: Option<Fork>,
) -> Result<SalvageRequest> {
    let now_ms = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis();
    let (now, mut messages) = (Timestamp(now_ms as u64), Vec::new());
    let mut last: Option<(MessageId, _)> = None;
    for stored in part {
        // The messages of a block follow each other.
        let whole = match last.take() {
            Some((key, whole)) if key == stored.key => whole,
            _ => (group.content(stored.key, stored.bytes).await).map_err(unreadable_message)?,
        };
        let range = stored.part.clone().unwrap_or(0..stored.bytes);
        let content = whole.slice(range.start as usize..range.end as usize);
        last = Some((stored.key, whole));
        let due_at = stored.due_at.filter(|at| *at > now);
        messages.push(SalvagedMessage {
            content,
            // Only within its window can a message of the cluster with the same id be a retry of this one.
            skips_dedup: stored.dedup_until.is_none_or(|until| until <= now),
            deliver_at_ms: due_at.map_or(0, |at| at.0),
            // An expired message gets the shortest TTL, so that its queue dead-letters it.
            ttl_ms: stored
                .expires_at
                .map_or(0, |at| at.since(due_at.unwrap_or(now)).0.max(1)),
            ..addressed_to(&stored.destination)
        });
    }
    let to_wire = |fork: Fork| wire::Fork {
        cluster_id: fork.cluster.to_vec().into(),
        term: fork.term,
        index: fork.index,
        led_since_ms: fork.led_since.0,
    };
    Ok(SalvageRequest {
        messages,
        fork: Some(to_wire(fork)),
        previous_fork: previous.map(to_wire),
        ..SalvageRequest::default()
    })
}

fn addressed_to(destination: &Destination) -> SalvagedMessage {
    let (vhost, queue, exchange) = match destination {
        Destination::Queue(name) => (name.vhost(), destination.name(), ""),
        Destination::Exchange(name) => (name.vhost(), "", destination.name()),
    };
    SalvagedMessage {
        vhost: vhost.to_string(),
        queue: queue.to_owned(),
        exchange: exchange.to_owned(),
        ..SalvagedMessage::default()
    }
}

/// The stores in `shards/`, by name.
fn shard_dirs(data: &Path) -> Result<Vec<PathBuf>> {
    let dir = data.join("shards");
    if dir.try_exists().is_ok_and(|exists| !exists) {
        return Ok(Vec::new());
    }
    let paths = dir
        .read_dir()
        .and_then(|all| all.map(|it| Ok(it?.path())).collect());
    let mut paths: Vec<PathBuf> = paths.map_err(|error| unreadable(&dir, error))?;
    // One that is damaged or cannot be read stays, so that the command reports it.
    let may_have = |path: &Path, file| path.join(file).try_exists().unwrap_or(!path.is_file());
    paths.retain(|path| may_have(path, "IDENTITY") || may_have(path, "SHARD"));
    paths.retain(|path| path.extension().is_none_or(|end| end != "deleted"));
    paths.sort();
    Ok(paths)
}

fn is_shard_dir(dir: &Path) -> bool {
    dir.join("SHARD").exists()
        || dir
            .canonicalize()
            .is_ok_and(|it| it.parent().is_some_and(|it| it.ends_with("shards")))
}

fn has_prefix(dir: &Path, prefix: &str) -> bool {
    let dir = dir.canonicalize().unwrap_or_default();
    dir.file_name()
        .is_some_and(|name| name.to_string_lossy().starts_with(prefix))
}

fn unreadable(path: &Path, problem: impl std::fmt::Display) -> Error {
    Error::Invalid(format!("{}: {problem}", path.display()))
}

fn interrupted(error: Error) -> Error {
    match error {
        Error::Unknown {
            action: "the salvage",
            ..
        } => error,
        _ => Error::Unknown {
            action: "the salvage",
            cause: format!("some messages may be published, and a repetition goes on from there: {error}"),
            request_id: None,
        },
    }
}
