//! Enabling authentication, token revocation and expiry, and the persistence of users.

use std::time::Duration;

use anyhow::{Context, Result};
use quorate_client::{Client, Reason, Role};
use quorate_test_cluster::Cluster;
use quorate_tests::{faults, program};

use super::{PASSWORD, log, logged, login, permissions, reason, secured, user};
use crate::amqp::{AmqpCluster, PATIENCE, consume, next};

#[tokio::test(flavor = "multi_thread")]
async fn the_command_line_enables_authentication_and_no_secret_is_logged() -> Result<()> {
    let cluster = AmqpCluster::of(Cluster::builder(1).setting("log", "debug"), 1).await?;
    let run =
        |code, line: &str| program::run(&cluster.nodes, &line.split(' ').collect::<Vec<_>>())?.exits(code);
    let root = format!("--user root --password {PASSWORD}");
    run(0, "user set-role guest admin")?;
    assert!(run(1, "auth enable")?.error.contains("--role admin"));
    run(0, &format!("user add root --role admin --password {PASSWORD}"))?;
    run(1, "queue list --user root --password wrong")?;
    run(0, "queue declare jobs")?;
    run(1, "queue list --api-token qrt_wrong")?;
    run(0, "queue list --api-token of-a-proxy")?;
    let (_connection, channel) = cluster.channel(0).await?;
    let mut guest = consume(&channel, "jobs").await?;

    run(0, "auth enable")?;
    assert!(next(&mut guest).await.unwrap_err().to_string().contains("guest"));
    for line in [
        "queue list",
        "cluster status",
        "publish jobs --count 3",
        "consume jobs",
        "queue list --user guest --password guest",
    ] {
        assert_eq!(
            run(1, &format!("{line} --json"))?.json_error()?["reason"],
            "LOGIN_REFUSED",
            "{line}"
        );
    }
    for line in ["user delete root", "user set-role root monitor"] {
        assert_eq!(
            run(1, &format!("{line} {root} --json"))?.json_error()?["reason"],
            "ADMIN_REQUIRED"
        );
    }
    let token = run(0, &format!("token create root deploy --ttl 1h {root}"))?.output;
    assert!(
        run(0, &format!("token list --api-token {}", token.trim()))?
            .output
            .contains("deploy")
    );
    run(0, &format!("auth disable {root}"))?;
    run(0, "queue list")?;

    let log = log(&cluster.nodes, 0);
    for line in [
        "login failed",
        "add user root with role admin",
        "enable authentication",
        "add token deploy of user root",
    ] {
        assert!(
            log.lines()
                .any(|logged| logged.contains("quorate::audit") && logged.contains(line)),
            "no {line:?}"
        );
    }
    assert!(!log.contains(PASSWORD) && !log.contains(token.trim()) && !log.contains("argon2"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_token_an_expired_one_and_a_deleted_user_lose_their_connections_on_every_node() -> Result<()>
{
    let (cluster, root) = secured(Cluster::builder(3), 3).await?;
    user(&cluster.nodes, &root, "ann", [".*"; 3]).await?;
    root.declare_queue("jobs").send().await?;
    for end in ["revoke", "expire", "delete"] {
        let token = root
            .create_token("ann", end, (end == "expire").then_some(Duration::from_secs(8)))
            .await?;
        let client = Client::builder()
            .api_token(&token)
            .endpoints(cluster.nodes.endpoints())
            .connect()
            .await?;
        let mut native = client.consume("jobs").open().await?;
        let mut consumers = Vec::new();
        for node in 0..3 {
            let connection = cluster.connect(node, &format!("ann:{token}"), "%2f").await?;
            let channel = connection.create_channel().await?;
            consumers.push((consume(&channel, "jobs").await?, channel, connection));
        }
        match end {
            "revoke" => drop(root.revoke_token("ann", end).await?),
            "delete" => drop(root.delete_user("ann").await?),
            _ => {}
        }
        for (consumer, ..) in &mut consumers {
            assert!(
                next(consumer)
                    .await
                    .unwrap_err()
                    .to_string()
                    .contains("has ended"),
                "{end}"
            );
        }
        let ended = tokio::time::timeout(PATIENCE, native.next()).await?;
        assert_eq!(
            reason(ended.context("it ended without a reason")?)?,
            Reason::LoginRefused
        );
        let is_gone = async || {
            root.list_connections()
                .await
                .ok()
                .filter(|all| all.connections.iter().all(|one| one.user != "ann"))
        };
        cluster
            .nodes
            .wait_until("the end of the connections", is_gone)
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_in_a_flag_takes_the_place_of_a_login_in_the_environment() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    root.add_user("ann", None, Role::User).await?;
    let of_root = root.create_token("root", "token", None).await?;
    let of_ann = root.create_token("ann", "token", None).await?;
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, &of_ann)?;
    let by_file = format!("--token-file={}", file.path().display());
    for variables in [
        &[("QUORATE_USER", "root"), ("QUORATE_PASSWORD", PASSWORD)][..],
        &[("QUORATE_API_TOKEN", of_root.as_str())],
    ] {
        for (flag, code) in [
            ("--json", 0),
            (&by_file, 1),
            (&format!("--api-token={of_ann}"), 1),
        ] {
            let output = std::process::Command::new(program::path()?)
                .args(["user", "list", "--endpoint", &cluster.nodes.endpoint(0), flag])
                .envs(variables.iter().copied())
                .output()?;
            assert_eq!(
                output.status.code(),
                Some(code),
                "{variables:?} {flag}: {output:?}"
            );
        }
    }
    let output = std::process::Command::new(program::path()?)
        .args([
            "user",
            "list",
            "--endpoint",
            &cluster.nodes.endpoint(0),
            "--user=root",
            &by_file,
        ])
        .envs([("QUORATE_USER", "root"), ("QUORATE_PASSWORD", PASSWORD)])
        .output()?;
    assert!(output.status.success(), "--user goes before a token: {output:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn users_survive_failover_restart_a_snapshot_install_and_a_restore() -> Result<()> {
    let (
        AmqpCluster {
            nodes: mut cluster, ..
        },
        root,
    ) = secured(Cluster::builder(3).setting("log-keep-bytes", "1KiB"), 3).await?;
    user(&cluster, &root, "ann", ["^ann\\."; 3]).await?;
    let token = root.create_token("ann", "kept", None).await?;
    let before = root.describe_access().await?;
    let check = async |cluster: &Cluster| {
        assert_eq!(cluster.client().await?.describe_access().await?, before);
        assert_eq!(
            reason(Client::connect(cluster.endpoints()).await)?,
            Reason::LoginRefused
        );
        for ann in [login("ann"), Client::builder().api_token(&token)] {
            let ann = ann.endpoints(cluster.endpoints()).connect().await?;
            ann.declare_queue("ann.jobs").send().await?;
            assert_eq!(
                reason(ann.declare_queue("jobs").send().await)?,
                Reason::AccessRefused
            );
        }
        anyhow::Ok(())
    };
    faults::replace_leader(&mut cluster).await?;
    check(&cluster).await?;

    cluster.ready().await?;
    for _ in 0..40 {
        root.publish("ann.jobs", vec![0; 4096]).await?;
    }
    for node in 0..3 {
        root.cluster().snapshot(&cluster.endpoint(node)).await?;
    }
    faults::restart_all(&mut cluster).await?;
    check(&cluster).await?;

    // An empty node has no users until it has the snapshot.
    let spare = cluster.start_spare().await?;
    let id = root
        .cluster()
        .add(&format!("127.0.0.1:{}", cluster.ports(spare).peer))
        .await?;
    root.cluster().transfer_leader(Some(id)).await?;
    cluster
        .wait_until("the new node to lead", async || {
            cluster.leader_now().await.filter(|leader| *leader == spare)
        })
        .await?;
    assert!(cluster.status(spare).await?.snapshot_index > 0);
    check(&cluster).await?;

    let folder = tempfile::tempdir()?;
    let file = folder.path().join("backup").display().to_string();
    program::run(
        &cluster,
        &[
            "cluster",
            "backup",
            &file,
            "--user",
            "root",
            "--password",
            PASSWORD,
        ],
    )?
    .exits(0)?;
    cluster.kill_together(&[0, 1, 2, spare]).await?;
    cluster.wipe(0)?;
    cluster.start_with(0, &["--restore", &file]).await?;
    cluster.ready().await?;
    check(&cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_can_start_a_node_can_get_back_in() -> Result<()> {
    let builder = (0..3).fold(Cluster::builder(3), |builder, node| {
        builder.env_of(node, "QUORATE_NEW_PASSWORD", "found again")
    });
    let (
        AmqpCluster {
            nodes: mut cluster, ..
        },
        _,
    ) = secured(builder, 3).await?;
    let follower = (cluster.leader().await? + 1) % 3;
    cluster.kill(follower).await?;
    cluster.start_with(follower, &["--reset-admin", "root"]).await?;
    logged(&cluster, follower, "--reset-admin is done").await?;

    let root = Client::builder()
        .password("root", "found again")
        .endpoints(cluster.endpoints())
        .connect()
        .await?;
    root.add_user("second", None, Role::Admin).await?;
    let old = login("root").endpoints(cluster.endpoints()).connect_lazy()?;
    assert_eq!(reason(old.describe_access().await)?, Reason::LoginRefused);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn imports_and_malformed_changes_have_audit_lines_when_they_are_refused() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let nodes = &cluster.nodes;
    let ann = user(nodes, &root, "ann", [".*"; 3]).await?;
    root.add_user("outsider", Some(PASSWORD), Role::User).await?;
    let outsider = login("outsider").endpoints(nodes.endpoints()).connect().await?;
    for (client, expected) in [
        (&ann, Reason::AccessRefused),
        (&outsider, Reason::AccessRefused),
        (&root, Reason::InvalidArgument),
    ] {
        assert_eq!(
            reason(client.import_definitions("not JSON", false).await)?,
            expected
        );
    }
    reason(ann.add_user("a:b", None, Role::Admin).await)?;
    reason(ann.set_permissions("ann", "/", Some(permissions(["("; 3]))).await)?;
    reason(ann.declare_vhost("").await)?;
    logged(nodes, 0, "add a vhost").await?;
    let log = log(nodes, 0);
    for (user, change) in [
        ("ann", "import definitions"),
        ("outsider", "import definitions"),
        ("root", "import definitions"),
        ("ann", "add or change a user"),
        ("ann", "set permissions"),
    ] {
        let parts = ["quorate::audit", &format!("user={user:?}"), change];
        let lines = log
            .lines()
            .filter(|line| parts.iter().all(|part| line.contains(part)));
        assert_eq!(lines.count(), 1, "{parts:?} in {log}");
    }
    Ok(())
}
