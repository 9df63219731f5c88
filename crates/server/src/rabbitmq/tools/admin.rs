//! `declare`, `import` and `export` of `rabbitmqadmin` version 1, which init scripts and Testcontainers call.

use std::time::Duration;

use clap::Parser;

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
    /// Ignored, as are the user and the password
    #[arg(short = 'P', long)]
    port: Option<u16>,
    #[arg(short, long, alias = "user")]
    username: Option<String>,
    #[arg(short, long, allow_hyphen_values = true)]
    password: Option<String>,
    #[arg(short, long)]
    quiet: bool,
}

pub(super) fn run(line: &[String]) -> Result {
    let arguments: Arguments = super::parse(line)?;
    match Vec::from_iter(arguments.words.iter().map(String::as_str))[..] {
        ["import", path] => Api::new(TIMEOUT)?
            .send("POST", "definitions", &read_definitions(path)?)
            .map(drop),
        ["export", path] => ctl::export(&Api::new(TIMEOUT)?, path),
        ["declare", kind, ref pairs @ ..] => declare(kind, pairs, &arguments.vhost),
        ref words => Err(unsupported(&words[..words.len().min(2)].join(" "))),
    }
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
