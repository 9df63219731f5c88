//! A node's steps in the [transition](Transition) from release 0.6.0, whose nodes have no secret and admit anonymous clients.
//!
//! The node agrees to machine version 7, which ends plain text between nodes and any rollback, only after two checks. It must lock
//! no client out unasked, and every member must have its secret.

use std::path::Path;
use std::time::Duration;

use quorate_node::{Broker, Recovery, Stage, Transition};

use crate::config::Config;
use crate::exit::{Exit, Fatal};
use crate::marker;

/// The directory was created by release 0.7.0 or later, or its cluster has finished the transition.
const CLOSED_FILE: &str = "CLOSED";

/// Every directory that a node has used has it.
const IDENTITY_FILE: &str = "IDENTITY";

const CHECK_EVERY: Duration = Duration::from_millis(500);

/// How long a node without a leader keeps its clients waiting for [`check_logins`].
const CHECK_LOGINS_WITHIN: Duration = Duration::from_secs(10);

const LOCKS_OUT: &str = "this cluster admits clients without a login, or as guest, and since release 0.7.0 a node that can be reached \
    from a network refuses them. Nothing was upgraded. Choose one:
  to keep admitting them, start this node with --open;
  to require logins, give the clients theirs and run `quorate auth enable` first, or start this node with --initial-admin USER;
  to refuse them now, and add users with the cluster secret, start this node with --open=false.
See docs/upgrading.md";

/// Before the node starts: begins the transition if an older release has written the data.
pub(crate) fn begin_for_older_data(config: &Config, transition: &Transition) {
    let is_restore = matches!(config.node.recovery, Some(Recovery::Restore(_)));
    if !is_restore && config.data().join(IDENTITY_FILE).exists() && !config.data().join(CLOSED_FILE).exists()
    {
        transition.begin();
    }
}

/// After the node has started: a directory outside any cluster has nothing to carry over.
pub(crate) async fn record_start(data: &Path, transition: &Transition, broker: &Broker) -> Result<(), Fatal> {
    if broker.machine_version() >= Transition::ENDS_AT {
        transition.set(Stage::Over);
    } else if broker.status().cluster_id.is_none() {
        transition.set(Stage::New);
    }
    match transition.is_running() {
        true => Ok(()),
        false => record_closed(data).await,
    }
}

/// Keeps clients waiting, so that a node that is about to exit refuses none. Without a leader, [`follow`] decides later.
pub(crate) async fn before_clients(
    config: &Config,
    transition: &Transition,
    broker: &Broker,
) -> Result<(), Fatal> {
    if !transition.is_running() && broker.status().cluster_id.is_some() {
        return Ok(());
    }
    let checked = tokio::time::timeout(CHECK_LOGINS_WITHIN, check_logins(config, transition, broker));
    checked.await.unwrap_or(Ok(()))
}

/// Takes the node through the transition, if it is or gets into one.
pub(crate) async fn follow(config: &Config, transition: &Transition, broker: &Broker) -> Result<(), Fatal> {
    let mut has_checked = false;
    while broker.machine_version() < Transition::ENDS_AT {
        if transition.is_running() {
            if !std::mem::replace(&mut has_checked, true) {
                forget_closed(config.data()).await?;
                check_logins(config, transition, broker).await?;
            }
            let unproven = broker.unproven_members().await;
            let hold = (!unproven.is_empty())
                .then(|| format!("has no proof of its cluster secret from {}", unproven.join(", ")));
            transition.set(Stage::Running { hold });
        }
        broker.wait_for_version(Transition::ENDS_AT, CHECK_EVERY).await;
    }
    transition.set(Stage::Over);
    record_closed(config.data()).await
}

/// It catches up first, because `auth enable` may have run while this node was down.
async fn check_logins(config: &Config, transition: &Transition, broker: &Broker) -> Result<(), Fatal> {
    if !config.closes_unasked || broker.machine_version() >= Transition::ENDS_AT {
        return Ok(());
    }
    broker.caught_up_once().await;
    match transition.is_running() && broker.refuses_former_clients() {
        true => Err(Fatal::usage(LOCKS_OUT)),
        false => Ok(()),
    }
}

async fn record_closed(data: &Path) -> Result<(), Fatal> {
    match data.join(CLOSED_FILE) {
        path if path.exists() => Ok(()),
        path => marker::store(path, String::new()).await,
    }
}

async fn forget_closed(data: &Path) -> Result<(), Fatal> {
    let path = data.join(CLOSED_FILE);
    match tokio::fs::remove_file(&path).await {
        Err(error) if path.exists() => Err(Fatal::new(
            Exit::Storage,
            format!("remove {}: {error}", path.display()),
        )),
        _ => Ok(()),
    }
}
