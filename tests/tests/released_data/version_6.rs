//! The samples of release 0.6.0: replacements, stored offsets, and AMQP 1.0 messages with annotations.

use anyhow::{Context, Result, ensure};
use quorate_amqp_client::Url;
use quorate_amqp_client::v1::{Connection, queue_address};
use quorate_test_cluster::Cluster;

use super::version_5::{VHOSTS, run};
use super::{Sample, consume, opens_whole, restores_whole};
use crate::amqp::AmqpCluster;
use crate::amqp1::next_delivery;

const SLED: &str = "format-7-version-6/sled";
const SEGMENTS: &str = "format-7-version-6/segments";

#[tokio::test(flavor = "multi_thread")]
async fn a_sled_directory_opens_with_its_replacements_offsets_and_annotations() -> Result<()> {
    let (cluster, sample) = opens_whole(SLED).await?;
    serves_the_sample_of_version_6(&cluster, &sample).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_segments_directory_opens_with_its_replacements_offsets_and_annotations() -> Result<()> {
    let (cluster, sample) = opens_whole(SEGMENTS).await?;
    serves_the_sample_of_version_6(&cluster, &sample).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_restores_with_its_replacements_offsets_and_annotations() -> Result<()> {
    let (cluster, sample) = restores_whole(SLED).await?;
    serves_the_sample_of_version_6(&cluster, &sample).await
}

async fn serves_the_sample_of_version_6(cluster: &AmqpCluster, sample: &Sample) -> Result<()> {
    let tokens = std::fs::read_to_string(sample.source.join("tokens.tsv"))?;
    ensure!(tokens.lines().count() == 4, "the sample is incomplete");
    for line in tokens.lines() {
        let [vhost, queue, token] = Vec::from_iter(line.split('\t'))[..] else {
            anyhow::bail!("not three columns: {line}");
        };
        replacing_goes_on(&cluster.nodes, vhost, queue, token)?;
    }
    let bare_message = std::fs::read(sample.source.join("bare-message"))?;
    for vhost in VHOSTS {
        readers_resume(&cluster.nodes, vhost)?;
        amqp1_messages_are_whole(cluster, vhost, &bare_message).await?;
    }
    Ok(())
}

/// The leased message has a successor, so its release removes it.
fn replacing_goes_on(cluster: &Cluster, vhost: &str, queue: &str, token: &str) -> Result<()> {
    for command in [
        format!("release {token}"),
        format!("publish {queue} newest --dedup-id edit"),
        format!("publish {queue} --dedup-id later --cancel"),
    ] {
        run(cluster, vhost, &command)?.exits(0)?;
    }
    let shown = run(cluster, vhost, &format!("queue show {queue}"))?.json()?;
    let shown = shown.first().context("no queue")?;
    let counts = ["/counts/ready", "/counts/delayed", "/counts/leased", "/replaced"];
    assert_eq!(
        counts.map(|count| shown.pointer(count)?.as_u64()),
        [2, 0, 0, 5].map(Some),
        "{vhost} {queue}"
    );
    assert_eq!(consume(cluster, vhost, queue, 2)?, ["newest", "successor"]);
    Ok(())
}

fn readers_resume(cluster: &Cluster, vhost: &str) -> Result<()> {
    for stream in ["events", "placed"] {
        for (reader, body) in [("billing", "2"), ("search", "3"), ("gone", "0")] {
            let command = format!("read {stream} --reader {reader} --from first --count 1");
            let read = run(cluster, vhost, &command)?.exits(0)?.json()?;
            assert_eq!(read[0]["body"], body, "{vhost}: {command}");
        }
    }
    Ok(())
}

async fn amqp1_messages_are_whole(cluster: &AmqpCluster, vhost: &str, bare_message: &[u8]) -> Result<()> {
    for queue in ["annotated", "failed"] {
        let url = Url::new("127.0.0.1", cluster.ports[0], "guest", "guest", vhost);
        let mut connection = Connection::open(&url).await?;
        let link = connection.attach_receiver(&queue_address(queue)).await?;
        connection.flow(link, 1, false);
        let sections = next_delivery(&mut connection).await?.sections;
        let before = (sections.strip_suffix(bare_message)).context("the bare message differs")?;
        let before = String::from_utf8_lossy(before);
        for text in [
            "x-opt-published",
            "by the sender",
            "x-opt-modified",
            "by the receiver",
        ] {
            ensure!(before.contains(text), "{vhost} {queue} lacks {text}: {before:?}");
        }
    }
    Ok(())
}
