//! The `quorate` program: the broker node and its command line.
//!
//! [`serve`] runs a node from startup to shutdown. `dev`, `demo` and `bench` start nodes as child processes of this
//! same binary. The operator commands are clients and come from `quorate-cli`.

use std::num::NonZeroU8;
use std::process::ExitCode;
use std::time::Duration;

use anstream::print;
use quorate_node::Node;
use tracing::info;

mod allocator;
mod arguments;
mod build_info;
mod cluster_secret;
mod commands;
mod completions;
mod config;
mod definitions;
mod demo;
mod descriptors;
mod dev;
mod exit;
mod first_user;
mod gateways;
mod hyphens;
mod log_engine;
mod marker;
mod output;
mod protocols;
mod rabbitmq;
mod ready_file;
mod recovery;
mod runtime;
mod salvage;
mod security;
mod settings;
mod signals;
mod telemetry;
mod text_file;
mod tls_init;
mod transition;

use commands::{Cli, Command};
use config::{Config, ServeArgs};
use exit::{Exit, Fatal};
use gateways::Listeners;
use rabbitmq::tools::{self, Control};
use ready_file::Ready;
use signals::Signals;

/// A command may block on its terminal or a pipe, and a second thread keeps its connections alive.
const OPERATOR_THREADS: NonZeroU8 = NonZeroU8::new(2).unwrap();

/// Connections wait this long for the set-up. A longer one may lack a leader, so the operator is served meanwhile.
const SET_UP_WITHIN: Duration = Duration::from_secs(3);

fn main() -> ExitCode {
    let code = run_command();
    output::flush();
    code
}

fn run_command() -> ExitCode {
    // These have RabbitMQ's conventions for arguments and exit codes.
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next().is_some_and(|first| first == tools::COMMAND) {
        return tools::run(arguments);
    }
    let threads = runtime::default_threads();
    match Cli::from_command_line().command {
        Command::Serve(args) => start(*args).unwrap_or_else(|fatal| exit::report(Err(fatal))),
        Command::Dev(args) => match telemetry::start_output() {
            Ok(()) => runtime::run(threads, async { exit::report(dev::run(args).await) }),
            Err(fatal) => exit::report(Err(fatal)),
        },
        Command::Demo(args) => runtime::run(threads, async { exit::report(demo::run(args).await) }),
        Command::Secret(command) => exit::report(cluster_secret::run(command)),
        Command::Tls(command) => exit::report(tls_init::run(command)),
        Command::VerifyBackup(args) => exit::report(recovery::verify(&args)),
        Command::Salvage(args) => {
            let salvage = async |client| Box::pin(salvage::run(&args, client)).await;
            runtime::run(
                OPERATOR_THREADS,
                quorate_cli::run_external(&args.options, salvage),
            )
        }
        Command::Completions(args) => exit::report(completions::completions(&args)),
        Command::Man(args) => exit::report(completions::man(&args)),
        Command::Bench { args, engine, login } => runtime::run(threads, async {
            let report = if args.json {
                exit::report_as_json
            } else {
                exit::report
            };
            report(commands::bench(args, engine, &login).await)
        }),
        Command::Operator(command) => runtime::run(OPERATOR_THREADS, quorate_cli::run(*command)),
    }
}

fn start(args: ServeArgs) -> Result<ExitCode, Fatal> {
    telemetry::start_output()?;
    // Load the configuration and start logging.
    if let Some(parent) = args.die_with_parent {
        signals::die_with_parent(parent)?;
    }
    let print_config = args.print_config;
    let mut config = args.load()?;
    if print_config {
        // Only a warning, because a file may be checked on another machine than its node.
        let unusable = config
            .load_keys()
            .err()
            .map(|fatal| format!("a start would fail here: {fatal}"));
        config.warnings.extend(unusable);
        for warning in &config.warnings {
            anstream::eprintln!("warning: {warning}");
        }
        print!("{}", config.to_toml());
        return Ok(ExitCode::SUCCESS);
    }
    allocator::configure(config.memory_max());
    telemetry::start(&config.log, config.log_format)?;
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    config.load_keys()?;
    // Before the signals are caught, so that Ctrl-C ends the wait for a pipe.
    let backup = config.prepare_recovery()?;
    Ok(runtime::run(config.threads, async {
        exit::report_and_end(serve(config, backup).await)
    }))
}

async fn serve(config: Config, backup: recovery::Prepared) -> Result<(), Fatal> {
    let mut signals = Signals::listen()?;
    let hangups = signals::hangups()?;
    let threads = tokio::runtime::Handle::current().metrics().num_workers();
    info!(version = build_info::VERSION, data = %config.data().display(), threads, "starting");

    // Bind before opening the data, so that a second node started by mistake fails here.
    let listeners = Listeners::bind(&config).await?;
    let (client, http, others) = listeners.addresses();
    let transition = config.secrets.transition();
    transition::begin_for_older_data(&config, transition);
    let node = Node::start_with_secrets(config.node(client)?, config.secrets.clone())
        .await
        .map_err(|error| backup.not_started(config.data(), &error))?;
    drop(backup);
    recovery::finish(config.data());
    if let Ok(failure) = tokio::time::timeout(Duration::ZERO, node.failed()).await {
        return Err(recovery::stopped(&config, node, failure).await);
    }
    let broker = node.broker();
    let start = transition::record_start(&config, &broker).await?;
    let has_data = broker.status().cluster_id.is_some();
    // A mistaken secret would stay valid as a former one, so it is kept only once a cluster has accepted it. Members on loopback may have none.
    let is_member = config.node.is_standalone || has_data;
    let needs_secret = !config.node.peer_listen.ip().to_canonical().is_loopback();
    if (is_member && needs_secret) || config.secrets.all().len() > 1 {
        cluster_secret::keep(&config.secrets.all(), config.data()).await?;
    }
    let ready = Ready {
        pid: std::process::id(),
        client,
        peer: node.peer_addr(),
        http,
        others,
    };
    if let Some(path) = &config.ready_file {
        let ready = ready.clone();
        ready_file::write_optional(path, move |path| ready.write(path))
            .await
            .map_err(|error| Fatal::usage(format!("ready-file {}: {error}", path.display())))?;
    }
    info!(%client, peer = %ready.peer, %http, others = ?ready.others, "listening");
    if let Some(&address) = ready.others.get(protocols::Protocol::Control.row().name) {
        let (pid, token) = (ready.pid, broker.operator_token().0);
        let control = Control { pid, address, token };
        control.write(config.data(), config.pid_file.as_deref()).await?;
    }

    // Probes are answered while the first user waits for a leader.
    broker.set_starting(true);
    let (mut gateways, for_clients) = listeners.serve_health(&broker);
    let _security = security::start(&config, &node, hangups);
    let mut closing = Box::pin(security::close_peer_port(&config, &broker));
    let set_up = async {
        transition::before_clients(&config, transition, &broker).await?;
        first_user::set_up(&config, &broker, start).await?;
        transition::record_set_up(config.data()).await
    };
    let serve_operator = async {
        tokio::time::sleep(SET_UP_WITHIN).await;
        gateways.serve_grpc(&broker);
        gateways.failed().await
    };
    tokio::select! {
        biased;
        set_up = Box::pin(set_up) => set_up?,
        // An empty node has nothing to recover, and may lack the users that close it.
        failed = serve_operator, if has_data => return Err(failed),
        failed = &mut closing => return Err(failed),
        failure = node.failed() => return Err(recovery::stopped(&config, node, failure).await),
        at_once = signals.at_once() => return Err(at_once),
    }

    // Serve until a signal or a failure.
    broker.set_starting(false);
    gateways.serve_clients(for_clients, &broker);
    let signal = tokio::select! {
        signal = signals.next() => signal,
        failure = node.failed() => return Err(recovery::stopped(&config, node, failure).await),
        failed = gateways.failed() => return Err(failed),
        failed = &mut closing => return Err(failed),
    };

    // Shut down gracefully, within the drain timeout.
    info!(%signal, timeout = ?config.drain_timeout, "draining");
    let drain = async {
        gateways.refuse_new();
        node.drain(config.drain_timeout).await;
        gateways.finish().await;
        node.stop().await;
    };
    tokio::select! {
        () = drain => {
            info!("stopped");
            Ok(())
        }
        () = tokio::time::sleep(config.drain_timeout) => Err(Fatal::new(
            Exit::DrainTimeout,
            format!("drain timed out: requests were still in flight after {:?}", config.drain_timeout),
        )),
        at_once = signals.at_once() => Err(at_once),
    }
}
