//! Background security tasks: certificate reload on SIGHUP, `--reset-admin`, and warnings about insecure settings.

use quorate_node::Node;
use quorate_node::tls::Tls;
use tokio::signal::unix::Signal;
use tokio::task::JoinSet;
use tracing::{error, info, warn};

use crate::config::Config;

/// The tasks end when the set is dropped.
pub(crate) fn start(config: &Config, node: &Node, hangups: Signal) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    if let Some(tls) = config.tls.clone() {
        tasks.spawn(reload_certificates(tls, hangups));
    }
    if let Some((user, password)) = config.reset_admin.clone() {
        let reset = node.reset_admin(user, password.0.into_bytes());
        tasks.spawn(async {
            match reset.await {
                Ok(()) => warn!("--reset-admin is done; leave it out at the next start"),
                Err(error) => error!(%error, "--reset-admin failed"),
            }
        });
    }
    if !config.bind.is_loopback() {
        let (broker, bind, has_tls) = (node.broker(), config.bind, config.tls.is_some());
        tasks.spawn(async move {
            if !broker.is_auth_enabled().await {
                warn!(%bind, "authentication is not enabled: every client that can reach this node has full access; see `quorate auth enable`");
            } else if !has_tls {
                warn!(%bind, "TLS is off: passwords cross the network in plain text, and the peer port accepts anyone; see `quorate tls init`");
            }
        });
    }
    tasks
}

async fn reload_certificates(tls: Tls, mut hangups: Signal) {
    while hangups.recv().await.is_some() {
        match tls.reload() {
            Ok(()) => info!("certificates reloaded"),
            Err(why) => error!("certificates not reloaded, the previous ones stay in use: {why}"),
        }
    }
}
