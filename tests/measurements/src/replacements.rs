//! Compares a replacement with an ordinary publish that has a dedup id, while many ids wait.
//!
//! ```text
//! just measure replacements
//! ```
//!
//! One node gets a message for each id, and then rounds of as many messages: with new ids in a queue that drops duplicates, or
//! with the waiting ids in a scattered order in a queue that replaces.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Parser;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::Message;
use quorate_test_cluster::Cluster;

#[derive(Debug, Parser)]
pub(crate) struct Arguments {
    /// How many ids wait, in thousands
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..))]
    thousands: u64,
    /// Rounds of replacements
    #[arg(long, default_value_t = 5)]
    rounds: u64,
}

/// Messages in one request.
const BATCH: u64 = 1_000;

#[tokio::main]
pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    for delay in [Duration::ZERO, Duration::from_hours(24)] {
        measure("drop", delay, arguments.thousands, 1).await?;
        measure("replace", delay, arguments.thousands, arguments.rounds).await?;
    }
    Ok(())
}

async fn measure(mode: &str, delay: Duration, batches: u64, rounds: u64) -> Result<()> {
    let cluster = Cluster::builder(1).default_threads().start().await?;
    let (client, ids) = (cluster.client().await?, batches * BATCH);
    let declare = client.declare_queue("jobs").dedup_mode(mode);
    declare.dedup_max_ids(1_000_000).send().await?;
    for round in 0..=rounds {
        let message = |number: u64| {
            let id = match (mode, round) {
                ("replace", 1..) => scatter(round * ids + number) % ids,
                _ => round * ids + number,
            };
            // A UUID has as many bytes, and no order either.
            Message::new(vec![b'x'; 100])
                .dedup_id(format!("{:036}", scatter(id)))
                .delay(delay)
        };
        let publish =
            |batch: u64| client.publish_all("jobs", (batch * BATCH..(batch + 1) * BATCH).map(message));
        let (before, began) = (cluster.usage().await?[0], Instant::now());
        let published = stream::iter(0..batches).map(publish).buffer_unordered(2);
        published.try_for_each(async |_| Ok(())).await?;
        let (elapsed, after) = (began.elapsed(), cluster.usage().await?[0]);
        let [micros, cpu] = [elapsed, after.cpu - before.cpu].map(|all| all.as_secs_f64() * 1e6 / ids as f64);
        let mebibytes = after.resident_bytes >> 20;
        println!(
            "{mode}, delay {delay:?}, round {round}: {micros:.1} µs per message, {cpu:.1} µs of CPU, {mebibytes} MiB"
        );
    }
    let replaced = client.queue_details("jobs").await?.counts.replaced;
    ensure!(
        replaced == if mode == "replace" { rounds * ids } else { 0 },
        "{replaced} were replaced"
    );
    Ok(())
}

/// A bijection that looks random: the first steps of SplitMix64.
fn scatter(number: u64) -> u64 {
    let mixed = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 30))
        .wrapping_mul(0xbf58_476d_1ce4_e5b9)
        .rotate_right(27)
}
