//! Connections that never log in, and clients that vanish, are noticed. One test runs all rules, so that their waits overlap.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures_util::future::try_join_all;
use quorate_test_cluster::{Cluster, wait_until};
use tokio::io::{AsyncWriteExt as _, copy, copy_bidirectional, sink};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

use super::drivers::{Body, Caller, Driver, HttpCalls};
use super::{PROTOCOLS, Secured, all};
use crate::amqp::PATIENCE;

#[tokio::test(flavor = "multi_thread")]
async fn idle_and_vanished_clients() -> Result<()> {
    // In AMQP 1.0, the node chooses how long a client may be silent.
    let cluster = &Secured::of(Cluster::builder(1).setting("amqp-heartbeat", "10s"), 1).await?;
    let caller = &cluster.user().await?;
    let keepalive = check!(sockets_have_keepalive(caller)).await;
    let health = async {
        let outcome = is_closed(caller, "http", HttpCalls::NOISE).await;
        outcome.context("connection_without_login_is_closed over the health port")
    };
    let outcomes = tokio::join!(
        check!(connection_without_login_is_closed(caller)),
        health,
        check!(silent_worker_loses_its_messages(cluster)),
        Box::pin(under_an_alarm()),
    );
    all("\n", <[_; 4]>::from(outcomes).into_iter().chain([keepalive]))
}

async fn under_an_alarm() -> Result<()> {
    let mut cluster = Secured::start(1).await?;
    let callers = try_join_all((0..PROTOCOLS).map(|_| cluster.user())).await?;
    try_join_all(callers.iter().map(|caller| cluster.send(caller, 1))).await?;
    let nodes = &mut cluster.nodes.amqp.nodes;
    nodes.set_setting(0, "disk-free-min", "1000000GiB");
    nodes.restart(0).await?;
    nodes.leader().await?;
    let probe = cluster.user().await?;
    wait_until("the alarm", PATIENCE, async || {
        cluster.send(&probe, 1).await.err()
    })
    .await?;
    let callers = &RefCell::new(callers);
    check!(blocked_worker_that_exits_is_noticed(callers)).await
}

async fn sockets_have_keepalive<D: Driver>(caller: &Caller) -> Result<()> {
    if cfg!(not(target_os = "linux")) {
        return Ok(());
    }
    let _open = (
        D::publisher(caller, Body::Bytes(1)).await?,
        D::consumer(caller).await?,
    );
    for port in D::PORTS {
        let local = format!("0100007F:{:04X}", caller.ports[port]);
        let probe = async || {
            let table = std::fs::read_to_string("/proc/net/tcp").ok()?;
            let rows = table
                .lines()
                .map(|row| row.split_whitespace().collect::<Vec<_>>());
            // State 01 is established. Timer 02 is keepalive, and its time is in hundredths of a second.
            let mut timers = rows
                .filter(|row| row[1] == local && row[3] == "01")
                .map(|row| row[5])
                .peekable();
            let is_soon = |timer| ("02:00000000".."02:00000BB8").contains(&timer);
            (timers.peek().is_some() && timers.all(is_soon)).then_some(())
        };
        wait_until("a keepalive probe to be due within 30 s", PATIENCE / 4, probe).await?;
    }
    Ok(())
}

async fn connection_without_login_is_closed<D: Driver>(caller: &Caller) -> Result<()> {
    try_join_all(D::PORTS.map(|port| is_closed(caller, port, D::NOISE)))
        .await
        .map(drop)
}

async fn is_closed(caller: &Caller, port: &str, [opening, repeated]: [&[u8]; 2]) -> Result<()> {
    let (mut reader, mut writer) = caller.connect(port).await?.0.into_inner().into_split();
    writer.write_all(opening).await?;
    let write = async {
        loop {
            sleep(Duration::from_secs(1)).await;
            if writer.write_all(repeated).await.is_err() {
                break;
            }
        }
    };
    let mut ignored = sink();
    tokio::select! {
        () = write => Ok(()),
        _ = copy(&mut reader, &mut ignored) => Ok(()),
        () = sleep(PATIENCE) => bail!("it is still open"),
    }
}

/// The worker connects through a proxy, which then stops forwarding and keeps its sockets open.
async fn silent_worker_loses_its_messages<D: Driver>(cluster: &Secured) -> Result<()> {
    let caller = cluster.user().await?;
    cluster.send(&caller, 1).await?;
    let proxy = TcpListener::bind("127.0.0.1:0").await?;
    let mut silent = Caller {
        heartbeat_seconds: 10,
        ..caller.clone()
    };
    silent.ports.insert(D::PORTS[1], proxy.local_addr()?.port());
    let (mut far, mut near) = (caller.connect(D::PORTS[1]).await?.0, None);
    let forward = async {
        let near = near.insert(proxy.accept().await?.0);
        copy_bidirectional(near, &mut far).await
    };
    let _worker = tokio::select! {
        worker = worker::<D>(&silent) => worker?,
        ended = forward => bail!("the proxy has ended: {ended:?}"),
    };
    timeout(PATIENCE, worker::<D>(&caller))
        .await
        .context("its message is still held")??;
    let closed = timeout(PATIENCE, copy(&mut far, &mut sink())).await;
    closed.map(drop).context("its connection is still open")
}

async fn blocked_worker_that_exits_is_noticed<D: Driver>(callers: &RefCell<Vec<Caller>>) -> Result<()> {
    let caller = callers.borrow_mut().pop().context("too few callers")?;
    let mut blocked = worker::<D>(&caller).await?;
    let publish = blocked.publish(&caller, Body::Bytes(1_000));
    if let Ok(Ok(())) = timeout(Duration::from_secs(1), publish).await {
        bail!("a publish was accepted during the alarm");
    }
    drop(blocked);
    let next = timeout(PATIENCE / 2, worker::<D>(&caller)).await;
    next.context("its message is still held")?.map(drop)
}

/// A consumer that holds a message.
async fn worker<D: Driver>(caller: &Caller) -> Result<D> {
    let mut worker = D::consumer(caller).await?;
    worker.receive(caller).await?;
    Ok(worker)
}
