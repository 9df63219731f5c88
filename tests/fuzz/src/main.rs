//! Fuzzes the parsers that read a client's bytes: `just fuzz [SECONDS] [TARGET...]`.
//!
//! proptest generates inputs from each format's grammar, damages them, and shrinks one that fails. It is not guided by
//! coverage, and so needs only stable Rust and the libraries that the tests have built. A target fails if it panics, or
//! if one input takes longer than [`INPUT_WITHIN`]. `PROPTEST_RNG_SEED` repeats a run.
//!
//! | file | purpose |
//! | --- | --- |
//! | `inputs` | the grammars, and the damage |
//! | `targets` | what is run on an input, and what must hold |

#![allow(clippy::print_stdout, reason = "it reports to a person")]

mod inputs;
mod targets;

use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use proptest::strategy::BoxedStrategy;
use proptest::test_runner::{Config, RngSeed, TestError, TestRunner};

/// The gateways keep their parsers private, so their files are compiled here again.
macro_rules! parsers {
    ($($name:ident $path:literal,)*) => {$(
        #[allow(unused, reason = "a gateway uses more of it")]
        #[path = $path]
        mod $name;
    )*};
}

parsers! {
    error "../../../crates/gateway-redis/src/error.rs",
    inline "../../../crates/gateway-redis/src/inline.rs",
    resp "../../../crates/gateway-redis/src/resp.rs",
    zmtp "../../../crates/gateway-zmq/src/frame.rs",
    line "../../../crates/gateway-line/src/request.rs",
    glob "../../../crates/node/src/services/channels/pattern.rs",
}
// `glob` takes it from its parent.
use quorate_node::pubsub::CHANNEL_BYTES_MAX;

/// An input that takes longer counts as a hang.
const INPUT_WITHIN: Duration = Duration::from_secs(60);
/// Inputs between two looks at the clock.
const BATCH: u32 = 100;

/// A name, the inputs, and the check, which returns whether the parser accepted anything.
type Target = (&'static str, fn() -> BoxedStrategy<Vec<u8>>, fn(&[u8]) -> bool);

const TARGETS: [Target; 9] = [
    ("amqp-tables", inputs::amqp_table, targets::amqp_table),
    (
        "amqp1-frames",
        inputs::amqp1_performative,
        targets::amqp1_performative,
    ),
    ("amqp1-messages", inputs::amqp1_message, targets::amqp1_message),
    ("definitions", inputs::definitions, targets::definitions),
    ("patterns", inputs::pattern, targets::pattern),
    ("globs", inputs::pattern, targets::glob),
    ("resp", inputs::resp, targets::resp),
    ("zmtp", inputs::zmtp, targets::zmtp),
    ("line", inputs::line, targets::line),
];

fn main() -> ExitCode {
    let (mut arguments, known) = (std::env::args().skip(1), TARGETS.map(|(name, ..)| name));
    let seconds = arguments.next().and_then(|seconds| seconds.parse().ok());
    let names: Vec<_> = arguments.collect();
    let Some(seconds) = seconds.filter(|_| names.iter().all(|name| known.contains(&name.as_str()))) else {
        println!("give the seconds for each target, and any of {known:?}");
        return ExitCode::FAILURE;
    };
    // Shrinking repeats a panic many times, and its message is in the result.
    std::panic::set_hook(Box::new(|_| {}));
    let mut code = ExitCode::SUCCESS;
    for target in TARGETS {
        if (names.is_empty() || names.iter().any(|name| name == target.0))
            && !fuzz(target, Duration::from_secs(seconds))
        {
            code = ExitCode::FAILURE;
        }
    }
    code
}

fn fuzz((name, inputs, check): Target, span: Duration) -> bool {
    let seed = match Config::default().rng_seed {
        RngSeed::Fixed(seed) => seed,
        RngSeed::Random => rand::random::<u32>().into(),
    };
    println!(
        "{name}: PROPTEST_RNG_SEED={seed} just fuzz {} {name}",
        span.as_secs()
    );
    let (inputs, start, progress) = (
        inputs(),
        Instant::now(),
        Arc::new(Mutex::new(Progress::default())),
    );
    let watched = Arc::downgrade(&progress);
    std::thread::spawn(move || watch(name, &watched));
    let record = || progress.lock().expect("no check runs under it");
    for batch in (0..).take_while(|_| start.elapsed() < span) {
        let mut runner = TestRunner::new(Config {
            cases: BATCH,
            failure_persistence: None,
            max_shrink_iters: 20_000,
            rng_seed: RngSeed::Fixed(seed.rotate_left(32) ^ batch),
            ..Config::default()
        });
        let result = runner.run(&inputs, |input| {
            record().input.clone_from(&input);
            let is_accepted = check(&input);
            let mut progress = record();
            progress.executions += 1;
            progress.accepted += u64::from(is_accepted);
            Ok(())
        });
        if let Err(error) = result {
            match error {
                TestError::Fail(why, input) => {
                    println!("{name}: FAILED: {why}\ninput: {}", input.escape_ascii());
                }
                TestError::Abort(why) => println!("{name}: FAILED: {why}"),
            }
            return false;
        }
    }
    let Progress {
        executions, accepted, ..
    } = *record();
    println!("{name}: {executions} executions, {accepted} accepted, no failure");
    true
}

#[derive(Default)]
struct Progress {
    executions: u64,
    accepted: u64,
    /// The one that runs.
    input: Vec<u8>,
}

/// Ends the process if the target stays at one input.
fn watch(name: &str, progress: &std::sync::Weak<Mutex<Progress>>) {
    let mut before = None;
    while let Some(progress) = progress.upgrade() {
        let now = progress.lock().map(|it| (it.executions, it.input.clone())).ok();
        drop(progress);
        if let Some((_, input)) = now.as_ref().filter(|_| now == before) {
            println!("{name}: FAILED: it hangs\ninput: {}", input.escape_ascii());
            std::process::exit(1);
        }
        before = now;
        std::thread::sleep(INPUT_WITHIN);
    }
}
