//! Background security tasks: certificate reload, `--reset-admin`, and warnings about insecure settings.

use std::time::Duration;

use quorate_node::Node;
use quorate_node::tls::{Reload, Tls};
use tokio::signal::unix::Signal;
use tokio::task::JoinSet;
use tracing::{error, warn};

use crate::config::Config;

/// How often the TLS files are read. They are small, and change notifications miss swapped symlinks and network file systems.
const READ_EVERY: Duration = Duration::from_secs(1);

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
        let enables_auth = config
            .first_user
            .as_ref()
            .is_some_and(|first| first.enables_auth_soon(config.data()));
        tasks.spawn(async move {
            if !broker.is_auth_enabled().await && !enables_auth {
                warn!(%bind, "authentication is not enabled: every client that can reach this node has full access; see `quorate auth enable`");
            } else if !has_tls {
                warn!(%bind, "TLS is off: passwords cross the network in plain text, and the peer port accepts anyone; see `quorate tls init`");
            }
        });
    }
    tasks
}

async fn reload_certificates(tls: Tls, mut hangups: Signal) {
    loop {
        let when = tokio::select! {
            Some(()) = hangups.recv() => Reload::Now,
            () = tokio::time::sleep(READ_EVERY) => Reload::OnceSettled,
        };
        let tls = tls.clone();
        if let Err(error) = tokio::task::spawn_blocking(move || tls.reload(when)).await {
            error!(%error, "reload the certificates");
        }
    }
}
