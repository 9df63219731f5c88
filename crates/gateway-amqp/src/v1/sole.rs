//! Sole connections: a client asks that its container id has one connection at a time in its vhost.

use std::sync::Arc;

use fe2o3_amqp_types::performatives::Open;
use quorate_node::Broker;
use quorate_node::connection::{Connection as Handle, SoleName};
use quorate_node::types::MachineVersion;
use serde_amqp::Value;
use serde_amqp::primitives::Symbol;

use super::error::{INVALID_FIELD, RESOURCE_LOCKED, violation};
use super::link::Finish;
use crate::error::{Code, Result};

/// The property of the node's `open`. It says that only the connections that ask are compared.
pub(super) const WEAK_DETECTION: (&str, Value) = ("sole-connection-detection-policy", Value::Uint(1));

/// None while the cluster cannot keep sole names.
pub(super) fn capability(broker: &Broker) -> Option<&'static str> {
    (broker.machine_version() >= MachineVersion::V7).then_some("sole-connection-for-container")
}

/// What a client wants if its container has a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Policy {
    Refuse,
    Replace,
}

impl Policy {
    /// None if the client does not ask for a sole connection.
    pub(super) fn of(open: &Open, broker: &Broker) -> Option<Self> {
        let capability = capability(broker)?;
        (open.desired_capabilities.iter().flatten()).find(|name| name.as_str() == capability)?;
        let name = Symbol::from("sole-connection-enforcement-policy");
        Some(
            match open
                .properties
                .as_ref()
                .and_then(|properties| properties.get(&name))
            {
                Some(Value::Uint(1) | Value::Int(1) | Value::Long(1) | Value::Ulong(1)) => Self::Replace,
                _ => Self::Refuse,
            },
        )
    }

    pub(super) async fn enforce(self, handle: &Handle, container_id: &str) -> Result<SoleName> {
        let name = handle.take_sole_name(container_id, self == Self::Replace).await?;
        name.ok_or_else(|| {
            violation(INVALID_FIELD, "another connection has this container-id")
                .with_info([("invalid-field", Value::Symbol("container-id".into()))])
        })
    }
}

pub(super) async fn close_when_replaced(handle: Arc<Handle>, name: SoleName) -> Finish {
    handle.wait_until_replaced(&name).await;
    let replaced = Code::ConnectionForced.because("a newer connection has this container-id");
    let replaced =
        (replaced.with_condition(RESOURCE_LOCKED)).with_info([("sole-connection-enforcement", true.into())]);
    Box::new(|_| Err(replaced))
}
