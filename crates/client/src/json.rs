//! With the feature `json`, the views of this crate serialize as the command line and the HTTP API show them, and are the schemas
//! of the OpenAPI document. Their comments are its descriptions, so they have no links.
//!
//! Durations are whole milliseconds. A random id is text, because it has more digits than many readers of JSON keep.

mod body;
mod properties;
mod settings;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::{Serialize, Serializer};
use utoipa::ToSchema;

pub use self::body::Body;
pub use self::properties::Properties;
pub use self::settings::settings_schema;
use crate::error::Error;
use crate::{PolicyKind, SettingSource};

/// A node that did not answer.
#[derive(Debug, Serialize, ToSchema)]
pub struct FailedNode {
    /// The node's address.
    pub address: String,
    /// What went wrong.
    pub error: String,
}

impl From<&(String, Error)> for FailedNode {
    fn from((address, error): &(String, Error)) -> Self {
        Self {
            address: address.clone(),
            error: error.to_string(),
        }
    }
}

pub(crate) fn failed<S: Serializer>(nodes: &[(String, Error)], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(nodes.iter().map(FailedNode::from))
}

#[allow(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference to the field"
)]
pub(crate) fn state<S: Serializer>(state: &crate::MessageState, to: S) -> Result<S::Ok, S::Error> {
    state.as_str().serialize(to)
}

#[allow(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference to the field"
)]
pub(crate) fn role<S: Serializer>(role: &crate::Role, to: S) -> Result<S::Ok, S::Error> {
    role.as_str().serialize(to)
}

#[allow(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference to the field"
)]
pub(crate) fn is_operator<S: Serializer>(kind: &PolicyKind, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_bool(*kind == PolicyKind::Operator)
}

pub(crate) fn sources<S: Serializer>(
    sources: &BTreeMap<String, SettingSource>,
    to: S,
) -> Result<S::Ok, S::Error> {
    to.collect_map(sources.iter().map(|(name, source)| (name, source.as_str())))
}

pub(crate) fn body<S: Serializer>(body: &Bytes, to: S) -> Result<S::Ok, S::Error> {
    Body::from(body.clone()).serialize(to)
}

#[allow(clippy::ref_option, reason = "serde passes a reference to the field")]
pub(crate) fn properties<S: Serializer>(text: &Option<String>, to: S) -> Result<S::Ok, S::Error> {
    text.as_deref().and_then(Properties::parse).serialize(to)
}

/// For a field that only requests have. With `skip_serializing`, the schema would lack it.
pub(crate) fn is_always_omitted<T>(_: &T) -> bool {
    true
}

pub(crate) fn id<S: Serializer>(id: &impl ToString, to: S) -> Result<S::Ok, S::Error> {
    id.to_string().serialize(to)
}

#[allow(clippy::ref_option, reason = "serde passes a reference to the field")]
pub(crate) fn optional_id<S: Serializer>(id: &Option<u64>, to: S) -> Result<S::Ok, S::Error> {
    id.as_ref().map(u64::to_string).serialize(to)
}

pub(crate) fn ids<S: Serializer>(ids: &[u64], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(ids.iter().map(u64::to_string))
}

pub(crate) fn millis<S: Serializer>(span: &Duration, to: S) -> Result<S::Ok, S::Error> {
    optional_millis(&Some(*span), to)
}

#[allow(clippy::ref_option, reason = "serde passes a reference to the field")]
pub(crate) fn optional_millis<S: Serializer>(span: &Option<Duration>, to: S) -> Result<S::Ok, S::Error> {
    span.map(|span| u64::try_from(span.as_millis()).unwrap_or(u64::MAX))
        .serialize(to)
}

/// JSON text that a node has sent; `null` if it cannot be parsed.
pub(crate) fn embedded<S: Serializer>(text: &str, to: S) -> Result<S::Ok, S::Error> {
    serde_json::from_str::<serde_json::Value>(text)
        .unwrap_or_default()
        .serialize(to)
}
