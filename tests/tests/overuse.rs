//! One client cannot stop the cluster for the others.

use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context, Result};
use quorate_proto::v1;
use quorate_test_cluster::Cluster;
use quorate_tests::{alive, program, raw};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tonic::Code;

#[tokio::test(flavor = "multi_thread")]
async fn a_small_frame_that_would_make_a_huge_entry_is_refused() -> Result<()> {
    let cluster = Cluster::start(3).await?;
    let mut broker = raw::broker(&cluster.endpoint(cluster.leader().await?)).await?;
    // Each empty message is stored with the name of its exchange.
    let publish = |sequence| v1::PublishRequest {
        request_id: Some(v1::RequestId {
            client: 77,
            sequence,
            oldest_unanswered: 1,
        }),
        exchange: "x".repeat(255),
        messages: vec![v1::OutgoingMessage::default(); 4_096],
        ..v1::PublishRequest::default()
    };
    let publishes = (1..=60).map(publish).collect();
    let frames = futures_util::stream::iter([v1::PublishStreamRequest { publishes }]);
    let mut answers = broker.publish_stream(frames).await?.into_inner();
    let refused = answers.message().await.err().context("the frame was accepted")?;
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
    assert!(!raw::detail(&refused).may_have_applied);
    alive::serves(&cluster.client().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_are_turned_away_before_the_descriptors_run_out() -> Result<()> {
    const DESCRIPTORS: usize = 128;
    let folder = tempfile::tempdir()?;
    let (script, limited) = (folder.path().join("script"), folder.path().join("quorate"));
    let program = program::path()?;
    std::fs::write(
        &script,
        format!(
            "#!/bin/sh\nulimit -n {DESCRIPTORS}\nexec '{}' \"$@\"\n",
            program.display()
        ),
    )?;
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755))?;
    // A file that this process has written may still be open in a child that another test is starting, and then
    // cannot be executed.
    std::process::Command::new("cp")
        .args([&script, &limited])
        .status()?;
    let cluster = Cluster::builder(1).binary(limited).start().await?;
    let client = cluster.client().await?;
    alive::serves(&client).await?;

    let mut idle = Vec::new();
    for port in [cluster.ports(0).client, cluster.ports(0).http] {
        for _ in 0..DESCRIPTORS {
            idle.push(TcpStream::connect(("127.0.0.1", port)).await?);
        }
        let last = idle.last_mut().context("it was just pushed")?;
        let read = tokio::time::timeout(std::time::Duration::from_secs(60), last.read(&mut [0])).await?;
        assert_eq!(read?, 0, "the node closes it");
    }
    // A snapshot opens files.
    client.cluster().snapshot(&cluster.endpoint(0)).await?;
    alive::serves(&client).await?;

    drop(idle);
    cluster.ready().await?;
    alive::serves(&cluster.client().await?).await
}
