//! `quorate cluster safe-to-stop`

use std::time::Duration;

use quorate_client::{CriticalGroup, Error};
use tokio::time::Instant;

use super::find_member;
use crate::body::escaped_line;
use crate::exit::{Class, Failure};
use crate::json::{SafeToStop, latest_status};
use crate::options::Context;

const POLL_EVERY: Duration = Duration::from_millis(500);

pub(super) async fn run(node: &str, wait: bool, context: &Context) -> Result<(), Failure> {
    let deadline = context
        .timeout
        .and_then(|limit| Instant::now().checked_add(limit));
    let may_wait = || wait && deadline.is_none_or(|deadline| Instant::now() < deadline);
    let mut shown = String::new();
    let (node_id, groups) = loop {
        let reason = match check(node, context).await {
            Ok((_, groups)) if !groups.is_empty() && may_wait() => problems(&groups),
            Err(Failure::Client {
                error: error @ Error::Unreachable { .. },
                ..
            }) if may_wait() => error.to_string(),
            result => break result?,
        };
        if reason != shown && !context.output.is_json() {
            note!("waiting: {reason}");
            shown = reason;
        }
        tokio::time::sleep(POLL_EVERY).await;
    };
    let (name, is_safe) = (escaped_line(node), groups.is_empty());
    context.output.show(
        || SafeToStop::new(node_id, &groups),
        || match is_safe {
            true => format!("{name} is safe to stop\n"),
            false => String::new(),
        },
    )?;
    is_safe.then_some(()).ok_or_else(|| Failure::Partly {
        class: Class::Refused,
        message: format!("{name} is not safe to stop: {}", problems(&groups)),
    })
}

/// The name is resolved each time, because a node that replaces another has its name and a new id.
async fn check(node: &str, context: &Context) -> Result<(u64, Vec<CriticalGroup>), Failure> {
    let cluster = context.client.cluster();
    let node_id = find_member(node, &latest_status(cluster.details_all().await)?)?;
    Ok((node_id, cluster.critical_groups(node_id).await?))
}

fn problems(groups: &[CriticalGroup]) -> String {
    Vec::from_iter(groups.iter().map(|group| group.problem.as_str())).join("; ")
}
