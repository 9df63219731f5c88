//! Passes the commit and the target triple to the program, for `--version`.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=QUORATE_COMMIT");
    // Grows with every commit and checkout; absent outside a git work tree.
    let history = "../../.git/logs/HEAD";
    if std::env::var_os("QUORATE_COMMIT").is_none() && Path::new(history).exists() {
        println!("cargo::rerun-if-changed={history}");
    } else {
        println!("cargo::rerun-if-changed=build.rs");
    }
    let commit = std::env::var("QUORATE_COMMIT")
        .ok()
        .or_else(packaged_commit)
        .or_else(git_commit)
        .unwrap_or_else(|| "unknown".to_owned());
    println!("cargo::rustc-env=QUORATE_COMMIT={commit}");
    let target = std::env::var("TARGET").expect("cargo sets TARGET");
    println!("cargo::rustc-env=QUORATE_TARGET={target}");
}

/// The commit that `cargo package` recorded. A git repository around an unpacked package is unrelated to it.
fn packaged_commit() -> Option<String> {
    let info = std::fs::read_to_string(".cargo_vcs_info.json").ok()?;
    let (_, rest) = info.split_once("\"sha1\"")?;
    Some(rest.split('"').nth(1)?.get(..12)?.to_owned())
}

fn git_commit() -> Option<String> {
    let output = Command::new("git")
        .args(["rev-parse", "--short=12", "HEAD"])
        .output()
        .ok()?;
    let commit = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| commit.trim().to_owned())
}
