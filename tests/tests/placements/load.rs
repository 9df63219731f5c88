//! A publisher and a consumer that run beside a test, and fail on any error, loss or reordering within a group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use lapin::options::BasicQosOptions;
use quorate_client::{Client, Message};
use quorate_test_cluster::Cluster;
use tokio::task::JoinSet;

use crate::amqp::{self, table};

const GROUPS: u64 = 16;

pub(crate) struct Load {
    counts: Arc<Counts>,
    tasks: JoinSet<Result<()>>,
}

#[derive(Default)]
struct Counts {
    is_stopping: AtomicBool,
    confirmed: AtomicU64,
    /// Distinct messages.
    received: AtomicU64,
}

impl Load {
    /// Over gRPC, with one message of each group in each round.
    pub(crate) async fn native(client: &Client, queue: &str) -> Result<Self> {
        let client = client.with_timeout(amqp::PATIENCE);
        let (publisher, mut consumer) = (
            client.publisher(queue).start(),
            client.consume(queue).prefetch(32).open().await?,
        );
        let (counts, mut tasks) = (Arc::<Counts>::default(), JoinSet::new());
        let (publishing, receiving) = (counts.clone(), counts.clone());
        tasks.spawn(async move {
            for round in (0_u64..).take_while(|_| !publishing.is_stopping.load(SeqCst)) {
                let mut confirms = Vec::new();
                for group in 0..GROUPS {
                    confirms.push(
                        publisher
                            .send(Message::new(round.to_string()).group(group.to_string()))
                            .await,
                    );
                }
                try_join_all(confirms).await?;
                publishing.confirmed.fetch_add(GROUPS, SeqCst);
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Ok(())
        });
        tasks.spawn(async move {
            let mut next = BTreeMap::new();
            loop {
                let delivery = consumer.next().await.context("the consumer has ended")??;
                let next = next.entry(delivery.group().map(str::to_owned)).or_default();
                receiving.receive(next, delivery.body())?;
                drop(delivery.ack());
            }
        });
        Ok(Self { counts, tasks })
    }

    /// Over AMQP, without groups: the messages of one channel stay in order too.
    pub(crate) async fn amqp(
        (connection, channel): (lapin::Connection, lapin::Channel),
        queue: &'static str,
    ) -> Result<Self> {
        channel.basic_qos(12, BasicQosOptions::default()).await?;
        let mut consumer = amqp::consume(&channel, queue).await?;
        let (counts, mut tasks) = (Arc::<Counts>::default(), JoinSet::new());
        let (publishing, receiving) = (counts.clone(), counts.clone());
        tasks.spawn(async move {
            for number in (0_u64..).take_while(|_| !publishing.is_stopping.load(SeqCst)) {
                amqp::publish(&channel, queue, &number.to_string(), table([])).await?;
                publishing.confirmed.fetch_add(1, SeqCst);
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            Ok(())
        });
        tasks.spawn(async move {
            let (_connection, mut next) = (connection, 0);
            loop {
                let delivery = amqp::next(&mut consumer).await?;
                receiving.receive(&mut next, &delivery.data)?;
                delivery.ack(Default::default()).await?;
            }
        });
        Ok(Self { counts, tasks })
    }

    /// Waits until messages that are published from now on have arrived.
    pub(crate) async fn progress(&mut self, cluster: &Cluster) -> Result<()> {
        let count = self.counts.confirmed.load(SeqCst) + 2 * GROUPS;
        self.wait_for(cluster, count).await
    }

    /// Stops publishing, and waits for every confirmed message.
    pub(crate) async fn finish(mut self, cluster: &Cluster) -> Result<()> {
        self.counts.is_stopping.store(true, SeqCst);
        self.tasks.join_next().await.context("no task")???;
        self.wait_for(cluster, self.counts.confirmed.load(SeqCst)).await
    }

    async fn wait_for(&mut self, cluster: &Cluster, count: u64) -> Result<()> {
        let has_arrived = async || (self.counts.received.load(SeqCst) >= count).then_some(());
        tokio::select! {
            arrived = cluster.wait_until("the confirmed messages", has_arrived) => arrived,
            Some(ended) = self.tasks.join_next() => ended?,
        }
    }
}

impl Counts {
    /// Only the last message may come again.
    fn receive(&self, next: &mut u64, body: &[u8]) -> Result<()> {
        let number: u64 = std::str::from_utf8(body)?.parse()?;
        ensure!(
            number == *next || number + 1 == *next,
            "message {number} came in place of {next}"
        );
        self.received.fetch_add(number + 1 - *next, SeqCst);
        *next = number + 1;
        Ok(())
    }
}
