//! `quorate cluster recover`

use std::collections::BTreeSet;
use std::io::{self, BufRead as _, Read as _, Write as _};

use clap::Args;
use quorate_client::Error;
use quorate_client::recovery::{GroupRecovery, RecoveryNode, RecoveryPlan};
use serde_json::json;

use super::PATIENT;
use crate::body::escaped_line;
use crate::exit::{Class, Failure};
use crate::json::monitoring::Extended;
use crate::options::Context;
use crate::table::{Align, table, wrapped};
use crate::timestamp::timestamp_text;

/// More than any answer has.
const ANSWER_BYTES_MAX: u64 = 64;

#[derive(Debug, Args)]
pub(super) struct RecoverArgs {
    /// Ids, names, hosts or addresses of all members that do not answer, separated by commas; they are removed permanently
    #[arg(long, value_name = "NODE,…")]
    lost: Vec<String>,
    /// Print the plan and what may be lost, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask
    #[arg(long, short = 'y', visible_alias = "force")]
    yes: bool,
}

pub(super) async fn run(args: RecoverArgs, context: &Context) -> Result<(), Failure> {
    let cluster = context.patient_client(PATIENT).cluster();
    let names = BTreeSet::from_iter(quorate_values::items(&args.lost));
    let plan = cluster
        .plan_recovery(names.iter().copied())
        .await
        .map_err(|error| match error {
            // A node without a leader cannot tell that a refusal still stands.
            Error::Unreachable { cause, .. } if cause.contains("not up to date") => Failure::Partly {
                class: Class::Refused,
                message: "as far as the survivors know, the login is wrong or lacks the role admin"
                    .to_owned(),
            },
            error => error.into(),
        })?;
    let warnings = plan
        .warnings
        .iter()
        .map(|warning| format!("\n{}\n", escaped_line(warning)));
    let text = plan_text(&plan, names.len()) + &wrapped(&String::from_iter(warnings));
    let show = |is_done: bool, text: String| {
        let (base, more) = (&plan, Some(json!({ "done": is_done })));
        context.output.show(|| Extended { base, more }, || text)
    };
    if args.dry_run {
        return show(false, text);
    }
    let must_ask = !(args.yes || plan.lost.is_empty() && plan.groups.is_empty());
    if !context.output.is_json() {
        context.output.text(&text)?;
    } else if must_ask {
        let problem = "with --json, read the plan with --dry-run, and accept it with --yes";
        return Err(Failure::Usage(problem.to_owned()));
    }
    if must_ask {
        ask().await?;
    }
    let is_json = context.output.is_json();
    let recovered = cluster.recover(&plan, |what| {
        if !is_json {
            note!("waiting for {}", escaped_line(what));
        }
    });
    recovered.await.map_err(|error| match error {
        Error::Unknown { cause, .. } => Failure::Partly {
            class: Class::Unknown,
            message: format!("the recovery is not complete: {cause}. Repeat the command to go on"),
        },
        error => error.into(),
    })?;
    show(true, end_text(&plan))
}

async fn ask() -> Result<(), Failure> {
    let _ = write!(io::stderr(), "\nRecover? [y/N] ");
    let read = tokio::task::spawn_blocking(|| {
        let mut line = Vec::new();
        io::stdin()
            .lock()
            .take(ANSWER_BYTES_MAX)
            .read_until(b'\n', &mut line)?;
        Ok(String::from_utf8_lossy(&line).to_lowercase())
    });
    let answer = read.await.unwrap_or_else(|error| Err(io::Error::other(error)));
    let answer = answer.map_err(Failure::io("read the answer"))?;
    if !answer.ends_with('\n') {
        note!("");
    }
    match answer.trim() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::Partly {
            class: Class::Refused,
            message: "nothing was changed; answer yes, or repeat the command with --yes".to_owned(),
        }),
    }
}

/// `named` is the number of names in `--lost`.
fn plan_text(plan: &RecoveryPlan, named: usize) -> String {
    let mut text = String::new();
    for (label, nodes) in [
        ("Lost, and removed permanently", &plan.lost),
        ("Voters afterwards", &plan.voters),
        ("Standbys afterwards", &plan.standbys),
    ] {
        if !nodes.is_empty() {
            text += &format!("{label}: {}.\n", names(nodes));
        }
    }
    if plan.lost.len() < named {
        text += "A name in --lost is ignored, because no member has it. An earlier recovery may have removed that node.\n";
    }
    if plan.groups.is_empty() {
        return wrapped(&(text + "Every Raft group has a majority, so no confirmed message is lost.\n"));
    }
    let columns =
        ["GROUP", "PLACEMENT", "CONTINUES FROM", "LAST INDEX", "MAY LOSE"].map(|it| (it, Align::Left));
    let loss = "These groups have no majority. Each continues from the latest log of any survivor. It loses the publishes that only \
                lost nodes have, and delivers again the messages whose acks only they have. The lost nodes must stay down: one that \
                clients can reach could confirm messages until it hears from a survivor.\n";
    format!(
        "{}\n{}\n{}",
        wrapped(&text),
        table(columns, &Vec::from_iter(plan.groups.iter().map(row))),
        wrapped(loss)
    )
}

fn row(group: &GroupRecovery) -> [String; 5] {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    [
        match group.shard {
            0 => "root".to_owned(),
            shard => format!("shard {shard}"),
        },
        or_dash(group.placement.as_deref().map(escaped_line)),
        (group.source.as_ref()).map_or("no copy".to_owned(), |node| escaped_line(&node.name)),
        or_dash(group.last_index.map(|index| index.to_string())),
        match (&group.source, group.applied_at_ms) {
            (None, _) => "ALL ITS MESSAGES".to_owned(),
            (Some(_), Some(at_ms)) => format!("changes after {}", timestamp_text(at_ms)),
            (Some(_), None) => "changes after that index".to_owned(),
        },
    ]
}

fn end_text(plan: &RecoveryPlan) -> String {
    let mut text = format!(
        "The cluster is recovered, and all groups serve. The voters are {}.\n",
        names(&plan.voters)
    );
    if !plan.groups.is_empty() {
        text += "If the disk of a lost node returns, `quorate salvage DIRECTORY` publishes the messages that only it has.\n";
    }
    if !plan.lost.is_empty() {
        text += "To replace a lost node, start an empty one, and run `quorate cluster add PEER_ADDRESS`.\n";
    }
    wrapped(&text)
}

fn names(nodes: &[RecoveryNode]) -> String {
    let mut names = Vec::from_iter(nodes.iter().map(|node| node.name.as_str()));
    names.sort_unstable();
    escaped_line(&names.join(", "))
}
