//! Asks every other member for its addresses, machine versions, state hash, alarm and clocks.
//! The request is `Hello`.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use quorate_core::ids::{ShardId, Timestamp};
use quorate_proto::internal as wire;

use crate::environment::time::{QuorumClock, RunningTime, millis};
use crate::machine::state_machine::members;
use crate::members::bootstrap;
use crate::members::membership::Membership;
use crate::types::Member;

/// The answers of one round.
pub(crate) struct Survey {
    /// This node included, if it is one.
    pub(crate) voters: BTreeSet<u64>,
    pub(crate) leader: Option<u64>,
    /// All other voters and learners.
    pub(crate) peers: Vec<Peer>,
}

pub(crate) struct Peer {
    pub(crate) id: u64,
    /// As the membership has it.
    pub(crate) member: Member,
    /// None if it did not answer, or another node did at its address.
    pub(crate) hello: Option<wire::HelloResponse>,
    /// Its wall clock.
    wall: Option<RunningTime>,
}

impl Survey {
    /// Whether a majority of the voters has answered. This node has.
    pub(crate) fn has_majority(&self) -> bool {
        let is_silent_voter = |peer: &&Peer| peer.hello.is_none() && self.voters.contains(&peer.id);
        self.peers.iter().filter(is_silent_voter).count() * 2 < self.voters.len()
    }
}

impl Peer {
    /// Its name and id, for messages.
    pub(crate) fn label(&self) -> String {
        format!("{} ({})", self.member.name, self.id)
    }
}

impl Membership {
    /// The `Hello` response at an address, if it comes from node `id` and not from another cluster. With
    /// `dial_as`, that node's address overrides apply.
    pub(crate) async fn ask(
        &self,
        id: u64,
        dial_as: Option<u64>,
        address: &str,
    ) -> Option<wire::HelloResponse> {
        let hello = bootstrap::hello(&self.pool, &self.identity, dial_as, address)
            .await
            .ok()?;
        (self.follow_successor(&hello.superseded, hello.successor.as_ref())).await;
        let is_that_node = hello.node.as_ref().is_some_and(|node| node.node_id == id);
        if is_that_node && (hello.cluster_id.is_empty() || self.identity.is_own_cluster(&hello.cluster_id)) {
            return Some(hello);
        }
        self.pool.disconnect(dial_as, address);
        None
    }

    /// This node's sample of the wall clock and of the cluster time.
    pub(crate) fn clocks(&self) -> wire::ClockResponse {
        wire::ClockResponse {
            wall_ms: self.clock.wall_ms(),
            cluster_ms: self.groups.time.now().map_or(0, |now| now.0),
        }
    }

    /// [`clocks`](Self::clocks) for a node that begins a leadership.
    pub(crate) fn clocks_for_new_leader(&self) -> wire::ClockResponse {
        wire::ClockResponse {
            wall_ms: self.groups.time.wall_for_outage().0,
            ..self.clocks()
        }
    }

    /// The wall clocks of the voters that have answered a survey, and this node's.
    pub(crate) fn quorum_clock(&self, survey: &Survey) -> Option<QuorumClock> {
        let voters = survey
            .peers
            .iter()
            .filter(|peer| survey.voters.contains(&peer.id));
        let mut samples = Vec::from_iter(voters.filter_map(|peer| Some(peer.wall?.now(&self.clock))));
        if survey.voters.contains(&self.identity.node_id) {
            samples.push(Timestamp(self.clock.wall_ms()));
        }
        QuorumClock::of(samples, survey.voters.len(), &self.clock)
    }

    /// The answer of the root's leader also corrects this node's estimate of the cluster time.
    pub(crate) async fn survey(&self) -> Survey {
        let membership = self.effective();
        let leader = self.leader();
        let mut others = members(&membership);
        others.remove(&self.identity.node_id);
        let asked = others.into_iter().map(|(id, member)| async move {
            let asked = self.clock.now();
            let hello = self.ask(id, Some(id), &member.peer_address).await;
            let (clocks, delay) = (hello.as_ref().and_then(|it| it.clock), self.clock.now() - asked);
            let sets_time =
                Some(id) == leader && self.identity.shard == ShardId::ROOT && self.lead().is_err();
            if let Some(clocks) = clocks.filter(|it| sets_time && it.cluster_ms != 0) {
                self.groups.time.correct(Timestamp(clocks.cluster_ms), delay);
            }
            let wall = clocks
                .map(|it| RunningTime::start(Timestamp(it.wall_ms).after(millis(delay / 2)), &self.clock));
            Peer {
                id,
                member,
                hello,
                wall,
            }
        });
        Survey {
            voters: membership.voter_ids().collect(),
            leader,
            peers: join_all(asked).await,
        }
    }
}
