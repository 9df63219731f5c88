//! Locks the data directory and checks its node id and format.
//!
//! These checks open no database, and no data is changed until they pass.
//!
//! `IDENTITY` is written as the last step of creating a directory, or of raising its format. Every future format keeps
//! its first line and its last line, which is the checksum of all lines before it:
//!
//! ```text
//! quorate data directory
//! format 6
//! node 1f6d07c5a4b3e298
//! engine sled
//! check 9ecee3f3
//! ```
//!
//! Format 5 has no `engine` line and means the segments engine. Directories of that engine are also created in format
//! 5, so that a release that reads only format 5 can open them. The formats of sled differ in what the log may hold:
//!
//! | format | the log may hold |
//! |---|---|
//! | 6 | chunks under their own keys |
//! | 7 | also [references](crate::engine::indirect) to chunks |
//! | 8 | also [abridged](crate::log::bodies) entries |
//!
//! A directory is created in format 7, which the last release opens, and is [raised](crate::Store::raise_format) to 8.

use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

use crate::error::{OpenError, StorageError};
use crate::{LogEngine, files};

/// The newest format that this program reads.
pub(crate) const FORMAT: u32 = 8;
/// The format of a new directory with a log in sled.
pub(crate) const FORMAT_CREATED: u32 = 7;
/// The first format with a log in sled, and the only one without `data/bodies`.
pub(crate) const FORMAT_SLED: u32 = 6;
/// The oldest format that this program reads. No release wrote earlier ones: formats 1 to 3 store the log or contents
/// differently, and a log of format 4 was applied under other rules.
const FORMAT_SEGMENTS: u32 = 5;

const TITLE: &str = "quorate data directory";
/// Holds a backup from a pipe while it is restored.
pub const RESTORE_FILE: &str = "RESTORE";
/// Names that do not make a directory foreign: the leftover of an interrupted creation, a backup, and the file system's own.
pub(crate) const HARMLESS: [&str; 3] = ["CREATING.new", RESTORE_FILE, "lost+found"];

/// The files of one data directory.
#[derive(Clone, Debug)]
pub(crate) struct Paths {
    pub(crate) dir: PathBuf,
    pub(crate) lock: PathBuf,
    pub(crate) identity: PathBuf,
    pub(crate) creating: PathBuf,
    pub(crate) flush_marker: PathBuf,
    pub(crate) data: PathBuf,
    pub(crate) log: PathBuf,
    /// The two names that a rewrite of the log uses: see `sled_log`.
    pub(crate) log_new: PathBuf,
    pub(crate) log_old: PathBuf,
    /// The bodies of a log in sled.
    pub(crate) bodies: PathBuf,
    pub(crate) contents: PathBuf,
    pub(crate) contents_flush_marker: PathBuf,
    pub(crate) images: PathBuf,
    pub(crate) journal: PathBuf,
}

impl Paths {
    pub(crate) fn new(dir: &Path) -> Self {
        let data = dir.join("data");
        Paths {
            dir: dir.to_owned(),
            lock: dir.join("LOCK"),
            identity: dir.join("IDENTITY"),
            creating: dir.join("CREATING"),
            flush_marker: dir.join("progress"),
            log: data.join("log"),
            log_new: data.join("log.new"),
            log_old: data.join("log.old"),
            bodies: data.join("bodies"),
            contents: data.join("contents"),
            contents_flush_marker: dir.join("progress-contents"),
            images: data.join("snap"),
            journal: dir.join("journal"),
            data,
        }
    }
}

/// The state of a data directory at open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    /// Empty, or left by an interrupted creation.
    Nothing,
    /// A complete data directory, with its node id, engine and format.
    Node(u64, LogEngine, u32),
}

/// An exclusive lock on the data directory, held until it is dropped. The kernel releases it when the process dies.
pub(crate) struct DirLock {
    _lock: Flock<fs::File>,
}

impl DirLock {
    /// Takes the lock of a directory that exists, whatever it holds.
    pub(crate) fn take(paths: &Paths) -> Result<DirLock, OpenError> {
        Ok(DirLock { _lock: lock(paths)? })
    }

    /// Refuses a foreign directory, takes the lock, and then reads the identity.
    pub(crate) fn open(paths: &Paths) -> Result<(DirLock, Found), OpenError> {
        if !paths.dir.exists() {
            files::create_dir(&paths.dir)?;
        }
        refuse_foreign(paths)?;
        let dir_lock = Self::take(paths)?;
        if files::exists(&paths.identity)? {
            let (node, engine, format) = read_identity(&paths.identity)?;
            return Ok((dir_lock, Found::Node(node, engine, format)));
        }
        if files::exists(&paths.data)? && !files::exists(&paths.creating)? {
            return Err(OpenError::damaged(&paths.identity, "it is missing"));
        }
        Ok((dir_lock, Found::Nothing))
    }
}

fn refuse_foreign(paths: &Paths) -> Result<(), OpenError> {
    for ours in [&paths.lock, &paths.identity, &paths.creating] {
        if files::exists(ours)? {
            return Ok(());
        }
    }
    let found = files::names(&paths.dir)?
        .into_iter()
        .find(|name| !HARMLESS.contains(&name.as_str()));
    found.map_or(Ok(()), |found| {
        Err(OpenError::Foreign {
            dir: paths.dir.clone(),
            found,
        })
    })
}

fn lock(paths: &Paths) -> Result<Flock<fs::File>, OpenError> {
    let action = || format!("lock {}", paths.lock.display());
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&paths.lock)
        .map_err(StorageError::io(action()))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_file, errno)| match errno {
        Errno::EWOULDBLOCK => OpenError::Locked {
            dir: paths.dir.clone(),
        },
        errno => StorageError::io(action())(errno.into()).into(),
    })
}

/// Writes `IDENTITY`, which completes the creation of a data directory or raises its format. `format` is that of sled.
pub(crate) fn write_identity(
    path: &Path,
    node: u64,
    engine: LogEngine,
    format: u32,
) -> Result<(), StorageError> {
    let text = match engine {
        LogEngine::Segments => identity_text(FORMAT_SEGMENTS, node, None),
        LogEngine::Sled => identity_text(format, node, Some(engine.name())),
    };
    files::replace(path, text.as_bytes())
}

fn identity_text(format: u32, node: u64, engine: Option<&str>) -> String {
    let engine = engine.map_or_else(String::new, |name| format!("engine {name}\n"));
    let body = format!("{TITLE}\nformat {format}\nnode {node:016x}\n{engine}");
    let check = crc32fast::hash(body.as_bytes());
    format!("{body}check {check:08x}\n")
}

fn read_identity(path: &Path) -> Result<(u64, LogEngine, u32), OpenError> {
    let bytes = fs::read(path).map_err(StorageError::io(format!("read {}", path.display())))?;
    let damaged = |what| OpenError::damaged(path, what);
    let text = String::from_utf8(bytes).map_err(|_| damaged("it is not text"))?;
    let lines: Vec<&str> = text.lines().collect();
    let [title, format, others @ .., check] = &lines[..] else {
        return Err(damaged("it is truncated"));
    };
    let body = &text[..text.len() - check.len() - usize::from(text.ends_with('\n'))];
    if *title != TITLE || *check != format!("check {:08x}", crc32fast::hash(body.as_bytes())) {
        return Err(damaged("its checksum is wrong"));
    }
    let format = format
        .strip_prefix("format ")
        .and_then(|number| number.parse().ok());
    let (engine, format) = match format {
        Some(found) if found > FORMAT => {
            return Err(OpenError::NewerFormat {
                file: path.to_owned(),
                found,
                known: FORMAT,
            });
        }
        Some(found @ FORMAT_SLED..) => others
            .get(1)
            .and_then(|line| Some((LogEngine::from_name(line.strip_prefix("engine ")?)?, found)))
            .ok_or_else(|| damaged("its engine line is invalid"))?,
        Some(FORMAT_SEGMENTS) => (LogEngine::Segments, FORMAT_SEGMENTS),
        Some(found) if found > 0 => {
            return Err(OpenError::OlderFormat {
                file: path.to_owned(),
                found,
                known: FORMAT_SEGMENTS,
            });
        }
        _ => return Err(damaged("its format line is invalid")),
    };
    let node = others.first().and_then(|line| line.strip_prefix("node "));
    node.and_then(|node| u64::from_str_radix(node, 16).ok())
        .map(|node| (node, engine, format))
        .ok_or_else(|| damaged("its node line is invalid"))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn identity_looks_like_this() {
        let expected = "quorate data directory\nformat 2\nnode 1f6d07c5a4b3e298\ncheck ";
        let text = identity_text(2, 0x1f6d_07c5_a4b3_e298, None);
        assert!(text.starts_with(expected), "{text}");
        assert_eq!(text, format!("{expected}4c6a4f27\n"));
    }

    #[test]
    fn segments_are_created_in_format_5_and_sled_in_format_7() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("IDENTITY");
        for (engine, lines, format) in [
            (
                LogEngine::Segments,
                "format 5\nnode 000000000000004d\ncheck 993dc3cd",
                5,
            ),
            (
                LogEngine::Sled,
                "format 7\nnode 000000000000004d\nengine sled\ncheck 8d0fc199",
                7,
            ),
        ] {
            write_identity(&path, 77, engine, FORMAT_CREATED).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), format!("{TITLE}\n{lines}\n"));
            assert_eq!(read_identity(&path).unwrap(), (77, engine, format));
        }
    }

    #[test]
    fn identity_comes_back_and_damage_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("IDENTITY");
        write_identity(&path, 77, LogEngine::Sled, FORMAT).unwrap();
        assert_eq!(read_identity(&path).unwrap(), (77, LogEngine::Sled, FORMAT));
        let text = fs::read(&path).unwrap();
        for bit in 0..text.len() * 8 {
            let mut damaged = text.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, damaged).unwrap();
            assert!(
                matches!(read_identity(&path), Err(OpenError::Damaged { .. })),
                "bit {bit}"
            );
        }
        fs::write(&path, &text[..text.len() / 2]).unwrap();
        assert_matches!(read_identity(&path), Err(OpenError::Damaged { .. }));
        fs::write(&path, identity_text(9, 77, None)).unwrap();
        assert_matches!(
            read_identity(&path),
            Err(OpenError::NewerFormat {
                found: 9,
                known: 8,
                ..
            })
        );
        fs::write(&path, identity_text(2, 77, None)).unwrap();
        assert_matches!(
            read_identity(&path),
            Err(OpenError::OlderFormat {
                found: 2,
                known: 5,
                ..
            })
        );
        for (format, engine) in [(0, None), (6, None), (6, Some("paper"))] {
            fs::write(&path, identity_text(format, 77, engine)).unwrap();
            assert_matches!(read_identity(&path), Err(OpenError::Damaged { .. }));
        }
    }
}
