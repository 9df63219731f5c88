//! Wrong and corrected clocks change no duration, and times of day follow a majority of the clocks.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use quorate_client::{Client, Message};
use quorate_test_cluster::{Builder, Cluster};
use quorate_tests::converge::Hashes;
use quorate_tests::faults;
use quorate_tests::wrong_clock::{Clock, FILE_VARIABLE, WrongClock};

use crate::placements::{nodes_of, place, plan_without, recover, settled};
use crate::sites::add_standby;

const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);
const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn a_leader_whose_clock_is_a_year_ahead_ends_nothing_early() -> Result<()> {
    const WRONG: usize = 2;
    let clock = WrongClock::build()?;
    let cluster = clock.ahead(Cluster::builder(3), WRONG, YEAR)?.start().await?;
    let client = cluster.client().await?;
    let id = cluster.status(WRONG).await?.node_id;

    // Set up while another leads.
    if cluster.leader().await? == WRONG {
        client.cluster().transfer_leader(None).await?;
        cluster.new_leader(WRONG).await?;
    }
    client.declare_queue("jobs").lease(10 * MINUTE).send().await?;
    let mortal = Message::new("mortal").ttl(10 * MINUTE);
    let delayed = Message::new("delayed").delay(10 * MINUTE);
    client
        .publish_all("jobs", ["leased".into(), mortal, delayed])
        .await?;
    let mut lease = client.lease("jobs").send().await?.pop().context("a message")?;

    client.cluster().transfer_leader(Some(id)).await?;
    cluster
        .wait_until("the node to lead", async || {
            (cluster.leader_now().await? == WRONG).then_some(())
        })
        .await?;
    clock_is_bent(&cluster, WRONG)?;

    // Whatever time it brings, it has stamped entries with it now.
    let stamp = client.publish("jobs", "more").await?.commit.cluster_time_ms;
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let ahead = Duration::from_millis(stamp).saturating_sub(now);
    ensure!(ahead < MINUTE, "cluster time is {ahead:?} ahead");
    let counts = client.describe_queue("jobs").await?.counts;
    let expected = (counts.leased, counts.ready, counts.delayed, counts.expired) == (1, 2, 1, 0);
    ensure!(expected, "something ended early: {counts:?}");
    lease.extend(10 * MINUTE).await.context("the lease ended early")?;
    lease.ack().await.context("the lease ended early")?;
    Hashes::default().converge(&cluster).await?;

    let findings = async |node| Some(cluster.details(node).await.ok()?.findings);
    let has_finding = async |node| Some(findings(node).await?.iter().any(|it| it.kind == "clock-offset"));
    let only_one = async || (has_finding(WRONG).await? && !has_finding(0).await?).then_some(());
    cluster
        .wait_until("a finding for the wrong clock", only_one)
        .await?;
    let has_metrics = async || {
        let (_, metrics) = cluster.http(WRONG, "/metrics").await?;
        ensure!(
            metrics.contains("\nquorate_clock_offset_seconds 3153")
                && metrics.contains("\nquorate_node_finding{kind=\"clock-offset\"} 1\n"),
            "{metrics}"
        );
        Ok(())
    };
    cluster
        .wait_until_ok("the offset in the metrics", has_metrics)
        .await
}

#[tokio::test]
async fn a_shard_that_a_node_with_a_wrong_clock_founds_delivers_nothing_early() -> Result<()> {
    let clock = WrongClock::build()?;
    let cluster = clock.ahead(Cluster::builder(3), 2, YEAR)?.start().await?;
    // Each node founds one shard.
    let client = place(&cluster, "jobs", 3).await?;
    let tomorrow_ms = wall_ms()? + 24 * 3_600_000;
    for group in 0..30 {
        let message = Message::new("").group(group.to_string());
        client.publish("jobs", message.deliver_at_ms(tomorrow_ms)).await?;
    }
    settled(&cluster).await?;
    let counts = client.describe_queue("jobs").await?.counts;
    ensure!(counts.delayed == 30, "{counts:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "long"]
async fn a_correction_of_all_clocks_changes_no_duration_and_moves_delivery_times() -> Result<()> {
    const HOUR_MS: u64 = 3_600_000;
    let (library, folder) = (WrongClock::build()?, tempfile::tempdir()?);
    let clock = Clock::create(&folder.path().join("clock"))?;
    let mut cluster = sharing(&library, &clock, 3).start().await?;
    let client = cluster.client().await?;
    client.declare_queue("plain").send().await?;
    // Its shard is created while wall time differs from cluster time.
    clock.set_wall(-3 * HOUR_MS.cast_signed())?;
    shows(&cluster, &client, wall_ms()? - 3 * HOUR_MS).await?;
    place(&cluster, "placed", 1).await?;

    for queue in ["plain", "placed"] {
        let messages = [
            Message::new("mortal").ttl(60 * MINUTE),
            Message::new("delayed").delay(60 * MINUTE),
            Message::new("due after the correction").deliver_at_ms(wall_ms()? - HOUR_MS),
            Message::new("never due").deliver_at_ms(wall_ms()? + HOUR_MS),
        ];
        client.publish_all(queue, messages).await?;
    }
    let have = async |cluster: &Cluster, expected| {
        let has = async |queue| {
            let counts = client.describe_queue(queue).await.ok()?.counts;
            ((counts.ready, counts.delayed, counts.expired) == expected).then_some(())
        };
        let both = async || has("plain").await.and(has("placed").await);
        cluster
            .wait_until(&format!("the counts {expected:?}"), both)
            .await
    };
    have(&cluster, (1, 3, 0)).await?;

    clock.set_wall(0)?;
    have(&cluster, (2, 2, 0)).await?;
    shows(&cluster, &client, wall_ms()?).await?;
    faults::replace_leader(&mut cluster).await?;
    faults::restart_all(&mut cluster).await?;
    for queue in ["plain", "placed"] {
        let mut lease = client.lease(queue).send().await?.pop().context("a message")?;
        ensure!(lease.body() == "mortal", "the message with a TTL is gone");
        let age_ms = wall_ms()?.abs_diff(lease.published_at_ms());
        ensure!(age_ms < HOUR_MS / 2, "it is shown as {age_ms} ms old");
        lease.extend(10 * MINUTE).await?;
    }
    have(&cluster, (1, 2, 0)).await
}

/// Nodes that all have this clock.
fn sharing(library: &WrongClock, clock: &Clock, nodes: usize) -> Builder {
    (0..nodes).fold(Cluster::builder(nodes), |builder, node| {
        let builder = builder.env_of(node, "LD_PRELOAD", library.library());
        builder.env_of(node, FILE_VARIABLE, clock.path())
    })
}

fn wall_ms() -> Result<u64> {
    Ok(SystemTime::now()
        .duration_since(UNIX_EPOCH)?
        .as_millis()
        .try_into()?)
}

/// Waits until the leader shows about this time.
async fn shows(cluster: &Cluster, client: &Client, wall_ms: u64) -> Result<()> {
    let is_near = async || {
        let shown_ms = client.cluster().status().await.ok()?.cluster_time_ms;
        (Duration::from_millis(shown_ms.abs_diff(wall_ms)) < 10 * MINUTE).then_some(())
    };
    cluster
        .wait_until("wall time to follow the clocks", is_near)
        .await
}

/// It writes its log in another year: a test with a right clock would prove
/// nothing.
fn clock_is_bent(cluster: &Cluster, node: usize) -> Result<()> {
    let year = |node| -> Result<String> {
        let log = std::fs::read_to_string(cluster.log_file(node))?;
        Ok(log
            .split('-')
            .next()
            .context("a line begins with its date")?
            .to_owned())
    };
    let (right, wrong) = (year((node + 1) % 3)?, year(node)?);
    ensure!(
        right < wrong,
        "node {node} lives in {wrong}, the others in {right}"
    );
    Ok(())
}

#[tokio::test]
async fn a_recovery_is_refused_with_a_clock_that_could_repeat_ids() -> Result<()> {
    let clock = WrongClock::build()?;
    let mut cluster = clock.ahead(Cluster::builder(3), 0, 60 * YEAR)?.start().await?;
    Hashes::default().converge(&cluster).await?;
    cluster.kill_together(&[0, 1, 2]).await?;
    assert!(cluster.start_with(0, &["--force-new-cluster"]).await.is_err());
    assert!(cluster.logs().contains("set the clock first"));
    Ok(())
}

/// Recovers shard 1 as soon as two of its nodes have failed, with a clock that holds the recovery back. Returns the node that it
/// continues on.
async fn begin_recovery(cluster: &mut Cluster, clock: &Clock) -> Result<usize> {
    let client = place(cluster, "orders", 1).await?;
    let nodes = nodes_of(&settled(cluster).await?[0])?;
    cluster.kill(nodes[1]).await?;
    let kept = client.publish("orders", "kept").await?.commit.log_index;
    let is_copied = async || {
        let all = client.cluster().placements().await.ok()?;
        let mut standbys = all.shards().flat_map(|shard| &shard.standbys);
        standbys
            .all(|standby| standby.applied_index >= kept)
            .then_some(())
    };
    cluster.wait_until("the copy of each standby", is_copied).await?;
    cluster.kill(nodes[0]).await?;

    clock.set_wall(-i64::try_from((30 * YEAR).as_millis())?)?;
    let plan = plan_without(cluster, &nodes[..2]).await?;
    let names_clock = async || {
        let members = client.cluster().status().await.ok()?.members;
        let all = client.cluster().placements().await.ok()?;
        let repair = all.shards().next()?.repair.clone()?;
        let are_removed = members.len() == plan.voters.len() + plan.standbys.len();
        (are_removed && repair.contains("set the clock first")).then_some(())
    };
    tokio::select! {
        ended = recover(cluster, &plan) => anyhow::bail!("the recovery has ended: {ended:?}"),
        named = cluster.wait_until("the status to name the clock", names_clock) => named?,
    }
    let source = plan.groups[0].source.as_ref().context("no source")?;
    Ok(source.name.trim_start_matches("node-").parse()?)
}

async fn is_recovered(cluster: &Cluster) -> Result<()> {
    settled(cluster).await?;
    ensure!(
        cluster
            .client()
            .await?
            .describe_queue("orders")
            .await?
            .counts
            .ready
            == 1
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_recovery_of_a_shard_waits_until_the_clock_is_set() -> Result<()> {
    let (library, folder) = (WrongClock::build()?, tempfile::tempdir()?);
    let clock = Clock::create(&folder.path().join("clock"))?;
    let mut cluster = sharing(&library, &clock, 5).start().await?;
    begin_recovery(&mut cluster, &clock).await?;
    clock.set_wall(0)?;
    is_recovered(&cluster).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_recovery_whose_node_fails_is_repeated_from_a_replica_that_it_has_dropped() -> Result<()> {
    let (library, folder) = (WrongClock::build()?, tempfile::tempdir()?);
    let clock = Clock::create(&folder.path().join("clock"))?;
    let mut cluster = sharing(&library, &clock, 5).start().await?;
    add_standby(&mut cluster).await?;
    let source = begin_recovery(&mut cluster, &clock).await?;
    cluster.kill(source).await?;
    clock.set_wall(0)?;
    recover(&cluster, &plan_without(&cluster, &[source]).await?).await?;
    is_recovered(&cluster).await
}
