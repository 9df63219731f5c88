//! `quorate consume`

use std::collections::VecDeque;
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt as _;
use quorate_client::{CREDIT_MAX, Consumer, Delivery, SettleFuture};
use tokio::task::coop::unconstrained;
use tokio::time::timeout;

use crate::exit::{Class, Failure, quoted};
use crate::interrupts::{Interrupts, READER_GRACE};
use crate::options::{Context, Options};
use crate::sink::Sink;
use crate::values::{messages, positive_duration};
use crate::worker::{self, Outcome};
use crate::{body, json};

/// Arguments of `consume`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  quorate consume jobs --until-empty\n  \
    quorate consume jobs --exec 'resize --from -' --lease 5m")]
pub struct ConsumeArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    /// Queue to consume
    queue: String,
    /// Run this shell command for each message, one at a time. The body is on its standard input, the properties are in
    /// QUORATE_* variables. Exit status 0 acks the message; 126 and 127 (cannot run) release it and stop consuming; any
    /// other status nacks it
    #[arg(long, value_name = "COMMAND")]
    exec: Option<String>,
    /// Maximum number of unsettled messages: 1 to 65,535 [default: 64; to a file 1,000; with --exec 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=CREDIT_MAX as i64))]
    prefetch: Option<u32>,
    /// Stop after this many messages, and lease no others
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Consumer priority: receive messages only while no consumer of a higher priority can take them [default: 0]
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    priority: Option<i32>,
    /// Lease duration, 100ms to 12h; leases are extended while the messages are held [default: the queue's]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    lease: Option<Duration>,
    /// Stop when no message has arrived for this long
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    idle_exit: Option<Duration>,
    /// Stop when no message is ready
    #[arg(long)]
    until_empty: bool,
}

/// Maximum number of acks in flight. Beyond it, the oldest is awaited.
const ACKS_UNDER_WAY: usize = 1_000;
/// Idle time after which `--until-empty` checks whether the queue is empty.
const QUIET: Duration = Duration::from_millis(200);
/// The default prefetch for a file. It bounds the messages that share one sync.
const FILE_PREFETCH: u32 = 1_000;
/// The messages of one sync end with the one that brings their bodies to this many bytes.
const SYNC_BYTES_MAX: usize = 4 << 20;

pub(crate) async fn run(args: ConsumeArgs, context: &Context) -> Result<(), Failure> {
    if let Some(command) = &args.exec {
        worker::check_syntax(command).await?;
    }
    let mut interrupts = Interrupts::listen()?;
    let sink = Sink::open(context.output)?;
    // A command takes the message itself, so any output will do.
    if args.exec.is_none() || sink.is_file() {
        sink.prepare_for_acks()?;
    }
    let prefetch = args.prefetch(&sink);
    let consumer = open(&args, prefetch, context).await?;
    let mut session = Session {
        args,
        context,
        sink: &sink,
        consumer,
        prefetch,
        handled: 0,
        acks: VecDeque::new(),
        stale: 0,
        obstacle: None,
    };
    let ended = session.work(&mut interrupts).await;
    let Session {
        consumer,
        stale,
        acks,
        ..
    } = session;
    let mut not_settled = stale;
    // Every exit path passes here: a clean close releases the held messages without counting an attempt.
    consumer.close().await;
    for ack in acks {
        not_settled += tell(ack.await);
    }
    ended?;
    if not_settled == 0 {
        return Ok(());
    }
    Err(Failure::Partly {
        class: Class::Refused,
        message: format!("{} not settled in time; expect redelivery", messages(not_settled)),
    })
}

impl ConsumeArgs {
    /// At most `--count`.
    fn prefetch(&self, sink: &Sink) -> u32 {
        let prefetch = self.prefetch.unwrap_or(match self.exec {
            Some(_) => 1,
            None if sink.is_file() => FILE_PREFETCH,
            None => 64,
        });
        let count = self.count.and_then(|count| u32::try_from(count).ok());
        count.map_or(prefetch, |count| prefetch.min(count))
    }
}

async fn open(args: &ConsumeArgs, prefetch: u32, context: &Context) -> Result<Consumer, Failure> {
    let name = format!("quorate consume, process {}", std::process::id());
    let consume = context.client.consume(&args.queue).prefetch(prefetch).name(name);
    // No bound: a command or a reader may take any time, and the leases end with this process.
    let mut consume = consume.auto_extend(Duration::MAX);
    if context.output.is_json() || args.exec.is_some() {
        consume = consume.with_properties();
    }
    if let Some(lease) = args.lease {
        consume = consume.lease(lease);
    }
    if let Some(priority) = args.priority {
        consume = consume.priority(priority);
    }
    consume.open().await.map_err(Failure::of_queue(&args.queue))
}

struct Session<'a> {
    args: ConsumeArgs,
    context: &'a Context,
    sink: &'a Sink,
    consumer: Consumer,
    prefetch: u32,
    handled: u64,
    acks: VecDeque<SettleFuture>,
    /// Settlements that came too late.
    stale: u64,
    /// Why the queue could not become empty at the last check.
    obstacle: Option<String>,
}

impl Session<'_> {
    /// Handles messages until there is a reason to stop.
    async fn work(&mut self, interrupts: &mut Interrupts) -> Result<(), Failure> {
        let (sink, prints) = (self.sink, self.args.exec.is_none());
        while self.wants_more() {
            let next = tokio::select! {
                biased;
                () = interrupts.next() => return Ok(()),
                next = self.next() => next?,
                () = sink.closed(), if prints => return Err(Failure::OutputClosed),
            };
            let Some(delivery) = next else { return Ok(()) };
            self.handled += 1;
            let last = match self.args.exec {
                None => self.print(delivery, interrupts).await?,
                Some(_) => self.execute(delivery, interrupts).await?,
            };
            if last {
                break;
            }
        }
        Ok(())
    }

    fn wants_more(&self) -> bool {
        self.args.count.is_none_or(|count| self.handled < count)
    }

    /// Each settlement lets the broker deliver one more message, so the prefetch must not exceed what is left of `--count`. A change
    /// takes a commit of its own, so it halves the prefetch.
    async fn limit_deliveries(&mut self) -> Result<(), Failure> {
        let left = self.args.count.map(|count| count - self.handled);
        if let Some(left) = left.filter(|left| *left < self.prefetch.into()) {
            self.prefetch = left.div_ceil(2) as u32;
            self.consumer.set_credit(self.prefetch).await?;
        }
        Ok(())
    }

    /// The next message; None when it is time to stop.
    async fn next(&mut self) -> Result<Option<Delivery>, Failure> {
        let mut idle = Duration::ZERO;
        loop {
            let patience = match (self.args.until_empty, self.args.idle_exit) {
                (true, _) => QUIET,
                (false, Some(limit)) => limit,
                (false, None) => Duration::MAX,
            };
            let transferred_bytes = self.context.client.transferred_bytes();
            match timeout(patience, self.consumer.next()).await {
                Ok(Some(Ok(delivery))) => return Ok(Some(delivery)),
                Ok(Some(Err(error))) => return Err(Failure::of_queue(&self.args.queue)(error)),
                Ok(None) => return Ok(None),
                Err(_) => idle += patience,
            }
            if self.args.idle_exit.is_some_and(|limit| idle >= limit) {
                return Ok(None);
            }
            if self.args.until_empty {
                let queue = self.context.client.queue_details(&self.args.queue).await;
                let queue = queue.map_err(Failure::of_queue(&self.args.queue))?;
                if queue.counts.ready == 0 && queue.partial.is_none() {
                    // On a slow link, messages that are leased to this consumer may still be arriving.
                    if self.context.client.transferred_bytes() != transferred_bytes {
                        continue;
                    }
                    return Ok(None);
                }
                self.tell_obstacle(&queue);
            }
        }
    }

    /// Reports why `--until-empty` waits, once per cause.
    fn tell_obstacle(&mut self, queue: &quorate_client::QueueInfo) {
        let (name, quoted) = (&self.args.queue, quoted(&self.args.queue));
        let why = match (queue.partial, queue.paused) {
            (Some(_), _) => Some("has a partition that does not answer; waiting for it".to_owned()),
            (_, true) => Some(format!(
                "is paused and not empty; waiting for `quorate queue resume {quoted}`"
            )),
            _ => None,
        };
        if let Some(why) = why.as_ref().filter(|_| why != self.obstacle) {
            note!("{}", self.context.hint(&format!("quorate: queue {name} {why}")));
        }
        self.obstacle = why;
    }

    /// Prints a message, and acks it once it is taken. The close releases any other. Returns true if consuming must stop.
    async fn print(&mut self, first: Delivery, interrupts: &mut Interrupts) -> Result<bool, Failure> {
        let deliveries = self.batch(first)?;
        self.limit_deliveries().await?;
        let lines = deliveries
            .iter()
            .map(|delivery| match self.context.output.is_json() {
                true => format!("{}\n", json::delivery(delivery)).into_bytes(),
                false => body::line(delivery.body(), self.sink.is_terminal()),
            });
        let (lines, mut last) = (Vec::from_iter(lines).concat(), false);
        if hand_over(self.sink, &lines, interrupts, &mut last).await? {
            self.acks.extend(deliveries.into_iter().map(Delivery::ack));
        }
        while self.acks.len() > ACKS_UNDER_WAY
            && let Some(ack) = self.acks.pop_front()
        {
            self.stale += tell(ack.await);
        }
        Ok(last)
    }

    /// For a file, adds the messages that have already arrived, so that they share a sync.
    fn batch(&mut self, first: Delivery) -> Result<Vec<Delivery>, Failure> {
        let mut bytes = first.body().len();
        let mut deliveries = vec![first];
        while self.sink.is_file()
            && self.wants_more()
            && bytes < SYNC_BYTES_MAX
            && let Some(Some(next)) = unconstrained(self.consumer.next()).now_or_never()
        {
            let delivery = next.map_err(Failure::of_queue(&self.args.queue))?;
            bytes += delivery.body().len();
            self.handled += 1;
            deliveries.push(delivery);
        }
        Ok(deliveries)
    }

    /// Runs the command for a message. Returns true if consuming must stop.
    async fn execute(&mut self, delivery: Delivery, interrupts: &mut Interrupts) -> Result<bool, Failure> {
        self.limit_deliveries().await?;
        let command = self.args.exec.clone().unwrap_or_default();
        let mut last = false;
        let outcome = {
            let work = worker::run(&command, &delivery, self.context.vhost.as_deref());
            tokio::pin!(work);
            loop {
                tokio::select! {
                    outcome = &mut work => break Some(outcome),
                    () = interrupts.next() => {
                        if last {
                            break None;
                        }
                        note!("quorate: waiting for the command to end; interrupt again to kill it");
                        last = true;
                    }
                }
            }
        };
        let settling = match outcome {
            // The command's output may be all that is left of the message.
            Some(Outcome::Done) => match hand_over(self.sink, &[], interrupts, &mut last).await? {
                true => delivery.ack(),
                false => return Ok(true),
            },
            Some(Outcome::NotRun(status)) => {
                let problem = format!("--exec: the shell cannot find or execute the command ({status})");
                return self.give_back(delivery, Failure::Usage(problem)).await;
            }
            Some(Outcome::Failed(_)) if self.context.output.is_closed() => {
                return self.give_back(delivery, Failure::OutputClosed).await;
            }
            Some(Outcome::Failed(why)) => {
                note!(
                    "{}",
                    worker::failed_line(&delivery, &why, self.context.output.is_json(),)
                );
                delivery.nack(why)
            }
            None => return self.give_back(delivery, Failure::Interrupted).await,
        };
        self.stale += tell(settling.await);
        Ok(last)
    }

    /// Releases the message and fails with `why`. The message is not at fault, so no attempt is counted.
    async fn give_back(&mut self, delivery: Delivery, why: Failure) -> Result<bool, Failure> {
        self.stale += tell(delivery.release().await);
        Err(why)
    }
}

/// Writes the bytes, and returns whether all output was taken. After an interrupt, the reader has [`READER_GRACE`] for that.
async fn hand_over(
    sink: &Sink,
    bytes: &[u8],
    interrupts: &mut Interrupts,
    is_interrupted: &mut bool,
) -> Result<bool, Failure> {
    let taken = async {
        sink.write(bytes).await?;
        sink.taken().await.map(|()| true)
    };
    tokio::pin!(taken);
    if !*is_interrupted {
        tokio::select! {
            biased;
            taken = &mut taken => return taken,
            () = interrupts.next() => *is_interrupted = true,
        }
    }
    timeout(READER_GRACE, taken).await.unwrap_or(Ok(false))
}

/// Reports a failed settlement. Returns the number of failures, 0 or 1.
fn tell(result: Result<quorate_client::Settled, quorate_client::Error>) -> u64 {
    match result {
        Ok(_) => 0,
        Err(error) => {
            note!("quorate: a message was not settled: {error}");
            1
        }
    }
}
