//! `quorate cluster …`

pub(crate) mod history;
mod recover;
mod safe_to_stop;
mod switch;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::{Error, NodeStatus};
use serde_json::json;

use crate::exit::{Class, Failure};
use crate::json::{Rebalance, member_id};
use crate::options::{Context, Options};
use crate::placement::progress::Progress;
use crate::values::{client_address, peer_address};
use crate::{backup, status};

/// Arguments of `cluster`.
#[derive(Debug, Args)]
pub struct ClusterArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Show the health of the cluster and of each node, and the shards, queues, exchanges and schedules that need attention
    #[command(after_help = "Example:\n  quorate cluster status")]
    Status {
        /// Also show node ids, log indexes, what uses the disk, and all findings
        #[arg(long, visible_alias = "disk")]
        details: bool,
    },
    /// Show message rates and depths over time, summed over all queues
    #[command(after_help = "Example:\n  quorate cluster history --range 1h")]
    History(history::HistoryArgs),
    /// List elections, alarms, changes of members and closed connections, newest first
    #[command(after_help = "Example:\n  quorate cluster events --kind election,alarm")]
    Events(history::EventsArgs),
    /// Add a node that is waiting to join, and wait until it has caught up and all shards have their replicas
    #[command(
        after_help = "Examples:\n  quorate cluster add 10.0.0.4:7401\n  quorate cluster add dr-1:7401 --standby"
    )]
    Add {
        /// Peer address of the new node, as host:port
        #[arg(value_parser = peer_address)]
        peer_address: String,
        /// Add it as a standby, which has all data, never votes and serves no clients
        #[arg(long)]
        standby: bool,
        /// Skip the check that the nodes can serve all that is served now
        #[arg(long)]
        force: bool,
    },
    /// Make these members the voters and all others standbys, without losing a message, and wait until that is done
    #[command(after_help = "Example:\n  quorate cluster switch dr-1 dr-2 dr-3")]
    Switch {
        /// Ids, names or client addresses of the new voters
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Skip the check that the nodes can serve all that is served now
        #[arg(long)]
        force: bool,
        /// Return once it has started
        #[arg(long)]
        no_wait: bool,
    },
    /// Move the shard replicas of a member to other nodes, and remove it permanently; its id is never reused
    #[command(after_help = "Example:\n  quorate cluster remove node-4")]
    Remove {
        /// Id, name or client address of the member
        node: String,
        /// Skip the check that the nodes can serve all that is served now
        #[arg(long)]
        force: bool,
        /// Cancel a removal that waits for replicas to move; those that have moved stay where they are
        #[arg(long, conflicts_with = "force")]
        cancel: bool,
    },
    /// Continue without nodes that are lost for good, from the best surviving copy of each Raft group; this can lose confirmed messages
    #[command(
        after_help = "Examples:\n  quorate cluster recover --lost node-2,node-3 --dry-run\n  quorate cluster recover --lost node-2,node-3"
    )]
    Recover(recover::RecoverArgs),
    /// Check that the other nodes can serve all that is served now without a member; exits with 1 if not
    #[command(after_help = "Example:\n  quorate cluster safe-to-stop node-2 --wait")]
    SafeToStop {
        /// Id, name or client address of the member
        node: String,
        /// Wait until it is safe, for up to --timeout [default: no limit]
        #[arg(long)]
        wait: bool,
    },
    /// Spread the replicas and leaders of shards evenly over the nodes, and show the progress
    #[command(after_help = "Example:\n  quorate cluster rebalance")]
    Rebalance {
        /// Skip the check that the nodes can serve all that is served now
        #[arg(long)]
        force: bool,
        /// Return once it has started
        #[arg(long)]
        no_wait: bool,
    },
    /// Transfer leadership to another voter
    #[command(after_help = "Example:\n  quorate cluster transfer-leader node-2")]
    TransferLeader {
        /// Id, name or client address of the new leader [default: the most up-to-date voter]
        node: Option<String>,
    },
    /// Write all queues and messages to a file, for `quorate serve --restore`
    #[command(
        after_help = "Examples:\n  quorate cluster backup quorate.backup\n  quorate cluster backup - --from dr-1"
    )]
    Backup {
        /// File to write, or - for standard output; an existing file is replaced only when the new backup is complete
        file: PathBuf,
        /// Id, name or client address of a standby that serves the backup [default: the leader serves it]
        #[arg(long, value_name = "STANDBY")]
        from: Option<String>,
        /// Leave out the shards that have no leader, with their messages, rather than wait for them
        #[arg(long)]
        skip_unavailable: bool,
    },
    /// Write a snapshot now
    #[command(after_help = "Example:\n  quorate cluster snapshot")]
    Snapshot {
        /// Client addresses of the nodes [default: all that respond]
        #[arg(value_parser = client_address)]
        address: Vec<String>,
    },
}

/// Default timeout of operations whose duration depends on the amount of data.
const PATIENT: Duration = Duration::from_secs(300);

pub(crate) async fn run(args: ClusterArgs, context: &Context) -> Result<(), Failure> {
    match args.command {
        ClusterCommand::Status { details } => status::run(details, context).await,
        ClusterCommand::History(args) => history::history(None, args, context).await,
        ClusterCommand::Events(args) => history::events(args, context).await,
        ClusterCommand::Add {
            peer_address,
            standby,
            force,
        } => add(&peer_address, standby, force, context).await,
        ClusterCommand::Switch {
            nodes,
            force,
            no_wait,
        } => switch::run(&nodes, force, no_wait, context).await,
        ClusterCommand::Remove {
            node, cancel: true, ..
        } => cancel_removal(&node, context).await,
        ClusterCommand::Remove { node, force, .. } => remove(&node, force, context).await,
        ClusterCommand::Recover(args) => recover::run(args, context).await,
        ClusterCommand::SafeToStop { node, wait } => safe_to_stop::run(&node, wait, context).await,
        ClusterCommand::Rebalance { force, no_wait } => rebalance(force, no_wait, context).await,
        ClusterCommand::TransferLeader { node } => transfer_leader(node.as_deref(), context).await,
        ClusterCommand::Backup {
            file,
            from,
            skip_unavailable,
        } => {
            let standby = match from {
                Some(node) => Some(address_of(&node, context).await?),
                None => None,
            };
            let source = backup::Source {
                client: context.patient_client(PATIENT),
                standby,
                skip_unavailable,
            };
            backup::run(&file, &source, context).await
        }
        ClusterCommand::Snapshot { address } => snapshot(address, context).await,
    }
}

async fn add(peer_address: &str, is_standby: bool, force: bool, context: &Context) -> Result<(), Failure> {
    let cluster = context.patient_client(PATIENT).cluster().force(force);
    let (node_id, role) = match is_standby {
        true => (cluster.add_standby(peer_address).await?, "standby"),
        false => (cluster.add(peer_address).await?, "voter"),
    };
    context.output.show(
        || json!({ "node_id": node_id.to_string(), "peer_address": peer_address }),
        || format!("node {node_id} at {peer_address} is a {role} now\n"),
    )
}

async fn remove(node: &str, force: bool, context: &Context) -> Result<(), Failure> {
    let status = context.client.cluster().status().await?;
    let node_id = find_member(node, &status)?;
    let voters = Vec::from_iter(
        status
            .members
            .iter()
            .filter(|member| member.voter)
            .map(|member| member.node_id),
    );
    if voters.contains(&node_id) {
        warn_of_one_voter(voters.len() - 1);
    }
    match context.client.cluster().force(force).remove(node_id).await {
        Err(unknown @ Error::Unknown { .. }) => await_removal(node_id, unknown, context).await?,
        result => result?,
    }
    context.output.show(
        || json!({ "node_id": node_id.to_string() }),
        || format!("node {node_id} removed\n"),
    )
}

async fn cancel_removal(node: &str, context: &Context) -> Result<(), Failure> {
    let node_id = resolve(node, context).await?;
    context.client.cluster().cancel_removal(node_id).await?;
    context.output.show(
        || json!({ "node_id": node_id.to_string() }),
        || format!("node {node_id} stays a member; `quorate cluster rebalance` gives it replicas again\n"),
    )
}

/// Before a step that leaves this many voters.
fn warn_of_one_voter(voters: usize) {
    if voters == 1 {
        note!(
            "quorate: warning: this leaves one voter, so the loss of that node can lose confirmed messages"
        );
    }
}

/// Waits while a node's replicas move. Fails with `unknown` if the node is a member and is not being drained.
async fn await_removal(node_id: u64, unknown: Error, context: &Context) -> Result<(), Failure> {
    let (cluster, mut progress) = (context.client.cluster(), Progress::new(context, None));
    let Ok(mut all) = cluster.placements().await else {
        return Err(unknown.into());
    };
    while all.draining_node_ids.contains(&node_id) {
        all = progress.follow("removal").await?;
    }
    match cluster.status().await {
        Ok(status) if status.members.iter().all(|member| member.node_id != node_id) => Ok(()),
        _ => Err(unknown.into()),
    }
}

async fn rebalance(force: bool, no_wait: bool, context: &Context) -> Result<(), Failure> {
    let mut progress = Progress::new(context, None);
    let mut moves_left = context.client.cluster().force(force).rebalance().await?;
    if !no_wait {
        while progress.follow("rebalance").await?.rebalancing {}
        moves_left = 0;
    }
    context.output.show(
        || Rebalance { moves_left },
        || match moves_left {
            0 => "replicas and leaders are balanced\n".to_owned(),
            count => format!(
                "rebalance started, moves left: {count}; `quorate placement list` shows its progress\n"
            ),
        },
    )
}

async fn transfer_leader(node: Option<&str>, context: &Context) -> Result<(), Failure> {
    let to = match node {
        Some(node) => Some(resolve(node, context).await?),
        None => None,
    };
    let leader = context.client.cluster().transfer_leader(to).await?;
    context.output.show(
        || &leader,
        || {
            format!(
                "node {} at {} is the leader\n",
                leader.node_id, leader.client_address
            )
        },
    )
}

/// The id of a member that is named by id, name or client address.
pub(crate) async fn resolve(node: &str, context: &Context) -> Result<u64, Failure> {
    find_member(node, &context.client.cluster().status().await?)
}

/// The address at which a member answers. It needs no leader.
async fn address_of(node: &str, context: &Context) -> Result<String, Failure> {
    let answers = status::answers(context).await?;
    let node_id = find_member(node, &crate::json::latest_status(answers.clone())?)?;
    let mut found = answers
        .into_iter()
        .filter(|(_, it)| it.as_ref().is_ok_and(|it| it.node_id == node_id));
    found
        .next()
        .map(|(address, _)| address)
        .ok_or_else(|| Failure::Partly {
            class: Class::Unreachable,
            message: format!("{node} does not answer; see `quorate cluster status`"),
        })
}

fn find_member(node: &str, status: &NodeStatus) -> Result<u64, Failure> {
    member_id(node, status).ok_or_else(|| {
        let known: Vec<_> = status
            .members
            .iter()
            .map(|member| format!("{} ({})", member.node_id, member.name))
            .collect();
        Failure::Usage(format!(
            "no member is called {node:?}; the members are: {}",
            known.join(", ")
        ))
    })
}

async fn snapshot(addresses: Vec<String>, context: &Context) -> Result<(), Failure> {
    let addresses = if addresses.is_empty() {
        let answers = status::answers(context).await?;
        answers
            .into_iter()
            .filter(|(_, answer)| answer.is_ok())
            .map(|(address, _)| address)
            .collect()
    } else {
        addresses
    };
    let client = context.patient_client(PATIENT);
    let mut worst = Class::Ok;
    let mut failed = 0;
    for address in &addresses {
        match client.cluster().snapshot(address).await {
            Ok(index) => context.output.show(
                || json!({ "address": address, "snapshot_index": index }),
                || format!("{address}: snapshot up to log index {index}\n"),
            )?,
            Err(error) => {
                note!("quorate: {address}: {error}");
                worst = worst.max(Class::of(&error));
                failed += 1;
            }
        }
    }
    if failed == 0 {
        return Ok(());
    }
    Err(Failure::Partly {
        class: worst,
        message: format!("{failed} of {} snapshots failed", addresses.len()),
    })
}
