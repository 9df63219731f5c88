//! `quorate cluster switch`

use std::time::{Duration, Instant};

use serde_json::json;

use super::{PATIENT, find_member, warn_of_one_voter};
use crate::body::escaped_line;
use crate::exit::{Class, Failure};
use crate::options::Context;

const ASK_EVERY: Duration = Duration::from_millis(250);

pub(super) async fn run(
    nodes: &[String],
    force: bool,
    no_wait: bool,
    context: &Context,
) -> Result<(), Failure> {
    let cluster = context.client.cluster().force(force);
    let (status, names) = (
        cluster.status().await?,
        Vec::from_iter(quorate_values::items(nodes)),
    );
    let ids = names.iter().map(|node| find_member(node, &status));
    let ids = ids.collect::<Result<Vec<_>, _>>()?;
    warn_of_one_voter(ids.len());
    cluster.switch(ids.iter().copied()).await?;
    let (began, limit) = (Instant::now(), context.timeout.unwrap_or(PATIENT));
    if !no_wait {
        note!("the switch has started, and goes on if this command is interrupted");
    }
    while !no_wait && !cluster.has_switched(&ids).await {
        if began.elapsed() > limit {
            return Err(Failure::Partly {
                class: Class::Unknown,
                message: "the switch is not done yet; see `quorate cluster status`. Repeat the command to wait again, or switch back to the former voters".to_owned(),
            });
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
    let verb = if no_wait { "are becoming" } else { "are" };
    context.output.show(
        || json!({ "node_ids": Vec::from_iter(ids.iter().map(u64::to_string)), "done": !no_wait }),
        || {
            escaped_line(&format!(
                "the voters {verb} {}, and all other members standbys",
                names.join(", ")
            )) + "\n"
        },
    )
}
