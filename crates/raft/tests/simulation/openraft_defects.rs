//! Regression tests for defects that openraft has had (ADR 0001).

use std::assert_matches;
use std::convert::Infallible;

use quorate_proto::internal as wire;
use quorate_proto::internal::peer_client::PeerClient;
use quorate_raft::ReadError;
use wire::snapshot_frame::Frame;
use xxhash_rust::xxh3::xxh3_64;

use super::*;

#[test]
fn a_snapshot_that_the_log_covers_is_answered_only_when_that_log_is_durable() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        cluster.agree(cluster.propose(declare(), &[]).await.index).await;
        let at = cluster.leader().await;
        let (leader, slow) = (
            cluster.places[at].node.as_ref().unwrap(),
            &cluster.places[(at + 1) % 3],
        );
        let follower = slow.node.as_ref().unwrap();

        slow.latency.store(200, Ordering::SeqCst);
        let proposed = cluster.publish("committed by the two others").await;
        let entry = EntryId {
            index: proposed.index,
            term: proposed.term,
            node: leader.node_id().0,
        };
        let knows = || (follower.status().committed_index >= entry.index).then_some(());
        wait_for("the follower to know of the commit", knows).await;
        let is_durable = || DurableLog::of(&slow.disk).unwrap().entries.contains(&entry);
        assert!(!is_durable());

        let frames = snapshot_up_to(entry, leader.envelope(follower.node_id()));
        let mut peer = PeerClient::new(leader.peer_channel(follower.node_id()).unwrap());
        peer.install_snapshot(tokio_stream::iter(frames)).await.unwrap();
        assert_eq!(follower.status().snapshot_index, 0, "it was skipped");
        assert!(is_durable());
    });
}

/// The frames of an empty state.
fn snapshot_up_to(last: EntryId, envelope: wire::Envelope) -> Vec<wire::SnapshotFrame> {
    let EntryId { index, term, node } = last;
    let mut image = Vec::new();
    let mut sink = |piece: &[u8]| {
        image.extend_from_slice(piece);
        Ok::<_, Infallible>(())
    };
    StateMachine::new().snapshot().write(&mut sink).unwrap();
    let membership = (vec![vec![node]], vec![(node, "n", "client", "peer")]);
    let meta = (1_u8, Some((term, node, index)), None::<()>, membership);
    let begin = wire::SnapshotBegin {
        contents_from: None,
        leaderships: Vec::new(),
        envelope: Some(envelope),
        vote: Some(wire::Vote {
            term,
            node,
            committed: true,
        }),
        meta: postcard::to_vec(&meta).unwrap().into(),
    };
    let end = wire::SnapshotEnd {
        image_bytes: image.len() as u64,
        image_hash: xxh3_64(&image),
        content_count: 0,
        content_hash: xxh3_64(&[]),
    };
    let frames = [Frame::Begin(begin), Frame::Image(image.into()), Frame::End(end)];
    frames
        .map(|frame| wire::SnapshotFrame { frame: Some(frame) })
        .into()
}

#[test]
fn a_read_that_waits_for_its_index_ends_when_the_leader_is_deposed() {
    simulate(async {
        let mut cluster = Cluster::start(3).await;
        cluster.agree(cluster.propose(declare(), &[]).await.index).await;
        let first = cluster.leader().await;
        let (slow, away) = ((first + 1) % 3, (first + 2) % 3);
        cluster.crash(away, Unflushed::Kept).await;

        // The next leader has a quorum's answer long before its own disk has its first entry.
        cluster.places[slow].latency.store(100, Ordering::SeqCst);
        let leader = cluster.places[slow].node.clone().unwrap();
        let other = cluster.places[first].node.clone().unwrap();
        let (from, to) = (other.clone(), leader.node_id());
        tokio::spawn(async move { from.transfer_leader(Some(to)).await });
        wait_for("a quorum's answer", || leader.status().quorum_ack_age).await;
        let mut read = Box::pin(leader.read_barrier());
        let waited = tokio::time::timeout(Duration::from_millis(30), &mut read).await;
        assert!(waited.is_err(), "it waits for that entry: {waited:?}");

        let heartbeat = wire::AppendRequest {
            leaderships: Vec::new(),
            envelope: Some(other.envelope(leader.node_id())),
            vote: Some(wire::Vote {
                term: leader.status().term + 1,
                node: other.node_id().0,
                committed: true,
            }),
            ..wire::AppendRequest::default()
        };
        let mut peer = PeerClient::new(other.peer_channel(leader.node_id()).unwrap());
        tokio::spawn(async move { peer.heartbeat(heartbeat).await });
        let read = tokio::time::timeout(PATIENCE, read)
            .await
            .expect("the read hangs");
        assert_matches!(read, Err(ReadError::NotLeader { .. }));
    });
}
