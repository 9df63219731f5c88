//! The clusters in `tests/samples/clusters`, whose three voters stopped at different log indexes, open with all voters and
//! with any two. `write.sh` in that folder describes the samples.
//!
//! The nodes start on new ports, and find each other as after any change of all addresses.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use quorate_client::Client;
use quorate_test_cluster::Cluster;
use quorate_tests::converge::Hashes;
use quorate_tests::trial::no_bugs_in_logs;
use quorate_tests::wrong_clock::FILE_VARIABLE;
use quorate_tests::{faults, program};

use super::Sample;
use crate::placements;
use crate::upgrade::{FLOOR, NEWEST, wait_for_version};

/// The names of a sample's archives.
const VOTERS: [&str; 3] = ["lagging", "follower", "leader"];

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_0_1_0_opens_without_its_follower() -> Result<()> {
    opens_without("0.1.0", "follower").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_0_4_0_opens_without_its_leader() -> Result<()> {
    opens_without("0.4.0", "leader").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_cluster_of_0_1_0_opens_with_any_majority() -> Result<()> {
    opens_with_any_majority("0.1.0").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_cluster_of_0_2_0_opens_with_any_majority() -> Result<()> {
    opens_with_any_majority("0.2.0").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_cluster_of_0_3_0_opens_with_any_majority() -> Result<()> {
    opens_with_any_majority("0.3.0").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_cluster_of_0_4_0_opens_with_any_majority() -> Result<()> {
    opens_with_any_majority("0.4.0").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_cluster_of_0_5_0_opens_with_any_majority() -> Result<()> {
    opens_with_any_majority("0.5.0").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_cluster_of_0_6_0_opens_with_any_majority() -> Result<()> {
    opens_with_any_majority("0.6.0").await
}

/// Two voters are killed as soon as one is elected, and again as soon as one has the floor. Another majority then goes on.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_cluster_that_is_killed_around_its_upgrade_loses_nothing() -> Result<()> {
    let sample = Sample::named("clusters/0.5.0")?;
    let mut cluster = start(&sample, VOTERS, 3).await?;
    // That start has only given the nodes their ports.
    cluster.kill_together(&[0, 1, 2]).await?;
    for (node, voter) in VOTERS.into_iter().enumerate() {
        fs::remove_dir_all(cluster.node_dir(node))?;
        sample.unpack(&format!("{voter}.tar.gz"), node)?;
    }
    for (nodes, needs_floor) in [([1, 2], false), ([0, 2], true)] {
        ensure!(cluster.start_together(&nodes).await?.is_empty());
        let is_reached = async || {
            for node in nodes {
                let details = cluster.details(node).await.ok()?;
                if details.status.role == "leader" && (!needs_floor || details.machine_version >= FLOOR) {
                    return Some(());
                }
            }
            None
        };
        cluster.wait_until("a leader", is_reached).await?;
        cluster.kill_together(&nodes).await?;
    }
    ensure!(cluster.start_together(&[0, 1]).await?.is_empty());
    cluster.leader().await?;
    cluster.restart(2).await?;
    cluster.ready().await?;
    let mut contents = holds_the_messages(&cluster, &sample, "0.5.0").await?;
    all_voters_serve(&cluster, &mut contents).await
}

async fn opens_with_any_majority(release: &str) -> Result<()> {
    opens_with_all(release).await.context("with all voters")?;
    for missing in VOTERS {
        let opened = opens_without(release, missing).await;
        opened.with_context(|| format!("without {missing}.tar.gz"))?;
    }
    Ok(())
}

async fn opens_with_all(release: &str) -> Result<()> {
    let sample = Sample::named(&format!("clusters/{release}"))?;
    let cluster = start(&sample, VOTERS, 3).await?;
    let mut contents = holds_the_messages(&cluster, &sample, release).await?;
    all_voters_serve(&cluster, &mut contents).await
}

async fn opens_without(release: &str, missing: &str) -> Result<()> {
    let sample = Sample::named(&format!("clusters/{release}"))?;
    let mut voters = VOTERS;
    voters.sort_by_key(|voter| *voter == missing);
    let mut cluster = start(&sample, voters, 2).await?;
    let mut contents = holds_the_messages(&cluster, &sample, release).await?;
    publish_to_each(&cluster.client().await?, &mut contents, "with two voters").await?;
    Hashes::default().converge(&cluster).await?;
    let version_of_two = cluster.details(0).await?.machine_version;

    let peers = [0, 1].map(|node| format!("127.0.0.1:{}", cluster.ports(node).peer));
    cluster.set_setting(2, "peers", peers.join(","));
    cluster.start_spare().await?;
    all_voters_serve(&cluster, &mut contents).await?;
    ensure!(
        version_of_two >= FLOOR,
        "two voters served under machine version {version_of_two}"
    );
    Ok(())
}

/// Gives each node the directory of a voter, and starts the first `node_count` of them.
async fn start(sample: &Sample, voters: [&str; 3], node_count: usize) -> Result<Cluster> {
    let mut builder = Cluster::builder(node_count).data_dir(sample.folder.path());
    for (node, voter) in voters.into_iter().enumerate() {
        sample.unpack(&format!("{voter}.tar.gz"), node)?;
        builder = builder
            .env_of(node, "LD_PRELOAD", sample.library.library())
            .env_of(node, FILE_VARIABLE, sample.clock.path());
    }
    builder.start().await
}

/// The sorted bodies of each queue.
type Contents = BTreeMap<String, Vec<String>>;

/// Checks that each queue delivers exactly its confirmed messages that were not acked, and perhaps its uncommitted one.
async fn holds_the_messages(cluster: &Cluster, sample: &Sample, release: &str) -> Result<Contents> {
    let queues = recorded_queues(sample)?;
    let client = cluster.client().await?;
    if queues.contains_key("moving") {
        the_move_is_done(cluster, &client).await?;
    }
    let mut contents = Contents::new();
    for (name, queue) in queues {
        for token in queue.tokens.values() {
            let told = program::run(cluster, &["release", token, "--json"])?;
            // Under machine version 1, the time without a leader counts against a lease.
            let has_expired = release == "0.1.0"
                && [&told.output, &told.error]
                    .iter()
                    .any(|text| text.contains("STALE_LEASE"));
            ensure!(told.code == 0 || has_expired, "release {token}: {told:?}");
        }
        let delivered = deliver_all(cluster, &client, &name).await?;
        let mut expected = Vec::from_iter(queue.unacked.into_values());
        expected.extend(queue.uncommitted.filter(|body| delivered.contains(body)));
        expected.sort();
        ensure_same(&name, &delivered, &expected)?;
        contents.insert(name, delivered);
    }
    Ok(contents)
}

async fn the_move_is_done(cluster: &Cluster, client: &Client) -> Result<()> {
    let has_ended = async || client.move_status().await.ok()?.last;
    let ended = cluster.wait_until("the end of the move", has_ended).await?;
    ensure!(ended.undone.is_none(), "{ended:?}");
    Ok(())
}

/// The state hash does not cover the bodies, so each node leads the root once, and delivers its own copies.
async fn all_voters_serve(cluster: &Cluster, contents: &mut Contents) -> Result<()> {
    wait_for_version(cluster, NEWEST).await?;
    cluster.ready().await?;
    placements::settled(cluster).await?;
    let client = cluster.client().await?;
    publish_to_each(&client, contents, "with three voters").await?;
    for node in 0..cluster.node_count() {
        faults::lead(cluster, &client, node).await?;
        for (queue, expected) in &*contents {
            let delivered = deliver_all(cluster, &client, queue).await?;
            ensure_same(queue, &delivered, expected).with_context(|| format!("while node {node} leads"))?;
        }
    }

    Hashes::default().converge(cluster).await?;
    for shard in placements::settled(cluster).await? {
        ensure!(shard.replicas.len() == VOTERS.len(), "{shard:?}");
    }
    for node in 0..cluster.node_count() {
        assert_eq!(cluster.details(node).await?.diverged, None, "node {node}");
    }
    no_bugs_in_logs(cluster, &[])
}

async fn publish_to_each(client: &Client, contents: &mut Contents, body: &str) -> Result<()> {
    for (queue, bodies) in contents {
        client.publish(queue.as_str(), body.to_owned()).await?;
        bodies.push(body.to_owned());
        bodies.sort();
    }
    Ok(())
}

/// Leases every message of a queue, and releases it again. Returns the sorted bodies.
async fn deliver_all(cluster: &Cluster, client: &Client, queue: &str) -> Result<Vec<String>> {
    // A message whose lease has expired waits for its backoff.
    let all_are_ready = async || {
        let counts = client.describe_queue(queue).await?.counts;
        ensure!(
            counts.leased + counts.delayed + counts.dead == 0,
            "{queue}: {counts:?}"
        );
        Ok(counts.ready)
    };
    let ready_count = cluster
        .wait_until_ok("all messages to be ready", all_are_ready)
        .await?;
    let mut deliveries = Vec::new();
    while (deliveries.len() as u64) < ready_count {
        let call = client.lease(queue).max(100).lease(Duration::from_mins(10));
        let leased = call.wait(Duration::from_secs(10)).send().await?;
        ensure!(
            !leased.is_empty(),
            "{queue} delivers only {} of {ready_count} messages",
            deliveries.len()
        );
        deliveries.extend(leased);
    }
    let mut bodies = Vec::new();
    for delivery in deliveries {
        bodies.push(String::from_utf8(delivery.body().to_vec())?);
        delivery.release().await?;
    }
    bodies.sort();
    Ok(bodies)
}

/// Shows the long bodies without their padding.
fn ensure_same(queue: &str, delivered: &[String], expected: &[String]) -> Result<()> {
    let outline = |bodies: &[String]| {
        let label = |body: &String| format!("{} ({} bytes)", body.trim_end_matches('.'), body.len());
        Vec::from_iter(bodies.iter().map(label))
    };
    ensure!(
        delivered == expected,
        "{queue} delivers {:?} instead of {:?}",
        outline(delivered),
        outline(expected)
    );
    Ok(())
}

/// A queue as the release's clients last knew it.
#[derive(Default)]
struct RecordedQueue {
    /// The bodies of the confirmed messages that were not acked, by label.
    unacked: BTreeMap<String, String>,
    /// The tokens of the running leases, by the label of their message.
    tokens: BTreeMap<String, String>,
    /// The body that only the last leader has in its log.
    uncommitted: Option<String>,
}

fn recorded_queues(sample: &Sample) -> Result<BTreeMap<String, RecordedQueue>> {
    let mut queues = BTreeMap::<String, RecordedQueue>::new();
    for line in fs::read_to_string(sample.source.join("messages.tsv"))?.lines() {
        let [event, name, label, detail] = Vec::from_iter(line.split('\t'))[..] else {
            bail!("not four columns: {line}");
        };
        let queue = queues.entry(name.to_owned()).or_default();
        let body = || anyhow::Ok(label.to_owned() + &".".repeat(detail.parse::<usize>()? - label.len()));
        match event {
            "confirmed" => {
                queue.unacked.insert(label.to_owned(), body()?);
            }
            "leased" => {
                queue.tokens.insert(label.to_owned(), detail.to_owned());
            }
            "acked" => {
                queue.unacked.remove(label);
                queue.tokens.remove(label);
            }
            "uncommitted" => queue.uncommitted = Some(body()?),
            _ => bail!("an unknown event: {line}"),
        }
    }
    let has_leases = queues.get("jobs").is_some_and(|jobs| !jobs.tokens.is_empty());
    ensure!(has_leases, "the sample is incomplete");
    Ok(queues)
}
