//! A node's steps in the [transition](Transition) from release 0.6.0, whose nodes have no secret and admit anonymous clients.
//!
//! The node agrees to machine version 7, which ends plain text between nodes and any rollback, only after two checks. It must lock
//! no client out unasked, and every member must have its secret. The upgrade of older data to the floor waits for the first check too.

use std::path::Path;
use std::time::Duration;

use quorate_node::broker::SetupStep;
use quorate_node::config::Exposure;
use quorate_node::types::{MachineVersion, Role, UserName};
use quorate_node::{Broker, Recovery, Stage, Transition};
use tokio::time::Instant;

use crate::config::Config;
use crate::exit::{Exit, Fatal};
use crate::first_user::{DONE, record};
use crate::marker;

/// The directory was created by release 0.7.0 or later, or its cluster has finished the transition.
const CLOSED_FILE: &str = "CLOSED";

/// The node has begun with a new disk, and has not finished its set-up.
const NEW_DISK_FILE: &str = "NEW_DISK";

/// Every directory that a node has used has it.
const IDENTITY_FILE: &str = "IDENTITY";

const CHECK_EVERY: Duration = Duration::from_millis(500);

/// How long a node without a leader keeps its clients waiting for [`check_logins`].
const CHECK_LOGINS_WITHIN: Duration = Duration::from_secs(10);

/// How long a node with a new disk waits for another one with the same `--initial-admin` to require logins.
const OTHERS_REQUIRE_LOGINS_WITHIN: Duration = Duration::from_secs(5);

const CHOICES: &str = "Choose one:
  to keep admitting them, start this node with --open;
  to require logins, give the clients theirs and run `quorate auth enable` first, or start a node that has its data with --initial-admin USER;
  to refuse them now, and add users with the cluster secret, start this node with --open=false.
See docs/upgrading.md";

/// What a node has found at its start.
#[derive(Clone, Copy)]
pub(crate) struct Start<'a> {
    /// It belonged to no cluster, or has restored a backup.
    has_new_disk: bool,
    is_older_backup: bool,
    transition: &'a Transition,
}

impl Start<'_> {
    /// Whether an older release may have taken the steps that this node's settings ask for, and no record says so. The node must
    /// have caught up.
    pub(crate) fn may_repeat_older_setup(self, broker: &Broker) -> bool {
        let is_recorded = !broker.setup_record(SetupStep::OlderRelease).is_empty();
        self.has_new_disk && (is_recorded || self.is_older_backup || self.transition.has_run())
    }
}

/// Before the node starts: begins the transition if an older release has written the data.
pub(crate) fn begin_for_older_data(config: &Config, transition: &Transition) {
    let data = config.data();
    if !is_restore(config) && data.join(IDENTITY_FILE).exists() && !data.join(CLOSED_FILE).exists() {
        transition.begin();
    }
}

/// After the node has started: a directory outside any cluster has nothing to carry over.
pub(crate) async fn record_start<'a>(config: &'a Config, broker: &Broker) -> Result<Start<'a>, Fatal> {
    let (transition, is_member) = (config.secrets.transition(), broker.status().cluster_id.is_some());
    let is_older = broker.machine_version() < Transition::ENDS_AT;
    if !is_older {
        transition.end();
    } else if !is_member {
        transition.set(Stage::New);
    }
    if !transition.is_running() {
        create(config.data(), CLOSED_FILE).await?;
    }
    let is_older_backup = is_older && is_restore(config);
    if is_older_backup {
        warn_of_users_without_permissions(broker);
        record_older_release(broker);
    }
    if !is_member || is_restore(config) {
        create(config.data(), NEW_DISK_FILE).await?;
    }
    Ok(Start {
        has_new_disk: has_new_disk(config.data()),
        is_older_backup,
        transition,
    })
}

/// Whether the directory is empty, or no start with it has finished its set-up.
pub(crate) fn has_new_disk(data: &Path) -> bool {
    !data.join(IDENTITY_FILE).exists() || data.join(NEW_DISK_FILE).exists()
}

/// After the first user and the definitions.
pub(crate) async fn record_set_up(data: &Path) -> Result<(), Fatal> {
    remove(data, NEW_DISK_FILE).await
}

/// Keeps clients waiting, so that a node that is about to exit refuses none. Without a leader, [`follow`] decides later.
pub(crate) async fn before_clients(
    config: &Config,
    transition: &Transition,
    broker: &Broker,
) -> Result<(), Fatal> {
    let may_refuse_anonymous = config.node.logins.exposure == Exposure::Closed;
    let may_join_older_cluster = broker.status().cluster_id.is_none();
    if !(transition.is_running() || may_refuse_anonymous && may_join_older_cluster) {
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
                remove(config.data(), CLOSED_FILE).await?;
                check_logins(config, transition, broker).await?;
                broker.catch_up_if_possible().await;
                warn_of_users_without_permissions(broker);
                record_older_release(broker);
            }
            let unproven = broker.unproven_members().await;
            let hold = (!unproven.is_empty())
                .then(|| format!("has no proof of its cluster secret from {}", unproven.join(", ")));
            transition.set(Stage::Running { hold });
        }
        broker.wait_for_version(Transition::ENDS_AT, CHECK_EVERY).await;
    }
    transition.end();
    create(config.data(), CLOSED_FILE).await
}

/// It catches up first, because `auth enable` may have run while this node was down.
async fn check_logins(config: &Config, transition: &Transition, broker: &Broker) -> Result<(), Fatal> {
    if !config.checks_former_clients || broker.machine_version() >= Transition::ENDS_AT {
        return Ok(());
    }
    // A recovery upgrades the data, and comes before there is a leader.
    broker.refuse_recovery(lockout(config, transition, broker).await);
    broker.catch_up().await;
    broker.refuse_recovery(None);

    let give_up = Instant::now() + OTHERS_REQUIRE_LOGINS_WITHIN;
    while let Some(lockout) = lockout(config, transition, broker).await {
        if config.first_user.is_none() || !has_new_disk(config.data()) || Instant::now() >= give_up {
            return Err(Fatal::usage(lockout));
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
    Ok(())
}

/// Which clients of the former release this node would refuse, as far as it knows, and what to do about it.
async fn lockout(config: &Config, transition: &Transition, broker: &Broker) -> Option<String> {
    if !transition.is_running() {
        return None;
    }
    // A recovery, or another node, may have upgraded older data to the floor.
    let way_back = match broker.status().machine_version < MachineVersion::FLOOR {
        true => "Nothing was upgraded.",
        false => "Release 0.6.0 can still use the data.",
    };
    if broker.refuses_former_clients() {
        return Some(format!(
            "this cluster admits clients without a login, or as guest, and since release 0.7.0 a node that can be reached from a \
             network refuses them. {way_back} {CHOICES}"
        ));
    }
    // The record follows the first check that has passed. A later user without permissions is meant to have none.
    if !broker.setup_record(SetupStep::OlderRelease).is_empty() {
        return None;
    }
    // A monitor without permissions is usually a scraper, which needs none.
    let names = users_without_permissions(broker, &[Role::User])?;
    // After a full stop, the data of a node on loopback opens without a setting.
    if config.node.logins.exposure == Exposure::Loopback && !broker.has_member_of_last_release().await {
        return None;
    }
    Some(format!(
        "these users have no permissions, which since release 0.7.0 hold without `auth enable` too: {names}. {way_back} \
         Give each its permissions with `quorate permission set USER`, or delete it, while the former release runs. To refuse them \
         now, start this node with --open=false; on a network, that also refuses all clients without a login"
    ))
}

/// Names the users for whom [`check_logins`] does not stop the node, or who are in a restored backup.
fn warn_of_users_without_permissions(broker: &Broker) {
    if let Some(users) = users_without_permissions(broker, &[Role::User, Role::Monitor]) {
        tracing::warn!(
            users,
            "these users have no permissions, which since release 0.7.0 hold without `auth enable` too. \
             If one publishes or consumes, run `quorate permission set USER`"
        );
    }
}

fn users_without_permissions(broker: &Broker, roles: &[Role]) -> Option<String> {
    let users = broker.users_without_permissions(roles);
    (!users.is_empty()).then(|| Vec::from_iter(users.iter().map(UserName::as_str)).join(", "))
}

fn record_older_release(broker: &Broker) {
    record(
        &broker.on_any_node().for_operator(),
        SetupStep::OlderRelease,
        DONE.to_owned(),
        false,
    );
}

pub(crate) fn is_restore(config: &Config) -> bool {
    matches!(config.node.recovery, Some(Recovery::Restore(_)))
}

async fn create(data: &Path, file: &str) -> Result<(), Fatal> {
    marker::store(data.join(file), String::new()).await
}

async fn remove(data: &Path, file: &str) -> Result<(), Fatal> {
    let path = data.join(file);
    match tokio::fs::remove_file(&path).await {
        Err(error) if path.exists() => Err(Fatal::new(
            Exit::Storage,
            format!("remove {}: {error}", path.display()),
        )),
        _ => Ok(()),
    }
}
