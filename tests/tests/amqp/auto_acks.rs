//! A worker with automatic acks loses no message when the node or the worker itself closes in order.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use quorate_client::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::frames::{frame, method, opening, short, sized};
use super::{AmqpCluster, declare, table};

/// Together they are more than the buffers of a connection take.
const JOBS: u64 = 400;
const JOB_BYTES: usize = 16_000;
/// More than a receive buffer takes before its first read, and less than the kernel takes with its send buffer.
const WRITTEN_BYTES: u64 = 160 * 1024;

/// A worker that has not read anything, and for which the node has unsent deliveries.
async fn busy_worker() -> Result<(AmqpCluster, TcpStream)> {
    let cluster = AmqpCluster::start(1).await?;
    let (_connection, channel) = cluster.channel(0).await?;
    declare(&channel, "jobs", table([])).await?;
    let client = cluster.nodes.client().await?;
    let jobs = (0..JOBS).map(|number| Message::new(format!("{number:JOB_BYTES$}")));
    client.publish_all("jobs", jobs).await?;
    let mut worker = TcpStream::connect(("127.0.0.1", cluster.ports[0])).await?;
    let no_ack = [vec![0, 0], short("jobs"), short("tag"), vec![0b10], sized(&[])].concat();
    worker
        .write_all(&[opening(), method(1, (60, 20), &no_ack)].concat())
        .await?;
    let has_written = async || {
        let listed = client.list_connection_details().await.ok()?.connections;
        listed
            .iter()
            .any(|connection| connection.sent_bytes > WRITTEN_BYTES)
            .then_some(())
    };
    cluster
        .nodes
        .wait_until("the first deliveries", has_written)
        .await?;
    Ok((cluster, worker))
}

/// Reads up to this method or the end of the connection, and returns the numbers of the jobs that came in full.
async fn read_jobs(worker: &mut TcpStream, last_method: [u8; 4]) -> Result<BTreeSet<u64>> {
    let mut jobs = BTreeSet::new();
    let mut head = [0; 7];
    while worker.read_exact(&mut head).await.is_ok() {
        let mut payload = vec![0; u32::from_be_bytes(head[3..].try_into()?) as usize + 1];
        if worker.read_exact(&mut payload).await.is_err() || head[0] == 1 && payload.starts_with(&last_method)
        {
            break;
        }
        if head[0] == 3 {
            jobs.insert(str::from_utf8(&payload[..JOB_BYTES])?.trim().parse()?);
        }
    }
    Ok(jobs)
}

/// Waits until no job is leased, and returns how many are ready. The others are the first ones, and were acked.
async fn ready_jobs(cluster: &AmqpCluster) -> Result<u64> {
    let client = cluster.nodes.client().await?;
    let settled = async || {
        let counts = client.describe_queue("jobs").await.ok()?.counts;
        (counts.leased == 0).then_some(counts.ready)
    };
    cluster.nodes.wait_until("the end of the leases", settled).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_loses_nothing_though_a_heartbeat_resets_the_connection() -> Result<()> {
    let (mut cluster, mut worker) = busy_worker().await?;
    ensure!(cluster.nodes.terminate(0).await?.success());
    worker.write_all(&frame(8, 0, b"")).await?;
    let received = read_jobs(&mut worker, [0, 10, 0, 50]).await?;
    cluster.nodes.restart(0).await?;
    let acked = JOBS - ready_jobs(&cluster).await?;
    ensure!(
        (0..acked).all(|job| received.contains(&job)),
        "{acked} were acked, and {received:?} received"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_close_by_the_worker_returns_the_deliveries_that_were_not_sent() -> Result<()> {
    let reason = [vec![0, 200], short(""), vec![0; 4]].concat();
    for (close, close_ok) in [
        (method(1, (20, 40), &reason), [0, 20, 0, 41]),
        (method(0, (10, 50), &reason), [0, 10, 0, 51]),
    ] {
        let (cluster, mut worker) = busy_worker().await?;
        worker.write_all(&close).await?;
        let acked = JOBS - ready_jobs(&cluster).await?;
        // A client library discards these, except for those that it had before its close.
        let written = read_jobs(&mut worker, close_ok).await?;
        ensure!(
            (1..written.len() as u64).contains(&acked),
            "{acked} were acked, and {written:?} written"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancel_leaves_each_job_either_with_the_worker_or_in_the_queue() -> Result<()> {
    let (cluster, mut worker) = busy_worker().await?;
    worker
        .write_all(&method(1, (60, 30), &[short("tag"), vec![0]].concat()))
        .await?;
    let received = read_jobs(&mut worker, [0, 60, 0, 31]).await?;
    assert_eq!(received.len() as u64 + ready_jobs(&cluster).await?, JOBS);
    Ok(())
}
