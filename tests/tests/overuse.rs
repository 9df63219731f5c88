//! One client cannot stop the cluster for the others.

use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context, Result};
use quorate_client::{Binding, Destination, ExchangeKind};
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

#[tokio::test(flavor = "multi_thread")]
async fn a_frame_with_a_wide_fan_out_becomes_several_entries_in_order() -> Result<()> {
    const QUEUES: u64 = 200;
    let cluster = Cluster::start(1).await?;
    let client = cluster.client().await?;
    client
        .declare_exchange("all", ExchangeKind::Fanout)
        .send()
        .await?;
    let bind = async |queue: u64| {
        client.declare_queue(queue.to_string()).send().await?;
        client
            .bind(Binding::new("all", Destination::queue(queue.to_string())))
            .await
    };
    futures_util::future::try_join_all((0..QUEUES).map(bind)).await?;

    let publish = |sequence| v1::PublishRequest {
        request_id: Some(v1::RequestId {
            client: 77,
            sequence,
            oldest_unanswered: 1,
        }),
        exchange: "all".to_owned(),
        ..raw::publish("", "")
    };
    let frame = v1::PublishStreamRequest {
        publishes: (1..=200).map(publish).collect(),
    };
    let mut broker = raw::broker(&cluster.endpoint(0)).await?;
    let mut answers = broker
        .publish_stream(futures_util::stream::iter([frame]))
        .await?
        .into_inner();
    let mut entries = Vec::new();
    while let Some(answer) = answers.message().await? {
        for confirm in answer.confirms {
            let Some(v1::confirm::Outcome::Confirmed(confirmed)) = confirm.outcome else {
                panic!("{confirm:?}");
            };
            entries.push((confirm.sequence, confirmed.commit.context("no commit")?.log_index));
        }
    }
    entries.sort_unstable();
    assert!(entries.iter().map(|(sequence, _)| *sequence).eq(1..=200));
    assert!(entries.is_sorted_by_key(|(_, index)| *index));
    let largest = entries
        .chunk_by(|one, next| one.1 == next.1)
        .map(<[_]>::len)
        .max();
    assert!(largest < Some(50), "{entries:?}");
    assert_eq!(client.describe_queue("0").await?.counts.ready, 200);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn publishes_beyond_the_memory_for_receiving_are_refused_until_stalled_senders_are_cut_off()
-> Result<()> {
    let cluster = Cluster::builder(1)
        .setting("memory-max", "512MiB")
        .start()
        .await?;
    cluster.client().await?.declare_queue("jobs").send().await?;
    let mut broker = raw::broker(&cluster.endpoint(0)).await?;
    let large = raw::publish("jobs", vec![0; 16 << 20]);

    // Each sends the beginning of a large publish and then nothing, as a frozen process does.
    let mut stalled = Vec::new();
    for _ in 0..9 {
        let relay = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let (address, node, large) = (
            relay.local_addr()?.to_string(),
            cluster.endpoint(0),
            large.clone(),
        );
        stalled.push(tokio::spawn(async move {
            let publish = async { anyhow::Ok(raw::broker(&address).await?.publish(large).await) };
            let pass_on = async {
                let (mut client, mut node) = (relay.accept().await?.0, TcpStream::connect(node).await?);
                let ((from_client, mut to_client), (mut from_node, mut to_node)) =
                    (client.split(), node.split());
                let mut beginning = from_client.take(600 << 10);
                let up = tokio::io::copy(&mut beginning, &mut to_node);
                tokio::try_join!(up, tokio::io::copy(&mut from_node, &mut to_client))
            };
            tokio::select! {
                answer = publish => answer,
                // The node closes a stalled connection early if others wait for its memory.
                _ = pass_on => Ok(Err(tonic::Status::unavailable("closed"))),
            }
        }));
    }
    let mut codes = Vec::new();
    for sender in stalled {
        codes.push(sender.await??.err().context("it is confirmed")?.code());
    }
    // 128 MiB hold seven of them, and the largest account is outside the budget.
    let count = |code| codes.iter().filter(|found| **found == code).count();
    assert_eq!(
        (count(Code::ResourceExhausted), count(Code::Unavailable)),
        (1, 8),
        "{codes:?}"
    );
    broker.publish(large).await?;
    Ok(())
}
