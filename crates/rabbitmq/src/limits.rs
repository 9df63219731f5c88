//! RabbitMQ's limits of vhosts and users, as parts of their quotas.

use quorate_node::types::{Quota, QuotaOwner};
use serde_json::{Map, Value};

use crate::arguments::{Invalid, Result};

/// The component of the runtime parameter that has a vhost's limits.
pub const COMPONENT: &str = "vhost-limits";
/// The name of that parameter.
pub const PARAMETER: &str = "limits";

/// The limits that are set.
#[must_use]
pub fn json(owner: &QuotaOwner, mut quota: Quota) -> Map<String, Value> {
    named(owner, &mut quota)
        .into_iter()
        .filter_map(|(name, limit)| Some((name.to_owned(), (*limit)?.into())))
        .collect()
}

/// Sets one limit. A negative value is no limit.
pub fn set(owner: &QuotaOwner, quota: &mut Quota, name: &str, value: &Value) -> Result<()> {
    let value = value
        .as_i64()
        .ok_or_else(|| Invalid(format!("{name} must be an integer")))?;
    let limits = named(owner, quota);
    let unknown = Invalid(format!("the limits are {} and {}", limits[0].0, limits[1].0));
    let (_, limit) = limits
        .into_iter()
        .find(|(known, _)| *known == name)
        .ok_or(unknown)?;
    *limit = value.try_into().ok();
    Ok(())
}

/// The parts of a quota that RabbitMQ has.
pub fn named<'a>(owner: &QuotaOwner, quota: &'a mut Quota) -> [(&'static str, &'a mut Option<u64>); 2] {
    let other = match owner {
        QuotaOwner::Vhost(_) => ("max-queues", &mut quota.queues),
        QuotaOwner::User(_) => ("max-channels", &mut quota.channels),
    };
    [("max-connections", &mut quota.connections), other]
}
