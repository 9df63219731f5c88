//! Checks that the workload `mixed` makes the cluster apply every command and every queue setting. A new feature therefore has
//! to join it, or get a row in [`UNUSED`].

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use jepsen_lite_core::run::AUDIT;
use jepsen_lite_core::schedule::Schedule;
use jepsen_lite_core::verdict::Verdict;
use jepsen_lite_sim::run::{RunSpec, Summary};
use jepsen_lite_workload::scenarios;
use quorate_node::types::Settings;
use serde_json::Value;

use crate::FLEET;

/// The commands and settings that the scenario need not use, each with the reason.
const UNUSED: &[(&str, &str)] = &[
    (
        "ChangeReader",
        "nodes send ChangeReaderAs instead, from machine version 7 on",
    ),
    (
        "ChangeSites",
        "only zones, standbys and recoveries send it, and those are steps of a schedule",
    ),
    (
        "Pack",
        "the stream gets less than one block in a run; the workload `streams` fills blocks",
    ),
    (
        "SetCopyLimits",
        "it needs an alarm or a byte quota, and the workload has neither",
    ),
    (
        "declared_by",
        "it needs authentication, which the workload does not enable",
    ),
];

/// It counts as a command of its own.
const RUN: &str = "an Offer of several messages";

/// One seed nearly always uses everything.
const SEEDS_MAX: u64 = 4;

pub(crate) fn check() {
    let defaults = Settings::default();
    let mut missing = BTreeSet::from_iter(commands().chain(defaults.pairs().map(|(name, _)| name)));
    missing.insert(RUN);
    for (name, _) in UNUSED {
        assert!(
            missing.remove(name),
            "{name} is neither a command nor a queue setting"
        );
    }
    for seed in 1..=SEEDS_MAX {
        let used = run_twice(seed);
        missing.retain(|name| !used.contains(*name));
        if missing.is_empty() {
            return;
        }
    }
    panic!("the workload `mixed` never used {missing:?}: add each to it, or give the reason in UNUSED");
}

/// Runs the scenario with all features, and returns what it has used. Both runs must be alike, although one is traced,
/// and violate nothing.
fn run_twice(seed: u64) -> BTreeSet<String> {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let scenario = scenarios::by_name("mixed-everything").expect("it is embedded");
    let order = RunSpec::new(Schedule { seed, ..scenario });
    let kept = RunSpec {
        folder: Some(folder.path().to_owned()),
        trace: true,
        ..order.clone()
    };
    let mut traces = BTreeSet::new();
    let ran = FLEET.run([order, kept].into_iter(), |done| {
        let Summary { results, trace, .. } = done.summary.expect("the harness works");
        assert!(results.verdict < Verdict::Violated, "seed {seed}: {results:#?}");
        traces.insert(trace);
        true
    });
    ran.expect("processes can be started");
    assert_eq!(traces.len(), 1, "seed {seed} ran in two ways");
    used_in(&folder.path().join(AUDIT))
}

/// The variants of the state machine's `Command`.
fn commands() -> impl Iterator<Item = &'static str> {
    let source = include_str!("../../../../crates/core/src/entry/command/mod.rs");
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
                if request["command"] == "Offer" && request["count"].as_u64() > Some(1) {
                    used.insert(RUN.to_owned());
                }
            }
        }
    }
    used
}
