//! Measures the cost of ten thousand queues: declaring them, a policy for all, idling, and restarting all nodes at once.
//! Then it adds schedules, and measures idling again.
//!
//! ```text
//! just measure many-queues --queues 10000
//! ```

use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::Policy;
use quorate_client::schedule::Schedule;
use quorate_test_cluster::Cluster;
use quorate_tests::many_queues;

#[derive(Debug, Parser)]
pub(crate) struct Arguments {
    /// How many queues
    #[arg(long, default_value_t = 10_000)]
    queues: usize,
    /// How many schedules, each due once a day
    #[arg(long, default_value_t = 10_000)]
    schedules: usize,
    /// Seconds without any request, in which CPU time is measured
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    idle: u64,
}

#[tokio::main]
pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    let Arguments {
        queues,
        schedules,
        idle,
    } = arguments;
    let mut cluster = Cluster::builder(3).default_threads().start().await?;
    let client = cluster.client().await?;

    let start = Instant::now();
    many_queues::declare(&client, queues).await?;
    let seconds = start.elapsed().as_secs_f64();
    println!(
        "declare   {queues} queues in {seconds:.2} s, {:.0} per second",
        queues as f64 / seconds
    );

    let set = |definition| client.set_policy(Policy::new("all", r"^(?!amq\.)", definition));
    let start = Instant::now();
    let first = set(r#"{"max-length": 5}"#).await?.commit;
    let seconds = start.elapsed().as_secs_f64();
    let second = set(r#"{"max-length": 5}"#).await?.commit;
    println!(
        "policy    applied in {seconds:.2} s and {} entries, with {} elections",
        second.log_index - first.log_index,
        second.term - first.term
    );

    println!("idle      CPU over {idle} s, in % of one core");
    idle_cpu(&cluster, Duration::from_secs(idle)).await?;

    for node in 0..cluster.node_count() {
        cluster.pause(node)?;
    }
    for node in 0..cluster.node_count() {
        cluster.kill(node).await?;
    }
    let start = Instant::now();
    for node in 0..cluster.node_count() {
        cluster.restart(node).await?;
    }
    cluster.ready().await?;
    println!(
        "restart   all nodes ready {:.2} s after kill -9 of all",
        start.elapsed().as_secs_f64()
    );
    let start = Instant::now();
    many_queues::are_there(&client, queues).await?;
    println!("list      all of them in {:.2} s", start.elapsed().as_secs_f64());

    println!("idle      again, after the restart");
    idle_cpu(&cluster, Duration::from_secs(idle)).await?;

    client.declare_queue("scheduled").send().await?;
    let add = |number: usize| {
        let daily = format!("{} {} * * *", number % 60, number / 60 % 24);
        let schedule = Schedule::new(format!("schedule {number}"), "scheduled", "{}");
        client.set_schedule(schedule.cron(daily).zone("Europe/Berlin"))
    };
    let start = Instant::now();
    let added = stream::iter(0..schedules).map(add).buffer_unordered(200);
    added.try_collect::<Vec<_>>().await?;
    println!(
        "add       {schedules} schedules in {:.2} s",
        start.elapsed().as_secs_f64()
    );
    println!("idle      with the schedules");
    idle_cpu(&cluster, Duration::from_secs(idle)).await
}

/// Prints what each node uses while nobody asks it for anything.
async fn idle_cpu(cluster: &Cluster, span: Duration) -> Result<()> {
    let leader = cluster.leader().await?;
    // What the last requests have left to do is not idling.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let before = cluster.usage().await?;
    tokio::time::sleep(span).await;
    for (node, (before, after)) in before.into_iter().zip(cluster.usage().await?).enumerate() {
        let percent = 100.0 * (after.cpu - before.cpu).as_secs_f64() / span.as_secs_f64();
        let role = if node == leader { "leader" } else { "follower" };
        println!("          node {node}  {percent:5.2} %  {role}");
    }
    Ok(())
}
