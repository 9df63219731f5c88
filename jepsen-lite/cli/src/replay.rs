//! `jepsen-lite replay`: runs a stored schedule again.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use jepsen_lite_core::schedule::Schedule;
use jepsen_lite_core::verdict::Verdict;

use crate::arguments::{Layer, LogEngine};
use crate::layer::Backend;
use crate::output::OutputStream;
use crate::run::once;
use crate::table::Sum;
use crate::{folder, schedules};

#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// A schedule file or a run directory.
    #[arg(value_name = "FILE|DIR")]
    schedule: PathBuf,
    /// The layer to run on. Simulated runs are deterministic.
    #[arg(long, value_enum, default_value = "sim")]
    layer: Layer,
    /// The number of runs. In the simulator, each run uses the next seed.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    times: u32,
    #[command(flatten)]
    engine: LogEngine,
    /// The directory for runs that are not valid.
    #[arg(long, value_name = "DIR", default_value = folder::RUNS)]
    folder: PathBuf,
    /// Keeps valid runs too.
    #[arg(long)]
    keep: bool,
}

pub(crate) fn run(options: &Options) -> Result<Verdict> {
    let schedule = options.engine.apply(schedules::read(&options.schedule)?);
    schedules::fits(&schedule, options.layer.into())?;
    let backend = Backend::prepare(options.layer.into())?;
    let mut sum = Sum::default();
    for time in 0..options.times {
        let further = match options.layer {
            Layer::Sim => u64::from(time),
            Layer::Processes | Layer::Containers => 0,
        };
        let schedule = Schedule {
            seed: schedule.seed.wrapping_add(further),
            ..schedule.clone()
        };
        println!("{} of {}: seed {}", time + 1, options.times, schedule.seed);
        let output_stream = Some(OutputStream::Person);
        let ended = once(&backend, &schedule, &options.folder, options.keep, output_stream)?;
        sum.add_result(&ended.results);
    }
    println!(
        "{} of {} runs violated: {}",
        sum.of(Verdict::Violated),
        sum.runs(),
        sum.verdicts()
    );
    Ok(sum.gravest())
}
