//! Waits while replicas start or move, and reports each change on standard error.

use std::time::Duration;

use quorate_client::placement::Placements;
use tokio::time::{Instant, sleep};

use super::{problems_text, replicas_text};
use crate::body::escaped_line;
use crate::exit::{Class, Failure};
use crate::options::Context;
use crate::table::wrapped;

/// The pause between two requests.
const POLL_EVERY: Duration = Duration::from_millis(250);

pub(crate) struct Progress<'a> {
    context: &'a Context,
    deadline: Option<Instant>,
    shown: String,
}

impl<'a> Progress<'a> {
    /// It waits for `--timeout`, or else for `limit`. Without either it waits indefinitely.
    pub(crate) fn new(context: &'a Context, limit: Option<Duration>) -> Self {
        let limit = context.timeout.or(limit);
        Self {
            context,
            deadline: limit.and_then(|limit| Instant::now().checked_add(limit)),
            shown: String::new(),
        }
    }

    /// The placements after a pause. `None` once the time is up.
    pub(crate) async fn poll(&mut self) -> Result<Option<Placements>, Failure> {
        if self.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return Ok(None);
        }
        sleep(POLL_EVERY).await;
        match self.context.client.cluster().placements().await {
            Ok(all) => Ok(Some(all)),
            // The change was accepted, so this must not read as "not applied".
            Err(error) => Err(Failure::Partly {
                class: Class::Unknown,
                message: format!("the change goes on, but its progress cannot be read: {error}"),
            }),
        }
    }

    /// As [`poll`](Self::poll), but prints the moves, and fails once the time is up.
    pub(crate) async fn follow(&mut self, change: &str) -> Result<Placements, Failure> {
        let all = self.poll().await?.ok_or_else(|| Failure::Partly {
            class: Class::Unknown,
            message: format!(
                "the {change} has not ended in time, and goes on; `quorate placement list` shows its progress"
            ),
        })?;
        let text = moves_text(&all) + &wrapped(&problems_text(all.shards()));
        let is_running = all.rebalancing || !all.draining_node_ids.is_empty();
        if is_running && text != self.shown && !self.context.output.is_json() {
            note!("{}", text.trim_end());
            self.shown = text;
        }
        Ok(all)
    }
}

/// The number of moves, and the shards that are moving now.
pub(super) fn moves_text(all: &Placements) -> String {
    let mut text = match all.moves_left {
        1 => "1 move left".to_owned(),
        count => format!("{count} moves left"),
    };
    for shard in all.shards().filter(|shard| shard.state == "moving") {
        text += &format!("; shard {}: {}", shard.id, replicas_text(shard));
    }
    escaped_line(&text)
}
