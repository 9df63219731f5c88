//! Simulates power loss and disk faults, to test a program's durability.
//!
//! A SIGKILL does not test durability: the page cache outlives the process, so all writes survive, synced or not.
//! This crate discards the data that a power loss would have lost.
//!
//! While the program runs, this library intercepts its file functions. Before every change to a file under the data
//! directory, it saves the old bytes in an *undo journal*; `fsync` and `fdatasync` mark a file as durable.
//! Creations, removals and renames are journaled too, and become durable when their directory is synced. After the
//! program is killed, [`PowerLoss::plan`] reads the journal and [`PowerLoss::undo`] rebuilds each file from its
//! durable part and a subset of the 4 KiB pages written since. The seed and the [`Variant`] select the subset.
//!
//! At run time, a [`Control`] makes writes fail with a full disk or an I/O error, and makes syncs fail, run slowly
//! or report false success. It can also delay reads, and make the file system appear small.
//!
//! # Loading the shim
//!
//! * **Preloaded** into any dynamically linked program: [`FaultyDisk::preload`].
//! * **Linked** into a test binary that re-executes itself as the program under test: [`FaultyDisk::arm`]. Any
//!   binary that uses this crate contains the functions; they only pass calls through unless the environment
//!   variables are set.
//!
//! ```no_run
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use quorate_disk_shim::{FaultyDisk, Names, Variant};
//! # let seed = 1;
//! let disk = FaultyDisk::create("run/n1/data", "run/n1/journal")?;
//! let mut server = std::process::Command::new("target/debug/quorate");
//! disk.preload(&mut server)?;
//! let mut server = server.arg("serve").spawn()?;
//! // … load, then …
//! server.kill()?;
//! server.wait()?;
//! let report = disk.lose_power(seed, Variant::draw(seed), Names::Drawn)?;
//! println!("seed {seed}: {report}");
//! # Ok(()) }
//! ```
//!
//! # Entropy and clocks
//!
//! For deterministic entropy and clocks, see [`simulation`].
//!
//! # Limits
//!
//! * Stores into mapped files, io_uring, direct system calls and glibc's stdio are not intercepted, and static
//!   binaries cannot be preloaded. sled, std and tokio use none of these for files. Check [`Counters`]: a run with
//!   no intercepted syncs proves nothing.
//! * `sync_file_range` makes nothing durable, which matches its guarantees.
//! * A removed file is restored only if it could be linked into the journal directory, so keep data and journal on
//!   one file system. Directories are restored empty, then their files one by one. Symbolic links are not tracked.
//! * A name change is journaled after it is made, so a kill between the two makes that change durable.
//! * Only 64-bit Linux with glibc is supported.

mod control;
#[cfg(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64"))]
mod interpose;
mod journal;
mod power_loss;
mod rng;
pub mod simulation;

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

pub use control::{Control, Counters, Fault};
pub use power_loss::{Names, PowerLoss, Report, Variant};

/// Environment variable with the data folder, the part of the file system
/// that is the disk under test.
pub const DATA_VARIABLE: &str = "DISK_SHIM_DATA";

/// Environment variable with the folder of the journal and the control file.
pub const JOURNAL_VARIABLE: &str = "DISK_SHIM_JOURNAL";

/// File name of the library to preload.
const LIBRARY: &str = "libquorate_disk_shim.so";

/// The world got in the way of a test.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file operation failed.
    #[error("cannot {what}: {source}")]
    Io {
        /// The action under way.
        what: String,
        /// Why it failed.
        source: io::Error,
    },
    /// The library to preload was not built.
    #[error("{LIBRARY} is in none of {looked_in:?}: build it with `cargo build -p quorate-disk-shim`")]
    NoLibrary {
        /// The folders that were searched.
        looked_in: Vec<PathBuf>,
    },
}

/// The result of what can fail here.
pub type Result<T> = std::result::Result<T, Error>;

/// The disk of one node: a data folder, and beside it the folder with its undo
/// journal and switches. Copies of this value, and values made again for the
/// same folders, are the same disk.
#[derive(Clone, Debug)]
pub struct FaultyDisk {
    data: PathBuf,
    journal: PathBuf,
}

impl FaultyDisk {
    /// Makes the folders if they are not there. The journal folder must not be
    /// in the data folder, and must be on the same file system.
    pub fn create(data: impl AsRef<Path>, journal: impl AsRef<Path>) -> Result<FaultyDisk> {
        let folder = |path: &Path| {
            fs::create_dir_all(path)
                .and_then(|()| fs::canonicalize(path))
                .map_err(|source| Error::Io {
                    what: format!("create the folder {}", path.display()),
                    source,
                })
        };
        let disk = FaultyDisk {
            data: folder(data.as_ref())?,
            journal: folder(journal.as_ref())?,
        };
        assert!(
            !disk.journal.starts_with(&disk.data),
            "the journal folder is in the data folder"
        );
        disk.control()?;
        Ok(disk)
    }

    /// The data folder.
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// The folder of the journal and the control file.
    pub fn journal(&self) -> &Path {
        &self.journal
    }

    /// Makes a program that has the shim linked in use this disk.
    pub fn arm(&self, command: &mut Command) {
        command
            .env(DATA_VARIABLE, &self.data)
            .env(JOURNAL_VARIABLE, &self.journal);
    }

    /// Makes any dynamically linked program, and what it starts, use this disk.
    pub fn preload(&self, command: &mut Command) -> Result<()> {
        for (name, value) in self.preload_environment()? {
            command.env(name, value);
        }
        Ok(())
    }

    /// The environment variables that [`preload`](Self::preload) sets, for
    /// callers with another kind of command.
    pub fn preload_environment(&self) -> Result<[(&'static str, OsString); 3]> {
        Ok([
            (DATA_VARIABLE, self.data.clone().into()),
            (JOURNAL_VARIABLE, self.journal.clone().into()),
            ("LD_PRELOAD", library_path()?.into()),
        ])
    }

    /// The switches and counters. They outlive the processes.
    pub fn control(&self) -> Result<Control> {
        let path = self.journal.join(control::CONTROL_FILE);
        Control::open(&path).map_err(|source| Error::Io {
            what: format!("open the control file {}", path.display()),
            source,
        })
    }

    /// Plans a power loss and carries it out. The processes must be dead.
    pub fn lose_power(&self, seed: u64, variant: Variant, names: Names) -> Result<Report> {
        PowerLoss::plan(&self.data, &self.journal, seed, variant, names)?.undo()
    }

    /// Takes all that was written as durable, as a clean shutdown of the
    /// machine would. The processes must be dead.
    pub fn forget_journal(&self) -> Result<()> {
        power_loss::forget(&self.journal).map_err(|source| Error::Io {
            what: format!("empty {}", self.journal.display()),
            source,
        })
    }
}

/// The library to preload. Cargo builds it with this crate, once for each set of compiler flags, and this finds the
/// newest one in the target folder of the current executable.
pub fn library_path() -> Result<PathBuf> {
    let executable = std::env::current_exe().map_err(|source| Error::Io {
        what: "find the current executable".into(),
        source,
    })?;
    let mut folders: Vec<PathBuf> = executable.parent().map(Path::to_owned).into_iter().collect();
    let builds = executable
        .ancestors()
        .find_map(|folder| fs::read_dir(folder.join("build").join(env!("CARGO_PKG_NAME"))).ok());
    folders.extend(
        builds
            .into_iter()
            .flatten()
            .flatten()
            .map(|build| build.path().join("out")),
    );
    folders
        .iter()
        .map(|folder| folder.join(LIBRARY))
        .filter_map(|path| Some((path.metadata().ok()?.modified().ok()?, path)))
        .max()
        .map(|(_, path)| path)
        .ok_or(Error::NoLibrary { looked_in: folders })
}
