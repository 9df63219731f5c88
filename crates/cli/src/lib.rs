//! The operator commands of the `quorate` program, for interactive use and for scripts.
//!
//! [`Command`] is flattened into the program's command line, and [`run`] executes one command. The commands use only
//! the public client API.
//!
//! Scripts can rely on the following:
//!
//! * Exit codes: 0 success, 1 refused and certainly not applied, 2 usage error, 3 unknown outcome, 4 no node or no
//!   leader reachable.
//! * With `--json`, standard output has one JSON object, or one per line for a list, and an error is one JSON object on
//!   standard error. Fields are added, never renamed. Durations are whole milliseconds and named `…_ms`. A node id is a
//!   string, because it exceeds the precision of many JSON parsers. A body is `body` if it is UTF-8, otherwise
//!   `body_base64`.
//! * Without `--json`, the output is human-readable and may change.
//!
//! | module | purpose |
//! | --- | --- |
//! | `options`, `login` | options that all commands share |
//! | `queue`, `exchange`, `binding`, `policy` | queues, routing and policies |
//! | `publish`, `lease`, `settle`, `transact`, `consume` | publishing, consuming and settling |
//! | `read`, `stream` | reading, showing and trimming a stream |
//! | `cron` | recurring messages |
//! | `browse`, `message`, `redrive`, `replay`, `trace` | inspecting and managing messages |
//! | `cluster`, `status`, `backup` | node status, membership and backups |
//! | `placement` | placements, their shards, and the progress of moves |
//! | `vhost`, `connections` | vhosts and client connections |
//! | `definitions` | RabbitMQ's definitions files |
//! | `migrate` | moves definitions and messages from a running RabbitMQ |
//! | `user`, `permission`, `token`, `issuer`, `quota`, `auth` | access control |
//! | `queue_settings`, `message_options`, `filter` | options that several commands share |
//! | `worker` | runs the `--exec` command for a message |
//! | `exit`, `hint`, `interrupts` | exit codes, advice and signal handling |
//! | `input`, `output`, `sink`, `table`, `body`, `message_text` | output and formatting |
//! | `values`, `timestamp` | parsing and formatting of sizes, durations, timestamps and pairs |

#![deny(clippy::print_stderr)]

#[macro_use]
mod output;

mod auth;
mod backup;
mod binding;
mod body;
mod browse;
mod cluster;
mod cluster_secret;
mod connections;
mod consume;
mod cron;
mod definitions;
mod exchange;
mod exit;
mod filter;
mod hint;
mod input;
mod interrupts;
mod issuer;
mod lease;
mod login;
mod message;
mod message_options;
mod message_text;
mod migrate;
mod options;
mod permission;
mod placement;
mod policy;
mod publish;
mod queue;
mod queue_settings;
mod quota;
mod read;
mod readers;
mod reconcile;
mod redrive;
mod replay;
mod settle;
#[cfg_attr(not(unix), path = "sink_unsupported.rs")]
mod sink;
mod status;
mod stream;
mod table;
#[cfg(test)]
mod test_views;
mod timestamp;
mod token;
mod trace;
mod transact;
mod user;
mod values;
mod vhost;
mod worker;

use std::process::ExitCode;

use clap::Subcommand;
use futures_util::future::LocalBoxFuture;
use quorate_client::Client;
use quorate_json as json;

pub use cluster_secret::cluster_secret;
use exit::Failure;
pub use login::LoginOptions;
use options::Context;
pub use options::Options;
pub use reconcile::Reconciliation;
pub use values::endpoints;

/// The commands, to be flattened into a program's own.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Declare, inspect, update, pause, purge, trim and delete queues and streams
    Queue(queue::QueueArgs),
    /// Declare, inspect, update and delete exchanges
    Exchange(exchange::ExchangeArgs),
    /// Bind a queue or another exchange to an exchange
    Bind(binding::BindArgs),
    /// Remove a binding
    Unbind(binding::UnbindArgs),
    /// Set, clear and list policies, which give settings to queues and exchanges by name
    Policy(policy::PolicyArgs),
    /// Publish one or more messages
    Publish(publish::PublishArgs),
    /// Add, list, pause, run and delete schedules, which publish a message repeatedly
    Cron(cron::CronArgs),
    /// Lease messages and print the tokens that settle them
    Lease(lease::LeaseArgs),
    /// Acknowledge leased messages, which removes them from their queue
    Ack(settle::AckArgs),
    /// Report leased messages as failed: retry them, or dead-letter them after the last attempt
    Nack(settle::NackArgs),
    /// Return leased messages to their queue without counting an attempt
    Release(settle::ReleaseArgs),
    /// Dead-letter leased messages without further attempts
    DeadLetter(settle::DeadLetterArgs),
    /// Extend leases
    Extend(settle::ExtendArgs),
    /// Ack leases and publish messages in one atomic transaction
    Transact(transact::TransactArgs),
    /// Print messages as they arrive, or run a command for each
    Consume(consume::ConsumeArgs),
    /// Print the messages of a stream, from any offset or time
    Read(read::ReadArgs),
    /// List, reset or delete the stored offsets of a stream's readers
    Reader(readers::ReaderArgs),
    /// List the messages of a queue without consuming them
    Browse(browse::BrowseArgs),
    /// Show, delete, move or reschedule individual messages
    Message(message::MessageArgs),
    /// List delayed messages; `cron` manages schedules
    Delayed(browse::DelayedArgs),
    /// Requeue dead letters, or undo a redrive
    Redrive(redrive::RedriveArgs),
    /// Publish acked messages again from a queue's history, or those of a stream to a queue
    Replay(replay::ReplayArgs),
    /// Show the history of a message
    Trace(trace::TraceArgs),
    /// Show cluster status, change members, rebalance, recover, and write backups and snapshots
    Cluster(cluster::ClusterArgs),
    /// Manage placements, which spread queues over Raft groups and nodes, and move queues between them
    Placement(placement::PlacementArgs),
    /// Add, list and delete vhosts
    Vhost(vhost::VhostArgs),
    /// Import and export RabbitMQ's definitions JSON
    Definitions(definitions::DefinitionsArgs),
    /// Move the definitions and the queued messages of a running RabbitMQ to this cluster
    Migrate(migrate::MigrateArgs),
    /// Add, list and delete users, and change their passwords and roles
    User(user::UserArgs),
    /// Set, clear and list the permissions of users in vhosts
    Permission(permission::PermissionArgs),
    /// Create, list and revoke API tokens
    Token(token::TokenArgs),
    /// Accept the tokens of identity providers and Kubernetes service accounts
    Issuer(issuer::IssuerArgs),
    /// Limit the connections, queues and bytes of a vhost or a user
    Quota(quota::QuotaArgs),
    /// Turn the enforcement of logins and permissions on or off
    Auth(auth::AuthArgs),
    /// List and close the connections of all nodes, in all vhosts
    Connections(connections::ConnectionsArgs),
}

/// The commands grouped by purpose, in display order.
pub const COMMAND_GROUPS: [(&str, &[&str]); 6] = [
    (
        "Queues and exchanges",
        &["queue", "exchange", "bind", "unbind", "policy"],
    ),
    (
        "Publish and consume",
        &["publish", "cron", "consume", "lease", "read", "reader"],
    ),
    (
        "Settle leases",
        &["ack", "nack", "release", "dead-letter", "extend", "transact"],
    ),
    (
        "Inspect and manage messages",
        &["browse", "message", "delayed", "redrive", "replay", "trace"],
    ),
    (
        "Cluster",
        &[
            "cluster",
            "placement",
            "vhost",
            "connections",
            "definitions",
            "migrate",
        ],
    ),
    (
        "Access",
        &["user", "permission", "token", "issuer", "quota", "auth"],
    ),
];

/// Executes a command, reports any failure, and returns the exit code. Must be awaited within a Tokio runtime.
///
/// The future is boxed so that the commands are compiled in this crate, not in the one that awaits it.
#[inline(never)]
pub fn run(mut command: Command) -> LocalBoxFuture<'static, ExitCode> {
    Box::pin(async move {
        if let Command::User(args) = &mut command {
            args.take_lone_password();
        }
        let context = match Context::new(command.options()) {
            Ok(context) => context,
            Err(failure) => return failure.report(command.options().json, None),
        };
        match command.carry_out(&context).await {
            Ok(()) => ExitCode::SUCCESS,
            Err(failure) => failure.report(context.output.is_json(), context.vhost.as_deref()),
        }
    })
}

/// Executes a command of the program that needs more than the client API. The command returns its output as JSON and as text.
pub async fn run_external(
    options: &Options,
    command: impl AsyncFnOnce(Client) -> quorate_client::Result<(serde_json::Value, String, Reconciliation)>,
) -> ExitCode {
    let run = async {
        let context = Context::new(options)?;
        // The command removes its temporary files when it is dropped.
        let mut interrupts = interrupts::Interrupts::listen()?;
        let (json, text, counts) = tokio::select! {
            result = command(context.client) => result?,
            () = interrupts.next() => return Err(Failure::Interrupted),
        };
        context.output.show(|| json, || text)?;
        counts.check()
    };
    run.await.map_or_else(
        |failure| failure.report(options.json, None),
        |()| ExitCode::SUCCESS,
    )
}

impl Command {
    fn options(&self) -> &Options {
        match self {
            Command::Queue(args) => &args.options,
            Command::Exchange(args) => &args.options,
            Command::Bind(args) => &args.options,
            Command::Unbind(args) => &args.options,
            Command::Policy(args) => &args.options,
            Command::Publish(args) => &args.options,
            Command::Cron(args) => &args.options,
            Command::Lease(args) => &args.options,
            Command::Ack(args) => &args.options,
            Command::Nack(args) => &args.options,
            Command::Release(args) => &args.options,
            Command::DeadLetter(args) => &args.options,
            Command::Extend(args) => &args.options,
            Command::Transact(args) => &args.options,
            Command::Consume(args) => &args.options,
            Command::Read(args) => &args.options,
            Command::Reader(args) => &args.options,
            Command::Browse(args) => &args.options,
            Command::Message(args) => &args.options,
            Command::Delayed(args) => &args.options,
            Command::Redrive(args) => &args.options,
            Command::Replay(args) => &args.options,
            Command::Trace(args) => &args.options,
            Command::Cluster(args) => &args.options,
            Command::Placement(args) => &args.options,
            Command::Vhost(args) => &args.options,
            Command::Definitions(args) => &args.options,
            Command::Migrate(args) => &args.options,
            Command::User(args) => &args.options,
            Command::Connections(args) => &args.options,
            Command::Permission(args) => &args.options,
            Command::Token(args) => &args.options,
            Command::Issuer(args) => &args.options,
            Command::Quota(args) => &args.options,
            Command::Auth(args) => &args.options,
        }
    }

    async fn carry_out(self, context: &Context) -> Result<(), Failure> {
        match self {
            Command::Queue(args) => queue::run(args, context).await,
            Command::Exchange(args) => exchange::run(args, context).await,
            Command::Bind(args) => binding::bind(args, context).await,
            Command::Unbind(args) => binding::unbind(args, context).await,
            Command::Policy(args) => policy::run(args, context).await,
            Command::Publish(args) => publish::run(args, context).await,
            Command::Cron(args) => cron::run(args, context).await,
            Command::Lease(args) => lease::run(args, context).await,
            Command::Ack(args) => settle::ack(args, context).await,
            Command::Nack(args) => settle::nack(args, context).await,
            Command::Release(args) => settle::release(args, context).await,
            Command::DeadLetter(args) => settle::dead_letter(args, context).await,
            Command::Extend(args) => settle::extend(args, context).await,
            Command::Transact(args) => transact::run(args, context).await,
            Command::Consume(args) => consume::run(args, context).await,
            Command::Read(args) => read::run(args, context).await,
            Command::Reader(args) => readers::run(args, context).await,
            Command::Browse(args) => browse::run(args, context).await,
            Command::Message(args) => message::run(args, context).await,
            Command::Delayed(args) => browse::delayed(args, context).await,
            Command::Redrive(args) => redrive::run(args, context).await,
            Command::Replay(args) => replay::run(args, context).await,
            Command::Trace(args) => trace::run(args, context).await,
            Command::Cluster(args) => cluster::run(args, context).await,
            Command::Placement(args) => placement::run(args, context).await,
            Command::Vhost(args) => vhost::run(args, context).await,
            Command::Definitions(args) => definitions::run(args, context).await,
            Command::Migrate(args) => Box::pin(migrate::run(args, context)).await,
            Command::User(args) => user::run(args, context).await,
            Command::Permission(args) => permission::run(args, context).await,
            Command::Token(args) => token::run(args, context).await,
            Command::Issuer(args) => issuer::run(args, context).await,
            Command::Quota(args) => quota::run(args, context).await,
            Command::Auth(args) => auth::run(args, context).await,
            Command::Connections(args) => connections::run(args, context).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, Parser};

    use super::*;

    #[derive(Debug, Parser)]
    struct Program {
        #[command(subcommand)]
        command: Command,
    }

    fn parse(line: &str) -> Result<Command, clap::Error> {
        Program::try_parse_from(std::iter::once("quorate").chain(line.split(' ')))
            .map(|program| program.command)
    }

    #[test]
    fn the_definitions_hold_together() {
        Program::command().debug_assert();
    }

    #[test]
    fn what_the_manual_shows_can_be_typed() {
        for line in [
            "placement move --vhost=shop --exchange=-in --to big",
            "placement move --to big -- -odd",
            "queue declare jobs --max-deliveries 5 --lease 30s --dead-letter failed",
            "queue declare jobs --max-length 1000 --max-bytes 1GiB --overflow drop-head --message-ttl 1d",
            "queue list --json",
            "queue --endpoint a:1,b:2 show jobs",
            "queue show jobs --endpoint a:1 --timeout 5s",
            "queue update jobs --backoff-initial 1s --backoff-max 10m",
            "queue declare jobs --priority-ageing 1m --group-concurrency 3 --group-weight a=5 --group-weight b=2",
            "queue declare jobs --single-active-consumer --dedup-window 10m --dedup-max-ids 1000",
            "queue declare jobs --dead-letter-exchange dead --dead-letter-key jobs.dead",
            "queue update jobs --single-active-consumer=false",
            "queue update jobs --no-group-weights",
            "queue purge jobs",
            "queue purge jobs --state ready,delayed,dead",
            "queue pause jobs --json",
            "queue delete jobs --if-empty --if-unused",
            "publish jobs --body hello --delay 10s --ttl 5m --header a=b --header c=d=e",
            "publish jobs --file -",
            "publish jobs --body a --deliver-at 1796083200123 --priority 9",
            "publish --exchange orders --body a",
            "publish jobs --count 1000 --size 1KiB",
            "lease jobs --max 10 --wait 5s --json",
            "ack t1 t2",
            "nack t1 --delay 5s --reason no",
            "release t1",
            "dead-letter t1 --reason never",
            "extend t1 --by 30s",
            "consume jobs --prefetch 64 --count 3 --exec true",
            "consume jobs --until-empty",
            "consume jobs --priority -5",
            "consume jobs --idle-exit 10s",
            "exchange declare orders --kind headers --alternate unrouted --dedup-max-ids 10",
            "bind orders jobs",
            "bind orders jobs --header a=b --header c=d --present e --any",
            "unbind orders --to-exchange audit",
            "browse jobs --state ready,leased --newer-than 5m --group a --dedup-id b --id 1-0 --id 2-0",
            "browse jobs --redrive 17 --body --limit 10 --from 5 --at 127.0.0.1:7400",
            "message get jobs 17-0 --local",
            "message delete jobs 17-0 17-1 --dedup-id a --dedup-id b",
            "message cancel jobs --dedup-id a",
            "redrive jobs --id 17-0 --to other --json",
            "redrive jobs --rate 50",
            "redrive undo jobs 17",
            "redrive -- undo",
            "redrive undo jobs 17 --vhost shop",
            "transact --publish a=b=c",
            "cluster status",
            "cluster add 10.0.0.4:7401",
            "cluster remove 4",
            "cluster transfer-leader",
            "cluster transfer-leader node-2",
            "cluster snapshot",
            "cluster snapshot 127.0.0.1:7400",
        ] {
            assert!(parse(line).is_ok(), "{line}: {}", parse(line).unwrap_err());
        }
    }

    #[test]
    fn debug_output_has_no_password() {
        let command = format!("{:?}", parse("user add alice --password -s3cret").unwrap());
        assert!(
            command.contains("alice") && !command.contains("s3cret"),
            "{command}"
        );
    }

    #[test]
    fn what_makes_no_sense_is_a_usage_error() {
        for line in [
            "publish jobs a --body b",
            "publish jobs a --exchange orders",
            "publish jobs --lines --dedup-id a",
            "publish jobs --body a --file b",
            "publish jobs --body a --size 1KiB",
            "publish jobs --body a --header novalue",
            "publish jobs --body a --delay soon",
            "publish --body a",
            "publish jobs --routing-key a --body a",
            "publish jobs --mandatory --body a",
            "publish jobs --body a --priority 10",
            "publish jobs --body a --deliver-at tomorrow",
            "exchange declare orders",
            "exchange declare orders --kind round-robin",
            "exchange update orders",
            "bind orders",
            "bind orders jobs --to-exchange audit",
            "bind orders jobs --any",
            "bind orders jobs --header novalue",
            "unbind orders",
            "queue update jobs --no-group-weights --group-weight a=5",
            "queue declare jobs --group-weight a",
            "queue declare jobs --group-weight a=1001",
            "queue declare jobs --single-active-consumer=perhaps",
            "queue purge jobs --state leased",
            "queue purge jobs --state ,",
            "browse",
            "browse jobs --state expired",
            "read events --from yesterday",
            "read events --match-unfiltered",
            "queue trim events",
            "queue trim events --all --before 5",
            "replay jobs --continue=",
            "browse jobs --reason sadness",
            "browse jobs --limit 0",
            "browse jobs --local --at a:1",
            "message get jobs",
            "message get jobs 17-0 --dedup-id a",
            "message delete jobs",
            "message move jobs 17-0",
            "message reschedule jobs 17-0",
            "message reschedule jobs 17-0 --delay 5s --deliver-at 1796083200",
            "redrive",
            "redrive jobs --rate fast",
            "redrive jobs --max 0",
            "redrive undo jobs",
            "redrive undo jobs 17 18",
            "redrive undo jobs first",
            "trace",
            "trace 17-0 --dedup-id a",
            "trace --header novalue",
            "transact",
            "transact --publish nobody",
            "delayed list",
            "ack",
            "extend t1",
            "lease jobs --max 0",
            "consume jobs --prefetch 70000",
            "queue declare",
            "queue update jobs",
            "queue declare jobs --overflow perhaps",
            "cluster remove",
            "placement create orders --partitions 0",
            "placement default",
            "placement move",
            "placement move jobs",
            "placement move --to big",
            "placement move jobs --all --to big",
            "placement move jobs --cancel",
            "placement move --cancel --to big",
            "placement move --cancel --dry-run",
        ] {
            let error = parse(line).expect_err(line);
            assert_eq!(error.exit_code(), 2, "{line}");
        }
    }

    #[test]
    fn every_command_has_an_example_that_can_be_typed() {
        let mut commands = vec![Program::command()];
        let mut examples = 0;
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands().cloned());
            if command.has_subcommands() && command.get_after_help().is_none() {
                continue;
            }
            let help = command.get_after_help().map_or_default(ToString::to_string);
            let lines: Vec<_> = help.lines().filter_map(|line| line.strip_prefix("  ")).collect();
            assert!(!lines.is_empty(), "{} has no example", command.get_name());
            for line in lines {
                assert!(
                    line.contains(command.get_name()) || line.contains("message cancel"),
                    "{line}"
                );
                let parsed = Program::try_parse_from(words(line));
                assert!(parsed.is_ok(), "{line}: {}", parsed.unwrap_err());
                examples += 1;
            }
        }
        assert!(examples > 40, "only {examples} are left");
    }

    /// The words of a line, as a shell splits it: single quotes are all it has.
    fn words(line: &str) -> Vec<String> {
        let mut words = vec![String::new()];
        for (n, part) in line.split('\'').enumerate() {
            if n % 2 == 1 {
                words.last_mut().unwrap().push_str(part);
                continue;
            }
            for (m, piece) in part.split(' ').enumerate() {
                if m > 0 {
                    words.push(String::new());
                }
                words.last_mut().unwrap().push_str(piece);
            }
        }
        words.retain(|word| !word.is_empty());
        words
    }

    #[test]
    fn every_command_is_in_one_group() {
        let mut grouped: Vec<_> = COMMAND_GROUPS
            .iter()
            .flat_map(|(_, names)| *names)
            .copied()
            .collect();
        let program = Program::command();
        let mut names: Vec<_> = program.get_subcommands().map(clap::Command::get_name).collect();
        grouped.sort_unstable();
        names.sort_unstable();
        assert_eq!(grouped, names);
    }
}
