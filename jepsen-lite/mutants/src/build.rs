//! Builds the programs with mutants compiled in. They get a separate cargo target directory, so that they cannot be
//! mistaken for normal builds.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::table::{LOGS, Layer, POWER_CUTS};
use crate::trial::Programs;

/// Builds what these layers need. `repository` has the workspace.
///
/// # Errors
///
/// If cargo fails, or does not make what was asked for.
pub fn programs(repository: &Path, layers: &[Layer]) -> Result<Programs> {
    let needs = |layer| layers.contains(&layer);
    let mut tests = BTreeMap::new();
    if needs(Layer::Tests) {
        for (what, package, program) in [
            (LOGS, "quorate-core", "it"),
            (POWER_CUTS, "quorate-storage", "power_loss"),
        ] {
            let arguments = [
                "test",
                "--no-run",
                "--features=mutants",
                "-p",
                package,
                "--test",
                program,
            ];
            tests.insert(what, executable(&cargo(repository, &arguments)?, program)?);
        }
    }
    let (mut program, mut server) = (None, None);
    if needs(Layer::Simulation) || needs(Layer::Processes) {
        // In one build, the two programs share every library.
        let arguments = [
            "build",
            "--release",
            "--features=mutants",
            "-p",
            "jepsen-lite",
            "-p",
            "quorate-server",
        ];
        let messages = cargo(repository, &arguments)?;
        program = Some(executable(&messages, "jepsen-lite")?);
        server = Some(executable(&messages, "quorate")?);
    }
    Ok(Programs {
        tests,
        program,
        server,
    })
}

/// Runs cargo, and returns its JSON messages.
fn cargo(repository: &Path, arguments: &[&str]) -> Result<String> {
    let output = Command::new("cargo")
        .current_dir(repository)
        .args(arguments)
        .args(["--message-format=json-render-diagnostics", "--target-dir"])
        .arg(target_dir(repository))
        .stderr(Stdio::inherit())
        .output()
        .context("start cargo")?;
    ensure!(
        output.status.success(),
        "cargo {}: {}",
        arguments.join(" "),
        output.status
    );
    Ok(String::from_utf8_lossy_owned(output.stdout))
}

/// The path of the program with that name, from cargo's messages.
fn executable(messages: &str, name: &str) -> Result<PathBuf> {
    let mut made = messages.lines().filter_map(|line| {
        let message: Value = serde_json::from_str(line).ok()?;
        let is_it = message["target"]["name"] == name;
        let path = message["executable"].as_str().filter(|_| is_it)?;
        Some(PathBuf::from(path))
    });
    made.next_back()
        .with_context(|| format!("cargo made no program {name}"))
}

/// Beside the target directory that is used otherwise.
fn target_dir(repository: &Path) -> PathBuf {
    let usual = std::env::var_os("CARGO_TARGET_DIR").map(PathBuf::from);
    usual.unwrap_or_else(|| repository.join("target")).join("mutants")
}
