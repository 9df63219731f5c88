//! Tests this node's links to the other voters of the root, for as long as [`Links`](super::links::Links) has a reason.
//!
//! Heartbeats are small and go in one direction, so they pass a link with a wrong MTU or a blocked port. A large probe does not. It has
//! a connection of its own, because a lost packet stops everything behind it. Small probes carry the reports meanwhile.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use quorate_core::ids::NodeId;
use quorate_proto::internal as wire;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::CHECK_EVERY;
use crate::election::adaptive_timeout::AdaptiveTimeout;
use crate::machine::state_machine::members;
use crate::members::membership::Membership;
use crate::network::pool::ChannelKind;

/// Larger than a jumbo frame.
static PADDING: [u8; 10 << 10] = [0; 10 << 10];
/// The pause between large probes, which thus take 80 kbit/s of a link. It is half as long after a failure.
const LARGE_EVERY: Duration = Duration::from_secs(1);
/// The bounds of a probe's timeout. With the longest, a leader still gives way within five seconds.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
const ANSWER_WITHIN_MAX: Duration = Duration::from_secs(2);

/// Runs in the root. A round trip of `slow` is too long for a leader's least lease.
pub(crate) async fn run(root: Membership, slow: Duration) {
    let (links, own) = (&root.groups.links, NodeId(root.identity.node_id));
    let limit = AdaptiveTimeout::new(ANSWER_WITHIN, ANSWER_WITHIN_MAX);
    loop {
        let voters = other_voters(&root).into_iter();
        let voters = Vec::from_iter(voters.filter(|_| links.keeps_probing(own)));
        links.keep_only(&Vec::from_iter(voters.iter().map(|(node, _)| *node)));
        if voters.is_empty() {
            links.wake.notified().await;
            continue;
        }
        let probes = voters.iter().map(|(node, address)| {
            let target = Target {
                root: &root,
                node: *node,
                address,
            };
            join(target.send_large(&limit), target.send_small(slow))
        });
        let ended = async {
            while links.keeps_probing(own) && other_voters(&root) == voters {
                sleep(CHECK_EVERY).await;
            }
        };
        tokio::select! {
            biased;
            () = ended => {}
            _ = join_all(probes) => {}
        }
        for (node, address) in &voters {
            root.pool.close(node.0, address, ChannelKind::Probe);
        }
    }
}

/// With their addresses. A standby probes none, and neither does a node that can open no connections.
fn other_voters(root: &Membership) -> Vec<(NodeId, String)> {
    let (membership, own) = (root.effective(), root.identity.node_id);
    let is_voter = |id: u64| membership.voter_ids().any(|voter| voter == id);
    if !is_voter(own) || root.pool.transport().is_certificate_expired() {
        return Vec::new();
    }
    let is_target = |id: u64| id != own && is_voter(id) && root.groups.links.can_probe(NodeId(id));
    let others = members(&membership).into_iter().filter(|(id, _)| is_target(*id));
    others
        .map(|(id, member)| (NodeId(id), member.peer_address))
        .collect()
}

#[derive(Clone, Copy)]
struct Target<'a> {
    root: &'a Membership,
    node: NodeId,
    address: &'a str,
}

impl Target<'_> {
    async fn send_large(self, limit: &AdaptiveTimeout) {
        loop {
            let began = Instant::now();
            let probe = self.probe(ChannelKind::Probe, Bytes::from_static(&PADDING));
            let has_passed = limit.wait(Duration::ZERO, probe).await == Ok(Ok(()));
            let links = &self.root.groups.links;
            links.note_large_probe(self.node, began, has_passed);
            if !has_passed {
                // TCP would retransmit ever more rarely, and notice a repair late.
                self.root
                    .pool
                    .close(self.node.0, self.address, ChannelKind::Probe);
            }
            sleep_until(began + if has_passed { LARGE_EVERY } else { LARGE_EVERY / 2 }).await;
        }
    }

    async fn send_small(self, slow: Duration) {
        loop {
            let began = Instant::now();
            let probe = self.probe(ChannelKind::Heartbeat, Bytes::new());
            if timeout(ANSWER_WITHIN_MAX, probe).await == Ok(Ok(())) {
                self.root
                    .groups
                    .links
                    .note_round_trip(self.node, began.elapsed() >= slow);
            }
            sleep_until(began + CHECK_EVERY).await;
        }
    }

    /// The future holds nothing of the store, so it may outlive the node.
    fn probe(
        self,
        kind: ChannelKind,
        padding: Bytes,
    ) -> impl Future<Output = Result<(), ()>> + Send + 'static {
        let (links, node) = (self.root.groups.links.clone(), self.node);
        let client = self.root.pool.client(Some(node.0), self.address, kind);
        let request = wire::ProbeRequest {
            envelope: Some(self.root.identity.envelope(node.0)),
            health: Some(links.own_report()),
            padding,
        };
        async move {
            let report = client.ok_or(())?.probe(request).await.map_err(drop)?;
            links.take_report(node, report.into_inner());
            Ok(())
        }
    }
}
