//! Code shared by the example workers: options, the lease loop and progress output.

use std::fmt;
use std::io::{self, Write as _};
use std::time::Duration;

use quorate_client::{Client, Delivery, Error};

/// How long one lease call waits for a message.
const WAIT: Duration = Duration::from_secs(1);
/// The delay before a retry.
pub(crate) const PAUSE: Duration = Duration::from_millis(200);
/// Maximum messages per lease call.
const BATCH: u32 = 16;

/// Prints a line of progress.
pub(crate) fn say(line: fmt::Arguments<'_>) -> io::Result<()> {
    writeln!(io::stdout(), "{line}")
}

/// Treats a closed stdout pipe as a normal exit.
pub(crate) fn quietly(ended: anyhow::Result<()>) -> anyhow::Result<()> {
    let unheard = |error: &io::Error| error.kind() == io::ErrorKind::BrokenPipe;
    match ended {
        Err(error) if error.downcast_ref().is_some_and(unheard) => Ok(()),
        ended => ended,
    }
}

/// Options of a worker.
#[derive(Debug, clap::Args)]
pub(crate) struct WorkerArgs {
    /// Nodes of the cluster, as host:port
    #[arg(
        long = "endpoint",
        env = "QUORATE_ENDPOINT",
        value_delimiter = ',',
        default_value = "127.0.0.1:7400"
    )]
    endpoints: Vec<String>,
    /// Lease duration in milliseconds
    #[arg(long, default_value_t = 5_000)]
    lease_ms: u64,
    /// Exit when the queue has no ready, delayed or leased messages
    #[arg(long)]
    until_empty: bool,
}

impl WorkerArgs {
    pub(crate) async fn connect(&self) -> Result<Client, Error> {
        Client::connect(self.endpoints.iter().map(String::as_str)).await
    }

    /// Leases the next batch. Returns `None` if `--until-empty` is set and the queue is empty. Retries
    /// forever while the cluster is unavailable.
    pub(crate) async fn next(&self, client: &Client, queue: &str) -> Result<Option<Vec<Delivery>>, Error> {
        let lease = Duration::from_millis(self.lease_ms);
        loop {
            let leasing = client.lease(queue).max(BATCH).lease(lease).wait(WAIT);
            match leasing.send().await {
                Ok(deliveries) if !deliveries.is_empty() => return Ok(Some(deliveries)),
                Ok(_) if self.until_empty && is_empty(client, queue).await? => return Ok(None),
                Ok(_) => {}
                Err(error) if error.is_retryable() => {
                    eprintln!("retrying: {error}");
                    tokio::time::sleep(PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Whether the queue has no ready, delayed or leased messages. False while the cluster is unavailable.
async fn is_empty(client: &Client, queue: &str) -> Result<bool, Error> {
    match client.describe_queue(queue).await {
        Ok(info) => Ok(info.counts.ready + info.counts.delayed + info.counts.leased == 0),
        Err(error) if error.is_retryable() => Ok(false),
        Err(error) => Err(error),
    }
}
