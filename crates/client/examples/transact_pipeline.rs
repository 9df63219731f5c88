//! A worker that acks each message from one queue and publishes its result to the next in one transaction.
//! Each message of the first queue reaches the last exactly once, even if workers or nodes are killed.
//!
//! A chain of two steps:
//!
//! ```text
//! cargo run -p quorate-client --example transact_pipeline -- --from a --to b --until-empty
//! cargo run -p quorate-client --example transact_pipeline -- --from b --to c --until-empty
//! ```

mod support;

use clap::Parser;
use quorate_client::{Delivery, Error, Message, Reason};

use crate::support::{PAUSE, WorkerArgs, quietly, say};

#[derive(Debug, Parser)]
struct Args {
    /// Source queue; declared if it does not exist
    #[arg(long)]
    from: String,
    /// Destination queue; declared if it does not exist
    #[arg(long)]
    to: String,
    #[command(flatten)]
    worker: WorkerArgs,
}

/// The work of this step: appends the source queue's name to the `way` header.
fn step(delivery: &Delivery) -> Message {
    let mut headers = delivery.headers().clone();
    let way = headers.entry("way".to_owned()).or_default();
    if !way.is_empty() {
        way.push_str(" > ");
    }
    way.push_str(delivery.queue());
    Message::new(delivery.body().clone()).headers(headers)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    quietly(work(Args::parse()).await)
}

async fn work(args: Args) -> anyhow::Result<()> {
    let client = args.worker.connect().await?;
    client.declare_queue(&args.from).send().await?;
    client.declare_queue(&args.to).send().await?;
    let mut moved = 0;
    while let Some(deliveries) = args.worker.next(&client, &args.from).await? {
        for delivery in deliveries {
            moved += u64::from(advance(&args.to, delivery).await?);
        }
    }
    say(format_args!("empty: {moved} moved"))?;
    Ok(())
}

/// Moves one message to the next queue. Returns false if the transaction was refused or its outcome is unknown.
async fn advance(to: &str, mut delivery: Delivery) -> anyhow::Result<bool> {
    let id = delivery.message_id().to_owned();
    let result = step(&delivery);
    match delivery.ack_and().publish(to, result).commit().await {
        Ok(transacted) => {
            say(format_args!(
                "moved {id}: log index {}",
                transacted.commit.log_index
            ))?;
            Ok(true)
        }
        // Nothing was applied. Either the lease has ended, or the next queue is full, which should not count
        // as a failed attempt.
        Err(Error::Refused(refusal)) => match refusal.refused_part().map(|refused| refused.reason) {
            Some(Reason::StaleLease) => {
                say(format_args!("stale lease for {id}"))?;
                Ok(false)
            }
            Some(Reason::QueueFull) => {
                say(format_args!("queue full for {id}"))?;
                // If the release is lost, the message waits until its lease expires.
                let _ = delivery.release().await;
                tokio::time::sleep(PAUSE).await;
                Ok(false)
            }
            _ => Err(Error::Refused(refusal).into()),
        },
        // The transaction was applied entirely or not at all. If it was not, the message is redelivered.
        Err(error) if error.is_retryable() => {
            say(format_args!("no confirm for {id}: {error}"))?;
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}
