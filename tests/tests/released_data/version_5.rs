//! The samples of release 0.5.0: streams, histories, issuers, the login rule and a fork.
//!
//! Their recorded answers have the seeks by time, the types of the queues and the details of single messages.

use anyhow::{Context, Result, ensure};
use quorate_test_cluster::Cluster;
use quorate_tests::program::{self, Told};

use super::{Sample, consume, opens_whole, restores_whole};

const SLED: &str = "format-7-version-5/sled";
const SEGMENTS: &str = "format-7-version-5/segments";
pub(super) const VHOSTS: [&str; 2] = ["snapshot", "tail"];

#[tokio::test(flavor = "multi_thread")]
async fn a_sled_directory_opens_with_its_streams_histories_and_issuers() -> Result<()> {
    let (cluster, sample) = opens_whole(SLED).await?;
    serves_the_sample_of_version_5(&cluster.nodes, &sample, false).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_segments_directory_opens_with_its_streams_histories_and_issuers() -> Result<()> {
    let (cluster, sample) = opens_whole(SEGMENTS).await?;
    serves_the_sample_of_version_5(&cluster.nodes, &sample, false).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_restores_with_its_streams_histories_and_issuers() -> Result<()> {
    let (cluster, sample) = restores_whole(SLED).await?;
    serves_the_sample_of_version_5(&cluster.nodes, &sample, true).await
}

async fn serves_the_sample_of_version_5(cluster: &Cluster, sample: &Sample, is_restored: bool) -> Result<()> {
    for vhost in VHOSTS {
        streams_have_their_messages(cluster, vhost, is_restored)?;
        retention_goes_on(cluster, vhost).await?;
        the_history_is_replayed(cluster, vhost)?;
    }
    a_salvage_begins_at_the_fork(cluster, sample)?;
    tokens_have_their_rights(cluster, sample).await
}

/// The bodies that `append` in `write.sh` has published.
fn published(vhost: &str, queue: &str) -> Vec<String> {
    let large_bytes = match (vhost, queue) {
        ("snapshot", "placed") => 4_200_000,
        _ => 270_000,
    };
    let body = |name: &str| format!("{vhost} {queue} {name}");
    let eu = (0..16).map(|number| body(&format!("eu {number}")));
    let us = (0..15).map(|number| body(&format!("us {number}")));
    Vec::from_iter(
        eu.chain(us)
            .chain([body("plain"), "5".repeat(large_bytes), body("loose")]),
    )
}

fn streams_have_their_messages(cluster: &Cluster, vhost: &str, is_restored: bool) -> Result<()> {
    for (stream, trimmed) in [("events", 3), ("placed", 0), ("moved", 0)] {
        let mut expected = published(vhost, stream).split_off(trimmed);
        expected.push("new".to_owned());
        run(cluster, vhost, &format!("publish {stream} new"))?.exits(0)?;
        let (offsets, bodies) = read(cluster, vhost, stream)?;
        ensure!(bodies == expected, "{vhost} {stream}: the bodies differ");
        // The recorded answers fix the last old offset. A restore skips offsets before the new one.
        let steps = Vec::from_iter(offsets.windows(2).map(|pair| pair[1] - pair[0]));
        let (to_new, among_old) = steps.split_last().context("no message")?;
        ensure!(
            among_old.iter().all(|step| *step == 1) && (*to_new > 1) == is_restored,
            "{vhost} {stream}: {offsets:?}"
        );

        expected.retain(|body| body.contains(" us ") || body.ends_with("loose"));
        assert_eq!(
            read(cluster, vhost, &format!("{stream} --filter us"))?.1,
            expected
        );
    }
    Ok(())
}

/// `limited` keeps 100 bytes, and `aging` keeps 12 hours.
async fn retention_goes_on(cluster: &Cluster, vhost: &str) -> Result<()> {
    let body = "n".repeat(100);
    run(cluster, vhost, &format!("publish limited {body}"))?.exits(0)?;
    assert_eq!(read(cluster, vhost, "limited")?.1, [body]);
    let is_empty = async || read(cluster, vhost, "aging").ok()?.1.is_empty().then_some(());
    cluster
        .wait_until("the old message to be removed", is_empty)
        .await
}

fn the_history_is_replayed(cluster: &Cluster, vhost: &str) -> Result<()> {
    run(cluster, vhost, "replay jobs")?.exits(0)?;
    let acked = published(vhost, "jobs");
    ensure!(
        consume(cluster, vhost, "jobs", acked.len())? == acked,
        "{vhost}: the history differs"
    );
    Ok(())
}

fn a_salvage_begins_at_the_fork(cluster: &Cluster, sample: &Sample) -> Result<()> {
    let copy = sample.unpack_as("superseded.tar.gz", "superseded")?;
    let salvaged = program::run(cluster, &["salvage", &copy.display().to_string(), "--json"])?;
    assert_eq!(salvaged.exits(0)?.json()?[0]["messages"], 1);
    assert_eq!(
        consume(cluster, "/", "salvaged", 2)?,
        ["before the fork", "after the fork"]
    );
    Ok(())
}

/// By the sample's login rule, permissions are enforced once `guest` changes.
async fn tokens_have_their_rights(cluster: &Cluster, sample: &Sample) -> Result<()> {
    run(cluster, "/", "user set-password guest --new-password changed")?.exits(0)?;
    let is_refused = async || run(cluster, "/", "queue list").ok().filter(|told| told.code != 0);
    let refused = cluster.wait_until("logins to be required", is_refused).await?;
    assert_eq!(refused.json_error()?["reason"], "LOGIN_REFUSED");

    for vhost in VHOSTS {
        for (token, allowed, denied) in [("alias", "events", "placed"), ("mapped", "placed", "events")] {
            let token = std::fs::read_to_string(sample.source.join(format!("{vhost}-{token}.jwt")))?;
            let read = |stream| {
                let command = format!("read {stream} --count 1 --api-token {}", token.trim());
                run(cluster, vhost, &command)
            };
            read(allowed)?.exits(0)?;
            assert_eq!(read(denied)?.json_error()?["reason"], "ACCESS_REFUSED");
        }
    }
    Ok(())
}

/// The offsets and the bodies.
fn read(cluster: &Cluster, vhost: &str, arguments: &str) -> Result<(Vec<u64>, Vec<String>)> {
    let lines = run(cluster, vhost, &format!("read {arguments}"))?
        .exits(0)?
        .json()?;
    let message =
        |line: &serde_json::Value| Some((line["offset"].as_u64()?, line["body"].as_str()?.to_owned()));
    Ok(lines.iter().filter_map(message).unzip())
}

pub(super) fn run(cluster: &Cluster, vhost: &str, command: &str) -> Result<Told> {
    let arguments = Vec::from_iter(command.split(' ').chain(["--vhost", vhost, "--json"]));
    program::run(cluster, &arguments)
}
