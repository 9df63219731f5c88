//! TLS, logins, permissions and quotas, against real nodes.

mod amqp1;
mod closing;
pub(crate) mod cluster_secret;
mod defaults;
mod definitions;
mod drop_in;
mod initial_admin;
mod issuers;
mod logins;
mod permissions;
mod proxy;
mod quotas;
mod readers;
mod renewal;
mod replies;
mod schedules;
mod table;
mod tls;
mod token_expiry;
mod token_rotation;

use anyhow::{Context, Result, ensure};
use quorate_client::{Builder, Client, Permissions, Reason, Role};
use quorate_test_cluster::Cluster;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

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

pub(crate) fn reason<T>(result: quorate_client::Result<T>) -> Result<Reason> {
    let error = result.err().context("it was done")?;
    error
        .reason()
        .with_context(|| format!("it was not refused: {error}"))
}

/// Of node 0, as the administrator sees them.
async fn metrics(cluster: &Cluster) -> Result<String> {
    let token = cluster
        .client()
        .await?
        .create_token("root", "metrics", None)
        .await?;
    let mut socket = TcpStream::connect(("127.0.0.1", cluster.ports(0).http)).await?;
    let request = format!("GET /metrics HTTP/1.0\r\nauthorization: Bearer {token}\r\n\r\n");
    socket.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    socket.read_to_string(&mut response).await?;
    ensure!(response.contains("quorate_queues"), "{response}");
    Ok(response)
}

fn log(cluster: &Cluster, node: usize) -> String {
    std::fs::read_to_string(cluster.log_file(node)).unwrap_or_default()
}

pub(crate) async fn logged(cluster: &Cluster, node: usize, text: &str) -> Result<()> {
    let what = format!("{text:?} in the log of node {node}");
    cluster
        .wait_until(&what, async || log(cluster, node).contains(text).then_some(()))
        .await
}
