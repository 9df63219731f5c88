//! TLS, logins, permissions and quotas, against real nodes.

mod closing;
mod initial_admin;
mod logins;
mod permissions;
mod proxy;
mod quotas;
mod renewal;
mod schedules;
mod table;
mod tls;

use anyhow::{Context, Result};
use quorate_client::{Builder, Client, Permissions, Reason, Role};
use quorate_test_cluster::Cluster;

use crate::amqp::AmqpCluster;

/// Every user has this password.
const PASSWORD: &str = "s3cret-Pa55";

/// With authentication enabled, and a client of the administrator `root`.
async fn secured(builder: quorate_test_cluster::Builder, count: usize) -> Result<(AmqpCluster, Client)> {
    let mut cluster = AmqpCluster::of(builder, count).await?;
    let anonymous = cluster.nodes.client().await?;
    anonymous.add_user("root", Some(PASSWORD), Role::Admin).await?;
    cluster.nodes.set_client(login("root"));
    let root = cluster.nodes.client().await?;
    root.set_auth_enabled(true).await?;
    Ok((cluster, root))
}

fn login(user: &str) -> Builder {
    Client::builder().password(user, PASSWORD)
}

/// Adds a user with patterns for configure, write and read in `/`, and logs in as that user.
async fn user(cluster: &Cluster, root: &Client, name: &str, patterns: [&str; 3]) -> Result<Client> {
    root.add_user(name, Some(PASSWORD), Role::User).await?;
    root.set_permissions(name, "/", Some(permissions(patterns)))
        .await?;
    Ok(login(name).endpoints(cluster.endpoints()).connect().await?)
}

fn permissions(patterns: [&str; 3]) -> Permissions {
    let [configure, write, read] = patterns.map(str::to_owned);
    Permissions {
        configure,
        write,
        read,
    }
}

fn reason<T>(result: quorate_client::Result<T>) -> Result<Reason> {
    let error = result.err().context("it was done")?;
    error
        .reason()
        .with_context(|| format!("it was not refused: {error}"))
}

fn log(cluster: &Cluster, node: usize) -> String {
    std::fs::read_to_string(cluster.log_file(node)).unwrap_or_default()
}

async fn logged(cluster: &Cluster, node: usize, text: &str) -> Result<()> {
    let what = format!("{text:?} in the log of node {node}");
    cluster
        .wait_until(&what, async || log(cluster, node).contains(text).then_some(()))
        .await
}
