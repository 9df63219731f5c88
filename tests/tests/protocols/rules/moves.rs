//! A move of a queue keeps the connections of a user, and the messages that it holds.

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::Secured;
use super::drivers::{Body, Driver};
use crate::placements::queue_moves::{TARGETS, create_targets, move_queue};

#[tokio::test(flavor = "multi_thread")]
async fn moved_queues() -> Result<()> {
    let cluster = &Secured::start(1).await?;
    create_targets(cluster.nodes.cluster()).await?;
    let one_move = &Mutex::new(());
    check!(a_move_delivers_nothing_again(cluster, one_move)).await
}

async fn a_move_delivers_nothing_again<D: Driver>(cluster: &Secured, one_move: &Mutex<()>) -> Result<()> {
    let mut caller = cluster.user().await?;
    // Its first queue is bound to a built-in exchange.
    caller.queue += "-moving";
    let queue = cluster.root.declare_queue(&caller.queue);
    queue.lease(Duration::from_secs(3_600)).send().await?;
    let mut publisher = D::publisher(&caller, Body::Bytes(1)).await?;
    let mut consumer = D::consumer(&caller).await?;
    consumer.receive(&caller).await?;
    for to in TARGETS {
        let turn = one_move.lock().await;
        move_queue(&cluster.root, &caller.queue, to).await?;
        drop(turn);
        publisher.publish(&caller, Body::Bytes(1)).await?;
        consumer.receive(&caller).await?;
    }
    let again = timeout(Duration::from_secs(1), consumer.receive(&caller)).await;
    ensure!(again.is_err(), "one more delivery or an error: {again:?}");
    let counts = cluster.root.describe_queue(&caller.queue).await?.counts;
    ensure!(
        (counts.published, counts.leased, counts.redelivered) == (4, 4, 0),
        "{counts:?}"
    );
    Ok(())
}
