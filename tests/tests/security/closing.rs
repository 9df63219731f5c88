//! Who may close a connection.

use anyhow::{Context as _, Result};
use quorate_client::{Reason, Role};
use quorate_test_cluster::Cluster;

use super::{PASSWORD, logged, reason, secured, user};

#[tokio::test(flavor = "multi_thread")]
async fn a_user_closes_only_its_own_connections_and_each_attempt_is_audited() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let ann = user(&cluster.nodes, &root, "ann", [".*"; 3]).await?;
    let monitor = user(&cluster.nodes, &root, "bob", [".*"; 3]).await?;
    root.set_role("bob", Role::Monitor).await?;
    let _connection = cluster.connect(0, &format!("ann:{PASSWORD}"), "%2f").await?;
    let mut listed = monitor.list_connections().await?.connections.into_iter();
    let ids = [listed
        .find(|it| it.protocol == "amqp")
        .context("it is not listed")?
        .id];

    assert_eq!(
        reason(monitor.close_connections(&ids, "not mine").await)?,
        Reason::AccessRefused
    );
    assert_eq!(
        reason(ann.close_connections(&ids, &"x".repeat(1_025)).await)?,
        Reason::InvalidArgument
    );
    assert_eq!(ann.close_connections(&ids, "my own").await?, ids);
    for line in [
        "close the amqp connection of user ann",
        r#": not mine""#,
        r#": my own""#,
    ] {
        logged(&cluster.nodes, 0, line).await?;
    }
    Ok(())
}
