//! Checks that whole-cluster runs are deterministic. Each generated schedule runs twice, in separate processes, the
//! second time in reverse seed order. Both runs must match byte for byte and violate no invariant.

#![allow(clippy::print_stdout)]

mod coverage;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jepsen_lite_core::verdict::Verdict;
use jepsen_lite_sim::fleet::{self, Fleet};
use jepsen_lite_sim::run::{RunSpec, Summary};
use jepsen_lite_workload::generate::{self, Layer};
use libtest_mimic::{Arguments, Trial};

/// `JEPSEN_LITE_SEED_COUNT` replaces it, as in the long tier.
const SEEDS: u64 = 2;
/// Virtual.
const LOAD_MS: u64 = 6_000;
const FLEET: Fleet = Fleet {
    processes: 2,
    limit: Duration::from_secs(600),
    time_box: None,
};

fn main() {
    fleet::serve();
    let test = Trial::test("each_seed_runs_alike_twice_and_is_valid", || {
        check_seeds();
        Ok(())
    });
    let coverage = Trial::test("the_mixed_workload_uses_every_command_and_queue_setting", || {
        coverage::check();
        Ok(())
    });
    libtest_mimic::run(&Arguments::from_args(), vec![test, coverage]).exit();
}

fn check_seeds() {
    let count = std::env::var("JEPSEN_LITE_SEED_COUNT").map_or(SEEDS, |text| text.parse().expect("a number"));
    let forth = run((0..count).collect());
    let back = run((0..count).rev().collect());
    for (seed, first) in &forth {
        let second = &back[seed];
        println!("seed {seed}: {} {}", first.results.verdict, first.trace);
        assert_eq!(first.trace, second.trace, "seed {seed} ran in two ways");
        assert_eq!(
            first.results, second.results,
            "seed {seed} was judged in two ways"
        );
        assert!(
            !matches!(first.results.verdict, Verdict::Violated | Verdict::Harness),
            "seed {seed}: {:#?}",
            first.results
        );
    }
    let traces: BTreeSet<&String> = forth.values().map(|summary| &summary.trace).collect();
    assert_eq!(
        traces.len(),
        forth.len(),
        "two seeds ran alike: the trace shows nothing"
    );
}

fn run(seeds: Vec<u64>) -> BTreeMap<u64, Summary> {
    let orders = seeds
        .into_iter()
        .map(|seed| RunSpec::new(generate::schedule(seed, Layer::Simulation, LOAD_MS)));
    let mut summaries = BTreeMap::new();
    let ran = FLEET.run(orders, |done| {
        let seed = done.order.schedule.seed;
        let summary = done
            .summary
            .unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
        summaries.insert(seed, summary);
        true
    });
    ran.expect("processes can be started");
    summaries
}
