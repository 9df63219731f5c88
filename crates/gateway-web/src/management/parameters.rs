//! Global parameters. The cluster's name is one of them.

use quorate_rabbitmq::DEFAULT_CLUSTER_NAME;
use quorate_rabbitmq::declared::stored_value;
use serde_json::{Value, json};

use super::Call;
use super::answer::{Answer, done, not_found, stored};
use super::call::{Object, missing};
use crate::problem::Result;

const CLUSTER_NAME: &str = "cluster_name";

pub(super) async fn get(call: &Call) -> Answer {
    let found = all(call)
        .await?
        .into_iter()
        .filter(|(name, _)| call.selects("name", name));
    let found = found.map(|(name, value)| json!({ "name": name, "value": value }));
    call.show_or_list("name", found.collect()).await
}

pub(super) async fn put(call: &Call) -> Answer {
    let value = call.body.get("value").ok_or_else(|| missing("value"))?;
    stored(!set(call, call.parameter("name"), Some(value)).await?)
}

pub(super) async fn delete(call: &Call) -> Answer {
    if set(call, call.parameter("name"), None).await? {
        done()
    } else {
        Err(not_found())
    }
}

pub(super) async fn show_cluster_name(call: &Call) -> Answer {
    call.show(json!({ "name": cluster_name(&all(call).await?) }))
}

pub(super) async fn put_cluster_name(call: &Call) -> Answer {
    set(call, CLUSTER_NAME, Some(&call.required_text("name")?.into())).await?;
    done()
}

pub(super) fn cluster_name(parameters: &Object) -> &str {
    parameters
        .get(CLUSTER_NAME)
        .and_then(Value::as_str)
        .unwrap_or(DEFAULT_CLUSTER_NAME)
}

pub(super) async fn all(call: &Call) -> Result<Object> {
    let (_, parameters) = call.broker.parameters().await?;
    Ok(parameters
        .into_iter()
        .map(|(name, json)| (name, stored_value(&json)))
        .collect())
}

/// Returns whether the parameter existed.
async fn set(call: &Call, name: &str, value: Option<&Value>) -> Result<bool> {
    let existed = call.broker.parameters().await?.1.contains_key(name);
    call.broker
        .set_parameter(None, name.to_owned(), value.map(Value::to_string))
        .await?;
    Ok(existed)
}
