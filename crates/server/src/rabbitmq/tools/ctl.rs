//! The commands of `rabbitmqctl`, other than the checks of readiness, which its script makes.

use std::time::{Duration, Instant};

use anstream::{eprintln, println};
use clap::Parser;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_node::access::rabbitmq_password_hash;
use serde_json::Value;

use super::control::{Api, Fields, write_private};
use super::{Failure, Result, lists, read_definitions, unsupported};

/// What a command sends.
#[derive(Clone, Copy)]
enum Action {
    Send(&'static str),
    /// A `PUT` of an object that must not exist.
    Create,
    /// A `PUT` that keeps the tags and the description, of an object that must exist.
    Update,
    /// The same, whether or not it exists.
    Merge,
}

const PUT: Action = Action::Send("PUT");
const DELETE: Action = Action::Send("DELETE");

/// A command, its arguments as fields of the request, and the request. `tags` takes all further arguments.
#[rustfmt::skip]
const COMMANDS: &[(&str, &str, Action, &str)] = &[
    ("add_user", "user password", Action::Create, "users/:user"),
    ("change_password", "user password", Action::Update, "users/:user"),
    ("set_user_tags", "user tags", Action::Update, "users/:user"),
    ("delete_user", "user", DELETE, "users/:user"),
    ("add_vhost", "vhost", Action::Merge, "vhosts/:vhost"),
    ("delete_vhost", "vhost", DELETE, "vhosts/:vhost"),
    ("set_permissions", "user configure write read", PUT, "permissions/:vhost/:user"),
    ("clear_permissions", "user", DELETE, "permissions/:vhost/:user"),
    ("set_topic_permissions", "user exchange write read", PUT, "topic-permissions/:vhost/:user"),
    ("clear_topic_permissions", "user", DELETE, "topic-permissions/:vhost/:user"),
    ("clear_topic_permissions", "user exchange", DELETE, "topic-permissions/:vhost/:user/:exchange"),
    ("set_policy", "name pattern definition", PUT, "policies/:vhost/:name"),
    ("clear_policy", "name", DELETE, "policies/:vhost/:name"),
    ("set_operator_policy", "name pattern definition", PUT, "operator-policies/:vhost/:name"),
    ("clear_operator_policy", "name", DELETE, "operator-policies/:vhost/:name"),
    ("set_vhost_limits", "value", PUT, "parameters/vhost-limits/:vhost/limits"),
    ("clear_vhost_limits", "", DELETE, "parameters/vhost-limits/:vhost/limits"),
    ("set_parameter", "component name value", PUT, "parameters/:component/:vhost/:name"),
    ("set_global_parameter", "name value", PUT, "global-parameters/:name"),
    ("set_cluster_name", "name", PUT, "cluster-name"),
    ("purge_queue", "queue", DELETE, "queues/:vhost/:queue/contents"),
    ("delete_queue", "queue", DELETE, "queues/:vhost/:queue"),
    ("enable_feature_flag", "name", PUT, "feature-flags/:name/enable"),
    ("check_alarms", "", Action::Send("GET"), "health/checks/alarms"),
    ("check_if_node_is_quorum_critical", "", Action::Send("GET"), "health/checks/node-is-quorum-critical"),
];

/// How often a node that stops is looked for.
const POLL_EVERY: Duration = Duration::from_millis(50);

/// The commands of rabbitmqctl that Quorate has; docs/rabbitmq-image.md lists them
#[derive(Parser)]
#[command(args_override_self = true)]
pub(super) struct Arguments {
    pub(super) command: String,
    #[arg(value_name = "ARGUMENTS", allow_negative_numbers = true)]
    pub(super) words: Vec<String>,
    #[arg(short = 'p', long, default_value = "/")]
    vhost: String,
    /// In seconds
    #[arg(short, long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    timeout: u32,
    /// Ignored: the node is the one on this machine
    #[arg(short, long)]
    node: Option<String>,
    #[arg(short, long)]
    pub(super) quiet: bool,
    #[arg(short, long)]
    pub(super) silent: bool,
    #[arg(long)]
    pub(super) no_table_headers: bool,
    #[arg(long, value_parser = ["table", "json"])]
    pub(super) formatter: Option<String>,
    #[arg(long, value_parser = ["json"])]
    format: Option<String>,
    #[arg(long, allow_negative_numbers = true)]
    priority: Option<String>,
    #[arg(long)]
    apply_to: Option<String>,
    #[arg(long)]
    description: Option<String>,
    #[arg(long)]
    tags: Option<String>,
    #[arg(long)]
    default_queue_type: Option<String>,
    #[arg(long)]
    pre_hashed_password: bool,
}

pub(super) fn run(line: &[String]) -> Result {
    let arguments: Arguments = super::parse(line)?;
    let timeout = Duration::from_secs(arguments.timeout.into());
    let (api, mut fields) = (|| Api::new(timeout), arguments.options());
    match (arguments.command.as_str(), &arguments.words[..]) {
        ("stop" | "shutdown", _) => stop(&api()?, timeout),
        ("import_definitions", [] | [_]) => {
            let definitions = read_definitions(arguments.words.first().map_or("-", String::as_str))?;
            api()?.send("POST", "definitions", &definitions).map(drop)
        }
        ("hash_password", _) => hash_password(&arguments),
        ("export_definitions", [path]) => export(&api()?, path),
        (command, _) if command.starts_with("list_") => lists::run(&arguments, fields, api),
        _ => {
            let (action, path) = arguments.add_fields(&mut fields)?;
            let adds_guest = arguments.command == "add_user" && fields["user"] == "guest";
            send(&api()?, action, path, fields)?;
            if adds_guest {
                eprintln!(
                    "warning: guest cannot log in while `quorate auth enable` is in force, as it is with another default user"
                );
            }
            Ok(())
        }
    }
}

impl Arguments {
    fn options(&self) -> Fields {
        let options = [
            ("vhost", Some(&self.vhost)),
            ("priority", self.priority.as_ref()),
            ("apply-to", self.apply_to.as_ref()),
            ("description", self.description.as_ref()),
            ("tags", self.tags.as_ref()),
            ("default_queue_type", self.default_queue_type.as_ref()),
        ];
        let given = |(name, value): (&str, Option<&String>)| Some((name.to_owned(), value?.as_str().into()));
        options.into_iter().filter_map(given).collect()
    }

    /// Finds the command in the table, and adds its arguments.
    fn add_fields(&self, fields: &mut Fields) -> Result<(Action, &'static str)> {
        let (mut words, mut usage) = (self.words.clone(), None);
        for &(_, names, action, path) in COMMANDS.iter().filter(|row| row.0 == self.command) {
            if names.ends_with("tags") && !words.is_empty() {
                let tags = words.split_off(1);
                words.push(tags.join(","));
            } else if names.ends_with("password") && words.len() == 1 {
                words.extend(password_from_stdin());
            }
            if names.split_whitespace().count() != words.len() {
                usage = Some(format!("usage: {} {}", self.command, names.to_uppercase()));
                continue;
            }
            for (name, word) in names.split_whitespace().zip(words) {
                let name = if name == "password" && self.pre_hashed_password {
                    "password_hash"
                } else {
                    name
                };
                fields.insert(name.to_owned(), field(name, &word)?);
            }
            return Ok((action, path));
        }
        Err(usage.map_or_else(|| unsupported(&self.command), Failure::Usage))
    }
}

/// Needs no node. The hash is the last line. Unlike RabbitMQ's, the first line does not repeat the password.
fn hash_password(arguments: &Arguments) -> Result {
    let password = match &arguments.words[..] {
        [] => password_from_stdin(),
        [password] => Some(password.clone()),
        _ => None,
    };
    let password = password.ok_or_else(|| Failure::Usage("usage: hash_password PASSWORD".to_owned()))?;
    if !arguments.quiet && !arguments.silent {
        println!("Will hash provided password");
    }
    println!("{}", rabbitmq_password_hash(password.as_bytes()));
    Ok(())
}

fn password_from_stdin() -> Option<String> {
    std::io::stdin().lines().next()?.ok()
}

/// The value of a field that is given as text.
pub(super) fn field(name: &str, text: &str) -> Result<Value> {
    match name {
        "definition" | "value" | "arguments" => serde_json::from_str(text)
            .map_err(|error| Failure::Usage(format!("the {name} is not JSON: {error}"))),
        _ => Ok(text.into()),
    }
}

fn send(api: &Api, action: Action, path: &str, mut fields: Fields) -> Result {
    if let Action::Send(method) = action {
        return api.send(method, path, &fields).map(drop);
    }
    let user = || fields["user"].as_str().unwrap_or_default();
    let known = match (action, api.find(path, &fields)?) {
        (Action::Create, Some(_)) => {
            return Err(Failure::Refused(format!("User \"{}\" already exists", user())));
        }
        (Action::Update, None) => {
            return Err(Failure::Refused(format!("User \"{}\" does not exist", user())));
        }
        (_, known) => known.unwrap_or_default(),
    };
    for name in ["tags", "description"] {
        fields
            .entry(name)
            .or_insert_with(|| known.get(name).cloned().unwrap_or_else(|| "".into()));
    }
    api.send("PUT", path, &fields).map(drop)
}

pub(super) fn export(api: &Api, path: &str) -> Result {
    let definitions = api.send("GET", "definitions", &Fields::new())?;
    if path == "-" {
        println!("{definitions}");
        return Ok(());
    }
    write_private(path.as_ref(), &definitions).map_err(|error| Failure::Refused(format!("{path}: {error}")))
}

/// Returns when the node has released its data directory and its ports.
fn stop(api: &Api, timeout: Duration) -> Result {
    // The file may be left from an earlier node, whose process id another program has now.
    api.send("GET", "whoami", &Fields::new())?;
    let (pid, deadline) = (api.control.pid, Instant::now() + timeout);
    kill(Pid::from_raw(pid.cast_signed()), Signal::SIGTERM)
        .map_err(|error| Failure::Refused(format!("signal the process {pid}: {error}")))?;
    // In a container, nothing may reap the process, and then it stays a zombie.
    while std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z ")) {
        if Instant::now() > deadline {
            return Err(Failure::Unknown(format!("the node still runs after {timeout:?}")));
        }
        std::thread::sleep(POLL_EVERY);
    }
    Ok(())
}
