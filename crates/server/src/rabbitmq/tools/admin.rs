//! `declare`, `import` and `export` of `rabbitmqadmin` version 1, which init scripts and Testcontainers call.

use std::time::Duration;

use clap::Parser;
use serde_json::Value;

use super::control::{Api, Fields};
use super::{Failure, Result, ctl, read_definitions, unsupported};

const TIMEOUT: Duration = Duration::from_secs(120);

/// The commands of rabbitmqadmin that Quorate has; docs/rabbitmq-image.md lists them
#[derive(Parser)]
struct Arguments {
    #[arg(value_name = "ARGUMENTS", required = true)]
    words: Vec<String>,
    #[arg(short = 'V', long, default_value = "/")]
    vhost: String,
    /// The node is the one on this machine
    #[arg(short = 'H', long, value_parser = ["localhost", "127.0.0.1"])]
    host: Option<String>,
    /// Ignored, as is the password
    #[arg(short = 'P', long)]
    port: Option<u16>,
    /// It gets all permissions in a new vhost
    #[arg(short, long, alias = "user", default_value = "guest")]
    username: String,
    #[arg(short, long, allow_hyphen_values = true)]
    password: Option<String>,
    #[arg(short, long)]
    quiet: bool,
}

pub(super) fn run(line: &[String]) -> Result {
    let arguments: Arguments = super::parse(line)?;
    match Vec::from_iter(arguments.words.iter().map(String::as_str))[..] {
        ["import", path] => {
            let definitions = read_definitions(path)?;
            granting_new_vhosts(&arguments.username, |api| {
                api.send("POST", "definitions", &definitions).map(drop)
            })
        }
        ["export", path] => ctl::export(&Api::new(TIMEOUT)?, path),
        ["declare", "vhost", ref pairs @ ..] => {
            granting_new_vhosts(&arguments.username, |_| declare("vhost", pairs, &arguments.vhost))
        }
        ["declare", kind, ref pairs @ ..] => declare(kind, pairs, &arguments.vhost),
        ref words => Err(unsupported(&words[..words.len().min(2)].join(" "))),
    }
}

/// RabbitMQ's tool logs in, and its user gets all permissions in the vhosts that it creates. This one acts as the operator.
fn granting_new_vhosts(user: &str, change: impl FnOnce(&Api) -> Result) -> Result {
    let api = Api::new(TIMEOUT)?;
    let vhosts = || -> Result<Vec<Value>> {
        let listed = api.send("GET", "vhosts", &Fields::new())?;
        Ok(listed
            .as_array()
            .into_iter()
            .flatten()
            .map(|vhost| vhost["name"].clone())
            .collect())
    };
    let before = vhosts()?;
    change(&api)?;
    for vhost in vhosts()?.into_iter().filter(|vhost| !before.contains(vhost)) {
        let mut fields = Fields::from_iter([("vhost".to_owned(), vhost), ("user".to_owned(), user.into())]);
        let path = "permissions/:vhost/:user";
        if api.find("users/:user", &fields)?.is_some() && api.find(path, &fields)?.is_none() {
            fields.extend(["configure", "write", "read"].map(|action| (action.to_owned(), ".*".into())));
            api.send("PUT", path, &fields)?;
        }
    }
    Ok(())
}

fn declare(kind: &str, pairs: &[&str], vhost: &str) -> Result {
    let mut fields = Fields::from_iter([
        ("vhost".to_owned(), vhost.into()),
        ("durable".to_owned(), true.into()),
    ]);
    for pair in pairs {
        let (name, text) = pair
            .split_once('=')
            .ok_or_else(|| Failure::Usage("expected NAME=VALUE".to_owned()))?;
        fields.insert(name.to_owned(), ctl::field(name, text)?);
    }
    if let Some(queue_type) = fields.remove("queue_type")
        && let Some(arguments) = fields
            .entry("arguments")
            .or_insert(Fields::new().into())
            .as_object_mut()
    {
        arguments.insert("x-queue-type".to_owned(), queue_type);
    }
    let is_to_exchange = fields.get("destination_type").is_some_and(|it| it == "exchange");
    let (method, path) = match kind {
        "queue" => ("PUT", "queues/:vhost/:name"),
        "exchange" => ("PUT", "exchanges/:vhost/:name"),
        "binding" if is_to_exchange => ("POST", "bindings/:vhost/e/:source/e/:destination"),
        "binding" => ("POST", "bindings/:vhost/e/:source/q/:destination"),
        "vhost" => ("PUT", "vhosts/:name"),
        "user" => ("PUT", "users/:name"),
        "permission" => ("PUT", "permissions/:vhost/:user"),
        "policy" => ("PUT", "policies/:vhost/:name"),
        "operator_policy" => ("PUT", "operator-policies/:vhost/:name"),
        _ => return Err(unsupported(&format!("declare {kind}"))),
    };
    Api::new(TIMEOUT)?.send(method, path, &fields).map(drop)
}
