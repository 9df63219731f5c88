//! The store: a node's open data directory.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::backend::Backend;
use crate::contents::Contents;
use crate::data_dir::Paths;
use crate::error::{OpenError, StorageError};
use crate::failure::Failure;
use crate::files::{self, DiskSpace};
use crate::journal::Journal;
use crate::log::Log;
use crate::meta::MetaKey;
use crate::opening::Opened;
use crate::snapshots::Snapshots;
use crate::{LogEngine, Options, opening, sled_log};

/// The node's identity. It is stored with the data, so an empty directory is a new node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Drawn at random when the directory was created; never zero.
    pub node_id: u64,
    /// The cluster this node belongs to, once it does.
    pub cluster_id: Option<[u8; 16]>,
    /// Grows by one with each open, durably, starting at 1.
    pub incarnation: u64,
    /// Whether this open created the directory.
    pub created: bool,
}

/// The disk usage of one part of a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskUse {
    /// `log`, `contents`, `snapshots` or `journal`.
    pub name: &'static str,
    /// Bytes on disk.
    pub disk_bytes: u64,
    /// Bytes of live data; `None` where they are not tracked.
    pub live_bytes: Option<u64>,
}

/// An open data directory. The handles in it are cheap to clone; the directory stays locked until the last
/// of them is dropped.
///
/// Dropping without [`Store::close`] is safe.
#[derive(Clone)]
pub struct Store {
    /// The Raft log.
    pub log: Log,
    /// Contents that outlived their log entry.
    pub contents: Contents,
    /// Images of the state machine.
    pub snapshots: Snapshots,
    /// The event history, as far back as its limits allow. The node can run without it.
    pub journal: Journal,
    inner: Arc<Inner>,
}

struct Inner {
    identity: Mutex<Identity>,
    log_engine: LogEngine,
    paths: Paths,
    backend: Arc<dyn Backend>,
}

impl Store {
    /// Whether [`open`](Self::open) would create a new node in this directory.
    #[must_use]
    pub fn is_new(dir: &Path) -> bool {
        !Paths::new(dir).identity.exists()
    }

    /// The size of the file system that holds this directory, or will hold it. Blocks on the disk.
    #[must_use]
    pub fn disk_space_at(dir: &Path) -> Option<DiskSpace> {
        let dir = std::path::absolute(dir).ok()?;
        files::disk_space(dir.ancestors().find(|path| path.exists())?).ok()
    }

    /// Opens the directory, or initializes an empty one as a new node. Blocks on the disk. The log engine recovers
    /// first: the segments engine reads all its files, and sled reads everything written since the last open, at worst
    /// its whole file, at about 1 to 2.5 seconds per gigabyte. Then every live log entry is read and checked. A log in
    /// sled whose file is mostly unused is then rewritten.
    ///
    /// A directory that is foreign, of a newer format, locked or visibly damaged is refused before anything is changed.
    /// Damage that shows only once the log is open (a gap, a wrong checksum, missing acknowledged writes) is refused
    /// too, on every attempt. By then sled may have overwritten the unreadable end of its own file, as it does after
    /// every crash.
    pub fn open(dir: &Path, options: Options) -> Result<Store, OpenError> {
        #[cfg(feature = "simulation")]
        if let Some(disk) = &options.disk {
            let opened = disk.open(&options)?;
            let options = Options {
                // A simulation does not wait for real time.
                snapshot_bytes_per_second: None,
                // Its messages are small, and its crashes must meet both kinds of group commit.
                bodies_bytes_min: 512,
                ..options
            };
            return Self::assemble(opened, Journal::off(&options), &options);
        }
        let opened = opening::open(dir, &options)?;
        let journal = Journal::open_behind(
            opened.dir_lock.clone(),
            &opened.paths.journal,
            opened.identity.node_id,
            &options,
        );
        Self::assemble(opened, journal, &options)
    }

    fn assemble(opened: Opened, journal: Journal, options: &Options) -> Result<Store, OpenError> {
        let paths = opened.paths;
        let failure = Arc::new(Failure::default());
        let contents = Contents::new(
            opened.contents,
            opened.contents_flush_marker,
            Arc::clone(&failure),
            options,
            opened.dir_lock.clone(),
        );
        let log = Log::start(
            opened.log,
            opened.recovered,
            Some(opened.flush_marker),
            failure,
            options.clone(),
            opened.dir_lock,
            opened.pace,
        )?;
        let backend = Arc::clone(&opened.backend);
        let snapshots = Snapshots::open(backend, &paths.images, log.clone(), opened.image)?;
        let inner = Arc::new(Inner {
            identity: Mutex::new(opened.identity),
            log_engine: opened.log_engine,
            paths,
            backend: opened.backend,
        });
        Ok(Store {
            log,
            contents,
            snapshots,
            journal,
            inner,
        })
    }

    /// The node's identity.
    pub fn identity(&self) -> Identity {
        *self.inner.identity.lock()
    }

    /// The engine that the directory was created with.
    pub fn log_engine(&self) -> LogEngine {
        self.inner.log_engine
    }

    /// Raises the directory to the newest format of its engine, which older releases refuse. Until then, a log in sled keeps all
    /// its contents in sled. Blocks on the disk.
    pub fn raise_format(&self) -> Result<(), StorageError> {
        let identity = self.inner.identity.lock();
        let raise = |bodies| sled_log::raise_format(bodies, &self.inner.paths, identity.node_id);
        self.log.bodies().map_or(Ok(()), raise)
    }

    /// Durably sets the node's cluster id. Setting the same id again succeeds; a different id is refused. Blocks on the
    /// disk.
    pub fn set_cluster_id(&self, cluster_id: [u8; 16]) -> Result<(), StorageError> {
        let mut identity = self.inner.identity.lock();
        match identity.cluster_id {
            Some(same) if same == cluster_id => Ok(()),
            Some(_other) => Err(StorageError::ClusterAlreadySet),
            None => {
                self.log
                    .put_meta(MetaKey::Cluster, Bytes::copy_from_slice(&cluster_id))?;
                identity.cluster_id = Some(cluster_id);
                Ok(())
            }
        }
    }

    /// Makes this node a member of another cluster, durably: for disaster recovery. Blocks on the disk.
    pub fn replace_cluster_id(&self, cluster_id: [u8; 16]) -> Result<(), StorageError> {
        self.inner.identity.lock().cluster_id = None;
        self.set_cluster_id(cluster_id)
    }

    /// The size and free space of the file system that holds the directory. Blocks on the disk.
    pub fn disk_space(&self) -> Result<DiskSpace, StorageError> {
        files::disk_space(&self.inner.paths.dir)
    }

    /// The disk usage of each part of the directory. Scans directories, so call it infrequently.
    pub fn disk_use(&self) -> Vec<DiskUse> {
        let paths = &self.inner.paths;
        let part = |name, dirs: &[&Path], live_bytes| DiskUse {
            name,
            disk_bytes: dirs.iter().map(|dir| self.inner.backend.bytes(dir)).sum(),
            live_bytes,
        };
        let image = self.snapshots.current().map_or(0, |current| current.bytes);
        vec![
            part("log", &[&paths.log, &paths.bodies], Some(self.log.log_bytes(0))),
            part("contents", &[&paths.contents], Some(self.contents.live_bytes())),
            part("snapshots", &[&paths.images], Some(image)),
            part("journal", &[&paths.journal], None),
        ]
    }

    /// Executes and flushes all queued writes, and stops the writer. Writes through remaining handles fail with
    /// [`StorageError::Closed`]. Blocks on the disk.
    pub fn close(self) -> Result<(), StorageError> {
        self.journal.close();
        self.contents.flush()?;
        self.log.close()
    }
}
