//! The sled engine, on sled 0.34.7. No other module uses sled's API.
//!
//! sled is used under these restrictions, each of which was measured to matter:
//!
//! - single writes and one blocking `flush`; never `flush_async` (deadlocks), `apply_batch` and
//!   `transaction` (a lock over the whole process and extra syncs) or `clear`;
//! - segments of 2 MiB and leaves of at most 320 KiB, so that no page is ever moved into a *blob file*:
//!   sled does not sync those, and a lost one makes the database unreadable;
//! - no background flusher: a flush happens only when a caller waits for it;
//! - `snap.*.generating`, left by a crash during open, is removed before opening, because sled mistakes it for a
//!   corrupt snapshot and then refuses every open;
//! - the file is read once before opening, because sled takes a failed read for the end of its log, and overwrites
//!   what follows;
//! - every call is wrapped in [`caught`], because sled panics on some corruption, and when it closes a database on a
//!   failing disk.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{Engine, Pair, SLOT_LEN_MAX, Space, SpaceIter, VALUE_LEN_MAX};
use crate::error::{OpenError, StorageError, disk_failure_in, is_disk_failure};
use crate::meta::SLOTS;
use crate::panics::caught;
use crate::{files, hook};

/// sled writes its file in segments of this size. It is fixed when a database is created.
const SEGMENT_BYTES: usize = 2 << 20;

/// How long to wait for sled's own lock, which a handle being dropped elsewhere in this process may hold briefly.
const LOCK_PATIENCE: Duration = Duration::from_secs(5);

/// sled evicts from a shard of its cache only at every 64th access to that shard, so pages of long values would take up to
/// 2 GiB. Each value is therefore looked up once more for every so many of its bytes.
const BYTES_PER_ACCESS: usize = 2 << 10;
/// A read counts this many times as much. It is rarely on the path of a message, and a snapshot reads the whole log.
const READ_WEIGHT: usize = 8;

/// One sled database.
pub(crate) struct SledEngine {
    /// `None` only while being dropped.
    sled: Option<Sled>,
    path: PathBuf,
    _watch: hook::Watch,
}

/// The order of the fields is the order of dropping: spaces before the database.
struct Sled {
    spaces: Vec<sled::Tree>,
    db: sled::Db,
}

impl SledEngine {
    /// Opens the database in `path`, or creates it there, with a space for each name.
    ///
    /// When this returns the directory and its files are themselves durable, so that a later flush need
    /// only care for the contents.
    pub(crate) fn open(path: &Path, spaces: &[&str], cache_bytes: u64) -> Result<Self, OpenError> {
        let created = !files::exists(path)?;
        if !created {
            remove_unfinished_snapshots(path)?;
            // After a crash of the process alone, part of the file may be in the page cache only. sled would
            // read it, and make a snapshot durable that relies on it.
            files::sync(&path.join("db"))?;
            files::drop_cache(&path.join("db"))?;
            files::read_through(&path.join("db"))?;
        }
        let config = sled::Config::new()
            .path(path)
            .segment_size(SEGMENT_BYTES)
            .cache_capacity(cache_bytes)
            .flush_every_ms(None)
            .use_compression(false);
        let sled = Self::open_patiently(path, spaces, &config)?;
        let file = path.join("db");
        let watch = hook::watch(&file).map_err(StorageError::io(format!("watch {}", file.display())))?;
        let engine = SledEngine {
            sled: Some(sled),
            path: path.to_owned(),
            _watch: watch,
        };
        if let Some(blob) = engine.first_blob() {
            return Err(OpenError::damaged(
                blob,
                "a blob file exists, which this program never writes",
            ));
        }
        if created {
            engine.flush()?;
            for file in ["conf", "db", "blobs"] {
                files::sync(&path.join(file))?;
            }
            files::sync(path)?;
            files::sync_parent(path)?;
        }
        Ok(engine)
    }

    /// Opens the database, waiting for sled's lock and turning panics into errors.
    fn open_patiently(path: &Path, spaces: &[&str], config: &sled::Config) -> Result<Sled, OpenError> {
        let deadline = Instant::now() + LOCK_PATIENCE;
        loop {
            let attempt = || {
                let db = config.open()?;
                let spaces = spaces
                    .iter()
                    .map(|name| db.open_tree(name))
                    .collect::<sled::Result<Vec<_>>>()?;
                Ok::<_, sled::Error>(Sled { spaces, db })
            };
            let (opened, listed) = hook::while_opening(|| caught(attempt));
            match opened {
                Ok(Ok(_)) if cfg!(target_os = "linux") && listed == 0 => return Err(OpenError::HookInactive),
                Ok(Ok(opened)) => return Ok(opened),
                Ok(Err(sled::Error::Io(error)))
                    if error.to_string().contains("could not acquire lock") && Instant::now() < deadline =>
                {
                    std::thread::sleep(Duration::from_millis(5));
                }
                // sled reports a truncated or unreadable file with these kinds.
                Ok(Err(sled::Error::Io(error)))
                    if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::InvalidData) =>
                {
                    return Err(OpenError::damaged(path.join("db"), error.to_string()));
                }
                Ok(Err(sled::Error::Io(error))) => {
                    return Err(StorageError::io(format!("open database {}", path.display()))(error).into());
                }
                Ok(Err(error)) => return Err(OpenError::damaged(path.join("db"), error.to_string())),
                Err(panic) => {
                    return Err(OpenError::unreadable(
                        &path.join("db"),
                        panicked(path, "open", &panic),
                    ));
                }
            }
        }
    }

    fn sled(&self) -> &Sled {
        self.sled.as_ref().expect("it is there until this is dropped")
    }

    /// A blob file, if there is one. There must never be.
    pub(crate) fn first_blob(&self) -> Option<PathBuf> {
        first_blob(&self.path)
    }

    fn failed(&self, action: &str, error: sled::Error) -> StorageError {
        match error {
            sled::Error::Io(error) if is_disk_failure(&error) => {
                StorageError::io(format!("{action} in {}", self.path.display()))(error)
            }
            _ => StorageError::Engine {
                path: self.path.clone(),
                what: format!("{action}: {error}"),
            },
        }
    }

    /// Runs one call into sled; a panic inside it is an error like any other.
    fn call<T>(&self, action: &str, call: impl FnOnce() -> sled::Result<T>) -> Result<T, StorageError> {
        match caught(call) {
            Ok(result) => result.map_err(|error| self.failed(action, error)),
            Err(panic) => Err(panicked(&self.path, action, &panic)),
        }
    }

    fn space(&self, space: Space) -> &sled::Tree {
        &self.sled().spaces[space.0]
    }

    /// See [`BYTES_PER_ACCESS`].
    fn count_accesses(&self, space: Space, key: &[u8], value_len: usize) -> sled::Result<()> {
        (0..value_len / BYTES_PER_ACCESS).try_for_each(|_| self.space(space).get(key).map(drop))
    }

    fn walk<'a>(
        &'a self,
        space: Space,
        mut next: impl FnMut() -> Option<sled::Result<Pair>> + 'a,
    ) -> SpaceIter<'a> {
        let mut ended = false;
        Box::new(std::iter::from_fn(move || {
            if ended {
                return None;
            }
            let item = self.call("read", || {
                let item = next().transpose()?;
                if let Some((key, value)) = &item {
                    self.count_accesses(space, key, READ_WEIGHT * value.len())?;
                }
                Ok(item)
            });
            ended = !matches!(item, Ok(Some(_)));
            item.transpose()
        }))
    }
}

impl Drop for SledEngine {
    /// sled syncs once more, and panics if that fails. That is harmless: all acknowledged data was already flushed.
    fn drop(&mut self) {
        let sled = self.sled.take();
        if let Err(panic) = caught(|| drop(sled)) {
            tracing::warn!(database = %self.path.display(), "closing the sled database failed: {panic}");
        }
    }
}

impl Engine for SledEngine {
    fn put(&self, space: Space, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        assert!(
            value.len()
                <= if space == SLOTS {
                    SLOT_LEN_MAX
                } else {
                    VALUE_LEN_MAX
                },
            "a value of {} bytes could become a blob file",
            value.len()
        );
        self.call("write", || {
            self.space(space).insert(key, value)?;
            self.count_accesses(space, key, value.len())
        })
    }

    /// sled rewrites a leaf when it splits, and updating an existing key never splits one. So the keys are inserted
    /// first, with empty values.
    fn put_all(&self, space: Space, pairs: &[Pair]) -> Result<(), StorageError> {
        let tree = self.space(space);
        for (key, _) in pairs {
            let empty = Some(&[][..]);
            self.call("write", || tree.compare_and_swap(key, None::<&[u8]>, empty))?
                .ok();
        }
        for (key, value) in pairs {
            self.put(space, key, value)?;
        }
        Ok(())
    }

    fn remove(&self, space: Space, key: &[u8]) -> Result<(), StorageError> {
        self.call("remove", || self.space(space).remove(key))
            .map(|_previous| ())
    }

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.call("read", || {
            let value = self.space(space).get(key)?;
            self.count_accesses(
                space,
                key,
                READ_WEIGHT * value.as_ref().map_or(0, |value| value.len()),
            )?;
            Ok(value.map(|value| to_bytes(&value)))
        })
    }

    fn ascend(&self, space: Space, from: &[u8]) -> SpaceIter<'_> {
        let mut range = self.space(space).range(from..);
        self.walk(space, move || range.next().map(as_bytes))
    }

    fn descend(&self, space: Space, to: &[u8]) -> SpaceIter<'_> {
        let mut range = self.space(space).range(..=to);
        self.walk(space, move || range.next_back().map(as_bytes))
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.call("flush", || self.sled().db.flush()).map(|_bytes| ())
    }

    fn check(&self) -> Result<(), StorageError> {
        match self.first_blob() {
            Some(blob) => Err(StorageError::corrupt(format!(
                "blob file {} appeared",
                blob.display()
            ))),
            None => Ok(()),
        }
    }
}

fn panicked(path: &Path, action: &str, panic: &str) -> StorageError {
    match disk_failure_in(panic) {
        Some(error) => StorageError::io(format!("{action} in {}", path.display()))(error),
        None => StorageError::Engine {
            path: path.to_owned(),
            what: format!("{action} panicked: {panic}"),
        },
    }
}

fn as_bytes(pair: sled::Result<(sled::IVec, sled::IVec)>) -> sled::Result<Pair> {
    pair.map(|(key, value)| (to_bytes(&key), to_bytes(&value)))
}

fn to_bytes(value: &sled::IVec) -> Bytes {
    Bytes::copy_from_slice(value)
}

fn first_blob(path: &Path) -> Option<PathBuf> {
    fs::read_dir(path.join("blobs"))
        .ok()?
        .next()?
        .ok()
        .map(|entry| entry.path())
}

/// Checks that a closed database has every file that sled needs, without changing it.
pub(crate) fn inspect(path: &Path) -> Result<(), OpenError> {
    for name in ["conf", "db", "blobs"] {
        let file = path.join(name);
        if !files::exists(&file)? {
            return Err(OpenError::damaged(file, "it is missing"));
        }
    }
    if let Some(blob) = first_blob(path) {
        return Err(OpenError::damaged(
            blob,
            "a blob file exists, which this program never writes",
        ));
    }
    let conf = path.join("conf");
    let bytes = fs::read(&conf).map_err(StorageError::io(format!("read {}", conf.display())))?;
    let expected = format!("segment_size: {SEGMENT_BYTES}\nuse_compression: false\nversion: 0.34\n");
    let intact = bytes.len() == expected.len() + 4
        && bytes.starts_with(expected.as_bytes())
        && bytes.ends_with(&crc32fast::hash(expected.as_bytes()).to_le_bytes());
    if !intact {
        return Err(OpenError::damaged(
            conf,
            "its contents or checksum are not what this program writes",
        ));
    }
    inspect_segment_headers(&path.join("db"))
}

/// sled skips a segment whose header is damaged and applies the later ones, which leaves a gap in the order of writes.
/// A header is a checksum and 16 bytes, or zeros in a free segment; it lies within one sector, so no crash tears it.
fn inspect_segment_headers(path: &Path) -> Result<(), OpenError> {
    let unreadable = || StorageError::io(format!("read {}", path.display()));
    let file = fs::File::open(path).map_err(unreadable())?;
    let mut header = [0; 20];
    for at in (0..).step_by(SEGMENT_BYTES) {
        match file.read_exact_at(&mut header, at) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => break,
            read => read.map_err(unreadable())?,
        }
        let (checksum, rest) = header.split_at(4);
        if header != [0; 20] && checksum != (!crc32fast::hash(rest)).to_le_bytes() {
            let what = format!("the segment header at byte {at} has a wrong checksum");
            return Err(OpenError::damaged(path, what));
        }
    }
    Ok(())
}

fn remove_unfinished_snapshots(path: &Path) -> Result<(), OpenError> {
    for name in files::names(path)? {
        if name.starts_with("snap.") && name.ends_with(".generating") {
            tracing::warn!(file = %path.join(&name).display(), "removing an unfinished sled snapshot left by an interrupted start");
            files::remove_file(&path.join(name))?;
        }
    }
    Ok(())
}
