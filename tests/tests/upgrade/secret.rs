//! A cluster of the last release, on a network, gets its secret in a rolling upgrade.

use std::time::Duration;

use anyhow::{Result, ensure};
use quorate_client::schedule::Schedule;
use quorate_client::{Client, Message, Role};
use quorate_test_cluster::Cluster;
use quorate_tests::{faults, program};
use quorate_tls::ClusterSecret;

use super::{FLOOR, NEWEST, released, skipped, wait_for_version};
use crate::security::cluster_secret::{Secrets, operator, pending_secret, refuses_a_stranger};
use crate::security::logged;

/// Each running node leads once, so every link works in both directions. Returns the number of messages that it has published.
async fn is_whole(cluster: &Cluster) -> Result<u64> {
    cluster.ready().await?;
    let (client, mut count) = (cluster.client().await?, 0);
    for node in (0..3).filter(|node| cluster.is_running(*node)) {
        faults::lead(cluster, &client, node).await?;
        client.publish("jobs", Message::new("job")).await?;
        count += 1;
    }
    Ok(count)
}

async fn start_released(secrets: &Secrets, is_open: bool) -> Result<Cluster> {
    let mut builder = secrets.on_a_network(3)?.binary(released()?);
    for node in 0..3 {
        builder = builder.env_of(node, "QUORATE_AUTO_JOIN", "true");
        if is_open {
            builder = builder.env_of(node, "QUORATE_OPEN", "true");
        }
    }
    let cluster = builder.start().await?;
    wait_for_version(&cluster, 6).await?;
    cluster.client().await?.declare_queue("jobs").send().await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QUORATE_BIN_OLD"]
async fn the_released_binary_stays_a_member_until_all_have_the_same_secret() -> Result<()> {
    let (old, new, secrets) = (released()?, program::path()?, Secrets::new()?);
    let mut cluster = start_released(&secrets, true).await?;
    // The first upgraded node has lost its disk.
    cluster.kill(0).await?;
    cluster.wipe(0)?;
    cluster.set_binary(0, &new);
    cluster.restart(0).await?;
    let mut published = is_whole(&cluster).await?;

    // A node is rolled back, and another is down.
    for binary in [&old, &new] {
        cluster.set_binary(0, binary);
        cluster.restart(0).await?;
        published += is_whole(&cluster).await?;
    }
    cluster.kill(2).await?;
    cluster.set_binary(1, &new);
    cluster.restart(1).await?;
    published += is_whole(&cluster).await?;

    // The last node gets a wrong secret.
    secrets.give(2, &ClusterSecret::generate())?;
    cluster.set_binary(2, &new);
    cluster.restart(2).await?;
    published += is_whole(&cluster).await?;
    let names_the_node = async || {
        let problem = pending_secret(&cluster, 0).await.ok()??;
        problem.ends_with("its cluster secret from node-2").then_some(())
    };
    cluster.wait_until("a finding", names_the_node).await?;
    wait_for_version(&cluster, 6).await?;

    secrets.give(2, &secrets.first)?;
    cluster.restart(2).await?;
    wait_for_version(&cluster, NEWEST).await?;
    published += is_whole(&cluster).await?;
    assert_eq!(
        cluster.client().await?.describe_queue("jobs").await?.counts.ready,
        published
    );
    refuses_a_stranger(&cluster, "", "this port needs the cluster secret").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QUORATE_BIN_OLD"]
async fn the_clients_of_the_released_binary_are_not_locked_out_unasked() -> Result<()> {
    let (new, secrets) = (program::path()?, Secrets::new()?);
    let mut cluster = start_released(&secrets, false).await?;
    cluster.set_binary(0, &new);
    for has_new_disk in [false, true] {
        if has_new_disk {
            cluster.wipe(0)?;
        }
        // It may exit before this has seen it listen.
        if cluster.restart(0).await.is_ok() {
            ensure!(cluster.wait_exit(0).await?.code() == Some(2));
        }
        logged(&cluster, 0, "start this node with --open").await?;
        is_whole(&cluster).await?;
    }

    // The node learns of this only from the others. Its disk still counts as new, so it imports nothing.
    let file = secrets.file(0).with_extension("json");
    std::fs::write(
        &file,
        r#"{ "users": [{ "name": "former", "password": "s3cret", "tags": "administrator" }] }"#,
    )?;
    cluster.set_setting(0, "definitions", file.display().to_string());
    let anonymous = cluster.client().await?;
    anonymous.add_user("root", Some("s3cret"), Role::Admin).await?;
    anonymous.set_auth_enabled(true).await?;
    cluster.set_client(Client::builder().password("root", "s3cret"));
    for node in 0..3 {
        cluster.set_binary(node, &new);
        cluster.restart(node).await?;
        is_whole(&cluster).await?;
    }
    let users = cluster.client().await?.describe_access().await?.users;
    ensure!(users.iter().all(|user| user.name != "former"), "{users:?}");
    wait_for_version(&cluster, NEWEST).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QUORATE_BIN_OLD"]
async fn an_open_cluster_of_the_released_binary_keeps_its_users_and_stays_open() -> Result<()> {
    let (new, secrets) = (program::path()?, Secrets::new()?);
    let mut cluster = start_released(&secrets, true).await?;
    let anonymous = cluster.client().await?;
    anonymous.add_user("app", Some("s3cret"), Role::User).await?;
    let backup = secrets.file(0).with_extension("backup").display().to_string();
    program::run(&cluster, &["cluster", "backup", &backup])?.exits(0)?;
    cluster.set_binary(0, &new);
    if cluster.restart(0).await.is_ok() {
        ensure!(cluster.wait_exit(0).await?.code() == Some(2));
    }
    logged(&cluster, 0, "hold without `auth enable` too: app.").await?;

    // Definitions that come with the upgrade are imported, and require no login.
    let file = secrets.file(0).with_extension("json");
    let definitions =
        serde_json::json!({ "users": [{ "name": "ops", "password": "s3cret", "tags": "administrator" }] });
    std::fs::write(&file, definitions.to_string())?;
    let has_ops = async |client: &Client| {
        anyhow::Ok(
            client
                .describe_access()
                .await?
                .users
                .iter()
                .any(|user| user.name == "ops"),
        )
    };
    anonymous.delete_user("app").await?;
    anonymous.add_user("scraper", None, Role::Monitor).await?;
    cluster.set_setting(0, "definitions", file.display().to_string());
    cluster.restart(0).await?;
    is_whole(&cluster).await?;
    ensure!(has_ops(&anonymous).await?);
    logged(&cluster, 0, "If one publishes or consumes").await?;

    // A user who has been left without permissions since then stops no start.
    anonymous.add_user("later", None, Role::User).await?;
    cluster.restart(0).await?;
    is_whole(&cluster).await?;

    // The backup has no record, so it may be from after the deletion of that user.
    cluster.kill_together(&[0, 1, 2]).await?;
    cluster.wipe(0)?;
    cluster.start_with(0, &["--restore", &backup]).await?;
    cluster.ready().await?;
    ensure!(!has_ops(&cluster.client().await?).await?);
    logged(&cluster, 0, r#"users="app""#).await?;

    // It has no administrator, so the first one is added.
    cluster.kill(0).await?;
    cluster.wipe(0)?;
    cluster.set_setting(0, "initial-admin", "root");
    cluster.set_env(0, "QUORATE_INITIAL_ADMIN_PASSWORD", "s3cret");
    cluster.set_client(Client::builder().password("root", "s3cret"));
    cluster.start_with(0, &["--restore", &backup]).await?;
    cluster.ready().await?;
    ensure!(
        cluster
            .client()
            .await?
            .describe_access()
            .await?
            .users
            .iter()
            .any(|user| user.name == "root")
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QUORATE_BIN_OLD"]
async fn a_user_of_the_released_binary_is_not_locked_out_unasked_on_loopback() -> Result<()> {
    let new = program::path()?;
    let mut cluster = Cluster::builder(3).binary(released()?).start().await?;
    cluster
        .client()
        .await?
        .add_user("app", Some("s3cret"), Role::User)
        .await?;
    cluster.set_binary(0, &new);
    if cluster.restart(0).await.is_ok() {
        ensure!(cluster.wait_exit(0).await?.code() == Some(2));
    }
    logged(&cluster, 0, "hold without `auth enable` too: app.").await?;

    // After a full stop the data opens without a setting.
    cluster.kill_together(&[1, 2]).await?;
    for node in 0..3 {
        cluster.set_binary(node, &new);
        cluster.restart(node).await?;
    }
    wait_for_version(&cluster, NEWEST).await?;
    logged(&cluster, 0, "If one publishes or consumes").await
}

/// A refused occurrence is not repeated.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QUORATE_BIN_OLD"]
async fn a_start_that_exits_refuses_no_occurrence_of_the_released_binary() -> Result<()> {
    let (old, new, secrets) = (released()?, program::path()?, Secrets::new()?);
    let mut cluster = secrets.on_a_network(1)?.binary(&old).start().await?;
    wait_for_version(&cluster, 6).await?;
    let client = cluster.client().await?;
    client.declare_queue("jobs").send().await?;
    let poll = Schedule::new("poll", "jobs", "tick").every(Duration::from_millis(100));
    client.set_schedule(poll).await?;

    cluster.set_binary(0, &new);
    if cluster.restart(0).await.is_ok() {
        ensure!(cluster.wait_exit(0).await?.code() == Some(2));
    }
    cluster.set_binary(0, &old);
    cluster.restart(0).await?;
    cluster.ready().await?;
    assert_eq!(client.get_schedule("poll").await?.counts.refused, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QUORATE_BIN_SKIPPED"]
async fn a_node_that_skips_a_release_checks_its_logins_before_it_upgrades_the_data() -> Result<()> {
    let (old, new, secrets) = (skipped()?, program::path()?, Secrets::new()?);
    let mut cluster = secrets.on_a_network(1)?.binary(&old).start().await?;
    cluster.set_binary(0, &new);
    // It may exit before this has seen it listen.
    if cluster.restart(0).await.is_ok() {
        ensure!(cluster.wait_exit(0).await?.code() == Some(2));
    }
    logged(&cluster, 0, "Nothing was upgraded").await?;

    cluster.set_binary(0, &old);
    cluster.restart(0).await?;
    cluster.ready().await?;

    cluster.set_binary(0, &new);
    cluster.set_env(0, "QUORATE_OPEN", "true");
    cluster.restart(0).await?;
    wait_for_version(&cluster, NEWEST).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QUORATE_BIN_SKIPPED"]
async fn a_survivor_that_skips_a_release_checks_its_logins_before_a_recovery() -> Result<()> {
    let (old, new, secrets) = (skipped()?, program::path()?, Secrets::new()?);
    let mut cluster = secrets.on_a_network(3)?.binary(&old).start().await?;
    cluster.kill_together(&[0, 1, 2]).await?;
    cluster.set_binary(0, &new);
    cluster.restart(0).await?;
    cluster.set_client(operator(&secrets.first));
    let secret = format!("--cluster-secret-file={}", secrets.file(0).display());
    let recover = ["cluster", "recover", "--lost", "node-1,node-2", "--yes", &secret];
    let is_refused = async || {
        let told = program::run(&cluster, &recover).ok()?;
        told.error.contains("Nothing was upgraded").then_some(())
    };
    cluster.wait_until("the refusal", is_refused).await?;
    ensure!(cluster.details(0).await?.machine_version < FLOOR);

    cluster.set_env(0, "QUORATE_OPEN", "true");
    cluster.restart(0).await?;
    let recovers = async || program::run(&cluster, &recover)?.exits(0);
    cluster.wait_until_ok("the recovery", recovers).await?;
    cluster.client().await?.declare_queue("jobs").send().await?;
    Ok(())
}
