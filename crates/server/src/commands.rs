//! The top-level command line, its grouped help, and the entry point of `bench`.

use std::path::Path;
use std::time::Duration;

use anstream::eprintln;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use quorate_cli::LoginOptions;
use quorate_client::Client;
use quorate_load::bench::BenchArgs;
use quorate_load::disk_space;
use quorate_test_cluster::Cluster;

use crate::cluster_secret::SecretCommand;
use crate::completions::{CompletionsArgs, ManArgs};
use crate::config::ServeArgs;
use crate::demo::DemoArgs;
use crate::dev::DevArgs;
use crate::exit::{Exit, Fatal};
use crate::log_engine::LogEngineArgs;
use crate::signals::Signals;
use crate::tls_init::TlsCommand;
use crate::{arguments, build_info, hyphens};

/// Quorate, a Raft-replicated message broker.
#[derive(Debug, Parser)]
#[command(name = "quorate", version = build_info::VERSION, arg_required_else_help = true)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run one node
    Serve(Box<ServeArgs>),
    /// Run a cluster on this machine until Ctrl-C
    Dev(DevArgs),
    /// Kill the leader of a three-node cluster under load, and verify that no message is lost
    Demo(DemoArgs),
    /// Measure throughput and latency, and verify that no message is lost
    Bench {
        #[command(flatten)]
        args: BenchArgs,
        #[command(flatten)]
        engine: LogEngineArgs,
        #[command(flatten)]
        login: Box<LoginOptions>,
    },
    /// Create the secret that the nodes of a cluster share
    #[command(subcommand)]
    Secret(SecretCommand),
    /// Create TLS certificates for a cluster and its clients
    #[command(subcommand)]
    Tls(TlsCommand),
    /// Check that a backup can be restored, without restoring it
    VerifyBackup(crate::recovery::VerifyArgs),
    /// Publish the messages that only a superseded data directory has, after a recovery
    Salvage(Box<crate::salvage::SalvageArgs>),
    /// Print a completion script for a shell
    Completions(CompletionsArgs),
    /// Print the man page, or write the pages of all commands
    Man(ManArgs),
    #[command(flatten)]
    Operator(Box<quorate_cli::Command>),
}

impl Cli {
    /// The definition of the command line.
    pub(crate) fn program() -> clap::Command {
        arguments::lenient(Self::command())
    }

    /// Parses the command line. Exits the process on `--help` and on usage errors.
    pub(crate) fn from_command_line() -> Self {
        let program = Self::program();
        let arguments = arguments::with_options_last(&program, std::env::args_os().collect());
        let arguments = hyphens::mark_values(&program, arguments).unwrap_or_else(|error| exit_with(&error));
        let matches = grouped(program)
            .try_get_matches_from(arguments)
            .unwrap_or_else(|error| exit_with(&error));
        Self::from_arg_matches(&matches).unwrap_or_else(|error| exit_with(&error))
    }
}

/// Clap quotes an argument that it does not expect, which may be a token.
fn exit_with(error: &clap::Error) -> ! {
    let text = error.to_string();
    let shown = quorate_client::without_tokens(&text);
    if shown == text {
        error.exit();
    }
    eprintln!("{}", shown.trim_end());
    std::process::exit(error.exit_code())
}

/// The help group of this crate's commands.
const NODE_COMMANDS: (&str, &[&str]) = (
    "Run nodes",
    &[
        "serve",
        "dev",
        "demo",
        "bench",
        "secret",
        "tls",
        "verify-backup",
        "salvage",
    ],
);

const SHELL_COMMANDS: (&str, &[&str]) = ("Shell", &["completions", "man"]);

/// Sets a help template that groups the commands by purpose.
fn grouped(program: clap::Command) -> clap::Command {
    let width = program
        .get_subcommands()
        .map(|command| command.get_name().len())
        .max();
    let width = width.unwrap_or(0);
    let (header, literal) = (
        *program.get_styles().get_header(),
        *program.get_styles().get_literal(),
    );
    let mut commands = String::new();
    for (heading, names) in [NODE_COMMANDS]
        .iter()
        .chain(&quorate_cli::COMMAND_GROUPS)
        .chain([&SHELL_COMMANDS])
    {
        commands.push_str(&format!("{header}{heading}:{header:#}\n"));
        for name in *names {
            let about = program.find_subcommand(name).and_then(clap::Command::get_about);
            let about = about.map_or_default(ToString::to_string);
            commands.push_str(&format!("  {literal}{name:width$}{literal:#}  {about}\n"));
        }
        commands.push('\n');
    }
    program.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{commands}{header}Options:{header:#}\n{{options}}\n\n\
         `quorate COMMAND --help` shows the options and examples of a command. --endpoint, --vhost, --json,\n\
         --timeout and the login options may also come before the command.\n"
    ))
}

/// Nodes that are started for a bench.
const BENCH_NODES: u64 = 3;

/// How long an interrupted bench may take to delete its temporary queue.
const BENCH_CLEAN_UP_WITHIN: Duration = Duration::from_secs(3);

/// Runs `bench` until it ends or a signal arrives.
pub(crate) async fn bench(args: BenchArgs, engine: LogEngineArgs, login: &LoginOptions) -> Result<(), Fatal> {
    let mut signals = Signals::listen()?;
    let out_of_time = async {
        let interrupted = signals.at_once().await;
        tokio::time::sleep(BENCH_CLEAN_UP_WITHIN).await;
        Err(interrupted)
    };
    tokio::select! {
        result = run_bench(args, engine, login) => result,
        result = out_of_time => result,
    }
}

/// Runs `bench` against `--endpoint` or `--amqp`, or against a temporary local cluster.
async fn run_bench(args: BenchArgs, engine: LogEngineArgs, login: &LoginOptions) -> Result<(), Fatal> {
    if engine.log_engine.is_some() && !(args.endpoint.is_empty() && args.amqp.is_empty()) {
        eprintln!("warning: --log-engine has no effect with --endpoint or --amqp, which start no nodes");
    }
    let mut signals = Signals::listen()?;
    let interrupted = Box::pin(async move { anyhow::Error::new(signals.at_once().await) });
    let kept = if !args.amqp.is_empty() {
        if login.is_given() {
            eprintln!(
                "warning: the login and TLS options have no effect with --amqp, whose URLs hold the login"
            );
        }
        let urls: Vec<_> = quorate_values::items(&args.amqp)
            .map(|url| url.parse().map_err(Fatal::usage))
            .collect::<Result<_, _>>()?;
        if urls.is_empty() {
            return Err(Fatal::usage("--amqp needs a URL"));
        }
        quorate_load::bench::run_amqp(&args, urls, interrupted).await?
    } else if args.endpoint.is_empty() {
        // Where the nodes put their data.
        let dir = std::env::temp_dir();
        if let Some(needed) = args.disk_needed(BENCH_NODES) {
            check_disk_space(&dir, needed, disk_space::free(&dir)?)?;
        }
        let cluster = engine
            .apply(Cluster::builder(BENCH_NODES as usize))
            .default_threads()
            .allow_panics()
            .binary(this_program()?)
            .start()
            .await?;
        quorate_load::bench::run(
            &args,
            Client::builder().endpoints(cluster.endpoints()),
            interrupted,
        )
        .await?
    } else {
        let client = login
            .apply(Client::builder().endpoints(quorate_cli::endpoints(&args.endpoint).map_err(Fatal::usage)?))
            .map_err(Fatal::usage)?;
        quorate_load::bench::run(&args, client, interrupted).await?
    };
    if kept {
        Ok(())
    } else {
        Err(Fatal::new(
            Exit::Failed,
            "the cluster violated a delivery guarantee: see `checked` in the report",
        ))
    }
}

fn check_disk_space(dir: &Path, needed: u64, free: u64) -> Result<(), Fatal> {
    disk_space::check(dir, BENCH_NODES, needed, free)
        .map_err(|error| Fatal::usage(format!("{error}; --force skips this check")))
}

/// The binary that the nodes of `dev`, `demo` and `bench` run.
pub(crate) fn this_program() -> Result<std::path::PathBuf, Fatal> {
    std::env::current_exe().map_err(|error| Fatal::new(Exit::Failed, format!("find this program: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fill_that_lacks_disk_space_is_refused_with_what_to_do() {
        let dir = Path::new("somewhere");
        assert!(check_disk_space(dir, 5 << 30, 5 << 30).is_ok());
        let refused = check_disk_space(dir, 900 << 30, 79 << 30).expect_err("there is no room");
        let told = refused.to_string();
        for part in [
            "900GiB in somewhere",
            "79GiB are free",
            "--force",
            "TMPDIR",
            "3 nodes",
        ] {
            assert!(told.contains(part), "{part} in {told}");
        }
    }

    #[test]
    fn every_command_is_in_the_help_under_what_it_is_for() {
        let program = Cli::command();
        let groups = [NODE_COMMANDS, SHELL_COMMANDS]
            .into_iter()
            .chain(quorate_cli::COMMAND_GROUPS);
        let mut grouped_names: Vec<_> = groups.flat_map(|(_, names)| names).copied().collect();
        let mut names: Vec<_> = program.get_subcommands().map(clap::Command::get_name).collect();
        grouped_names.sort_unstable();
        names.sort_unstable();
        assert_eq!(grouped_names, names);

        let help = grouped(program.clone()).render_help().to_string();
        let line = "  trace          Show the history of a message";
        let heading = help
            .find("\nInspect and manage messages:\n")
            .expect("there is a heading");
        let place = help.find(line).expect("there is a line for each command");
        let next = help.find("\nCluster:\n").expect("there is a heading");
        assert!(heading < place && place < next, "{help}");
    }
}
