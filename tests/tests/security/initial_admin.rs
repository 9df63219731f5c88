//! `--initial-admin` and `--require-login` on a cluster.

use anyhow::Result;
use quorate_client::{Client, Reason};
use quorate_test_cluster::Cluster;

use super::{PASSWORD, login, reason};

async fn start() -> Result<Cluster> {
    let builder = Cluster::builder(3)
        .setting("initial-admin", "root")
        .setting("auto-join", "true");
    let builder = (0..3).fold(builder, |builder, node| {
        builder.env_of(node, "QUORATE_INITIAL_ADMIN_PASSWORD", format!("{PASSWORD}\n"))
    });
    builder.client(login("root")).start().await
}

async fn refuses_anonymous_callers(cluster: &Cluster, node: usize) -> Result<()> {
    let anonymous = Client::builder().endpoints(cluster.endpoints()).connect_lazy()?;
    let is_refused = async || {
        let reason = reason(anonymous.cluster().status_of(&cluster.endpoint(node)).await).ok()?;
        (reason == Reason::LoginRefused).then_some(())
    };
    cluster.wait_until("a refusal of the login", is_refused).await
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_start_together_turn_logins_on_and_never_reset_the_password() -> Result<()> {
    let mut cluster = start().await?;
    for node in 0..3 {
        refuses_anonymous_callers(&cluster, node).await?;
    }
    // A Job gets the same secret as the nodes.
    let with_line_break = Client::builder().password("root", format!("{PASSWORD}\n"));
    with_line_break
        .endpoints(cluster.endpoints())
        .connect()
        .await?
        .describe_access()
        .await?;
    cluster.client().await?.set_password("root", "changed").await?;
    cluster.set_client(Client::builder().password("root", "changed"));
    cluster.client().await?.set_auth_enabled(false).await?;

    // A later start changes nothing.
    cluster.terminate(0).await?;
    cluster.restart(0).await?;
    cluster.ready().await?;
    Client::connect(cluster.endpoints())
        .await?
        .declare_queue("open")
        .send()
        .await?;

    // Nor does a node with a new disk, which would bring back a deleted administrator.
    cluster.set_client(Client::builder());
    cluster.client().await?.delete_user("root").await?;
    cluster.kill(1).await?;
    cluster.wipe(1)?;
    cluster.restart(1).await?;
    cluster.ready().await?;
    let access = cluster.client().await?.describe_access().await?;
    assert!(access.users.iter().all(|user| user.name != "root"), "{access:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_joins_requires_the_logins_that_its_cluster_does() -> Result<()> {
    // The standalone node takes the ports of node 0.
    let (mut cluster, directory) = (Cluster::start(1).await?, tempfile::tempdir()?);
    cluster.kill(0).await?;
    let users =
        serde_json::json!({ "users": [{ "name": "root", "password": PASSWORD, "tags": "administrator" }] });
    std::fs::write(directory.path().join("users.json"), users.to_string())?;
    let mut serve = crate::standalone::standalone(&cluster.ports(0), directory.path())?;
    let _node = serve
        .args(["--require-login", "--definitions", "users.json"])
        .spawn()?;
    let root = login("root").endpoint(cluster.endpoint(0)).connect().await?;
    cluster.set_client(login("root"));
    let joined = cluster.start_spare().await?;
    root.cluster()
        .add(format!("127.0.0.1:{}", cluster.ports(joined).peer))
        .await?;
    for node in [0, joined] {
        refuses_anonymous_callers(&cluster, node).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_majority_answers_probes() -> Result<()> {
    let mut cluster = start().await?;
    cluster.kill_together(&[0, 1, 2]).await?;
    cluster.wipe(1)?;
    for node in [0, 1] {
        cluster.restart(node).await?;
        assert_eq!(cluster.http(node, "/healthz").await?.0, 200);
    }
    Ok(())
}
