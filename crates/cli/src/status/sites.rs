//! What `cluster status` says of zones and standbys.

use std::time::Duration;

use quorate_client::{NodeDetails, Standby};

use crate::body::escaped_line;
use crate::values::bytes;

/// A standby that is further behind makes the cluster degraded. The alert has the same threshold.
const BEHIND_MAX: Duration = Duration::from_secs(30);

/// Whether the standbys that the leader knows are up and keep up.
pub(super) fn standbys_keep_up(leader: &NodeDetails) -> bool {
    let keeps_up = |it: &Standby| it.up && it.behind.is_some_and(|behind| behind <= BEHIND_MAX);
    leader.standbys.iter().all(keeps_up)
}

/// The lag of each standby, a running switch, and the zones whose loss would stop a group. `node` is the leader, if there is one.
pub(super) fn sites_text(node: &NodeDetails) -> String {
    let mut lines = Vec::from_iter(node.standbys.iter().map(standby_text));
    let promoted = node
        .members
        .iter()
        .filter(|it| node.switching_to_node_ids.contains(&it.node_id));
    let promoted = Vec::from_iter(promoted.map(|it| it.name.as_str()));
    if !promoted.is_empty() {
        lines.push(format!(
            "A switch to {} is running. Until it ends, the old and the new voters are needed, and the old ones count as standbys.",
            promoted.join(", ")
        ));
    }
    let risks = node.zone_risks.iter();
    lines.extend(risks.map(|risk| format!("Warning: {}: {}.", risk.problem, risk.repair)));
    let text = String::from_iter(lines.iter().map(|line| escaped_line(line) + "\n"));
    if text.is_empty() {
        text
    } else {
        format!("\n{text}")
    }
}

fn standby_text(standby: &Standby) -> String {
    let lag = match (standby.behind, standby.behind_bytes) {
        (Some(age), Some(size)) => format!("{:.1} s and {} behind", age.as_secs_f64(), bytes(size)),
        (None, Some(size)) => format!("{} behind, for an unknown time", bytes(size)),
        (_, None) => "behind by an unknown amount".to_owned(),
    };
    let silence = if standby.up {
        ""
    } else {
        "does not answer the leader, and "
    };
    format!("Standby {} {silence}is {lag}.", standby.name)
}
