//! RabbitMQ's limits of vhosts and users, as parts of their quotas.

use quorate_node::types::{Quota, QuotaOwner};
use serde_json::{Map, Value};

use crate::arguments::{Invalid, Result};

/// The component of the runtime parameter that has a vhost's limits.
pub const COMPONENT: &str = "vhost-limits";
/// The name of that parameter.
pub const PARAMETER: &str = "limits";

/// Some parts of a quota, by name.
pub type Named<'a> = [(&'static str, &'a mut Option<u64>); 2];
/// [`named`] or [`native`].
pub type Parts = for<'a> fn(&QuotaOwner, &'a mut Quota) -> Named<'a>;

/// The limits that are set.
#[must_use]
pub fn json(parts: Parts, owner: &QuotaOwner, mut quota: Quota) -> Map<String, Value> {
    parts(owner, &mut quota)
        .into_iter()
        .filter_map(|(name, limit)| Some((name.to_owned(), (*limit)?.cast_signed().into())))
        .collect()
}

/// Sets or clears one limit. A negative value is stored as a limit that is never reached, so that it reads back.
pub fn set(
    parts: Parts,
    owner: &QuotaOwner,
    quota: &mut Quota,
    name: &str,
    value: Option<&Value>,
) -> Result<()> {
    let integer = |value: &Value| {
        value
            .as_i64()
            .ok_or_else(|| Invalid(format!("{name} must be an integer")))
    };
    let value = value.map(integer).transpose()?;
    let limits = parts(owner, quota);
    let unknown = Invalid(format!("the limits are {} and {}", limits[0].0, limits[1].0));
    let (_, limit) = limits
        .into_iter()
        .find(|(known, _)| *known == name)
        .ok_or(unknown)?;
    *limit = value.map(i64::cast_unsigned);
    Ok(())
}

/// The parts of a quota that RabbitMQ has.
pub fn named<'a>(owner: &QuotaOwner, quota: &'a mut Quota) -> Named<'a> {
    let other = match owner {
        QuotaOwner::Vhost(_) => ("max-queues", &mut quota.queues),
        QuotaOwner::User(_) => ("max-channels", &mut quota.channels),
    };
    [("max-connections", &mut quota.connections), other]
}

/// The parts of a quota that RabbitMQ lacks.
pub fn native<'a>(owner: &QuotaOwner, quota: &'a mut Quota) -> Named<'a> {
    let other = match owner {
        QuotaOwner::Vhost(_) => ("max-channels", &mut quota.channels),
        QuotaOwner::User(_) => ("max-queues", &mut quota.queues),
    };
    [("max-bytes", &mut quota.bytes), other]
}
