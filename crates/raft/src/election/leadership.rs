//! Publishes the current leadership on a watch channel.
//!
//! openraft reports state changes but not the expiry of a leader's lease, so a leader polls the age of its
//! last quorum acknowledgement a few times per lease.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::ServerState;
use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use quorate_core::ids::NodeId;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::election::contact::Contact;
use crate::election::epoch::{Epoch, LeaderInfo};
use crate::health::links::Links;
use crate::machine::state_machine::Shared;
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

/// When this leader sent the last request that a quorum has acknowledged. A single voter is its own quorum.
fn confirmed_at(raft: &Raft) -> Option<Instant> {
    let acked = raft.data_metrics().borrow_watched().last_quorum_acked;
    let metrics = raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let mut voters = metrics.membership_config.membership().voter_ids();
    match voters.all(|voter| voter == metrics.id) {
        true => Some(Instant::now()),
        false => acked.and_then(|at| Instant::now().checked_sub(at.elapsed())),
    }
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
        leading: leads
            && caught_up()
            && confirmed_at(raft).is_some_and(|at| at.elapsed() < contact.timeout.get()),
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
    // The last leadership that had a leader, and when this node's own was last confirmed.
    let (mut last_led, mut last_confirmed) = (None, None);
    loop {
        state.applying.beat();
        let (now, id, leads) = observe(&raft, &state, &contact);
        let (leading, confirmed) = (now.leading, confirmed_at(&raft).filter(|_| leads));
        if let Some(at) = confirmed {
            if let Some((_, before)) = last_confirmed.replace((id, at)).filter(|(of, _)| *of == id) {
                // Only one heartbeat is in flight, so a lease must outlast two gaps between their answers.
                contact
                    .timeout
                    .observe(at.saturating_duration_since(before) * 5 / 4);
            }
            if at.elapsed() >= lease {
                links.suspect();
            }
        }
        if now.leader.is_some()
            && let Some(previous) = last_led.replace(id).filter(|previous| *previous != id)
        {
            contact.succeeded(previous);
        }
        // A new leader is unconfirmed for a round trip, which its followers need not notice.
        unconfirmed_since = (leads && !leading).then(|| unconfirmed_since.unwrap_or_else(Instant::now));
        let lacks_quorum =
            unconfirmed_since.is_some_and(|since| since.elapsed() >= contact.timeout.get() / 2);
        state.lacks_quorum.store(lacks_quorum, Ordering::Relaxed);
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
                // Whether the quorum still answers.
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
