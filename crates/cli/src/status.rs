//! `quorate cluster status`

mod findings;
mod sites;

use std::time::Duration;

use quorate_client::placement::{Placements, Shard};
use quorate_client::{Error, Member, NodeDetails, Reason};
use serde_json::json;
use tokio::time::Instant;

use self::findings::findings_text;
use crate::body::escaped_line;
use crate::exit::{Class, Failure, quoted};
use crate::json::monitoring::Extended;
use crate::json::{self, Answers, is_replaced, leader, machine_version};
use crate::options::Context;
use crate::placement;
use crate::table::{Align, table, wrapped};
use crate::timestamp::rough;
use crate::values::bytes;

/// The status of the nodes is shown without the findings after this time, plus twice the time that the nodes took to answer.
const FINDINGS_WITHIN: Duration = Duration::from_secs(3);

pub(crate) async fn run(details: bool, context: &Context) -> Result<(), Failure> {
    let began = Instant::now();
    let answers = answers(context).await?;
    let findings_within = FINDINGS_WITHIN + 2 * began.elapsed();
    let findings = async {
        leader(&answers)?;
        Some(context.client.with_timeout(findings_within).findings().await)
    };
    let cluster = context.client.cluster();
    let (findings, placements) = tokio::join!(findings, cluster.placements());
    let shards = Vec::from_iter(placements.iter().flat_map(Placements::shards).cloned());
    let sick = shards.iter().filter(|shard| shard.problem.is_some());
    let mut queues = match &findings {
        Some(Ok(findings)) => findings_text(findings, details),
        Some(Err(error)) => format!("\nThe queues were not checked: {error}\n"),
        None => String::new(),
    };
    let shards_failure = placements.as_ref().err().filter(|error| is_failure(error));
    if let Some(error) = shards_failure {
        queues += &format!("\nThe shards were not checked: {error}\n");
    }
    let is_checked = shards_failure.is_none() && !matches!(&findings, Some(Err(error)) if is_failure(error));
    let running_move = placements.as_ref().ok().and_then(|it| it.running_move.as_ref());
    if let Some(running) = running_move {
        queues = format!("\n{}\n{queues}", placement::moves::running_text(running));
    }
    let draining = placements.iter().flat_map(|all| &all.draining_node_ids);
    for member in draining.filter_map(|id| members(&answers).find(|it| it.node_id == *id)) {
        let text = format!(
            "Node {} is removed once its replicas have moved, which waits for zones that are down. `quorate cluster remove {} --cancel` keeps it.",
            member.name,
            quoted(&member.name)
        );
        queues = format!("\n{}\n{queues}", escaped_line(&text));
    }
    let findings = findings.iter().flatten().next();
    let shard_problems = placements
        .is_ok()
        .then(|| json!({ "shard_problems": Vec::from_iter(sick), "running_move": running_move }));
    context.output.show(
        || Extended {
            base: Extended {
                base: json::cluster_status(&answers),
                more: findings,
            },
            more: shard_problems,
        },
        || status_text(&answers, &shards, &queues, is_checked, details),
    )?;
    if let Some(refusal) = refused_login(&answers) {
        return Err(Failure::Partly {
            class: Class::Refused,
            message: format!("a node that may be the leader refuses the login: {refusal}"),
        });
    }
    let message = match (leader(&answers), unreachable_leader(&answers)) {
        (Some(_), _) => match unavailable_text(&shards) {
            Some(text) => text,
            None => return Ok(()),
        },
        (None, Some(address)) => {
            format!("the leader's advertised address {address} cannot be reached from here")
        }
        (None, None) if has_stalled_leader(&answers) => "the leader makes no progress".to_owned(),
        (None, None) => {
            "there is no leader: a majority of the voters must be running and able to reach each other"
                .to_owned()
        }
    };
    Err(Failure::Partly {
        class: Class::Unreachable,
        message,
    })
}

/// Whether a check has failed, rather than being none that this caller can make. A node refuses the call of a user without the
/// role `monitor`.
fn is_failure(error: &Error) -> bool {
    !matches!(
        error.reason(),
        Some(Reason::AccessRefused | Reason::UpgradePending | Reason::VhostNotFound | Reason::Other)
    )
}

/// While a cluster secret changes, only some nodes accept the operator's login. If none of those leads, another may.
fn refused_login(answers: &Answers) -> Option<&Error> {
    let mut errors = answers.iter().filter_map(|(_, answer)| answer.as_ref().err());
    errors
        .find(|error| error.reason() == Some(Reason::LoginRefused))
        .filter(|_| leader(answers).is_none())
}

/// The nodes that claim to lead.
fn claimants(answers: &Answers) -> impl Iterator<Item = (&String, &NodeDetails)> {
    answering(answers).filter(|(_, node)| node.role == "leader")
}

/// Whether a majority follows a leader that commits nothing.
fn has_stalled_leader(answers: &Answers) -> bool {
    claimants(answers).any(|(_, node)| node.findings.iter().any(|finding| finding.kind == "stalled"))
}

/// Names the shards that serve no requests, if there are any.
fn unavailable_text(shards: &[Shard]) -> Option<String> {
    let unavailable = shards.iter().filter(|shard| shard.state == "unavailable");
    match &unavailable.map(|shard| shard.id.to_string()).collect::<Vec<_>>()[..] {
        [] => None,
        [id] => Some(format!("shard {id} is unavailable")),
        ids => Some(format!("shards {} are unavailable", ids.join(", "))),
    }
}

/// The address of a leader that a follower hears from, and that does not answer this client.
fn unreachable_leader(answers: &Answers) -> Option<&str> {
    let mut ready = answering(answers).filter(|(_, node)| node.not_ready.is_none());
    let leader = ready.find_map(|(_, node)| node.leader.as_ref())?;
    let is_silent = answering(answers).all(|(_, node)| node.node_id != leader.node_id);
    is_silent.then_some(&leader.client_address)
}

/// The status of each node. Fails if no node responds.
pub(crate) async fn answers(context: &Context) -> Result<Answers, Failure> {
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
                .any(|member| has_address(member, address))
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
    if newest > in_force && members(answers).next().is_some() {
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

/// What each part of a data directory holds.
const DISK_PARTS: &str = "\
log: entries since the last snapshot, plus some for lagging followers. sled frees unused space at the next start, segments 16 MiB at a time.
contents: bodies of messages whose log entries were purged. A file is freed when a snapshot finds it mostly unused.
snapshots: the state as of the last snapshot; two copies while a new one is written.
journal: message history for `quorate trace`, limited by journal-bytes and journal-age.
shards: the replicas of placements, if the node has any.
";

/// Health first, then the nodes. `is_checked` is false if the queues or the shards could not be checked.
fn status_text(answers: &Answers, shards: &[Shard], queues: &str, is_checked: bool, details: bool) -> String {
    let (answers, strangers) = &without_strangers(answers);
    let problems = problems_text(answers) + &placement::problems_text(shards);
    let leading = leader(answers).and_then(|(_, leader)| leader.as_ref().ok());
    let latest = answering(answers)
        .map(|(_, node)| node)
        .max_by_key(|node| node.applied_index);
    let sites = leading.or(latest).map_or_default(sites::sites_text);
    let health = match (
        leader(answers),
        problems.is_empty() && leading.is_none_or(sites::standbys_keep_up),
    ) {
        (None, _) if refused_login(answers).is_some() => "Unknown: a node refuses the login".to_owned(),
        (None, _) if unreachable_leader(answers).is_some() => {
            "Unavailable: the leader cannot be reached from here".to_owned()
        }
        (None, _) if has_stalled_leader(answers) => "Unavailable: the leader makes no progress".to_owned(),
        (None, _) => "Unavailable: there is no leader".to_owned(),
        (Some((address, _)), true) if !is_checked => {
            format!("Unknown: a check has failed, the leader is {address}")
        }
        (Some((address, _)), true) => format!("Healthy: the leader is {address}"),
        (Some((address, _)), false) => match unavailable_text(shards) {
            Some(shards) => format!("Unavailable in part: {shards}, the leader is {address}"),
            None => format!("Degraded: the leader is {address}"),
        },
    };
    let summary = format!(
        "{health}, and {} of {} nodes answer.\n",
        answering(answers).count(),
        answers.len()
    );
    let mut text = wrapped(&(summary + &problems + &sites + strangers + queues))
        + "\n"
        + &nodes_table(answers)
        + &wrapped(&version_text(answers));
    if details {
        text += &format!(
            "\n{}\n{}\n{}",
            indexes_table(answers),
            disk_table(answers),
            wrapped(DISK_PARTS)
        );
    }
    text
}

/// Once all members have answered, a silent endpoint says nothing about the cluster's health. Returns the other answers,
/// and a note on each such endpoint.
fn without_strangers(answers: &Answers) -> (Answers, String) {
    let has_answered = |member: &Member| answering(answers).any(|(_, node)| node.node_id == member.node_id);
    let all_answered = members(answers).next().is_some() && members(answers).all(has_answered);
    let (strangers, others): (Answers, Answers) =
        (answers.iter().cloned()).partition(|(_, answer)| all_answered && answer.is_err());
    let notes = strangers.iter().map(|(address, _)| {
        format!("\nNo member answers at {address}. If its node was removed, take it out of the endpoints.\n")
    });
    (others, notes.collect())
}

fn members(answers: &Answers) -> impl Iterator<Item = &Member> {
    answering(answers).flat_map(|(_, node)| &node.members)
}

/// A member that cannot be asked at its client address is listed by its peer address.
fn has_address(member: &Member, address: &str) -> bool {
    member.client_address == address || member.peer_address == address
}

/// The member that answered from an address, or else the one that is registered there.
fn member_at<'a>(
    answers: &'a Answers,
    address: &str,
    answer: &Result<NodeDetails, Error>,
) -> Option<&'a Member> {
    members(answers).find(|member| {
        answer.as_ref().map_or(has_address(member, address), |node| {
            member.node_id == node.node_id
        })
    })
}

fn nodes_table(answers: &Answers) -> String {
    let columns = [
        ("NODE", Align::Left),
        ("ADDRESS", Align::Left),
        ("ROLE", Align::Left),
        ("TERM", Align::Right),
        ("APPLIED", Align::Right),
        ("DISK", Align::Right),
        ("UP", Align::Right),
        ("VERSION", Align::Left),
    ];
    let row = |(address, answer): &(String, Result<NodeDetails, Error>)| {
        let cell = |of: fn(&NodeDetails) -> String| answer.as_ref().map_or_else(|_| "-".to_owned(), of);
        [
            member_at(answers, address, answer)
                .map_or("-", |member| &member.name)
                .to_owned(),
            address.clone(),
            answer.as_ref().map_or("silent", |node| &node.role).to_owned(),
            cell(|node| node.term.to_string()),
            cell(|node| node.applied_index.to_string()),
            cell(|node| bytes(node.disk_bytes)),
            cell(|node| rough(Duration::from_secs(node.uptime.as_secs()))),
            cell(|node| node.version.clone()),
        ]
    };
    table(columns, &answers.iter().map(row).collect::<Vec<_>>())
}

fn indexes_table(answers: &Answers) -> String {
    let columns = [
        ("ADDRESS", Align::Left),
        ("ID", Align::Right),
        ("ZONE", Align::Left),
        ("LAST INDEX", Align::Right),
        ("SNAPSHOT", Align::Right),
        ("LOG", Align::Right),
    ];
    let row = |(address, answer): &(String, Result<NodeDetails, Error>)| {
        let cell = |of: fn(&NodeDetails) -> String| answer.as_ref().map_or_else(|_| "-".to_owned(), of);
        [
            address.clone(),
            member_at(answers, address, answer).map_or_else(
                || cell(|node| node.node_id.to_string()),
                |member| member.node_id.to_string(),
            ),
            cell(|node| node.zone.clone().unwrap_or_else(|| "-".to_owned())),
            cell(|node| node.last_log_index.to_string()),
            cell(|node| node.snapshot_index.to_string()),
            cell(|node| bytes(node.log_bytes)),
        ]
    };
    table(columns, &answers.iter().map(row).collect::<Vec<_>>())
}

fn disk_table(answers: &Answers) -> String {
    let columns = [
        ("ADDRESS", Align::Left),
        ("PART", Align::Left),
        ("ON DISK", Align::Right),
        ("IN USE", Align::Right),
    ];
    let parts =
        answering(answers).flat_map(|(address, node)| node.disk.iter().map(move |part| (address, part)));
    let rows = parts.map(|(address, part)| {
        [
            address.clone(),
            part.part.clone(),
            bytes(part.disk_bytes),
            part.live_bytes.map_or_else(|| "-".to_owned(), bytes),
        ]
    });
    table(columns, &rows.collect::<Vec<_>>())
}

/// A paragraph for each problem, with its repair.
fn problems_text(answers: &Answers) -> String {
    // The repairs would be for nodes that run.
    if refused_login(answers).is_some() {
        return String::new();
    }
    // It comes first, because the repairs of single nodes need a majority.
    let lost_majority = lost_majority_text(answers).filter(|_| unreachable_leader(answers).is_none());
    let mut text = lost_majority.unwrap_or_default();
    let standbys = Vec::from_iter(answering(answers).flat_map(|(_, node)| &node.standbys));
    let is_standby = |member: &Member| standbys.iter().any(|it| it.node_id == member.node_id);
    for (address, answer) in answers {
        let member = members(answers).find(|member| member.client_address == *address);
        if let (Err(error), Some(leader)) = (answer, unreachable_leader(answers)) {
            text += &format!("\n{}\n", silence_text(address, error));
            if address == leader {
                text += "It is the leader, and other nodes hear from it, but its advertised address cannot be reached from here. \
                         Give --endpoint an address of every node, or correct the node's advertise-client or client-alias.\n";
            }
        } else if let Some(problem) = problem_text(address, answer, member, member.is_some_and(is_standby)) {
            text.push_str(&format!("\n{problem}\n"));
        }
    }
    for (address, node) in answering(answers) {
        for finding in &node.findings {
            // Several nodes may have heard from one former member.
            if finding.kind == "superseded-copy"
                && finding.problem.contains("former")
                && text.contains(&finding.problem)
            {
                continue;
            }
            text += &format!("\n{address} {}: {}.\n", finding.problem, finding.repair);
        }
    }
    for (address, node) in claimants(answers).filter(|(_, node)| is_replaced(answers, node)) {
        text += &format!(
            "\n{address} still claims to lead term {}, but has been replaced.\n",
            node.term
        );
    }
    let leading = leader(answers).and_then(|(_, leader)| leader.as_ref().ok());
    for (address, node) in answering(answers).filter(|(_, node)| !node.cluster_id.is_empty()) {
        if leading.is_some_and(|leader| leader.cluster_id != node.cluster_id) {
            text.push_str(&format!(
                "\n{address} belongs to another cluster than the leader. To bring it into this one, stop it, run `quorate salvage` on its \
                 data directory, empty that, start it, and run `quorate cluster add` with its peer address.\n"
            ));
        }
    }
    let refusing = leading.and_then(|leader| leader.alarm.as_ref());
    if let Some(alarm) = refusing.or_else(|| answering(answers).find_map(|(_, node)| node.alarm.as_ref())) {
        let effect = if refusing.is_some() {
            "Publishes are refused"
        } else {
            "A node has an alarm"
        };
        text.push_str(&format!("\n{effect}: {alarm}.\n"));
    }
    text
}

/// Recovery advice, if there is no leader and no majority of the voters responds with its data.
fn lost_majority_text(answers: &Answers) -> Option<String> {
    let (_, best) = answering(answers).max_by_key(|(_, node)| (node.last_log_term, node.last_log_index))?;
    let is_silent = |member: &&Member| answering(answers).all(|(_, node)| node.node_id != member.node_id);
    let silent = Vec::from_iter(best.members.iter().filter(is_silent));
    let voters = best.members.iter().filter(|member| member.voter).count();
    let present = voters - silent.iter().filter(|member| member.voter).count();
    (leader(answers).is_none() && voters > 0 && present <= voters / 2).then(|| {
        let names = Vec::from_iter(silent.iter().map(|member| quoted(&member.name))).join(",");
        let text = format!(
            "There is no majority: {present} of {voters} voters answer with their data. Start the others. If they are lost for \
             good, run `quorate cluster recover --lost {names}`, which first shows what may be lost."
        );
        format!("\n{}\n", escaped_line(&text))
    })
}

/// Describes a node's problem and how to repair it. `member` is the member registered at `address`.
fn problem_text(
    address: &str,
    answer: &Result<NodeDetails, Error>,
    member: Option<&Member>,
    is_standby: bool,
) -> Option<String> {
    let peer = member.map_or("PEER_ADDRESS", |member| &member.peer_address);
    let flag = if is_standby { " --standby" } else { "" };
    let add = format!("`quorate cluster add {}{flag}`", quoted(peer));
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
            "{address} has lost its data, and is not a member any more. Run {add}, which needs a majority."
        ))
    } else {
        node.why_not_ready()
            .filter(|why| node.role != "standby" && node.findings.iter().all(|it| it.problem != *why))
            .map(|why| format!("{address} is not ready: {why}."))
    }
}

/// Why a node did not answer.
pub(crate) fn silence_text(address: &str, error: &Error) -> String {
    match error {
        Error::Refused(_) => format!("{address} {error}"),
        Error::Unreachable { cause, .. } => format!("{address} does not answer: {cause}"),
        _ => format!("{address} does not answer: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use quorate_client::CallTarget;

    use quorate_client::NodeStatus;

    use super::*;
    use crate::json::member_id;
    use crate::test_views::view;

    fn member(node_id: u64, name: &str, client_address: &str) -> Member {
        view!(Member {
            node_id,
            name: name.to_owned(),
            client_address: client_address.to_owned(),
            voter: true,
        })
    }

    fn cluster() -> Answers {
        let members = vec![
            member(11, "a", "h:1"),
            member(22, "b", "h:2"),
            member(33, "b", "h:3"),
        ];
        let leader = view!(NodeStatus {
            cluster_id: "c0ffee".to_owned(),
            node_id: 11,
            role: "leader".to_owned(),
            term: 4,
            members,
            version: "0.1.0".to_owned(),
            uptime: Duration::from_millis(61_400),
        });
        let silent = Err(Error::Unreachable {
            who: CallTarget::Node("h:2".to_owned()),
            cause: "connection refused".to_owned(),
            request_id: None,
        });
        let mut details = NodeDetails::default();
        details.status = leader;
        vec![("h:1".to_owned(), Ok(details)), ("h:2".to_owned(), silent)]
    }

    #[test]
    fn a_silent_node_is_shown_with_what_the_others_know() {
        let text = status_text(&cluster(), &[], "", true, false);
        assert!(
            text.starts_with("Degraded: the leader is h:1, and 1 of 2 nodes answer.\n"),
            "{text}"
        );
        assert!(
            text.contains("\na     h:1      leader     4        0   0 B  1m 1s  0.1.0\n"),
            "{text}"
        );
        assert!(text.contains("\nb     h:2      silent     -"), "{text}");
        assert!(!text.contains("ON DISK"), "{text}");
        let details = status_text(&cluster(), &[], "", true, true);
        assert!(
            details.contains("\nh:2      22 ") && details.contains("ON DISK"),
            "{details}"
        );
        assert!(
            details.lines().all(|line| line.chars().count() <= 100),
            "{details}"
        );
        assert!(text.contains("h:2 does not answer: connection refused"));
    }

    #[test]
    fn a_recovery_is_advised_before_the_repairs_that_need_a_majority() {
        let mut answers = cluster();
        answers[0].1.as_mut().unwrap().status.role = "follower".to_owned();
        answers[0].1.as_mut().unwrap().status.leader = None;
        let text = problems_text(&answers);
        assert!(
            text.find("cluster recover").unwrap() < text.find("cluster add").unwrap(),
            "{text}"
        );
    }

    #[test]
    fn the_endpoint_of_a_removed_node_does_not_count_in_the_health() {
        let mut answers = cluster();
        answers[0].1.as_mut().unwrap().status.members.truncate(1);
        let text = status_text(&answers, &[], "", true, false);
        assert!(
            text.starts_with("Healthy: the leader is h:1, and 1 of 1 nodes answer.\n")
                && text.contains("No member answers at h:2."),
            "{text}"
        );
    }

    /// Members that all claim to lead, in these terms.
    fn leaders(terms: &[u64]) -> Answers {
        let node = |(node_id, term): (u64, &u64)| {
            let mut node = NodeDetails::default();
            node.status = view!(NodeStatus {
                node_id,
                role: "leader".to_owned(),
                term: *term,
            });
            (format!("h:{node_id}"), Ok(node))
        };
        (1..).zip(terms).map(node).collect()
    }

    #[test]
    fn a_check_that_has_failed_is_not_shown_as_healthy() {
        let text = |is_checked| status_text(&leaders(&[1]), &[], "", is_checked, false);
        assert!(text(true).starts_with("Healthy"));
        assert!(text(false).starts_with("Unknown: a check has failed, the leader is h:1"));
    }

    #[test]
    fn of_two_leaders_the_later_one_counts() {
        let mut answers = leaders(&[5, 4]);
        let text = status_text(&answers, &[], "", true, false);
        assert!(text.starts_with("Degraded: the leader is h:1"), "{text}");
        assert!(text.contains("h:2 still claims to lead term 4"), "{text}");
        answers[0].1.as_mut().unwrap().not_ready = Some("makes no progress".to_owned());
        assert!(leader(&answers).is_none());
    }

    #[test]
    fn a_stall_is_shown_once() {
        let (mut answers, mut finding) = (leaders(&[1]), quorate_client::NodeFinding::default());
        finding.problem = "makes no progress".to_owned();
        let node = answers[0].1.as_mut().unwrap();
        (node.not_ready, node.findings) = (Some(finding.problem.clone()), vec![finding]);
        let text = status_text(&answers, &[], "", true, false);
        assert_eq!(text.matches("makes no progress").count(), 1, "{text}");
    }

    #[test]
    fn without_a_majority_the_recovery_names_the_silent_members_of_the_latest_log() {
        let survivor = |node_id: u64, last_log_term, last_log_index, members: u64| {
            let mut node = NodeDetails::default();
            node.last_log_term = last_log_term;
            node.status = view!(NodeStatus {
                node_id,
                last_log_index,
                members: (1..=members)
                    .map(|id| member(id, &format!("n{id}"), ""))
                    .collect(),
            });
            (format!("h:{node_id}"), Ok(node))
        };
        let text = lost_majority_text(&vec![survivor(1, 3, 10, 5), survivor(2, 2, 99, 4)]).unwrap();
        assert!(
            text.contains("`quorate cluster recover --lost n3,n4,n5`"),
            "{text}"
        );
    }

    #[test]
    fn a_sick_shard_counts_in_the_health() {
        let mut answers = cluster();
        answers.truncate(1);
        assert!(status_text(&answers, &[], "", true, false).starts_with("Healthy"));
        for (state, health) in [
            ("degraded", "Degraded: "),
            ("unavailable", "Unavailable in part: shard 3 is"),
        ] {
            let text = status_text(&answers, &[placement::tests::sick_shard(state)], "", true, false);
            assert!(
                text.starts_with(health) && text.contains("Repair: start it."),
                "{text}"
            );
        }
    }

    #[test]
    fn the_status_in_json_names_the_leader() {
        let value = serde_json::json!(json::cluster_status(&cluster()));
        assert_eq!(value["cluster_id"], "c0ffee");
        assert_eq!(value["leader"], "h:1");
        assert_eq!(value["nodes"][0]["uptime_ms"], 61_400);
        assert!(value["nodes"][1]["error"].is_string());
    }

    #[test]
    fn a_leader_that_only_this_client_cannot_reach_is_not_called_down() {
        let mut answers = cluster();
        let follower = &mut answers[0].1.as_mut().unwrap().status;
        follower.role = "follower".to_owned();
        let leader = follower.leader.get_or_insert_default();
        (leader.node_id, leader.client_address) = (22, "h:2".to_owned());
        let text = status_text(&answers, &[], "", true, false);
        assert!(text.contains("advertised") && !text.contains("Start"), "{text}");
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
