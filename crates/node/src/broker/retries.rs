//! Refuses a request id that is reused for a different request.
//!
//! The state machine returns the first outcome for a known id, so the second request is never applied. Without this check
//! its caller would take that outcome for its own. The two requests are compared in the log, which costs a first attempt
//! nothing and needs no replicated state.

use std::mem::discriminant;

use bytes::Bytes;
use quorate_core::batch::Batch;
use quorate_core::command::{Command, Publish, Settlement};
use quorate_core::ids::RequestId;
use quorate_core::schedule::ScheduleChange;

use super::Broker;
use crate::batcher::Committed;
use crate::content::Content;
use crate::error::BrokerError;

/// A command with the contents of its messages.
type Logged<'a> = (&'a Command, &'a [Bytes]);

impl Broker {
    /// Checks the only request of a proposal, whose id is as the caller gave it. Passes if either entry has been purged.
    pub(super) async fn check_retry(
        &self,
        id: Option<RequestId>,
        committed: &Committed,
    ) -> Result<(), BrokerError> {
        let (Some(id), Some(earlier)) = (id, committed.repeated.first()) else {
            return Ok(());
        };
        let (id, consensus) = (self.scoped_request(id), self.consensus());
        let read = Box::pin(async {
            consensus
                .batch(earlier.index)
                .await
                .zip(consensus.batch(committed.index).await)
        });
        let Some((first, retry)) = read.await else {
            return Ok(());
        };
        match (with_id(&first, id).next(), with_id(&retry, id).last()) {
            (Some(first), Some(retry)) if !is_same(first, retry) => Err(reused()),
            _ => Ok(()),
        }
    }
}

pub(super) fn reused() -> BrokerError {
    BrokerError::Invalid {
        field: "request_id",
        problem:
            "it was already used for a different request; give each new request the next sequence number"
                .to_owned(),
    }
}

fn with_id(batch: &Batch, id: RequestId) -> impl Iterator<Item = Logged<'_>> {
    let mut rest = &batch.contents[..];
    batch.requests.iter().filter_map(move |request| {
        let contents = rest.split_off(..request.command.contents())?;
        let own = request.id?;
        ((own.client, own.sequence) == (id.client, id.sequence)).then_some((&request.command, contents))
    })
}

/// Compares only what no attempt changes. A node adds its own id, salts, times and selections, and a client may recompute durations.
fn is_same((first, first_contents): Logged<'_>, (retry, retry_contents): Logged<'_>) -> bool {
    use Command::{ChangeAccess, ChangeSchedule, DeclareQueue, Lease, Operate, Settle, Tick, Transact};
    let is_same_command = match (first, retry) {
        (Command::Publish(one), Command::Publish(other)) => one.target == other.target,
        (Settle { settlements: one }, Settle { settlements: other }) => same_settlements(one, other),
        (
            Transact {
                settlements,
                publishes,
            },
            Transact {
                settlements: other,
                publishes: others,
            },
        ) => same_settlements(settlements, other) && same_targets(publishes, others),
        (Lease { queue: one, .. }, Lease { queue: other, .. })
        | (Operate { queue: one, .. }, Operate { queue: other, .. })
        | (DeclareQueue { name: one, .. }, DeclareQueue { name: other, .. }) => one == other,
        (ChangeAccess(one), ChangeAccess(other)) => one.to_string() == other.to_string(),
        (
            ChangeSchedule { name, change },
            ChangeSchedule {
                name: other,
                change: again,
            },
        ) => {
            name == other
                && (change == again
                    || [change, again].iter().all(|it| {
                        matches!(***it, ScheduleChange::Run { .. } | ScheduleChange::Placed { .. })
                    }))
        }
        // A redrive that selects nothing proposes a tick.
        (Operate { .. }, Tick) | (Tick, Operate { .. }) => true,
        _ => first == retry,
    };
    let body = |content: &Bytes| Content::decode(content).ok().map(|content| content.body);
    is_same_command
        && first_contents
            .iter()
            .map(body)
            .eq(retry_contents.iter().map(body))
}

fn same_settlements(one: &[Settlement], other: &[Settlement]) -> bool {
    let key = |settlement: &Settlement| (settlement.token, discriminant(&settlement.verdict));
    one.iter().map(key).eq(other.iter().map(key))
}

fn same_targets(one: &[Publish], other: &[Publish]) -> bool {
    one.iter()
        .map(|publish| &publish.target)
        .eq(other.iter().map(|publish| &publish.target))
}
