//! `rabbitmqctl`, `rabbitmqadmin` and `rabbitmq-plugins` for the node on this machine. The scripts in `deploy/rabbitmq` call
//! them as `quorate rabbitmq-tool NAME ARGUMENTS`.
//!
//! They are tables over the management API, which has RabbitMQ's fields and rules. Like RabbitMQ's own tools, they need no
//! login but access to the node's files.

mod admin;
mod control;
mod ctl;
mod lists;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use anstream::{eprintln, println};

pub(crate) use self::control::Control;
use super::ignored::BUILT_IN_PLUGINS;
use super::{CONFIG_DIR, Variables, keys};

/// The first argument of `quorate` that selects these tools.
pub(crate) const COMMAND: &str = "rabbitmq-tool";

/// The exit code is that of `rabbitmqctl`.
#[derive(Debug)]
enum Failure {
    Usage(String),
    Unavailable(String),
    Refused(String),
    Unknown(String),
}

type Result<T = ()> = std::result::Result<T, Failure>;

pub(crate) fn run(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let Ok(arguments) = arguments
        .map(OsString::into_string)
        .collect::<std::result::Result<Vec<_>, _>>()
    else {
        return report(COMMAND, Failure::Usage("an argument is not UTF-8".to_owned()));
    };
    let name = arguments.first().map_or(COMMAND, String::as_str);
    let done = match name {
        "rabbitmqctl" | "rabbitmq-diagnostics" => ctl::run(&arguments),
        "rabbitmqadmin" => admin::run(&arguments),
        "rabbitmq-plugins" => plugins(&arguments[1..]),
        "data-directory" => data_dir().map(|dir| println!("{}", dir.display())),
        _ => Err(unsupported(name)),
    };
    done.map_or_else(|failure| report(name, failure), |()| ExitCode::SUCCESS)
}

/// Exits after `--help`.
fn parse<T: clap::Parser>(line: &[String]) -> Result<T> {
    match T::try_parse_from(line) {
        Err(help) if !help.use_stderr() => help.exit(),
        parsed => parsed.map_err(|error| Failure::Usage(error.to_string())),
    }
}

fn report(name: &str, failure: Failure) -> ExitCode {
    let (code, message) = match failure {
        Failure::Usage(message) => (64, message),
        Failure::Unavailable(message) => (69, message),
        Failure::Refused(message) => (70, message),
        Failure::Unknown(message) => (75, message),
    };
    eprintln!(
        "{name}: {}",
        quorate_client::without_tokens(&message).replace(|it: char| it.is_control() && it != '\n', " ")
    );
    code.into()
}

/// Where a node that is started with these variables has its data.
fn data_dir() -> Result<PathBuf> {
    let mut variables = variables()?;
    let configured = variables.take_any("QUORATE_DATA");
    let configured = configured.as_deref().unwrap_or(crate::settings::DATA_DEFAULT);
    Ok(variables.data_dir(configured.into(), &mut Vec::new()))
}

fn variables() -> Result<Variables> {
    let mut variables = Variables::of_process().map_err(Failure::Usage)?;
    let read = variables.add_file(CONFIG_DIR.as_ref(), &mut Vec::new());
    read.map_err(Failure::Usage)?;
    Ok(variables)
}

/// Without a list of plugins, all that are built in are enabled.
fn plugins(arguments: &[String]) -> Result {
    let words = Vec::from_iter(
        arguments
            .iter()
            .map(String::as_str)
            .filter(|word| !word.starts_with('-')),
    );
    let (command, names) = words.split_first().unwrap_or((&"", &[]));
    let (mut variables, config_dir) = (variables()?, CONFIG_DIR.as_ref());
    let listed = keys::plugins(&mut variables, config_dir).map_err(Failure::Usage)?;
    let is_enabled = |name: &str| listed.as_ref().is_none_or(|listed| listed.contains(name));
    if let Some(name) = names
        .iter()
        .find(|name| *command != "list" && !BUILT_IN_PLUGINS.contains(name))
    {
        return Err(Failure::Refused(format!(
            "this is Quorate, which has no plugin '{name}'"
        )));
    }
    match (*command, names.iter().find(|name| !is_enabled(name))) {
        ("list", _) => {
            for name in BUILT_IN_PLUGINS {
                println!("[{}] {name}", if is_enabled(name) { "E*" } else { "  " });
            }
        }
        ("enable" | "is_enabled", None) => println!("The plugins are built in."),
        ("enable", Some(_)) if variables.take("ENABLED_PLUGINS").is_none() => {
            let all = Vec::from_iter(
                listed
                    .iter()
                    .flatten()
                    .map(String::as_str)
                    .chain(names.iter().copied()),
            );
            let path = keys::plugins_file(&mut variables, config_dir);
            std::fs::write(&path, format!("[{}].\n", all.join(",")))
                .map_err(|error| Failure::Refused(format!("{}: {error}", path.display())))?;
            println!("The plugins are enabled from the next start on.");
        }
        ("enable" | "is_enabled", Some(name)) => {
            return Err(Failure::Refused(format!(
                "the list of enabled plugins lacks {name}"
            )));
        }
        (other, _) => return Err(unsupported(other)),
    }
    Ok(())
}

fn unsupported(command: &str) -> Failure {
    Failure::Usage(format!(
        "this is Quorate, which has no command '{command}'; see docs/rabbitmq-image.md and `quorate --help`"
    ))
}

/// Its content as a JSON object. `-` is standard input.
fn read_definitions(path: &str) -> Result<control::Fields> {
    let path = if path == "-" { "/dev/stdin" } else { path };
    let text = crate::text_file::read(path.as_ref()).map_err(Failure::Usage)?;
    serde_json::from_str(&text).map_err(|error| Failure::Usage(format!("{path}: {error}")))
}
