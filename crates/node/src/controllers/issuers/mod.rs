//! Keeps the keys of identity providers current in the root's state.
//!
//! The leader fetches them when it is elected, and then periodically. Any node fetches them for a login whose key is unknown,
//! and repeats a fetch that has failed. Any key set replaces the stored keys, also an empty one. Without an answer they stay, for
//! however long. Fetches run side by side, so a slow provider delays no other.
//!
//! | file | purpose |
//! | --- | --- |
//! | `provider` | discovery and the key set, over HTTPS |
//! | `settings` | refuses settings that cannot work |

mod provider;
mod settings;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_core::access::AccessChange;
use quorate_core::command::Command;
use quorate_core::ids::IssuerName;
use quorate_core::issuer::{Fetched, Issuer, IssuerChange, IssuerSettings};
use quorate_raft::AUDIT_TARGET;
use tokio::time::Instant;

pub use self::settings::check_issuer_settings;
use crate::access::jwt::USABLE_KEYS;
use crate::access::without_tokens;
use crate::common::error::BrokerError;
use crate::common::wait;
use crate::groups::RaftGroups;

/// While its provider answers, a withdrawn key is accepted for this long.
const REFRESH_EVERY: Duration = Duration::from_secs(5 * 60);
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// The least time between the starts of two fetches from one provider, whatever tokens clients send.
const REQUESTS_APART: Duration = Duration::from_secs(1);
const CHECK_EVERY: Duration = Duration::from_secs(1);
const PROPOSE_WITHIN: Duration = Duration::from_secs(10);

/// This node's last fetch from one provider.
struct LastFetch {
    started_at: Instant,
    is_running: bool,
    was_leading: bool,
}

/// Runs on every node.
pub(crate) async fn keep_keys_current(groups: RaftGroups) {
    let (root, fetches) = (groups.root(), &groups.access().fetches);
    let mut last_fetches = BTreeMap::<IssuerName, LastFetch>::new();
    let mut running = FuturesUnordered::new();
    loop {
        let mut issuers = groups.look_at_root(|state| state.issuers().clone());
        issuers.retain(|_, issuer| issuer.settings.has_source());
        last_fetches.retain(|name, last| last.is_running || issuers.contains_key(name));
        fetches
            .requests
            .lock()
            .retain(|name, _| issuers.contains_key(name));
        fetches
            .failures
            .lock()
            .retain(|name, _| issuers.contains_key(name));
        let (is_leading, mut wake_at) = (root.is_leading(), Instant::now() + CHECK_EVERY);
        for name in issuers.into_keys() {
            let last = last_fetches.get_mut(&name).map(|last| {
                last.was_leading &= is_leading;
                &*last
            });
            let pause = if fetches.requests.lock().contains_key(&name) {
                REQUESTS_APART
            } else if fetches.failures.lock().contains_key(&name) {
                RETRY_AFTER
            } else if !is_leading {
                continue;
            } else if last.is_some_and(|last| last.was_leading) {
                REFRESH_EVERY
            } else {
                REQUESTS_APART
            };
            match last {
                Some(last) if last.is_running => {}
                Some(last) if last.started_at.elapsed() < pause => {
                    wake_at = wake_at.min(last.started_at + pause);
                }
                _ => {
                    let started = LastFetch {
                        started_at: Instant::now(),
                        is_running: true,
                        was_leading: is_leading,
                    };
                    last_fetches.insert(name.clone(), started);
                    running.push(Box::pin(refresh(&groups, name)));
                }
            }
        }
        tokio::select! {
            biased;
            Some(name) = running.next() => drop(last_fetches.entry(name).and_modify(|last| last.is_running = false)),
            () = fetches.requested.notified() => {}
            () = tokio::time::sleep_until(wake_at) => {}
        }
    }
}

/// Returns the issuer's name.
async fn refresh(groups: &RaftGroups, name: IssuerName) -> IssuerName {
    let _request = groups.access().fetches.requests.lock().remove(&name);
    // Read after the request is taken, so the settings are no older than those that its callers have seen.
    let issuer = groups.look_at_root(|state| state.issuers().get(&name).cloned());
    if let Some(issuer) = issuer.filter(|issuer| issuer.settings.has_source()) {
        let fetched = provider::fetch(&issuer.settings).await;
        record_fetch(groups, &name, &issuer.settings, fetched).await;
    }
    name
}

/// Fetches the keys before new settings are stored, if a failure would cost a working issuer its keys or their renewal.
pub(crate) async fn try_replacement(
    present: &Issuer,
    new: &IssuerSettings,
) -> Result<Option<Fetched>, BrokerError> {
    let keeps_keys = match present.fetched.keys.is_empty() {
        true => present.settings.keys.is_empty() || !new.keys.is_empty(),
        false => is_fetched_alike(&present.settings, new),
    };
    if keeps_keys || !new.has_source() {
        return Ok(None);
    }
    let why = match Box::pin(provider::fetch(new)).await {
        Ok(fetched) if fetched.keys.is_empty() => no_usable_key(),
        Ok(fetched) => return Ok(Some(fetched)),
        Err(why) => why,
    };
    Err(BrokerError::Invalid {
        field: "issuer",
        problem: format!("it is not replaced, because the new settings get no keys: {why}"),
    })
}

/// Stores the keys of a fetch with these settings, or notes its failure.
pub(crate) async fn record_fetch(
    groups: &RaftGroups,
    name: &IssuerName,
    settings: &IssuerSettings,
    fetched: Result<Fetched, String>,
) {
    let present = groups.look_at_root(|state| state.issuers().get(name).cloned());
    let Some(present) = present.filter(|present| is_fetched_alike(&present.settings, settings)) else {
        return;
    };
    let result = async {
        let mut fetched = fetched?;
        if fetched.token_endpoint.is_empty() {
            // An optional discovery has failed, or was not needed.
            fetched = Fetched {
                keys: fetched.keys,
                ..present.fetched.clone()
            };
        }
        store(groups, name, settings, &fetched).await?;
        match fetched.keys.is_empty() {
            true => Err(no_usable_key()),
            false => Ok(()),
        }
    };
    let (result, fetches) = (result.await, &groups.access().fetches);
    match result {
        Ok(()) => {
            fetches.failures.lock().remove(name);
            fetches.stored.send_replace(());
        }
        Err(why) => {
            // Listings and findings show it, and a token may have been given as the name of a file.
            let why = without_tokens(&why);
            if fetches.failures.lock().insert(name.clone(), why.clone()).as_ref() != Some(&why) {
                tracing::warn!(issuer = %name, why, "cannot fetch the keys of an issuer");
            }
        }
    }
}

fn is_fetched_alike(one: &IssuerSettings, other: &IssuerSettings) -> bool {
    one.source() == other.source() && one.ca_file == other.ca_file && one.bearer_file == other.bearer_file
}

fn no_usable_key() -> String {
    format!("the provider's key set has no key for signatures that is {USABLE_KEYS}")
}

async fn store(
    groups: &RaftGroups,
    name: &IssuerName,
    settings: &IssuerSettings,
    fetched: &Fetched,
) -> Result<(), String> {
    let is_stored = || {
        groups.look_at_root(|state| {
            state
                .issuers()
                .get(name)
                .is_none_or(|issuer| issuer.fetched == *fetched)
        })
    };
    if is_stored() {
        return Ok(());
    }
    let change = IssuerChange::SetFetched {
        source: settings.source(),
        fetched: Box::new(fetched.clone()),
    };
    let change = AccessChange::ChangeIssuer(name.clone(), change);
    let (root, text) = (groups.root(), change.to_string());
    if let Some(index) = root
        .propose_own(Command::ChangeAccess(change.into()), PROPOSE_WITHIN)
        .await
    {
        wait::at_most(PROPOSE_WITHIN, root.dispatch().wait_applied(index)).await;
    }
    if !is_stored() {
        return Err("the cluster has not stored the keys: it has no leader, or they are too many".to_owned());
    }
    tracing::info!(target: AUDIT_TARGET, change = text, "keys fetched");
    Ok(())
}
