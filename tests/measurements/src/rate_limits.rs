//! Measures rate limits: the share of each rate that three workers reach with a backlog, and how close the deliveries
//! come to the bound of burst + rate × length.
//!
//! ```text
//! just measure rate-limits --per-minute 1,600,300000
//! ```

use std::time::Instant;

use anyhow::{Context, Result};
use clap::Parser;
use quorate_client::Client;
use quorate_test_cluster::Cluster;
use tokio::sync::mpsc;

/// The default lease of a queue.
const LEASE_MS: u64 = 30_000;

#[derive(Debug, Parser)]
pub(crate) struct Arguments {
    /// The rates, in deliveries per minute
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "1,60,600,1200,6000,60000,300000"
    )]
    per_minute: Vec<u32>,
    /// The seconds that each backlog lasts. It has at least two messages beyond the burst.
    #[arg(long, default_value_t = 15)]
    seconds: u32,
    /// Kill the leader half-way through each backlog
    #[arg(long)]
    kill: bool,
}

#[tokio::main]
pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    let mut cluster = Cluster::builder(3).default_threads().start().await?;
    let client = cluster.client().await?;
    println!("     rate   burst   reached   most above rate × length");
    for per_minute in arguments.per_minute {
        let (queue, burst) = (format!("{per_minute}/min"), per_minute.div_ceil(600) as usize);
        let count = burst + (per_minute as usize * arguments.seconds as usize / 60).max(2);
        client.declare_queue(&queue).rate_limit(&queue).send().await?;
        let publisher = client.publisher(queue.as_str()).start();
        for _ in 0..count {
            drop(publisher.send(vec![0; 256]).await);
        }
        publisher.close().await;

        let (sender, mut received) = mpsc::unbounded_channel();
        let workers = [(); 3].map(|()| tokio::spawn(work(client.clone(), queue.clone(), sender.clone())));
        let (mut deliveries, mut killed) = (Vec::new(), None);
        while deliveries.len() < count {
            deliveries.push(received.recv().await.context("the workers have stopped")?);
            if arguments.kill && deliveries.len() == count / 2 {
                let leader = *killed.insert(cluster.leader().await?);
                cluster.kill(leader).await?;
            }
        }
        workers.iter().for_each(tokio::task::JoinHandle::abort);
        if let Some(node) = killed {
            cluster.restart(node).await?;
        }

        let minutes = (deliveries[count - 1].0 - deliveries[burst - 1].0).as_secs_f64() / 60.0;
        let reached = 100.0 * (count - burst) as f64 / minutes / f64::from(per_minute);
        let excess = excess(deliveries.iter().filter_map(|(_, at)| *at).collect(), per_minute);
        println!("{per_minute:>6}/min  {burst:>5}   {reached:5.1} %   {excess:.2}");
    }
    Ok(())
}

/// Reports each delivery with the time of its arrival and the cluster time of its lease. That is unknown for one
/// that is sent again after a failover, which has the position of the resume.
async fn work(
    client: Client,
    queue: String,
    deliveries: mpsc::UnboundedSender<(Instant, Option<u64>)>,
) -> Result<()> {
    let mut consumer = client.consume(queue).prefetch(500).open().await?;
    while let Some(delivery) = consumer.next().await {
        let delivery = delivery?;
        let at =
            Some(delivery.commit().cluster_time_ms).filter(|at| at + LEASE_MS == delivery.leased_until_ms());
        deliveries.send((Instant::now(), at))?;
        drop(delivery.ack());
    }
    Ok(())
}

/// The largest excess of the deliveries in any interval over rate × length. The limit holds if it is within the burst.
fn excess(mut times_ms: Vec<u64>, per_minute: u32) -> f64 {
    times_ms.sort_unstable();
    let (mut level, mut highest) = (1.0_f64, 1.0_f64);
    for pair in times_ms.windows(2) {
        level = (level - (pair[1] - pair[0]) as f64 * f64::from(per_minute) / 60_000.0).max(0.0) + 1.0;
        highest = highest.max(level);
    }
    highest
}
