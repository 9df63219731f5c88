//! Checks that every benchmarked path does what its name says, in every round.

#[allow(dead_code, reason = "nothing is measured here")]
#[path = "../../examples/paths/mod.rs"]
mod paths;

#[test]
fn every_path_does_what_it_is_called_after() {
    for path in &paths::PATHS {
        let mut round = path.begin(1_000);
        for _ in 0..3 {
            round.ready();
            round.run();
            round.check();
        }
    }
}
