//! `quorate bench`: measures throughput and latency, and verifies the delivery guarantees under that load.

use std::fs::File;
use std::io::Write as _;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anstream::{print, println};
use anyhow::{Context, Result, ensure};
use clap::Args;
use quorate_amqp_client::Url;
use quorate_values::{Rate, Size, duration};

use crate::BoxFuture;
use crate::disk_space;
use crate::patterns::{self, Pattern, Run};
use crate::progress::{Progress, grouped, short};
use crate::report::{Latency, Phase, Report};
use crate::streams;
use crate::usage::Meter;
use crate::workload::{AmqpVersion, Counts, Shape, Target, WINDOW_MAX, Workload};

/// Polling interval of the counters.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The largest body that RabbitMQ can be set to accept.
const BODY_BYTES_MAX: u64 = 512 << 20;

/// Options of `quorate bench`.
#[derive(Clone, Debug, Args)]
pub struct BenchArgs {
    /// Client addresses of the cluster to measure; without this, three temporary local nodes are started
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    pub endpoint: Vec<String>,
    /// Measure any AMQP broker instead, on a quorum queue; publishers and consumers are spread over the URLs
    #[arg(long, value_name = "URL,…", value_delimiter = ',', conflicts_with_all = ["endpoint", "connections"])]
    pub amqp: Vec<String>,
    /// Publish and consume with this version of AMQP; the queue is always managed over 0-9-1; needs --amqp [default: 0-9-1]
    #[arg(long, value_name = "VERSION", requires = "amqp", conflicts_with_all = ["endpoint", "connections", "pattern", "timed_url", "stream"])]
    amqp_version: Option<AmqpVersion>,
    /// Time one step of an application instead, on temporary queues; needs --amqp
    #[arg(long, requires = "amqp", conflicts_with_all = [
        "endpoint", "connections", "publishers", "consumers", "window", "prefetch", "rate", "count", "fill", "drain", "queue", "drain_timeout", "plot",
    ])]
    pattern: Option<Pattern>,
    /// Connect the timed client of --pattern to the Nth URL; the queues are still declared at the first [default: 1]
    #[arg(long, value_name = "N", requires = "pattern")]
    timed_url: Option<NonZeroUsize>,
    /// Publish this many messages to a temporary stream instead, and read them with one reader and with ten; needs --amqp
    #[arg(long, value_name = "N", requires = "amqp", value_parser = clap::value_parser!(u64).range(1..), conflicts_with_all = [
        "endpoint", "connections", "publishers", "consumers", "window", "prefetch", "rate", "count", "fill", "drain", "queue", "drain_timeout", "plot",
        "pattern", "duration", "warm_up",
    ])]
    stream: Option<u64>,
    /// Number of publishers, each with its own stream
    #[arg(long, default_value_t = 4)]
    publishers: usize,
    /// Number of consumers, each with its own stream
    #[arg(long, default_value_t = 4)]
    consumers: usize,
    /// Number of connections that the publishers and consumers share, to simulate separate programs
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    connections: u16,
    /// Maximum number of unconfirmed publishes per publisher
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=WINDOW_MAX as i64))]
    window: u16,
    /// Maximum number of unacked messages per consumer
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    prefetch: u16,
    /// Size of a message body
    #[arg(long, default_value = "1KiB", value_parser = body_size)]
    size: Size,
    /// Total publish rate, such as 5000/s, offered even if the cluster falls behind; latency is then measured
    /// from the scheduled send time
    #[arg(long)]
    rate: Option<Rate>,
    /// Measure for this long
    #[arg(long, default_value = "10s", value_parser = duration, conflicts_with = "count")]
    duration: Duration,
    /// Publish this many messages instead of running for --duration, without warm-up
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Run the load for this long before measuring
    #[arg(long, default_value = "2s", value_parser = duration)]
    warm_up: Duration,
    /// Publish this many messages without consumers; they stay in the queue unless --drain is also given
    #[arg(long, value_name = "N", conflicts_with_all = ["count", "duration"])]
    fill: Option<u64>,
    /// Consume the messages in the queue, without publishers
    #[arg(long, conflicts_with_all = ["count", "duration", "rate"])]
    drain: bool,
    /// Queue to use, created if missing. Its messages are consumed and discarded [default: bench for --fill and --drain, otherwise a temporary queue]
    #[arg(long)]
    queue: Option<String>,
    /// How long consumers may take to empty the queue at the end
    #[arg(long, default_value = "10m", value_parser = duration)]
    drain_timeout: Duration,
    /// Write an SVG plot of latency and throughput per second to this file
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// Fill even if the disk seems to have too little free space
    #[arg(long, requires = "fill")]
    force: bool,
    /// Print the report as JSON, without progress
    #[arg(long)]
    pub json: bool,
}

/// How long the delete of a queue whose declare was not confirmed may take. The broker is probably unreachable then.
const UNCONFIRMED_DELETE_WITHIN: Duration = Duration::from_secs(2);

/// Resolves when the user ends a run.
pub type Interrupted<'a> = BoxFuture<'a, anyhow::Error>;

/// Runs the load against the cluster that `cluster` connects to, and prints the report. Returns whether the delivery
/// guarantees held. When `interrupted` resolves, the run ends with that error, without a report.
///
/// # Errors
///
/// When the cluster cannot be reached, or the queue is not emptied in time.
#[inline(never)]
pub fn run<'a>(
    args: &'a BenchArgs,
    cluster: quorate_client::Builder,
    interrupted: Interrupted<'a>,
) -> BoxFuture<'a, Result<bool>> {
    Box::pin(async move {
        let mut clients = Vec::new();
        for _ in 0..args.connections {
            clients.push(cluster.clone().connect().await.context("find the leader")?);
        }
        run_on(args, Target::Native(clients), interrupted).await
    })
}

/// Like [`run`], against an AMQP broker.
pub fn run_amqp<'a>(
    args: &'a BenchArgs,
    urls: Vec<Url>,
    interrupted: Interrupted<'a>,
) -> BoxFuture<'a, Result<bool>> {
    match (args.pattern, args.stream) {
        (Some(pattern), _) => Box::pin(run_pattern(args, pattern, urls, interrupted)),
        (_, Some(messages)) => Box::pin(run_stream(args, messages, urls, interrupted)),
        _ => run_on(
            args,
            Target::Amqp(urls, args.amqp_version.unwrap_or_default()),
            interrupted,
        ),
    }
}

async fn run_stream(
    args: &BenchArgs,
    messages: u64,
    urls: Vec<Url>,
    interrupted: Interrupted<'_>,
) -> Result<bool> {
    let (queues, body) = ([temporary_queue()], vec![0; usize::try_from(args.size.0)?]);
    let measure = async { print_report(args, &streams::measure(&urls, &queues[0], messages, &body).await?) };
    on_queues(
        &Target::Amqp(urls.clone(), AmqpVersion::V091),
        (&queues, "stream"),
        true,
        measure,
        interrupted,
    )
    .await?;
    Ok(true)
}

async fn run_pattern(
    args: &BenchArgs,
    pattern: Pattern,
    urls: Vec<Url>,
    interrupted: Interrupted<'_>,
) -> Result<bool> {
    ensure!(!args.duration.is_zero(), "--duration must be more than 0");
    let timed_index = args.timed_url.map_or(0, |position| position.get() - 1);
    ensure!(
        timed_index < urls.len(),
        "--timed-url must be at most {}, the number of URLs in --amqp",
        urls.len()
    );
    let mut client_urls = urls.clone();
    client_urls.rotate_left(timed_index);
    let queues = Vec::from_iter((0..pattern.queues()).map(|_| temporary_queue()));
    let run = Run {
        pattern,
        urls: &client_urls,
        queues: &queues,
        body: vec![0; usize::try_from(args.size.0)?],
        warm_up: args.warm_up,
        duration: args.duration,
    };
    let measure = async { print_report(args, &run.measure().await?) };
    on_queues(
        &Target::Amqp(urls.clone(), AmqpVersion::V091),
        (&queues, patterns::QUEUE_TYPE),
        true,
        measure,
        interrupted,
    )
    .await?;
    Ok(true)
}

/// Declares the queues and runs `work` until it ends or is interrupted. Temporary queues are then deleted, also after a failure.
async fn on_queues<T>(
    target: &Target,
    (queues, queue_type): (&[String], &str),
    are_temporary: bool,
    work: impl Future<Output = Result<T>>,
    interrupted: Interrupted<'_>,
) -> Result<T> {
    let mut declared = 0;
    let run = async {
        for queue in queues {
            target
                .declare(queue, queue_type)
                .await
                .context("declare the queue")?;
            declared += 1;
        }
        work.await
    };
    let mut result = tokio::select! {
        done = run => done,
        error = interrupted => Err(error),
    };
    if !are_temporary {
        return result;
    }
    if let Some(queue) = queues.get(declared) {
        // A declare that failed or was interrupted may have been applied.
        let _ = tokio::time::timeout(UNCONFIRMED_DELETE_WITHIN, target.delete(queue)).await;
    }
    for queue in &queues[..declared] {
        let Err(error) = target.delete(queue).await else {
            continue;
        };
        let error = error.context(format!(
            "the temporary queue {queue} is left, and must be deleted by hand"
        ));
        match result {
            Ok(_) => result = Err(error),
            Err(_) => anstream::eprintln!("{error:#}"),
        }
    }
    result
}

fn temporary_queue() -> String {
    format!("bench-{:08x}", rand::random::<u32>())
}

fn print_report(args: &BenchArgs, report: &(impl serde::Serialize + std::fmt::Display)) -> Result<()> {
    if args.json {
        println!("{}", serde_json::to_string_pretty(report)?);
    } else {
        print!("{report}");
    }
    Ok(())
}

#[inline(never)]
fn run_on<'a>(
    args: &'a BenchArgs,
    target: Target,
    interrupted: Interrupted<'a>,
) -> BoxFuture<'a, Result<bool>> {
    Box::pin(async move {
        // Create the plot file first, so that a bad path fails before the run.
        let plot = args.plot.as_ref().map(|path| {
            let file = File::create(path).with_context(|| format!("create {}", path.display()))?;
            anyhow::Ok((path, file))
        });
        let plot = plot.transpose()?;
        let keeps_queue = args.queue.is_some() || args.fill.is_some() || args.drain;
        let queue = args.queue.clone().unwrap_or_else(|| {
            if keeps_queue {
                "bench".to_owned()
            } else {
                temporary_queue()
            }
        });
        let work = async {
            let (report, counts) = measure(args, &target, &queue).await?;
            print_report(args, &report)?;
            if let Some((path, mut file)) = plot {
                file.write_all(report.plot().as_bytes())
                    .with_context(|| format!("write {}", path.display()))?;
            }
            ensure!(
                counts.confirmed > 0 || counts.not_confirmed == 0,
                "no publish was confirmed: see the problem in the report"
            );
            Ok(report.checked.is_clean())
        };
        on_queues(
            &target,
            (std::slice::from_ref(&queue), "quorum"),
            !keeps_queue,
            work,
            interrupted,
        )
        .await
    })
}

async fn measure(args: &BenchArgs, target: &Target, queue: &str) -> Result<(Report, Counts)> {
    let ready = async || target.ready(queue).await.context("describe the queue");
    let ready_before = ready().await?;
    // With `--endpoint`, released command lines run on a filled queue.
    ensure!(
        ready_before == 0 || args.amqp.is_empty() || args.drain || args.fill.is_some(),
        "queue {queue} has {ready_before} messages, which the run would discard; choose another queue, or empty it with --drain"
    );
    let mut bench = Bench {
        workload: Workload::on(target.clone(), queue, args.shape()),
        progress: Progress::new(args.json),
        target,
        body_bytes: usize::try_from(args.size.0)?,
        phases: Vec::new(),
    };
    match args.fill {
        None if args.drain => bench.drain(args.drain_timeout).await?,
        None => bench.steady(args).await?,
        Some(_) => {
            bench.fill().await;
            if args.drain {
                bench.drain(args.drain_timeout).await?;
            }
        }
    }
    let Bench {
        workload,
        progress,
        phases,
        ..
    } = bench;
    drop(progress);
    let counts = workload.counts();
    let problem = workload.problem();
    let outcome = workload.finish().await;
    let stays = args.fill.is_some() && !args.drain;
    let mut checked = outcome.verdict;
    if stays {
        // Nothing was consumed, so every confirmed message must be in the queue.
        checked.lost = (checked.confirmed + ready_before).saturating_sub(ready().await?);
    }
    let report = Report {
        shape: args.shape(),
        phases,
        confirm_latency: Latency::of(&outcome.confirm_latency),
        end_to_end_latency: Latency::of(&outcome.end_to_end),
        foreign: counts.foreign,
        problem,
        checked,
    };
    Ok((report, counts))
}

fn body_size(text: &str) -> Result<Size, String> {
    let size = text.parse::<Size>()?;
    let fits = size.0 <= BODY_BYTES_MAX;
    fits.then_some(size)
        .ok_or_else(|| format!("expected at most {}", Size(BODY_BYTES_MAX)))
}

impl BenchArgs {
    /// Estimated disk bytes that the fill needs on `nodes` nodes sharing one disk. `None` without `--fill` or with
    /// `--force`.
    #[must_use]
    pub fn disk_needed(&self, nodes: u64) -> Option<u64> {
        let messages = self.fill.filter(|_| !self.force)?;
        Some(disk_space::needed(nodes, messages, self.size.0))
    }

    fn shape(&self) -> Shape {
        Shape {
            publishers: self.publishers,
            consumers: self.consumers,
            window: self.window.into(),
            prefetch: self.prefetch.into(),
            body_bytes: usize::try_from(self.size.0).unwrap_or(usize::MAX),
            rate: self.rate.map(Rate::per_second),
            count: self.fill.or(self.count),
        }
    }
}

struct Bench<'a> {
    workload: Workload,
    progress: Progress,
    target: &'a Target,
    body_bytes: usize,
    phases: Vec<Phase>,
}

/// The time, counters and resource use at the start of a phase.
struct Mark {
    at: Instant,
    counts: Counts,
    /// Only Quorate's own protocol tells what the nodes use.
    meter: Option<Meter>,
}

impl Bench<'_> {
    /// Publishers and consumers at once.
    async fn steady(&mut self, args: &BenchArgs) -> Result<()> {
        ensure!(
            args.publishers > 0 && args.consumers > 0,
            "a steady load needs publishers and consumers"
        );
        self.workload.consume();
        let phase = if args.count.is_some() {
            let mark = self.begin().await;
            self.workload.publish();
            while !self.workload.has_published() {
                self.look("publishing", &mark).await;
            }
            self.end("steady", &mark).await
        } else {
            let warm_up = self.mark().await;
            self.workload.publish();
            while warm_up.at.elapsed() < args.warm_up {
                self.look("warming up", &warm_up).await;
            }
            let mark = self.begin().await;
            while mark.at.elapsed() < args.duration {
                self.look("measuring", &mark).await;
            }
            self.end("steady", &mark).await
        };
        self.phases.push(phase);
        self.progress.show("waiting for the last messages");
        self.workload.stop_publishing().await;
        self.workload.drain(args.drain_timeout).await
    }

    async fn fill(&mut self) {
        let mark = self.begin().await;
        self.workload.publish();
        while !self.workload.has_published() {
            self.look("filling", &mark).await;
        }
        let phase = self.end("fill", &mark).await;
        self.phases.push(phase);
    }

    async fn drain(&mut self, limit: Duration) -> Result<()> {
        let mark = self.begin().await;
        self.workload.consume();
        let drained = {
            let drain = self.workload.drain(limit);
            tokio::pin!(drain);
            loop {
                tokio::select! {
                    drained = &mut drain => break drained,
                    () = tokio::time::sleep(LOOK_EVERY) => {
                        let state = state("draining", &mark, self.workload.counts(), Duration::ZERO);
                        self.progress.show(&state);
                    }
                }
            }
        };
        let phase = self.end("drain", &mark).await;
        self.phases.push(phase);
        drained
    }

    async fn begin(&self) -> Mark {
        let mark = self.mark().await;
        self.workload.begin_measuring();
        mark
    }

    async fn mark(&self) -> Mark {
        let meter = match self.target {
            Target::Native(clients) => Some(Meter::start(&clients[0]).await),
            Target::Amqp(..) => None,
        };
        Mark {
            at: Instant::now(),
            counts: self.workload.counts(),
            meter,
        }
    }

    async fn look(&mut self, what: &str, mark: &Mark) {
        tokio::time::sleep(LOOK_EVERY).await;
        self.progress.show(&state(
            what,
            mark,
            self.workload.counts(),
            self.workload.longest_gap(),
        ));
    }

    async fn end(&self, name: &'static str, mark: &Mark) -> Phase {
        let seconds = mark.at.elapsed().as_secs_f64();
        let counts = self.workload.counts();
        let per_second = self.workload.end_measuring();
        let gap = self.workload.longest_gap();
        let usage = match &mark.meter {
            Some(meter) => meter.usage().await,
            None => None,
        };
        Phase::new(
            name,
            seconds,
            mark.counts,
            counts,
            gap,
            usage,
            self.body_bytes,
            per_second,
        )
    }
}

fn state(what: &str, mark: &Mark, counts: Counts, longest_gap: Duration) -> String {
    let seconds = mark.at.elapsed().as_secs_f64();
    let rate = |count: u64, before: u64| grouped(((count - before) as f64 / seconds) as u64);
    format!(
        "{what}, {seconds:.0} s: confirmed {}/s, acked {}/s, longest gap {}",
        rate(counts.confirmed, mark.counts.confirmed),
        rate(counts.acked, mark.counts.acked),
        short(longest_gap),
    )
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Program {
        #[command(flatten)]
        bench: BenchArgs,
    }

    fn parse(arguments: &[&str]) -> Result<BenchArgs, clap::Error> {
        Ok(Program::try_parse_from(["bench"].iter().chain(arguments))?.bench)
    }

    #[test]
    fn the_default_is_the_common_steady_load() {
        let shape = parse(&[]).expect("there is nothing to refuse").shape();
        assert_eq!(
            (shape.publishers, shape.consumers, shape.window, shape.prefetch),
            (4, 4, 64, 64)
        );
        assert_eq!((shape.body_bytes, shape.count), (1024, None));
    }

    #[test]
    fn a_fill_is_a_count_and_excludes_one() {
        let filled = parse(&["--fill", "1000", "--drain"]).expect("they go together");
        assert_eq!(filled.shape().count, Some(1000));
        assert!(parse(&["--fill", "1000", "--count", "5"]).is_err());
        assert!(parse(&["--drain", "--duration", "1s"]).is_err());
        assert!(parse(&["--window", "1001"]).is_err());
        assert!(parse(&["--rate", "0"]).is_err());
        assert!(parse(&["--size", "1GiB"]).is_err());
    }

    #[test]
    fn a_version_of_amqp_is_refused_where_it_would_be_ignored() {
        assert!(parse(&["--amqp-version=1.0", "--amqp=localhost", "--fill=5", "--drain"]).is_ok());
        assert!(parse(&["--amqp-version=1.0"]).is_err());
        assert!(parse(&["--amqp-version=1.0", "--endpoint=localhost:1"]).is_err());
        for other in [
            "--pattern=confirm",
            "--timed-url=1",
            "--stream=5",
            "--connections=2",
        ] {
            assert!(
                parse(&["--amqp-version=1.0", "--amqp=localhost", other]).is_err(),
                "{other}"
            );
        }
    }

    #[test]
    fn a_fill_needs_disk_space_for_every_node_unless_it_is_forced() {
        let needed = |arguments: &[&str]| parse(arguments).expect("they go together").disk_needed(3);
        let fill = ["--fill", "1000000", "--size", "2KiB"];
        assert_eq!(needed(&fill), Some(3 * 1_000_000 * (2_048 + 64) * 3));
        assert_eq!(needed(&[&fill[..], &["--force"]].concat()), None);
        assert_eq!(needed(&["--count", "1000000"]), None);
        assert_eq!(needed(&["--fill", "18446744073709551615"]), Some(u64::MAX));
        assert!(parse(&["--force"]).is_err());
    }

    #[tokio::test]
    async fn an_interrupt_ends_a_declare_that_gets_no_answer() {
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let url = silent.local_addr().expect("it is bound").to_string();
        let target = super::Target::Amqp(vec![url.parse().expect("it is an address")], AmqpVersion::V091);
        let interrupted = Box::pin(async move {
            let _connection = silent.accept().await;
            anyhow::anyhow!("interrupted")
        });
        let work = async { Ok(()) };
        let queues = ["q".to_owned()];
        let ended = super::on_queues(&target, (&queues, "quorum"), true, work, interrupted).await;
        assert_eq!(ended.expect_err("it was interrupted").to_string(), "interrupted");
    }
}
