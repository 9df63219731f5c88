//! Per-message time of the core's hot paths; `paths/mod.rs` lists them.
//!
//! `cargo bench -p quorate-benches --bench hot_paths`. A queue with a backlog holds a million messages. To compare two
//! versions, run `-- --save-baseline before` on one and `-- --baseline before` on the other. Alternate the runs,
//! because machine speed drifts.

#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "it takes the time"
)]

use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput, criterion_group, criterion_main};

use crate::paths::{PATHS, Round};

#[path = "../../../crates/core/examples/paths/mod.rs"]
mod paths;

const BACKLOG: usize = 1_000_000;

fn all(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("core");
    for path in &PATHS {
        group.throughput(Throughput::Elements(path.operations as u64));
        let mut state = None;
        group.bench_function(path.name, |bencher| {
            let round = state.get_or_insert_with(|| path.begin(BACKLOG));
            bencher.iter_custom(|rounds| spent(&mut **round, rounds));
        });
    }
    group.finish();
}

/// Time spent in the rounds, without their setup.
fn spent(round: &mut dyn Round, rounds: u64) -> Duration {
    let mut spent = Duration::ZERO;
    for _ in 0..rounds {
        round.ready();
        let begin = Instant::now();
        round.run();
        spent += begin.elapsed();
    }
    round.check();
    spent
}

criterion_group!(benches, all);
criterion_main!(benches);
