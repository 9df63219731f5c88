//! What RabbitMQ's tags refuse and Quorate's roles allow. It applies only where the node stands in for RabbitMQ.

use quorate_node::types::{Role, VhostName};
use quorate_node::{Broker, Reason};

use super::Call;
use crate::problem::{Problem, Result};

/// Each of these tags admits a user to RabbitMQ's management port.
const MANAGEMENT: [&str; 4] = ["management", "policymaker", "monitoring", "administrator"];

/// Checks a login on the web port. The HTTP API shares it with the management API, and must not be a way around this.
pub(crate) fn check_login(broker: &Broker) -> Result<()> {
    require_any(broker, &MANAGEMENT)
        .map_err(|lack| Problem::new(Reason::LoginRefused, format!("Not management user: {lack}")))
}

/// Checks a request of the management API.
pub(super) async fn check_call(call: &Call) -> Result<()> {
    let mut segments = call.head.uri.path().trim_matches('/').split('/').skip(1);
    let tags: &[&str] = match (segments.next().unwrap_or_default(), segments.count()) {
        ("global-parameters", _) => &["policymaker", "administrator"],
        ("policies", 2) if !has_any(&call.broker, &["policymaker"]) => &["administrator"],
        ("vhosts", 1) | ("feature-flags", 2) => &["administrator"],
        ("connections", 2) if call.has("user") && !is_caller(call) => &["monitoring", "administrator"],
        ("consumers", _) => return Ok(()),
        // A monitor needs permissions in a vhost that the path names.
        (resource, _) => {
            let is_exempt = resource != "aliveness-test" && call.broker.has_role(Role::Admin);
            if call.has("vhost") && !is_exempt && call.broker.has_role(Role::Monitor) {
                call.broker.check_connection(&call.vhost().await?)?;
            }
            return Ok(());
        }
    };
    require_any(&call.broker, tags).map_err(|lack| Problem::new(Reason::AccessRefused, lack))
}

/// Whether a list of exchanges, bindings or policies has those of this vhost.
pub(super) fn lists_definitions(call: &Call, vhost: &VhostName) -> bool {
    !call.visitor.web.checks_tags || call.broker.has_role(Role::Admin) || call.broker.may_connect(vhost)
}

fn is_caller(call: &Call) -> bool {
    (call.broker.user()).is_some_and(|user| user.as_str() == call.parameter("user"))
}

fn require_any(broker: &Broker, tags: &[&str]) -> Result<(), String> {
    let Some(user) = broker.user().filter(|_| !has_any(broker, tags)) else {
        return Ok(());
    };
    let lack = format!("needs one of the tags {}", tags.join(", "));
    broker.log_refusal(&lack);
    Err(format!("user '{user}' {lack}"))
}

/// The operator has no tags, and needs none.
fn has_any(broker: &Broker, tags: &[&str]) -> bool {
    (broker.identity()).is_none_or(|user| user.tags.iter().any(|tag| tags.contains(&tag.as_str())))
}
