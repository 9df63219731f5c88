//! Locates the `quorate` binary and the example programs.

use std::env;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, Result, ensure};

/// The binary that tests run: `$QUORATE_BIN`, else the one beside this
/// executable, which `cargo test` builds. A program that is no test builds it
/// if it is missing or older than its sources. Looked up once per process.
///
/// # Errors
///
/// When `$QUORATE_BIN` names no file, this executable is in no cargo target
/// directory, or the build fails.
pub fn find() -> Result<PathBuf> {
    static FOUND: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    FOUND
        .get_or_init(|| look().map_err(|error| format!("{error:#}")))
        .clone()
        .map_err(anyhow::Error::msg)
        .context("find the quorate binary")
}

fn look() -> Result<PathBuf> {
    if let Some(path) = env::var_os("QUORATE_BIN") {
        let path = PathBuf::from(path);
        ensure!(
            path.is_file(),
            "QUORATE_BIN names {}, which is no file",
            path.display()
        );
        return Ok(path);
    }
    let (target, is_test) = own_place().context("set QUORATE_BIN")?;
    let binary = target.join("quorate");
    if !is_test && is_fresh(&binary) != Some(true) {
        build(&target)?;
    }
    already_built(binary)
}

/// An example program that `cargo test` has built.
///
/// # Errors
///
/// When it is missing or older than its sources.
pub fn find_example(name: &str) -> Result<PathBuf> {
    let (target, _) = own_place()?;
    already_built(target.join("examples").join(name))
}

/// Tests never run cargo: it would build the workspace a second time, with other features.
fn already_built(binary: PathBuf) -> Result<PathBuf> {
    ensure!(
        binary.is_file() && is_fresh(&binary) != Some(false),
        "{} is missing or older than its sources: run `cargo test`, with a filter if you like",
        binary.display()
    );
    Ok(binary)
}

/// The target directory of this executable, and whether that is a test.
fn own_place() -> Result<(PathBuf, bool)> {
    let executable = env::current_exe().context("find this executable")?;
    let target = target_directory(&executable)
        .with_context(|| format!("{} is in no cargo target directory", executable.display()))?;
    let is_test = executable.starts_with(target.join("build"));
    Ok((target, is_test))
}

/// `target/debug` of a program directly in it, of an example, or of a test such as
/// `target/debug/build/PACKAGE/HASH/out/some_test-0123`.
fn target_directory(executable: &Path) -> Option<PathBuf> {
    let parent = executable.parent()?;
    let directory = match parent.file_name()?.to_str()? {
        "examples" => parent.parent()?,
        "out" => parent.ancestors().nth(4)?,
        _ => parent,
    };
    let is_target = ["debug", "release", "dist"]
        .iter()
        .any(|profile| directory.ends_with(profile));
    is_target.then(|| directory.to_path_buf())
}

/// Whether no source is newer than the binary: cargo leaves their list beside
/// it, for make. None without that list, which `cargo test` does not write.
fn is_fresh(binary: &Path) -> Option<bool> {
    let modified = |path: &Path| fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
    let built = modified(binary)?;
    let list = fs::read_to_string(binary.with_extension("d")).ok()?;
    let sources = list.split_once(':').map_or("", |(_, sources)| sources);
    // Spaces within a path are escaped.
    let sources = sources.replace("\\ ", "\0");
    // The build script reads the commit, but a commit changes no code.
    let mut sources = sources
        .split_whitespace()
        .filter(|source| !source.contains(".git/"));
    Some(sources.all(|source| {
        let changed = modified(Path::new(&source.replace('\0', " ")));
        // A source that is gone was dropped from the build after the list was written.
        changed.is_none_or(|changed| changed <= built)
    }))
}

/// `cargo run` builds no binaries of other packages.
fn build(directory: &Path) -> Result<()> {
    let cargo = env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo"));
    let mut command = Command::new(cargo);
    command
        .args(["build", "--quiet", "--bin", "quorate"])
        .arg("--manifest-path");
    command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../Cargo.toml"));
    if let Some(target) = directory.parent() {
        command.arg("--target-dir").arg(target);
    }
    if let Some(profile) = directory.file_name().filter(|name| *name != "debug") {
        command.arg("--profile").arg(profile);
    }
    let status = command.status().context("run cargo")?;
    ensure!(status.success(), "cargo build --bin quorate: {status}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn the_binary_is_looked_for_beside_the_tests() {
        let found = |path: &str| target_directory(Path::new(path));
        assert_eq!(found("/t/debug/build/e2e/01/out/e2e-01"), Some("/t/debug".into()));
        assert_eq!(found("/t/release/jepsen"), Some("/t/release".into()));
        assert_eq!(found("/usr/bin/e2e"), None);
    }

    #[test]
    fn a_binary_that_is_older_than_a_source_is_not_fresh() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let file = |name: &str| directory.path().join(name);
        let (source, binary) = (file("main file.rs"), file("quorate"));
        let written = |path: &Path, seconds: u64| {
            let file = fs::File::create(path).expect("a writable directory");
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
                .expect("it is ours");
        };
        written(&source, 10);
        written(&binary, 20);
        assert_eq!(is_fresh(&binary), None, "without a list nothing is known");
        let escaped = source.display().to_string().replace(' ', "\\ ");
        let commits = file(".git/HEAD");
        fs::create_dir(file(".git")).expect("a writable directory");
        written(&commits, 30);
        let list = format!("{}: {escaped} {}\n", binary.display(), commits.display());
        fs::write(file("quorate.d"), list).expect("a writable directory");
        assert_eq!(is_fresh(&binary), Some(true));
        written(&source, 30);
        assert_eq!(is_fresh(&binary), Some(false));
    }
}
