//! Checks that the workload `mixed` makes the cluster apply every command and every queue setting. A new feature therefore has
//! to join it, or get a row in [`UNUSED`].

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use jepsen_lite_core::run::AUDIT;
use jepsen_lite_core::verdict::Verdict;
use jepsen_lite_sim::run::RunSpec;
use jepsen_lite_workload::scenarios;
use quorate_node::types::Settings;
use serde_json::Value;

use crate::FLEET;

/// The commands and settings that the scenario need not use, each with the reason.
const UNUSED: &[(&str, &str)] = &[];

/// Runs the scenario with all features twice. Both runs must be valid and alike.
pub(crate) fn check() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let order = RunSpec::new(scenarios::by_name("mixed-everything").expect("it is embedded"));
    let kept = RunSpec {
        folder: Some(folder.path().to_owned()),
        ..order.clone()
    };
    let mut traces = BTreeSet::new();
    let ran = FLEET.run([order, kept].into_iter(), |done| {
        let summary = done.summary.expect("the harness works");
        assert_eq!(summary.results.verdict, Verdict::Valid, "{:#?}", summary.results);
        traces.insert(summary.trace);
        true
    });
    ran.expect("processes can be started");
    assert_eq!(traces.len(), 1, "the scenario ran in two ways");

    let settings = Settings::default().pairs().map(|(name, _)| name);
    let all = BTreeSet::from_iter(commands().chain(settings));
    for (name, _) in UNUSED {
        assert!(
            all.contains(name),
            "{name} is neither a command nor a queue setting"
        );
    }
    let used = used_in(&folder.path().join(AUDIT));
    let is_missing = |name: &&str| !used.contains(*name) && UNUSED.iter().all(|(unused, _)| unused != name);
    let missing = Vec::from_iter(all.into_iter().filter(is_missing));
    assert!(
        missing.is_empty(),
        "the workload `mixed` never used {missing:?}: add each to it, or give the reason in UNUSED"
    );
}

/// The variants of the state machine's `Command`.
fn commands() -> impl Iterator<Item = &'static str> {
    let source = include_str!("../../../../crates/core/src/command.rs");
    let (_, variants) = source
        .split_once("pub enum Command {")
        .expect("the enum is in that file");
    let lines = variants.lines().take_while(|line| *line != "}");
    let names = lines.filter_map(|line| {
        line.strip_prefix("    ")?
            .split(|letter: char| !letter.is_alphanumeric())
            .next()
    });
    names.filter(|name| !name.is_empty())
}

/// The commands that were applied and not refused, and the settings that they gave to queues.
fn used_in(audit: &Path) -> BTreeSet<String> {
    let mut used = BTreeSet::new();
    for file in fs::read_dir(audit).expect("the run was kept") {
        let log = fs::read_to_string(file.expect("a file").path()).expect("a log is text");
        for line in log
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        {
            let requests = line["entry"]["requests"].as_array().into_iter().flatten();
            for request in requests.filter(|request| request["refused"].is_null()) {
                let settings = request["settings"]["changed"].as_array().into_iter().flatten();
                let names = settings.chain([&request["command"]]).filter_map(Value::as_str);
                used.extend(names.map(str::to_owned));
            }
        }
    }
    used
}
