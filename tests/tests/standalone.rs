//! `quorate serve --standalone`: one node that is its own cluster.

use std::process::Stdio;

use anyhow::{Context as _, Result};
use quorate_client::Client;
use quorate_test_cluster::Ports;
use quorate_tests::program;
use tokio::process::Command;

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_node_serves_and_keeps_its_data_over_a_restart() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let ports = Ports::free()?;
    let mut serve = Command::new(program::path()?);
    serve
        .args(["serve", "--standalone", "--log=warn"])
        .arg(format!("--client-port={}", ports.client))
        .arg(format!("--peer-port={}", ports.peer))
        .arg(format!("--http-port={}", ports.http))
        .arg(format!("--die-with-parent={}", std::process::id()))
        .env_clear()
        .current_dir(directory.path())
        .stdout(Stdio::null())
        .kill_on_drop(true);
    let endpoints = [format!("127.0.0.1:{}", ports.client)];

    let mut node = serve.spawn()?;
    let client = Client::connect(endpoints.clone()).await?;
    client.declare_queue("jobs").send().await?;
    let published = client.publish("jobs", "kept").await?;
    let before = client.cluster().status().await?;
    assert_eq!(before.members.len(), 1);
    node.kill().await?;

    let mut node = serve.spawn()?;
    let client = Client::connect(endpoints).await?;
    let delivery = client
        .lease("jobs")
        .send()
        .await?
        .pop()
        .context("the message is gone")?;
    assert_eq!(delivery.message_id(), published.message_id());
    assert_eq!(client.cluster().status().await?.cluster_id, before.cluster_id);
    Ok(node.kill().await?)
}

#[test]
fn standalone_with_peers_is_a_usage_error() -> Result<()> {
    let arguments = [
        "serve",
        "--standalone",
        "--peers=127.0.0.1:7401",
        "--print-config",
    ];
    let told = program::at("", &arguments)?.exits(2)?;
    assert!(
        told.error.contains("standalone: cannot be combined with peers"),
        "{told:?}"
    );
    Ok(())
}
