//! `jepsen-lite run`: runs scenarios or a generated schedule on real processes or containers.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use jepsen_lite_core::schedule::Schedule;
use jepsen_lite_core::verdict::{Results, Verdict};
use jepsen_lite_workload::generate;

use crate::arguments::{Layer, LogEngine, duration, millis};
use crate::layer::{self, Backend};
use crate::output::OutputStream;
use crate::table::{self, Sum};
use crate::{folder, schedules};

/// The length of a load that the seed draws.
const LOAD: Duration = Duration::from_secs(25);

#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// The layer to run on.
    #[arg(long, value_enum, default_value = "processes")]
    layer: Layer,
    /// Scenario names, `all`, or schedule files. Default: a schedule generated from the seed.
    #[arg(long, value_delimiter = ',', value_name = "NAME|FILE")]
    scenario: Vec<String>,
    /// The seed of all random choices. Default: the schedule's, or else 1.
    #[arg(long)]
    seed: Option<u64>,
    /// The initial number of nodes, 1 to 9. Default: the schedule's.
    #[arg(long)]
    nodes: Option<usize>,
    /// The duration of the load, such as 25s. Default: the schedule's.
    #[arg(long, value_parser = duration)]
    time: Option<Duration>,
    #[command(flatten)]
    engine: LogEngine,
    /// Runs the workload `queue` through AMQP instead of the native API.
    #[arg(long)]
    amqp: bool,
    /// Generates a schedule that uses a random subset of all features together, mostly through AMQP.
    #[arg(long, conflicts_with_all = ["scenario", "time", "amqp"])]
    mixed: bool,
    /// The directory for runs that are kept.
    #[arg(long, value_name = "DIR", default_value = folder::RUNS)]
    folder: PathBuf,
    /// Keeps valid runs too.
    #[arg(long)]
    keep: bool,
    /// Prints one line of JSON per run, and nothing else, on standard output.
    #[arg(long)]
    json: bool,
}

/// How one run ended.
#[derive(Debug)]
pub(crate) struct Ended {
    /// What it came to; an error is one of the harness.
    pub(crate) results: Result<Results>,
    /// Where it is kept, if it is.
    pub(crate) folder: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> Result<Verdict> {
    let output_stream = OutputStream::of(options.json);
    let layer = options.layer.into();
    let scenarios: Vec<Option<Schedule>> = if options.scenario.is_empty() {
        vec![None]
    } else {
        let scenarios = schedules::several(&options.scenario, layer)?;
        scenarios.into_iter().map(Some).collect()
    };
    // Before anything is built or started: what cannot be carried out is said at once.
    for scenario in &scenarios {
        options.schedule(scenario.as_ref(), options.first_seed(scenario.as_ref()))?;
    }
    let backend = Backend::prepare(layer)?;
    let mut sum = Sum::default();
    for scenario in &scenarios {
        let scenario = scenario.as_ref();
        let schedule = |seed| options.schedule(scenario, seed);
        let ended = with_another_try(options.first_seed(scenario), &schedule, |schedule| {
            output_stream.say(format!(
                "{}, seed {}: {} on {} nodes for {} s",
                schedule.name,
                schedule.seed,
                schedule.workload.name,
                schedule.nodes,
                schedule.load_ms / 1_000
            ));
            once(
                &backend,
                schedule,
                &options.folder,
                options.keep,
                Some(output_stream),
            )
        })?;
        sum.add_result(&ended.results);
        if let (true, Ok(results)) = (options.json, &ended.results) {
            println!("{}", serde_json::to_string(results).context("write the results")?);
        }
    }
    if scenarios.len() > 1 {
        output_stream.say(sum.table());
        output_stream.say(format!("{} runs: {}", sum.runs(), sum.verdicts()));
    }
    Ok(sum.gravest())
}

impl Options {
    fn first_seed(&self, scenario: Option<&Schedule>) -> u64 {
        self.seed.unwrap_or(scenario.map_or(1, |scenario| scenario.seed))
    }

    /// The scenario, or what the seed draws, with what was asked for to be different.
    ///
    /// # Errors
    ///
    /// When the layer cannot carry it out.
    fn schedule(&self, scenario: Option<&Schedule>, seed: u64) -> Result<Schedule> {
        let layer = self.layer.into();
        let mut schedule = match (scenario, self.time) {
            (None, _) if self.mixed => generate::mixed(seed, layer),
            (None, time) => generate::schedule(seed, layer, millis(time.unwrap_or(LOAD))),
            (Some(scenario), None) => scenario.clone(),
            (Some(scenario), Some(time)) => schedules::with_load(scenario.clone(), millis(time))?,
        };
        schedule.seed = seed;
        schedule.nodes = self.nodes.unwrap_or(schedule.nodes);
        if self.amqp {
            let (name, workload) = (&schedule.name, &mut schedule.workload.name);
            ensure!(
                workload == "queue",
                "{name} has the workload {workload}; --amqp needs `queue`"
            );
            *workload = jepsen_lite_workload::QUEUE_THROUGH_AMQP.to_owned();
            // AMQP does not answer an ack, so no stale one is seen.
            schedule.evidence.stale_tokens = 0;
        }
        schedules::fits(&schedule, layer)?;
        Ok(self.engine.apply(schedule))
    }
}

/// Makes a run with a seed. One that shows too little is made once more, with the next seed: chance may have been
/// against it. One that shows something wrong never is.
pub(crate) fn with_another_try(
    seed: u64,
    schedule: &dyn Fn(u64) -> Result<Schedule>,
    mut run: impl FnMut(&Schedule) -> Result<Ended>,
) -> Result<Ended> {
    let ended = run(&schedule(seed)?)?;
    match &ended.results {
        Ok(results) if results.verdict == Verdict::Unknown => run(&schedule(seed.wrapping_add(1))?),
        _ => Ok(ended),
    }
}

/// Carries out a schedule once, and says what it came to. It is kept if it is not valid, or `keep` says so.
///
/// # Errors
///
/// When there can be no folder for it.
pub(crate) fn once(
    backend: &Backend,
    schedule: &Schedule,
    parent: &Path,
    keep: bool,
    output_stream: Option<OutputStream>,
) -> Result<Ended> {
    let folder = folder::create(parent, schedule)?;
    let began = Instant::now();
    let results = backend.carry_out(schedule, &folder, output_stream);
    let is_valid = matches!(&results, Ok(results) if results.verdict == Verdict::Valid);
    let kept = keep || !is_valid;
    if let Some(output_stream) = output_stream {
        tell(output_stream, schedule, &results, began.elapsed());
        if kept {
            output_stream.say(format!("  kept: {}", folder.display()));
        }
    }
    if !kept {
        layer::forget(&folder)?;
    }
    Ok(Ended {
        results,
        folder: kept.then_some(folder),
    })
}

fn tell(output_stream: OutputStream, schedule: &Schedule, results: &Result<Results>, took: Duration) {
    let (name, took) = (&schedule.name, took.as_secs());
    match results {
        Ok(results) => {
            output_stream.say(table::findings(results));
            output_stream.say(format!("  again: {}", results.repeat));
            output_stream.say(format!("{name}: {} after {took} s", results.verdict));
        }
        Err(error) => output_stream.say(format!("{name}: the harness failed after {took} s: {error:#}")),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn ended(verdict: Verdict) -> Ended {
        Ended {
            results: Ok(Results {
                verdict,
                findings: Vec::new(),
                seen: BTreeMap::new(),
                notes: Vec::new(),
                repeat: String::new(),
            }),
            folder: None,
        }
    }

    #[test]
    fn only_a_run_that_shows_too_little_is_made_again_and_only_once() {
        let schedule = |seed| Ok(generate::schedule(seed, generate::Layer::Processes, 1_000));
        for (verdict, seeds) in [
            (Verdict::Valid, vec![7]),
            (Verdict::Violated, vec![7]),
            (Verdict::Harness, vec![7]),
            (Verdict::Unknown, vec![7, 8]),
        ] {
            let mut ran = Vec::new();
            let last = with_another_try(7, &schedule, |schedule| {
                ran.push(schedule.seed);
                Ok(ended(verdict))
            });
            assert_eq!(last.unwrap().results.unwrap().verdict, verdict);
            assert_eq!(ran, seeds, "{verdict}");
        }
    }
}
