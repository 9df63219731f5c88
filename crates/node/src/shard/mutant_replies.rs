//! Fabricates successful outcomes. Used only by the mutants that reply before an entry is committed or
//! applied.

use quorate_core::command::{Command, Request};
use quorate_core::ids::MessageId;
use quorate_core::outcome::{Outcome, Published, Reply, Settled};
use quorate_raft::{Consensus, Proposed};

use crate::shard::batcher::Committed;
use crate::shard::forward::{Decided, Submission};

/// Fabricates the result of an entry that has not been proposed yet.
pub(crate) fn before_commit(consensus: &Consensus, term: u64, requests: &[Request]) -> Option<Proposed> {
    let index = consensus.status().last_log_index + 1;
    Some(Proposed {
        index,
        term,
        outcomes: outcomes(requests, index)?,
        repeated: Vec::new(),
    })
}

/// Fabricates the leader's response to a forward that got none.
pub(crate) fn decided(consensus: &Consensus, submission: &Submission) -> Option<Decided> {
    let Proposed { index, outcomes, .. } = before_commit(consensus, 0, &submission.proposal.requests)?;
    let committed = Committed {
        outcomes,
        ..Committed::empty(index)
    };
    let refused = Vec::new();
    Some(Decided { committed, refused })
}

/// Fabricates outcomes for the entry at `index`. None if a request is neither a publish nor a settlement.
fn outcomes(requests: &[Request], index: u64) -> Option<Vec<Outcome>> {
    let mut number = 0;
    let outcome = |request: &Request| match &request.command {
        Command::Publish(publish) | Command::Offer(publish) => {
            let first = MessageId { index, number };
            let count = u32::try_from(publish.messages.len()).ok()?;
            number += count;
            let (unroutable, duplicates) = (Vec::new(), Vec::new());
            Some(Ok(Reply::Published(Published {
                first,
                count,
                unroutable,
                duplicates,
                replacements: Vec::new(),
            })))
        }
        Command::Settle { settlements } => {
            let settled = Settled { leased_until: None };
            Some(Ok(Reply::Settled(vec![Ok(settled); settlements.len()])))
        }
        _ => None,
    };
    requests.iter().map(outcome).collect()
}

/// Replaces the real outcomes of a committed entry with fabricated ones.
pub(crate) fn replace(proposed: &mut Proposed, requests: &[Request]) {
    if let Some(outcomes) = outcomes(requests, proposed.index) {
        proposed.outcomes = outcomes;
        proposed.repeated.clear();
    }
}
