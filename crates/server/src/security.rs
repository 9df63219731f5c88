//! Background security tasks: certificate reload, `--reset-admin`, and warnings about insecure settings.

use std::time::Duration;

use quorate_node::Node;
use quorate_node::tls::{Reload, Tls};
use tokio::signal::unix::Signal;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{error, warn};

use crate::config::Config;
use crate::first_user::{FirstUser, is_first_start};

/// How often the TLS files are read. They are small, and change notifications miss swapped symlinks and network file systems.
const READ_EVERY: Duration = Duration::from_secs(1);

/// The tasks end when the set is dropped.
pub(crate) fn start(config: &Config, node: &Node, mut hangups: Signal) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    let of_listeners = config.endpoints.iter().filter_map(|it| it.loaded_tls.clone());
    let reloads = watch::Sender::new(());
    // A task for each, so that a file that hangs does not stop the renewal of the others.
    for tls in of_listeners.chain(config.tls.clone()) {
        tasks.spawn(reload_certificates(tls, reloads.subscribe()));
    }
    tasks.spawn(async move {
        while hangups.recv().await.is_some() {
            reloads.send_replace(());
        }
    });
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
        let is_rabbitmq = matches!(config.first_user, Some(FirstUser::Rabbitmq(_)));
        let creates_admin = config.first_user.as_ref().is_some_and(FirstUser::enables_auth);
        let enables_auth = config.node.requires_login || (creates_admin && is_first_start(config.data()));
        tasks.spawn(async move {
            if !broker.is_auth_enabled().await && !enables_auth {
                warn!(%bind, "authentication is not enabled: every client that can reach this node has full access; see `quorate auth enable`");
            } else if !has_tls && is_rabbitmq {
                warn!(%bind, "passwords cross the network in plain text on the ports without TLS");
            } else if !has_tls {
                warn!(%bind, "TLS is off: passwords cross the network in plain text, and the peer port accepts anyone; see `quorate tls init`");
            }
        });
    }
    tasks
}

async fn reload_certificates(tls: Tls, mut hangups: watch::Receiver<()>) {
    loop {
        let when = tokio::select! {
            Ok(()) = hangups.changed() => Reload::Now,
            () = tokio::time::sleep(READ_EVERY) => Reload::OnceSettled,
        };
        tls.reload(when).await;
    }
}
