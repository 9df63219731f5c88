//! The `list_` commands of `rabbitmqctl`.

use anstream::println;
use serde_json::Value;

use super::control::{Api, Fields};
use super::ctl::Arguments;
use super::{Failure, Result, unsupported};

/// The name after `list_`, the path, and the default columns.
#[rustfmt::skip]
const LISTS: &[(&str, &str, &str)] = &[
    ("users", "users", "user tags"),
    ("vhosts", "vhosts", "name"),
    ("permissions", "vhosts/:vhost/permissions", "user configure write read"),
    ("user_permissions", "users/:user/permissions", "vhost configure write read"),
    ("topic_permissions", "vhosts/:vhost/topic-permissions", "user exchange write read"),
    ("user_topic_permissions", "users/:user/topic-permissions", "vhost exchange write read"),
    ("policies", "policies/:vhost", "vhost name pattern apply-to definition priority"),
    ("operator_policies", "operator-policies/:vhost", "vhost name pattern apply-to definition priority"),
    ("queues", "queues/:vhost", "name messages"),
    ("exchanges", "exchanges/:vhost", "name type"),
    ("bindings", "bindings/:vhost", "source_name source_kind destination_name destination_kind routing_key arguments"),
    ("connections", "connections", "user peer_host peer_port state"),
    ("channels", "channels", "name user consumer_count messages_unacknowledged"),
    ("consumers", "consumers/:vhost", "queue_name consumer_tag ack_required prefetch_count active arguments"),
    ("feature_flags", "feature-flags", "name state"),
];

pub(super) fn run(arguments: &Arguments, mut fields: Fields, api: impl Fn() -> Result<Api>) -> Result {
    let found = LISTS
        .iter()
        .find(|list| arguments.command.strip_prefix("list_") == Some(list.0));
    let &(name, path, default_columns) = found.ok_or_else(|| unsupported(&arguments.command))?;
    let mut words = arguments.words.iter().map(String::as_str);
    if path.contains(":user") {
        fields.insert("user".to_owned(), words.next().into());
    }
    let mut columns = Vec::from_iter(words.flat_map(|word| word.split(',')).filter(|it| !it.is_empty()));
    if columns.is_empty() {
        columns.extend(default_columns.split(' '));
    }
    let items = api()?.send("GET", path, &fields)?;
    let items = items.as_array().map_or(&[][..], Vec::as_slice);
    let is_unknown =
        |column: &&&str| !items.is_empty() && items.iter().all(|item| cell(item, column).is_none());
    if let Some(column) = columns.iter().find(is_unknown) {
        return Err(Failure::Usage(format!(
            "the {name} have no value for the column '{column}'"
        )));
    }
    let rows = items.iter().map(|item| {
        columns
            .iter()
            .map(|column| cell(item, column).unwrap_or_default())
    });
    if arguments.formatter.as_deref() == Some("json") {
        let object = |row| Fields::from_iter(columns.iter().map(ToString::to_string).zip(row));
        println!("{}", Value::from_iter(rows.map(object)));
        return Ok(());
    }
    if !arguments.quiet && !arguments.silent {
        let vhost = fields["vhost"].as_str().filter(|_| path.contains(":vhost"));
        let vhost = vhost.map_or_default(|vhost| format!(" for vhost {vhost}"));
        println!("Listing {}{vhost} ...", name.replace('_', " "));
    }
    if !arguments.no_table_headers && !arguments.silent && !items.is_empty() {
        println!("{}", columns.join("\t"));
    }
    for row in rows {
        println!("{}", Vec::from_iter(row.map(|value| text(&value))).join("\t"));
    }
    Ok(())
}

/// Some columns have another name in the management API.
fn cell(item: &Value, column: &str) -> Option<Value> {
    let pointer = match column {
        "source_kind" => return item.get("source").map(|_| "exchange".into()),
        "user" if item.get("password_hash").is_some() => "/name",
        "source_name" => "/source",
        "destination_name" => "/destination",
        "destination_kind" => "/destination_type",
        "queue_name" => "/queue/name",
        _ => return item.get(column).cloned(),
    };
    item.pointer(pointer).cloned()
}

/// Control characters are escaped, so that a name stays in its cell.
fn text(value: &Value) -> String {
    let escaped = |it: char| {
        if it.is_control() {
            it.escape_default().collect()
        } else {
            String::from(it)
        }
    };
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.chars().map(escaped).collect(),
        Value::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(text)).join(", ")),
        Value::Object(fields) if fields.is_empty() => "[]".to_owned(),
        other => other.to_string(),
    }
}
