//! Clients with the default timeouts, on links that are slow or stop.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_client::{Builder, Client};
use quorate_node::config::Limits;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, duplex, split};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Cluster;

const SECOND: Duration = Duration::from_secs(1);
/// At 1 Mbit/s it takes longer than any default timeout.
const LARGE_BYTES: usize = 5 << 20;
/// What the sockets and a proxy take at once.
const BUFFER_BYTES: usize = 3 << 20;

/// A client's link to all nodes.
#[derive(Default)]
struct Link {
    per_byte: Duration,
    /// In each direction.
    delay: Duration,
    carried_bytes: AtomicUsize,
    /// An address, and the time before which its connections were opened that carry nothing any more.
    stopped: Mutex<Option<(String, Instant)>>,
}

impl Link {
    fn of_one_megabit() -> Arc<Self> {
        Arc::new(Self {
            per_byte: Duration::from_micros(8),
            ..Self::default()
        })
    }

    fn builder(self: &Arc<Self>, cluster: &Cluster) -> Builder {
        let (link, network) = (self.clone(), cluster.network.clone());
        let builder = Client::builder().endpoints(&cluster.endpoints).seed(2);
        builder.connector(move |node| {
            let (link, server) = (link.clone(), network.dial(&node));
            async move {
                sleep(2 * link.delay).await;
                let (near, far) = duplex(BUFFER_BYTES);
                let ((from_client, to_client), (from_server, to_server)) = (split(far), split(server?));
                link.carry(&node, from_client, to_server);
                link.carry(&node, from_server, to_client);
                Ok(near)
            }
        })
    }

    fn carry(
        self: &Arc<Self>,
        node: &str,
        mut from: impl AsyncRead + Send + Unpin + 'static,
        mut to: impl AsyncWrite + Send + Unpin + 'static,
    ) {
        const PACKET_BYTES: usize = 8 << 10;
        let (link, node, opened_at) = (self.clone(), node.to_owned(), Instant::now());
        let (packets, mut queued) = mpsc::channel(BUFFER_BYTES / PACKET_BYTES);
        tokio::spawn(async move {
            let mut buffer = vec![0; PACKET_BYTES];
            while let Ok(count @ 1..) = from.read(&mut buffer).await
                && packets
                    .send((Instant::now(), buffer[..count].to_vec()))
                    .await
                    .is_ok()
            {}
        });
        tokio::spawn(async move {
            while let Some((sent_at, packet)) = queued.recv().await {
                sleep_until(sent_at + link.delay).await;
                sleep(link.per_byte * u32::try_from(packet.len()).unwrap()).await;
                let stopped = link.stopped.lock().unwrap().clone();
                if stopped.is_some_and(|(address, before)| address == node && opened_at <= before) {
                    std::future::pending::<()>().await;
                }
                link.carried_bytes.fetch_add(packet.len(), Relaxed);
                if to.write_all(&packet).await.is_err() {
                    return;
                }
            }
            drop(to.shutdown().await);
        });
    }

    /// Stops the connections to the leader: those that are open, and those that are opened within `time`.
    fn stop_to_leader(&self, cluster: &Cluster, time: Duration) {
        let mut nodes = cluster.nodes.iter();
        let leader = nodes.position(|node| node.broker().leadership().borrow().leading);
        *self.stopped.lock().unwrap() =
            Some((cluster.endpoints[leader.unwrap()].clone(), Instant::now() + time));
    }

    #[track_caller]
    fn assert_carried_once(&self, bytes: usize) {
        let carried = self.carried_bytes.swap(0, Relaxed);
        assert!(
            (bytes..bytes + bytes / 10).contains(&carried),
            "{carried} of {bytes}"
        );
    }
}

/// A cluster with the queue `jobs`, and a client on a fast link.
async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(3, Duration::from_millis(2), Limits::default()).await;
    let client = cluster.client(1).await;
    client
        .declare_queue("jobs")
        .lease(600 * SECOND)
        .send()
        .await
        .unwrap();
    (cluster, client)
}

#[tokio::test(start_paused = true)]
async fn large_requests_and_responses_cross_a_slow_link_once() {
    let ((cluster, _), link) = (start().await, Link::of_one_megabit());
    let client = link.builder(&cluster).connect().await.unwrap();
    client.publish("jobs", vec![0; LARGE_BYTES]).await.unwrap();
    link.assert_carried_once(LARGE_BYTES);

    assert_eq!(client.lease("jobs").send().await.unwrap().len(), 1);
    link.assert_carried_once(LARGE_BYTES);

    let publisher = client.publisher("jobs").start();
    let large = publisher.send(vec![0; LARGE_BYTES]).await;
    let small = publisher.send("behind it").await;
    large.await.unwrap();
    small.await.unwrap();
    link.assert_carried_once(LARGE_BYTES);

    let hasty = client.with_timeout(5 * SECOND);
    assert!(
        hasty
            .publish("jobs", vec![0; LARGE_BYTES])
            .await
            .unwrap_err()
            .may_have_applied()
    );
}

/// The client sees none of the bytes that a replay copies, so its own traffic does not extend the timeout.
#[tokio::test(start_paused = true)]
async fn a_replay_outlasts_a_base_timeout_while_the_leader_works_on_it() {
    let flush = Duration::from_millis(300);
    let cluster = Cluster::start(3, flush, Limits::default()).await;
    let patient = cluster.client(1).await;
    patient.declare_queue("jobs").send().await.unwrap();
    let stream = patient.declare_queue("events").queue_type("stream");
    stream.send().await.unwrap();
    patient.publish("events", "event").await.unwrap();

    let builder = Arc::new(Link::default()).builder(&cluster);
    let client = builder.base_timeout(flush / 3).connect().await.unwrap();
    let done = client.replay("events").to("jobs").send().await.unwrap();
    assert!(done.replayed == 1 && done.stopped.is_none(), "{done:?}");

    let hasty = client.with_timeout(flush / 3);
    let done = hasty.replay("events").to("jobs").send().await.unwrap();
    assert!(done.stopped.is_some_and(|it| it.may_have_applied()));
}

#[tokio::test(start_paused = true)]
async fn a_consumer_on_a_slow_link_keeps_its_session() {
    let ((cluster, fast), link) = (start().await, Link::of_one_megabit());
    // More responses than the node queues for a stream.
    let sizes = Vec::from_iter([2 * LARGE_BYTES].into_iter().chain([600_000; 12]));
    for bytes in &sizes {
        fast.publish("jobs", vec![0; *bytes]).await.unwrap();
    }
    let client = link.builder(&cluster).connect().await.unwrap();
    let mut consumer = client.consume("jobs").open().await.unwrap();
    for bytes in &sizes {
        let delivery = consumer.next().await.unwrap().unwrap();
        assert_eq!((delivery.body().len(), delivery.redelivered()), (*bytes, false));
        delivery.ack().await.unwrap();
    }
    link.assert_carried_once(sizes.iter().sum());
}

#[tokio::test(start_paused = true)]
async fn a_client_works_when_every_answer_takes_seconds() {
    let (cluster, _) = start().await;
    let link = Arc::new(Link {
        delay: 2 * SECOND,
        ..Link::default()
    });
    let new_client = || link.builder(&cluster).connect_lazy().unwrap();
    let statuses = new_client().cluster().status_all().await;
    assert!(statuses.iter().all(|(_, status)| status.is_ok()), "{statuses:?}");
    new_client().cluster().placements().await.unwrap();

    let client = new_client();
    client.publish("jobs", "one").await.unwrap();
    client.publisher("jobs").start().send("two").await.await.unwrap();
    let mut consumer = client.consume("jobs").open().await.unwrap();
    for _ in 0..2 {
        let delivery = consumer.next().await.unwrap().unwrap();
        assert!(!delivery.redelivered());
        delivery.ack().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_consumer_leaves_a_silent_node_that_no_longer_leads() {
    let ((cluster, fast), link) = (start().await, Arc::new(Link::default()));
    let client = link.builder(&cluster).connect().await.unwrap();
    let mut consumer = client.consume("jobs").open().await.unwrap();
    link.stop_to_leader(&cluster, 600 * SECOND);
    fast.cluster().transfer_leader(None).await.unwrap();
    fast.publish("jobs", "x").await.unwrap();
    timeout(2 * SECOND, consumer.next())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_silent_connection_to_a_working_leader_is_replaced() {
    let ((cluster, _), link) = (start().await, Arc::new(Link::default()));
    let client = link.builder(&cluster).connect().await.unwrap();
    link.stop_to_leader(&cluster, Duration::ZERO);
    client
        .with_timeout(3 * SECOND)
        .publish("jobs", "x")
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_node_ends_the_session_of_a_silent_client() {
    let ((cluster, fast), link) = (start().await, Arc::new(Link::default()));
    let client = link.builder(&cluster).connect().await.unwrap();
    let mut silent = client.consume("jobs").open().await.unwrap();
    fast.publish("jobs", "x").await.unwrap();
    let _held = silent.next().await.unwrap().unwrap();
    link.stop_to_leader(&cluster, 600 * SECOND);
    let leased = fast.lease("jobs").wait(30 * SECOND).send().await.unwrap();
    assert_eq!(leased.len(), 1);
}
