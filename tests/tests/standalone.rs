//! `quorate serve --standalone`: one node that is its own cluster.

use std::fs::File;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use quorate_client::Client;
use quorate_test_cluster::{Cluster, Ports, THREADS_VARIABLE, threads_of};
use quorate_tests::program;
use tokio::process::Command;

pub(crate) fn standalone(ports: &Ports, directory: &Path) -> Result<Command> {
    let mut serve = Command::new(program::path()?);
    serve
        .args(["serve", "--standalone"])
        .arg(format!("--client-port={}", ports.client))
        .arg(format!("--peer-port={}", ports.peer))
        .arg(format!("--http-port={}", ports.http))
        .arg(format!("--die-with-parent={}", std::process::id()))
        .env_clear()
        .env(THREADS_VARIABLE, threads_of(0).to_string())
        .current_dir(directory)
        .stdout(Stdio::null())
        .stderr(File::create(directory.join("log"))?)
        .kill_on_drop(true);
    Ok(serve)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_node_serves_and_keeps_its_data_over_a_restart() -> Result<()> {
    let (directory, ports) = (tempfile::tempdir()?, Ports::free()?);
    let mut serve = standalone(&ports, directory.path())?;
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

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_node_at_the_address_of_a_lost_member_waits_to_be_added() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    let (directory, ports) = (tempfile::tempdir()?, cluster.ports(0));
    let mut serve = standalone(&ports, directory.path())?;
    let address = format!("127.0.0.1:{}", ports.peer);
    cluster.kill(0).await?;
    let _node = serve.spawn()?;
    let advice = format!("add it with `quorate cluster add {address}`");
    let advises = async || {
        let log = std::fs::read_to_string(directory.path().join("log")).ok()?;
        log.contains(&advice).then_some(())
    };
    cluster.wait_until("the advice", advises).await?;
    program::run(&cluster, &["cluster", "add", &address])?.exits(0)?;
    let added = Client::builder().endpoint(cluster.endpoint(0)).connect_lazy()?;
    let members = added.cluster().status().await?.members;
    assert_eq!(members.len(), 3);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_node_that_starts_before_its_old_cluster_reports_the_second_cluster() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    let (directory, ports) = (tempfile::tempdir()?, cluster.ports(0));
    cluster.kill_together(&[0, 1, 2]).await?;
    let _node = standalone(&ports, directory.path())?.spawn()?;
    let client = Client::connect([cluster.endpoint(0)]).await?;
    client.declare_queue("jobs").send().await?;
    client.publish("jobs", "to be saved").await?;

    assert!(cluster.start_together(&[1, 2]).await?.is_empty());
    let reports_it = async || {
        let (status, problem) = cluster.http(0, "/readyz").await?;
        ensure!(
            status == 503 && problem.contains("formed a second cluster"),
            "{status}: {problem}"
        );
        Ok(())
    };
    cluster
        .wait_until_ok("the node to be not ready", reports_it)
        .await?;
    let refused = client.publish("jobs", "more").await.unwrap_err().to_string();
    assert!(refused.contains("quorate cluster add"), "{refused}");
    assert_eq!(client.lease("jobs").send().await?.len(), 1);

    cluster.kill_together(&[1, 2]).await?;
    let is_ready = async || {
        cluster
            .http(0, "/readyz")
            .await
            .ok()
            .filter(|(status, _)| *status == 200)
    };
    cluster
        .wait_until("the node to be ready", is_ready)
        .await
        .map(drop)
}

#[test]
fn the_check_of_a_file_warns_of_tls_settings_that_would_fail() -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(
        &file,
        "tls-ca = '/no/ca.pem'\ntls-cert = '/no/a.pem'\ntls-key = '/no/a.key'",
    )?;
    let mut check = std::process::Command::new(program::path()?);
    check
        .args(["serve", "--standalone", "--print-config", "--config"])
        .arg(file.path());
    let output = check.env("QUORATE_TLS_CERT", "/no/client.pem").output()?;
    let warnings = String::from_utf8(output.stderr)?;
    assert!(output.status.success(), "{warnings}");
    assert!(
        warnings.contains("a start would fail") && warnings.contains("QUORATE_TLS_CERT overrides"),
        "{warnings}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_calls_the_peer_port_is_told_so() -> Result<()> {
    let cluster = Cluster::builder(1).start().await?;
    let peer = format!("127.0.0.1:{}", cluster.ports(0).peer);
    let told = program::at(&peer, &["queue", "list", "--timeout=3s"])?.exits(4)?;
    assert!(told.error.contains("not the client port"), "{told:?}");
    Ok(())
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
