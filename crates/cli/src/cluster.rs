//! `quorate cluster …`

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::{Error, Member, NodeDetails};
use serde_json::json;

use crate::exit::{Class, Failure, quoted};
use crate::json::{Answers, leader, machine_version, member_id};
use crate::options::{Context, Options};
use crate::table::{Align, table};
use crate::values::{bytes, span};
use crate::{backup, json};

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
    /// Show the status that each node reports
    #[command(after_help = "Example:\n  quorate cluster status")]
    Status,
    /// Add a node that was started without peers and is waiting to join
    #[command(after_help = "Example:\n  quorate cluster add 10.0.0.4:7401")]
    Add {
        /// Peer address of the new node, as host:port
        peer_address: String,
    },
    /// Remove a member permanently; its id is never reused
    #[command(after_help = "Example:\n  quorate cluster remove node-4")]
    Remove {
        /// Id, name or client address of the member
        node: String,
    },
    /// Transfer leadership to another voter
    #[command(after_help = "Example:\n  quorate cluster transfer-leader node-2")]
    TransferLeader {
        /// Id, name or client address of the new leader [default: the most up-to-date voter]
        node: Option<String>,
    },
    /// Write all queues and messages to a file, for `quorate serve --restore`
    #[command(after_help = "Example:\n  quorate cluster backup quorate.backup")]
    Backup {
        /// File to write; an existing file is replaced only when the new backup is complete
        file: PathBuf,
    },
    /// Write a snapshot now
    #[command(after_help = "Example:\n  quorate cluster snapshot")]
    Snapshot {
        /// Client addresses of the nodes [default: all that respond]
        address: Vec<String>,
    },
}

/// Default timeout of operations whose duration depends on the amount of data.
const PATIENT: Duration = Duration::from_secs(300);

pub(crate) async fn run(args: ClusterArgs, context: &Context) -> Result<(), Failure> {
    match args.command {
        ClusterCommand::Status => status(context).await,
        ClusterCommand::Add { peer_address } => add(&peer_address, context).await,
        ClusterCommand::Remove { node } => remove(&node, context).await,
        ClusterCommand::TransferLeader { node } => transfer_leader(node.as_deref(), context).await,
        ClusterCommand::Backup { file } => {
            backup::run(&file, &context.patient_client(PATIENT), context).await
        }
        ClusterCommand::Snapshot { address } => snapshot(address, context).await,
    }
}

async fn status(context: &Context) -> Result<(), Failure> {
    let answers = answers(context).await?;
    context
        .output
        .show(|| json::cluster_status(&answers), || status_text(&answers))?;
    match leader(&answers) {
        Some(_) => Ok(()),
        None => Err(Failure::Partly {
            class: Class::Unreachable,
            message:
                "there is no leader: a majority of the voters must be running and able to reach each other"
                    .to_owned(),
        }),
    }
}

/// The status of each node. Fails if no node responds.
async fn answers(context: &Context) -> Result<Answers, Failure> {
    let mut answers = context.client.cluster().details_all().await;
    if let Some((_, Err(error))) = answers.first()
        && answers.iter().all(|(_, answer)| answer.is_err())
    {
        return Err(error.clone().into());
    }
    // The same node may have been asked at several addresses.
    let mut seen = Vec::new();
    answers.retain(|(_, answer)| match answer {
        Ok(status) if seen.contains(&status.node_id) => false,
        Ok(status) => {
            seen.push(status.node_id);
            true
        }
        Err(_) => true,
    });
    if context.endpoints_guessed {
        // The endpoints are defaults, so an unreachable one is reported only if it is a member.
        let members: Vec<_> = answers
            .iter()
            .filter_map(|(_, answer)| answer.as_ref().ok())
            .collect();
        let is_member = |address: &str| {
            members
                .iter()
                .flat_map(|status| &status.members)
                .any(|member| member.client_address == address)
        };
        let silent_strangers: Vec<_> = answers
            .iter()
            .filter(|(address, answer)| answer.is_err() && !is_member(address))
            .map(|(address, _)| address.clone())
            .collect();
        answers.retain(|(address, _)| !silent_strangers.contains(address));
    }
    Ok(answers)
}

/// The nodes that answered.
fn answering(answers: &Answers) -> impl Iterator<Item = (&String, &NodeDetails)> {
    answers
        .iter()
        .filter_map(|(address, answer)| Some((address, answer.as_ref().ok()?)))
}

/// The machine version, and the nodes that keep it from being raised.
fn version_text(answers: &Answers) -> String {
    let in_force = machine_version(answers).unwrap_or(1);
    let supported = answering(answers).map(|(_, node)| node.machine_version_max);
    let newest = supported.max().unwrap_or(in_force);
    let mut text = format!("\nMachine version {in_force}.");
    if newest > in_force {
        text += &format!(" Version {newest} is activated once every member is running and supports it.");
        for (address, node) in answering(answers).filter(|(_, node)| node.machine_version_max < newest) {
            text += &format!(
                "\n{address} supports versions up to {}.",
                node.machine_version_max
            );
        }
    }
    text + "\n"
}

/// A table of each node's disk use, with an explanation of each part.
fn disk_text(answers: &Answers) -> String {
    let columns = [
        ("ADDRESS", Align::Left),
        ("PART", Align::Left),
        ("ON DISK", Align::Right),
        ("IN USE", Align::Right),
        ("WHY", Align::Left),
    ];
    let why = |part: &str| match part {
        "log" => {
            "entries since the last snapshot, plus some for lagging followers; sled frees unused space at the next start, segments 16 MiB at a time"
        }
        "contents" => {
            "bodies of messages whose log entries were purged, some in former log files; a file is freed when a snapshot finds it mostly unused"
        }
        "snapshots" => "the state as of the last snapshot; two copies while a new one is written",
        "journal" => "message history for `quorate trace`; limited by journal-bytes and journal-age",
        _ => "",
    };
    let rows: Vec<_> = answering(answers)
        .flat_map(|(address, status)| {
            status.disk.iter().map(move |part| {
                [
                    address.clone(),
                    part.part.clone(),
                    bytes(part.disk_bytes),
                    part.live_bytes.map_or_else(|| "-".to_owned(), bytes),
                    why(&part.part).to_owned(),
                ]
            })
        })
        .collect();
    if rows.is_empty() {
        return String::new();
    }
    table(columns, &rows)
}

fn status_text(answers: &Answers) -> String {
    let columns = [
        ("NODE", Align::Left),
        ("ADDRESS", Align::Left),
        ("ROLE", Align::Left),
        ("ID", Align::Right),
        ("TERM", Align::Right),
        ("APPLIED", Align::Right),
        ("SNAPSHOT", Align::Right),
        ("LOG", Align::Right),
        ("DISK", Align::Right),
        ("UP", Align::Right),
        ("VERSION", Align::Left),
    ];
    let members = || {
        answers
            .iter()
            .filter_map(|(_, answer)| answer.as_ref().ok())
            .flat_map(|s| &s.members)
    };
    let rows: Vec<_> = answers
        .iter()
        .map(|(address, answer)| {
            let known = members().find(|member| match answer {
                Ok(status) => member.node_id == status.node_id,
                Err(_) => member.client_address == *address,
            });
            let name = known.map_or("-", |member| member.name.as_str()).to_owned();
            match answer {
                Ok(status) => [
                    name,
                    address.clone(),
                    status.role.clone(),
                    status.node_id.to_string(),
                    status.term.to_string(),
                    status.applied_index.to_string(),
                    status.snapshot_index.to_string(),
                    bytes(status.log_bytes),
                    bytes(status.disk_bytes),
                    span(Duration::from_secs(status.uptime.as_secs())),
                    status.version.clone(),
                ],
                Err(_) => {
                    let mut row = std::array::from_fn(|_| "-".to_owned());
                    row[0] = name;
                    row[1].clone_from(address);
                    row[2] = "silent".to_owned();
                    row[3] = known.map_or_else(|| "-".to_owned(), |member| member.node_id.to_string());
                    row
                }
            }
        })
        .collect();
    let mut text = table(columns, &rows);
    let disk = disk_text(answers);
    if !disk.is_empty() {
        text.push_str(&format!("\n{disk}"));
    }
    text.push_str(&version_text(answers));
    for (address, answer) in answers {
        let member = members().find(|member| member.client_address == *address);
        if let Some(problem) = problem_text(address, answer, member) {
            text.push_str(&format!("\n{problem}\n"));
        }
    }
    let leading = leader(answers).and_then(|(_, leader)| leader.as_ref().ok());
    for (address, node) in answering(answers).filter(|(_, node)| !node.cluster_id.is_empty()) {
        if leading.is_some_and(|leader| leader.cluster_id != node.cluster_id) {
            text.push_str(&format!(
                "\n{address} belongs to another cluster than the leader. To bring it into this one, stop it, empty its \
                 data directory, start it, and run `quorate cluster add` with its peer address.\n"
            ));
        }
    }
    let refusing = leading.and_then(|leader| leader.alarm.as_ref());
    if let Some(alarm) = refusing.or_else(|| answering(answers).find_map(|(_, node)| node.alarm.as_ref())) {
        let effect = if refusing.is_some() {
            "Publishes are refused"
        } else {
            "A node is low on disk space or memory"
        };
        text.push_str(&format!(
            "\n{effect}: {alarm}. Consume or purge messages, or give the node more disk space or memory.\n"
        ));
    }
    text.extend(lost_majority_text(answers));
    text
}

/// Recovery advice, if there is no leader and no majority of the voters responds with its data.
fn lost_majority_text(answers: &Answers) -> Option<String> {
    let (address, best) = answering(answers).max_by_key(|(_, node)| node.last_log_index)?;
    let voters: Vec<_> = best.members.iter().filter(|member| member.voter).collect();
    let answers_as = |member: &&&Member| answering(answers).any(|(_, node)| node.node_id == member.node_id);
    let present = voters.iter().filter(answers_as).count();
    (leader(answers).is_none() && !voters.is_empty() && present <= voters.len() / 2).then(|| {
        format!(
            "\nThere is no majority: {present} of {} voters answer with their data. Start the others. If their data is \
             lost forever, stop all nodes, start {address} once with `quorate serve --force-new-cluster` and its usual \
             flags, and add empty nodes with `quorate cluster add`.\n",
            voters.len()
        )
    })
}

/// Describes a node's problem and how to repair it. `member` is the member registered at `address`.
fn problem_text(
    address: &str,
    answer: &Result<NodeDetails, Error>,
    member: Option<&Member>,
) -> Option<String> {
    let peer = member.map_or("PEER_ADDRESS", |member| &member.peer_address);
    let add = format!("`quorate cluster add {}`", quoted(peer));
    let node = match (answer, member) {
        (Ok(node), _) => node,
        (Err(error), None) => return Some(silence_text(address, error)),
        (Err(error), Some(member)) => {
            return Some(format!(
                "{}\nStart it again. If its data is lost, start it empty and run {add}; if it will not return, run \
                 `quorate cluster remove {}`. Both need a majority.",
                silence_text(address, error),
                quoted(&member.name)
            ));
        }
    };
    if let Some(how) = &node.diverged {
        Some(format!(
            "{address} has diverged and serves no clients: {how}.\n\
             Stop it, empty its data directory, start it, and run {add}."
        ))
    } else if member.is_some_and(|member| member.node_id != node.node_id) && node.role == "waiting" {
        Some(format!(
            "{address} has lost its data, and is not a member any more. Run {add}."
        ))
    } else {
        node.not_ready
            .as_ref()
            .map(|why| format!("{address} is not ready: {why}."))
    }
}

/// Why a node did not answer.
pub(crate) fn silence_text(address: &str, error: &Error) -> String {
    let cause = match error {
        Error::Unreachable { cause, .. } => cause.clone(),
        error => error.to_string(),
    };
    format!("{address} does not answer: {cause}")
}

async fn add(peer_address: &str, context: &Context) -> Result<(), Failure> {
    let client = context.patient_client(PATIENT);
    let node_id = client.cluster().add(peer_address).await?;
    context.output.show(
        || json!({ "node_id": node_id.to_string(), "peer_address": peer_address }),
        || format!("node {node_id} at {peer_address} is a voter now\n"),
    )
}

async fn remove(node: &str, context: &Context) -> Result<(), Failure> {
    let node_id = resolve(node, context).await?;
    context.client.cluster().remove(node_id).await?;
    context.output.show(
        || json!({ "node_id": node_id.to_string() }),
        || format!("node {node_id} removed\n"),
    )
}

async fn transfer_leader(node: Option<&str>, context: &Context) -> Result<(), Failure> {
    let to = match node {
        Some(node) => Some(resolve(node, context).await?),
        None => None,
    };
    let leader = context.client.cluster().transfer_leader(to).await?;
    context.output.show(
        || json!({ "node_id": leader.node_id.to_string(), "client_address": leader.client_address }),
        || format!("node {} at {} leads now\n", leader.node_id, leader.client_address),
    )
}

/// The id of a member that is named by id, name or client address.
async fn resolve(node: &str, context: &Context) -> Result<u64, Failure> {
    let status = context.client.cluster().status().await?;
    member_id(node, &status).ok_or_else(|| {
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
        let answers = answers(context).await?;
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
                eprintln!("quorate: {address}: {error}");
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

#[cfg(test)]
mod tests {
    use quorate_client::Sought;

    use quorate_client::NodeStatus;

    use super::*;

    fn member(node_id: u64, name: &str, client_address: &str) -> Member {
        Member {
            node_id,
            name: name.to_owned(),
            client_address: client_address.to_owned(),
            voter: true,
            ..Default::default()
        }
    }

    fn cluster() -> Answers {
        let members = vec![
            member(11, "a", "h:1"),
            member(22, "b", "h:2"),
            member(33, "b", "h:3"),
        ];
        let leader = NodeStatus {
            cluster_id: "c0ffee".to_owned(),
            node_id: 11,
            role: "leader".to_owned(),
            term: 4,
            members,
            version: "0.1.0".to_owned(),
            uptime: Duration::from_millis(61_400),
            ..Default::default()
        };
        let silent = Err(Error::Unreachable {
            who: Sought::Node("h:2".to_owned()),
            cause: "connection refused".to_owned(),
            request_id: None,
        });
        let mut details = NodeDetails::default();
        details.status = leader;
        vec![("h:1".to_owned(), Ok(details)), ("h:2".to_owned(), silent)]
    }

    #[test]
    fn a_silent_node_is_shown_with_what_the_others_know() {
        let text = status_text(&cluster());
        let lines: Vec<_> = text.lines().collect();
        assert!(lines[0].starts_with("NODE  ADDRESS  ROLE    ID"), "{text}");
        assert!(lines[1].starts_with("a     h:1      leader  11     4"), "{text}");
        assert!(lines[1].ends_with("1m 1s  0.1.0"), "{text}");
        assert!(lines[2].starts_with("b     h:2      silent  22     -"), "{text}");
        assert!(text.contains("h:2 does not answer: connection refused"));
    }

    #[test]
    fn the_status_in_json_names_the_leader() {
        let value = json::cluster_status(&cluster());
        assert_eq!(value["cluster_id"], "c0ffee");
        assert_eq!(value["leader"], "h:1");
        assert_eq!(value["nodes"][0]["uptime_ms"], 61_400);
        assert!(value["nodes"][1]["error"].is_string());
    }

    #[test]
    fn a_member_has_three_names() {
        let answers = cluster();
        let status = answers[0].1.as_ref().unwrap();
        assert_eq!(member_id("11", status), Some(11));
        assert_eq!(member_id("a", status), Some(11));
        assert_eq!(member_id("h:3", status), Some(33));
        assert_eq!(member_id("b", status), None, "two are called that");
        assert_eq!(member_id("nobody", status), None);
    }
}
