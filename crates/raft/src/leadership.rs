//! Publishes the current leadership on a watch channel.
//!
//! openraft reports state changes but not the expiry of a leader's lease, so a leader polls the age of its
//! last quorum acknowledgement a few times per lease.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use quorate_core::ids::NodeId;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::contact::Contact;
use crate::epoch::{Epoch, LeaderInfo};
use crate::health::links::Links;
use crate::state_machine::Shared;
use crate::types::{LeaderId, Raft};

/// What a node knows about the cluster's leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The Raft term.
    pub term: u64,
    /// Who leads, if this node knows.
    pub leader: Option<LeaderInfo>,
    /// This node leads, a quorum has confirmed it within the lease, and this
    /// node's state holds everything that was committed before.
    pub leading: bool,
    /// Identifies this leadership uniquely. A proposal carries it, and is appended under this leadership or
    /// not at all.
    pub epoch: Epoch,
}

/// The leader as the membership describes it.
pub(crate) fn describe(raft: &Raft, leader: Option<u64>) -> Option<LeaderInfo> {
    let leader = leader?;
    let metrics = raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let member = metrics.membership_config.membership().get_node(&leader)?;
    Some(LeaderInfo {
        node_id: NodeId(leader),
        client_address: member.client_address.clone(),
        peer_address: member.peer_address.clone(),
    })
}

/// Whether a quorum has acknowledged this leader within its lease.
fn is_confirmed(raft: &Raft, lease: Duration) -> bool {
    let acked = raft.data_metrics().borrow_watched().last_quorum_acked;
    let metrics = raft.server_metrics();
    let metrics = metrics.borrow_watched();
    // A single voter is its own quorum, and no peer renews its acknowledgement.
    let mut voters = metrics.membership_config.membership().voter_ids();
    acked.is_some_and(|at| at.elapsed() < lease) || voters.all(|voter| voter == metrics.id)
}

/// The leadership, its id, and whether this node is its leader.
fn observe(raft: &Raft, state: &Shared, contact: &Contact) -> (Leadership, LeaderId, bool) {
    let (known, current, role) = {
        let metrics = raft.server_metrics();
        let metrics = metrics.borrow_watched();
        (metrics.vote.leader_id, metrics.current_leader, metrics.state)
    };
    let later = contact.leader_after(known);
    let (id, leads) = (
        later.unwrap_or(known),
        later.is_none() && role == ServerState::Leader,
    );
    let caught_up = || state.applied().is_some_and(|applied| applied.leader_id == id);
    let leadership = Leadership {
        term: id.term,
        leader: describe(raft, later.map(|it| it.node_id).or(current)),
        leading: leads && caught_up() && is_confirmed(raft, contact.lease),
        epoch: id.into(),
    };
    (leadership, id, leads)
}

/// Keeps `leadership` up to date until the node stops.
pub(crate) async fn run(
    raft: Raft,
    state: Arc<Shared>,
    contact: Arc<Contact>,
    links: Links,
    leadership: watch::Sender<Leadership>,
    leader_changes: Arc<AtomicU64>,
) {
    let mut server = raft.server_metrics();
    let mut data = raft.data_metrics();
    let (lease, mut unconfirmed_since) = (contact.lease, None::<Instant>);
    // The last leadership that had a leader, and the last in which this node was leading.
    let (mut last_led, mut last_leading) = (None, None);
    loop {
        state.applying.beat();
        let (now, id, leads) = observe(&raft, &state, &contact);
        let (leading, has_lapsed) = (now.leading, leads && last_leading == Some(id));
        if let Some(since) = unconfirmed_since.filter(|_| leading && has_lapsed) {
            contact.timeout.observe(lease + since.elapsed());
        }
        last_leading = leading.then_some(id).or(last_leading);
        if now.leader.is_some()
            && let Some(previous) = last_led.replace(id).filter(|previous| *previous != id)
        {
            contact.succeeded(previous);
        }
        // A new leader is unconfirmed for a round trip, which its followers need not notice.
        unconfirmed_since = (leads && !leading).then(|| unconfirmed_since.unwrap_or_else(Instant::now));
        let late_by = unconfirmed_since.map(|since| since.elapsed().checked_sub(contact.timeout.extension()));
        let lacks_quorum = late_by.flatten().is_some_and(|time| time >= lease / 2);
        state.lacks_quorum.store(lacks_quorum, Ordering::Relaxed);
        if has_lapsed && !leading {
            links.suspect();
        }
        let awaits_quorum = has_lapsed && late_by == Some(None);
        state.awaits_quorum.store(awaits_quorum, Ordering::Relaxed);
        leadership.send_if_modified(|last| {
            let changed = *last != now;
            let leader = |known: &Leadership| known.leader.as_ref().map(|leader| leader.node_id);
            if leader(last) != leader(&now) {
                leader_changes.fetch_add(1, Ordering::Relaxed);
            }
            if changed && (last.leading, &last.leader) != (now.leading, &now.leader) {
                tracing::info!(
                    term = now.term,
                    leader = now.leader.as_ref().map(|l| l.node_id.0),
                    leading = now.leading,
                    "leadership"
                );
            }
            *last = now;
            changed
        });
        let ended = if leading {
            tokio::select! {
                changed = server.changed() => changed.is_err(),
                // Whether the quorum still answers; openraft refuses proposals
                // as soon as it does not.
                () = tokio::time::sleep(lease / 4) => false,
            }
        } else if leads {
            // The leadership is about to be confirmed, so react to every change.
            tokio::select! {
                changed = server.changed() => changed.is_err(),
                changed = data.changed() => changed.is_err(),
                () = tokio::time::sleep(lease / 16) => false,
            }
        } else {
            tokio::select! {
                biased;
                changed = server.changed() => changed.is_err(),
                () = contact.new_leader.notified() => false,
            }
        };
        if ended {
            leadership.send_modify(|last| {
                *last = Leadership {
                    term: last.term,
                    ..Leadership::default()
                }
            });
            return;
        }
    }
}
