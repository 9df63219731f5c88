//! Opening a data directory: inspect the files, verify the databases, and only then write.

use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use crate::backend::{Backend, Files};
use crate::contents::OpenVolumes;
use crate::data_dir::{self, DirLock, Found, Paths};
use crate::engine::Engine;
use crate::engine::segments::{self, RecoveryMode, Segments};
use crate::engine::sled;
use crate::error::{OpenError, StorageError};
use crate::flush_marker::{FlushMarker, MarkerFile};
use crate::log::{Databases, Pace, Recovered};
use crate::meta::{self, MetaKey};
use crate::snapshots::{self, SnapshotInfo};
use crate::{Identity, LogEngine, Options, files, hook, sled_log};

/// A directory or simulated disk that passed every check and has recorded the new incarnation.
pub(crate) struct Opened {
    pub(crate) paths: Paths,
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) identity: Identity,
    pub(crate) log_engine: LogEngine,
    pub(crate) log: Databases,
    pub(crate) recovered: Recovered,
    pub(crate) flush_marker: Box<dyn FlushMarker>,
    /// How the log's writer is driven.
    pub(crate) pace: Pace,
    pub(crate) image: Option<SnapshotInfo>,
    pub(crate) contents: OpenVolumes,
    pub(crate) contents_flush_marker: Box<dyn FlushMarker>,
    /// Last, so that it is dropped last. A simulated disk has another lock.
    pub(crate) dir_lock: Option<Arc<DirLock>>,
}

/// Opens a data directory, or initializes an empty one as a new node.
pub(crate) fn open(dir: &Path, options: &Options) -> Result<Opened, OpenError> {
    if !hook::is_in_place() {
        return Err(OpenError::HookInactive);
    }
    let paths = Paths::new(dir);
    let backend: Arc<dyn Backend> = Arc::new(Files);
    let (dir_lock, found) = DirLock::open(&paths)?;
    let wanted = options.log_engine.unwrap_or_default();
    let created = found == Found::Nothing;
    let (node, log_engine, format) = match found {
        Found::Node(node, engine, format) => (node, engine, format),
        Found::Nothing => (
            create(&paths, &backend, wanted, options)?,
            wanted,
            data_dir::FORMAT_CREATED,
        ),
    };

    let (reached, contents_reached) = look_around(&paths, &*backend)?;
    let contents = OpenVolumes::open(&backend, &paths.contents, node, contents_reached, options)?;
    // As late as possible, because sled writes to a database while it opens it.
    let open_sled = || sled_log::open(&paths, format, options);
    let sled_log = (log_engine == LogEngine::Sled).then(open_sled).transpose()?;
    let mut log = match &sled_log {
        Some(log) => log.databases(),
        None => open_segments(&paths, options)?,
    };
    let (recovered, recovered_meta, image) = check_log(&paths, &log, node, reached, options)?;
    if let Some(image) = &image {
        sled::inspect(&snapshots::path_of(&paths.images, image))?;
    }

    // All checks passed: from here on the directory is written to.
    // The top directory may be a mount point that belongs to another user.
    for dir in [&paths.dir, &paths.data, &paths.journal] {
        files::make_private(dir);
    }
    clean_up(&paths)?;
    contents.clean_up()?;
    let identity = begin_run(&log, &recovered, &recovered_meta, created)?;
    if let Some(sled) = sled_log {
        drop(log);
        log = sled.shrink(&paths, &recovered, options)?.databases();
    }
    report_engine(dir, log_engine, options.log_engine);
    let flush_marker = Box::new(MarkerFile::open(&paths.flush_marker, recovered.sequence)?);
    let contents_flush_marker = Box::new(MarkerFile::open(&paths.contents_flush_marker, contents.sequence)?);
    Ok(Opened {
        paths,
        backend,
        identity,
        log_engine,
        log,
        recovered,
        flush_marker,
        pace: Pace::Thread,
        image,
        contents,
        contents_flush_marker,
        dir_lock: Some(Arc::new(dir_lock)),
    })
}

fn open_segments(paths: &Paths, options: &Options) -> Result<Databases, OpenError> {
    if !files::is_dir(&paths.log)? {
        return Err(OpenError::damaged(&paths.log, "it is missing"));
    }
    let segments = Segments::open(
        &paths.log,
        meta::SPACES,
        options.log_segment_bytes,
        RecoveryMode::Disk,
    )?;
    Ok(Databases {
        engine: Arc::new(segments),
        bodies: None,
    })
}

/// Logs the engine in use, and warns if the settings name the other.
fn report_engine(dir: &Path, engine: LogEngine, wanted: Option<LogEngine>) {
    let (dir, name) = (dir.display(), engine.name());
    match wanted.filter(|wanted| *wanted != engine).map(LogEngine::name) {
        None => tracing::info!(%dir, engine = name, "opened the log"),
        Some(wanted) => tracing::warn!(
            %dir,
            "log-engine is {wanted}, but this data directory was created with {name} and keeps it. To change the engine, \
             replace the node: start it with an empty data directory, and run `quorate cluster add` with its peer address"
        ),
    }
}

/// Repairs a torn entry, and durably records the next incarnation in the checked log database.
pub(crate) fn begin_run(
    Databases { engine, bodies }: &Databases,
    recovered: &Recovered,
    recovered_meta: &RecoveredMeta,
    created: bool,
) -> Result<Identity, StorageError> {
    let identity = Identity {
        node_id: recovered_meta.node,
        cluster_id: recovered_meta.cluster,
        incarnation: recovered_meta.incarnation + 1,
        created,
    };
    let log = &**engine;
    recovered.repair(log, bodies.as_deref())?;
    let payload = node_payload(identity.node_id, identity.incarnation);
    meta::put(log, MetaKey::Node, &payload)?;
    log.flush()?;
    Ok(identity)
}

/// Runs the checks that need no open database, and returns the flush markers of the log and of the contents.
fn look_around(paths: &Paths, backend: &dyn Backend) -> Result<(u64, u64), OpenError> {
    let reached = (
        MarkerFile::read(&paths.flush_marker)?,
        MarkerFile::read(&paths.contents_flush_marker)?,
    );
    for dir in [&paths.images, &paths.contents] {
        if !files::is_dir(dir)? {
            return Err(OpenError::damaged(dir, "it is missing"));
        }
    }
    for volume in OpenVolumes::look(backend, &paths.contents)? {
        segments::inspect(&volume)?;
    }
    Ok(reached)
}

/// Checks everything that the log database holds.
pub(crate) fn check_log(
    paths: &Paths,
    Databases { engine, bodies }: &Databases,
    node: u64,
    reached: u64,
    options: &Options,
) -> Result<(Recovered, RecoveredMeta, Option<SnapshotInfo>), OpenError> {
    let damaged = |what: String| OpenError::damaged(&paths.log, what);
    let unreadable = |error| OpenError::unreadable(&paths.log, error);
    let log = &**engine;
    let recovered =
        Recovered::read(log, bodies.as_deref(), reached, options.tail_bytes).map_err(unreadable)?;
    let recovered_meta = RecoveredMeta::read(log).map_err(unreadable)?;
    let image = snapshots::read_pointer(log).map_err(unreadable)?;
    if recovered_meta.node != node {
        let owner = recovered_meta.node;
        return Err(damaged(format!(
            "it belongs to node {owner:016x}, but this data directory belongs to node {node:016x}"
        )));
    }
    if recovered.sequence < reached {
        let end = recovered.sequence;
        return Err(damaged(format!(
            "confirmed data is missing: the log ends at write {end}, but write {reached} was confirmed"
        )));
    }
    Ok((recovered, recovered_meta, image))
}

/// Removes leftovers of interrupted work. `Snapshots` cleans up the images.
fn clean_up(paths: &Paths) -> Result<(), StorageError> {
    // An earlier process may have ended between writing IDENTITY and making its name durable.
    files::sync(&paths.dir)?;
    // If this marker stayed and IDENTITY were lost, the next open would treat the directory as new.
    files::remove_file(&paths.creating)?;
    sled_log::clean_up(paths)
}

/// Writes the directory of a new node. `IDENTITY` comes last: until it is there, the next open starts again.
fn create(
    paths: &Paths,
    backend: &Arc<dyn Backend>,
    engine: LogEngine,
    options: &Options,
) -> Result<u64, OpenError> {
    files::replace(&paths.creating, b"this directory is being created\n")?;
    files::remove_dir(&paths.data)?;
    let node = random_id();
    files::create_dir(&paths.data)?;
    files::create_dir(&paths.images)?;
    files::create_dir(&paths.contents)?;
    match engine {
        LogEngine::Sled => create_log(&sled_log::create(paths, options)?, node)?,
        LogEngine::Segments => {
            let log = Segments::create(&paths.log, meta::SPACES, options.log_segment_bytes)?;
            create_log(&log, node)?;
        }
    }
    OpenVolumes::create(backend, &paths.contents, node)?;
    MarkerFile::create(&paths.flush_marker)?;
    MarkerFile::create(&paths.contents_flush_marker)?;
    files::sync(&paths.dir)?;
    data_dir::write_identity(&paths.identity, node, engine, data_dir::FORMAT_CREATED)?;
    files::remove_file(&paths.creating)?;
    files::sync(&paths.dir)?;
    tracing::info!(dir = %paths.dir.display(), node = format!("{node:016x}"), "created a data directory");
    Ok(node)
}

/// Writes the node id to an empty log database.
pub(crate) fn create_log(log: &dyn Engine, node: u64) -> Result<(), StorageError> {
    meta::put(log, MetaKey::Node, &node_payload(node, 0))?;
    log.flush()
}

/// A random, non-zero id. The standard library seeds its hashers from the system's random source.
pub(crate) fn random_id() -> u64 {
    loop {
        match RandomState::new().hash_one("a node") {
            0 => {}
            id => return id,
        }
    }
}

/// The identity that an earlier run stored in the `meta` space.
pub(crate) struct RecoveredMeta {
    node: u64,
    incarnation: u64,
    cluster: Option<[u8; 16]>,
}

impl RecoveredMeta {
    fn read(engine: &dyn Engine) -> Result<RecoveredMeta, StorageError> {
        let mut payload = meta::get(engine, MetaKey::Node)?
            .ok_or_else(|| StorageError::corrupt("the node's identity is missing"))?;
        let cluster = meta::get(engine, MetaKey::Cluster)?;
        Ok(RecoveredMeta {
            node: meta::take_u64(&mut payload)?,
            incarnation: meta::take_u64(&mut payload)?,
            cluster: cluster
                .map(|id| {
                    id[..]
                        .try_into()
                        .map_err(|_| StorageError::corrupt("the cluster id is too short"))
                })
                .transpose()?,
        })
    }
}

fn node_payload(node: u64, incarnation: u64) -> Bytes {
    let mut payload = BytesMut::with_capacity(16);
    payload.put_u64_le(node);
    payload.put_u64_le(incarnation);
    payload.freeze()
}
