//! Health checks. A check that fails answers 503.

use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use quorate_node::Broker;
use serde_json::{Value, json};

use super::Call;
use super::answer::{Answer, json_text, merged, not_found};
use super::nodes::{self, Node};
use crate::problem::Problem;

/// RabbitMQ serves these without a login, for load balancers.
pub(super) const PROBES: [&str; 2] = [
    "health/checks/is-in-service",
    "health/checks/ready-to-serve-clients",
];

pub(super) fn probe(broker: &Broker) -> Answer {
    verdict(broker.ready().err().map(|reason| json!({ "reason": reason })))
}

pub(super) async fn alarms(call: &Call) -> Answer {
    let details = nodes::selected(call)
        .await?
        .into_iter()
        .filter_map(|node| node.details);
    without_alarms(
        details
            .map(|(address, details)| (address, details.alarm))
            .collect(),
    )
}

pub(super) async fn local_alarms(call: &Call) -> Answer {
    without_alarms(vec![(nodes::own_name(call), call.broker.status().alarm)])
}

pub(super) async fn ready(call: &Call) -> Answer {
    if !call.has("node") {
        return probe(&call.broker);
    }
    let node = nodes::selected(call).await?.pop().ok_or_else(not_found)?;
    verdict(why_not_ready(&node).map(|reason| json!({ "reason": reason })))
}

pub(super) async fn quorum_critical(call: &Call) -> Answer {
    let status = call.broker.status();
    // As in RabbitMQ, a single node passes.
    if status.members.iter().filter(|member| member.voter).count() <= 1 {
        return verdict(None);
    }
    let groups = call.broker.critical_groups(status.node_id).await?;
    let problems = Vec::from_iter(groups.iter().map(|group| group.problem.as_str())).join("; ");
    let reason = format!("queues would lose their quorum if this node were shut down: {problems}");
    verdict((!groups.is_empty()).then(|| json!({ "reason": reason, "queues": [] })))
}

pub(super) async fn port_listener(call: &Call) -> Answer {
    let port: u16 = call
        .parameter("port")
        .parse()
        .map_err(|_| Problem::invalid("port: not a port number"))?;
    let ports: Vec<_> = nodes::listeners(call)
        .map(|(_, address)| address.port())
        .collect();
    if ports.contains(&port) {
        return call.show(json!({ "status": "ok", "port": port }));
    }
    verdict(Some(
        json!({ "reason": "No active listener", "missing": port, "ports": ports }),
    ))
}

pub(super) async fn protocol_listener(call: &Call) -> Answer {
    let active: Vec<_> = nodes::listeners(call).map(|(protocol, _)| protocol).collect();
    let asked = call.parameter("protocols").to_lowercase();
    let asked = asked.split(',').map(|protocol| match protocol {
        "amqp091" | "amqp0-9-1" | "amqp0.9.1" | "amqp10" | "amqp1.0" | "amqp1-0" => "amqp",
        "amqps" => "amqp/ssl",
        "prometheus" => "http/prometheus",
        other => other,
    });
    let (found, missing): (Vec<_>, Vec<_>) = asked.partition(|protocol| active.contains(protocol));
    if missing.is_empty() {
        return call.show(json!({ "status": "ok", "protocols": found }));
    }
    verdict(Some(
        json!({ "reason": "No active listener", "missing": missing, "protocols": active }),
    ))
}

pub(super) async fn certificate_expiration(call: &Call) -> Answer {
    let within: u32 = call.parameter("within").parse().map_err(|_| {
        Problem::invalid("within: expected a whole number, as in certificate-expiration/4/weeks")
    })?;
    let unit_hours = match call.parameter("unit").to_lowercase().as_str() {
        "days" => 24,
        "weeks" => 7 * 24,
        "months" => 730,
        "years" => 12 * 730,
        _ => return Err(Problem::invalid("unit: expected days, weeks, months or years")),
    };
    let expiries = call.broker.sockets().certificate_expiries().into_iter();
    let expired = expiries.filter(|expiry| expiry.seconds_left() < i64::from(within) * unit_hours * 3_600);
    let expired = Vec::from_iter(expired.map(|expiry| {
        json!({
            "node": nodes::own_name(call),
            "certfile": expiry.file.display().to_string(),
            "certificate_expires_on": [expiry.at.to_string()],
        })
    }));
    verdict((!expired.is_empty()).then(|| json!({ "reason": "Certificates expiring", "expired": expired })))
}

/// A linearizable read shows that this node reaches a leader with a majority.
pub(super) async fn aliveness(call: &Call) -> Answer {
    call.broker.check_not_standby()?;
    call.broker.vhosts().await?;
    call.vhost().await?;
    verdict(None)
}

fn why_not_ready(node: &Node) -> Option<&str> {
    node.details
        .as_ref()
        .map_or(Some("does not answer"), |(_, details)| details.why_not_ready())
}

fn without_alarms(nodes: Vec<(String, Option<String>)>) -> Answer {
    let alarms = nodes
        .into_iter()
        .filter_map(|(node, alarm)| Some(json!({ "node": node, "resource": alarm? })));
    let alarms: Vec<_> = alarms.collect();
    verdict(
        (!alarms.is_empty()).then(|| json!({ "reason": "resource alarm(s) in effect", "alarms": alarms })),
    )
}

fn verdict(failure: Option<Value>) -> Answer {
    let (status, body) = match failure {
        None => (StatusCode::OK, json!({ "status": "ok" })),
        Some(failure) => (
            StatusCode::SERVICE_UNAVAILABLE,
            merged(failure, json!({ "status": "failed" })),
        ),
    };
    Ok((status, json_text(body.to_string())?).into_response())
}
