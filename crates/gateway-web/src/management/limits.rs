//! The limits of vhosts and users, which are quotas. A vhost's limits and its operator policies are also its runtime parameters.

use std::sync::Arc;

use quorate_node::broker::AccessView;
use quorate_node::types::{Policy, PolicyKind, Quota, QuotaOwner};
use quorate_rabbitmq::limits::{self, COMPONENT, PARAMETER, named, set};
use quorate_rabbitmq::policy::{self, OPERATOR_POLICY};
use serde_json::json;

use super::answer::{Answer, done, not_found, stored};
use super::call::{Object, missing};
use super::{Call, policies, users};
use crate::problem::{Problem, Result};

pub(super) async fn of_vhosts(call: &Call) -> Answer {
    let (access, mut found) = (users::selected(call).await?, Vec::new());
    for owner in access.quotas.keys().filter(|_| selects_limits(call)) {
        let value = json(&access, owner);
        if let QuotaOwner::Vhost(vhost) = owner
            && call.selects("vhost", vhost.as_str())
            && !value.is_empty()
        {
            found.push(
                json!({ "vhost": vhost.as_str(), "component": COMPONENT, "name": PARAMETER, "value": value }),
            );
        }
    }
    if call.head.uri.path().starts_with("/api/parameters") && call.selects("component", OPERATOR_POLICY) {
        let parameter = |it: Arc<Policy>| {
            let value = policy::parameter_value(&it, &policy::definition(&it));
            json!({ "vhost": it.id.vhost.as_str(), "component": OPERATOR_POLICY, "name": it.id.name.as_str(), "value": value })
        };
        found.extend(
            policies::selected(call, PolicyKind::Operator)
                .await?
                .into_iter()
                .map(parameter),
        );
    }
    call.show_or_list("name", found).await
}

pub(super) async fn of_users(call: &Call) -> Answer {
    let access = users::selected(call).await?;
    let found = access.users.keys().filter_map(|user| {
        let value = json(&access, &QuotaOwner::User(user.clone()));
        (!value.is_empty()).then(|| json!({ "user": user.as_str(), "value": value }))
    });
    call.list(found.collect()).await
}

/// Sets or clears one limit.
pub(super) async fn change(call: &Call) -> Answer {
    let (owner, mut quota) = current(call).await?;
    let value = match call.is_delete() {
        true => None,
        false => Some(call.integer("value")?.ok_or_else(|| missing("value"))?.into()),
    };
    set(named, &owner, &mut quota, call.parameter("name"), value.as_ref())?;
    call.broker.set_quota(None, owner, quota).await?;
    done()
}

/// Sets or clears the runtime parameter, and so all limits of a vhost.
pub(super) async fn replace(call: &Call) -> Answer {
    let (owner, mut quota) = current(call).await?;
    let is_new = named(&owner, &mut quota).map(|(_, limit)| limit.take()) == [None; 2];
    if call.is_delete() && (is_new || !selects_limits(call)) {
        return Err(not_found());
    }
    if !selects_limits(call) {
        return Err(Problem::invalid(format_args!(
            "the only runtime parameter that can be set is '{PARAMETER}' of the component '{COMPONENT}'; there are no shovels and no federation"
        )));
    }
    if !call.is_delete() {
        call.body.get("value").ok_or_else(|| missing("value"))?;
        for (name, value) in call.object("value")? {
            set(named, &owner, &mut quota, &name, Some(&value))?;
        }
    }
    call.broker.set_quota(None, owner, quota).await?;
    stored(is_new)
}

pub(super) fn json(access: &AccessView, owner: &QuotaOwner) -> Object {
    limits::json(
        named,
        owner,
        access.quotas.get(owner).copied().unwrap_or_default(),
    )
}

fn selects_limits(call: &Call) -> bool {
    call.selects("component", COMPONENT) && call.selects("name", PARAMETER)
}

async fn current(call: &Call) -> Result<(QuotaOwner, Quota)> {
    let mut quotas = users::selected(call).await?.quotas;
    let owner = match call.optional_vhost().await? {
        Some(vhost) => QuotaOwner::Vhost(vhost),
        None => QuotaOwner::User(call.user()?),
    };
    let quota = quotas.remove(&owner).unwrap_or_default();
    Ok((owner, quota))
}
