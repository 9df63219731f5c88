//! Background security tasks: certificate reload, `--reset-admin`, the end of former peer links, and notices about access.

use std::path::Path;
use std::time::Duration;

use quorate_node::config::Exposure;
use quorate_node::tls::{Reload, Tls};
use quorate_node::{Broker, Node};
use tokio::signal::unix::Signal;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{error, info, warn};

use crate::config::Config;
use crate::exit::Fatal;
use crate::{cluster_secret, transition};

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
    if config.node.logins.exposure != Exposure::Loopback {
        tasks.spawn(explain_access(config.clone(), node.broker()));
    }
    tasks
}

/// Ends plain text and former secrets on the peer port as soon as the members allow it. It resolves only if the node must exit.
pub(crate) async fn close_peer_port(config: &Config, broker: &Broker) -> Fatal {
    let closed = tokio::try_join!(
        transition::follow(config, config.secrets.transition(), broker),
        cluster_secret::drop_former(&config.secrets, broker, config.data()),
    );
    match closed {
        Ok(_) => std::future::pending().await,
        Err(fatal) => fatal,
    }
}

async fn explain_access(config: Config, broker: Broker) {
    broker.caught_up_once().await;
    let has_logins =
        broker.cluster_requires_logins() || config.node.requires_login || config.first_user.is_some();
    if config.node.logins.exposure == Exposure::Open && !has_logins {
        return warn!("--open: every client that can reach this node has full access");
    }
    if config.tls.is_none() {
        warn!(
            "passwords and messages cross the network in plain text on the client ports without TLS; see `quorate tls init`"
        );
    }
    if has_logins {
        return;
    }
    let kept = config.data().join(cluster_secret::KEPT_FILE);
    let file = match config.secrets.all().len() {
        0 => return info!("clients need a login; --initial-admin adds the first user"),
        1 => kept.as_path(),
        _ => Path::new("FILE"),
    };
    info!(
        "clients need a login; add the first user with `quorate user add NAME --role admin --cluster-secret-file {}`",
        file.display()
    );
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
