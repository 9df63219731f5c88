//! A client's streams share connections, and a node limits the streams per connection.

use anyhow::Result;
use quorate_test_cluster::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn a_client_has_more_streams_than_one_connection_may() -> Result<()> {
    const PUBLISHERS: u64 = 1_100;
    let cluster = Cluster::start(1).await?;
    let client = cluster.client().await?;
    client.declare_queue("jobs").send().await?;
    let publishers: Vec<_> = (0..PUBLISHERS)
        .map(|_| client.publisher("jobs").start())
        .collect();
    // All at once: each looks for a connection before any has one.
    let publishes = publishers
        .iter()
        .map(async |publisher| publisher.send("job").await.await);
    futures_util::future::try_join_all(publishes).await?;
    assert_eq!(client.describe_queue("jobs").await?.counts.ready, PUBLISHERS);
    Ok(())
}
