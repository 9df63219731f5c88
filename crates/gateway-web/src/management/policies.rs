//! Policies and operator policies.

use std::sync::Arc;

use quorate_node::types::{Policy, PolicyId, PolicyKind, PolicyName};
use quorate_rabbitmq::policy;

use super::answer::{Answer, done, not_found, stored};
use super::{Call, exchanges};
use crate::problem::{Problem, Result};

pub(super) async fn get(call: &Call) -> Answer {
    let policies = selected(call, kind(call)).await?;
    call.show_or_list("name", policies.iter().map(|found| policy::json(found)).collect())
        .await
}

/// Those with the vhost and the name that the path has.
pub(super) async fn selected(call: &Call, kind: PolicyKind) -> Result<Vec<Arc<Policy>>> {
    call.optional_vhost().await?;
    let (_, mut policies) = call.broker.policies().await?;
    policies.retain(|policy| {
        let id = &policy.id;
        id.kind == kind && call.selects("vhost", id.vhost.as_str()) && call.selects("name", id.name.as_str())
    });
    policies.retain(|policy| super::tags::lists_definitions(call, &policy.id.vhost));
    Ok(policies)
}

pub(super) async fn put(call: &Call) -> Answer {
    let policy = policy::parse(
        id(call).await?,
        call.required_text("pattern")?,
        call.text("apply-to")?.unwrap_or_default(),
        call.integer("priority")?.unwrap_or(0),
        &call.object("definition")?,
    )
    .map_err(|invalid| Problem::invalid(format_args!("Validation failed: {}", invalid.0)))?;
    exchanges::declare_standard(call, &policy.id.vhost).await?;
    stored(call.broker.set_policy(None, policy).await?.1)
}

pub(super) async fn delete(call: &Call) -> Answer {
    let (_, existed) = call.broker.clear_policy(None, id(call).await?).await?;
    if existed { done() } else { Err(not_found()) }
}

async fn id(call: &Call) -> Result<PolicyId> {
    Ok(PolicyId {
        vhost: call.vhost().await?,
        kind: kind(call),
        name: PolicyName::new(call.parameter("name")).map_err(|error| call.invalid_name(error))?,
    })
}

fn kind(call: &Call) -> PolicyKind {
    match call.head.uri.path().starts_with("/api/operator-policies") {
        true => PolicyKind::Operator,
        false => PolicyKind::Regular,
    }
}
