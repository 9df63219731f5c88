//! Counts the subscribers of all nodes.
//!
//! The node that is asked calls every other member. A member that does not answer in time, or whose release lacks the call,
//! counts as having no subscribers.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_core::ids::NodeId;
use quorate_core::outcome::Rejection;
use quorate_proto::internal::forward_client::ForwardClient;
use quorate_proto::internal::{CountSubscribersRequest, CountSubscribersResponse, SubscriberCount};
use quorate_raft::Consensus;

use super::{PATTERN_BYTES_MAX, PubSub};
use crate::common::error::BrokerError;
use crate::services::channels::{
    CHANNEL_BYTES_MAX, Kind, NAME_OVERHEAD_BYTES, RESULT_BYTES_MAX, STEPS_PER_LOOKUP, pace, to_wire,
};

/// How long a node that is down delays a count.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// The channels or patterns to count.
#[derive(Clone, Copy, Debug)]
pub enum Names<'a> {
    /// All that have a subscriber.
    All,
    /// Those that a glob pattern matches.
    Matching(&'a Bytes),
    /// Only these.
    Listed(&'a [Bytes]),
}

impl PubSub {
    /// The names that have subscribers in this vhost on any node that answers, with their subscriber counts.
    pub async fn subscribers(
        &self,
        kind: Kind,
        names: Names<'_>,
    ) -> Result<BTreeMap<Bytes, usize>, BrokerError> {
        self.check_may_read()?;
        let mut request = CountSubscribersRequest {
            vhost: self.client().vhost.as_str().to_owned(),
            kind: to_wire(kind).into(),
            ..CountSubscribersRequest::default()
        };
        match names {
            Names::All => {}
            Names::Matching(pattern) if pattern.len() > PATTERN_BYTES_MAX => {
                return Err(BrokerError::Invalid {
                    field: "pattern",
                    problem: format!("at most {PATTERN_BYTES_MAX} bytes, not {}", pattern.len()),
                });
            }
            Names::Matching(pattern) => request.pattern = Some(pattern.clone()),
            Names::Listed(names) => {
                let possible = names.iter().filter(|name| name.len() <= CHANNEL_BYTES_MAX);
                request.names = possible.cloned().collect();
                request.names.sort_unstable();
                request.names.dedup();
                if request.names.is_empty() {
                    return Ok(BTreeMap::new());
                }
            }
        }
        let consensus = &self.broker.root().consensus;
        let mut next = Some(self.broker.services().subscriptions.count_here(&request).await);
        let members = consensus
            .status()
            .members
            .into_iter()
            .filter(|member| !member.standby)
            .map(|member| member.node_id);
        let mut answers: FuturesUnordered<_> = members
            .filter(|node| *node != consensus.node_id())
            .map(|node| count_on(consensus, node, request.clone()))
            .collect();
        let (mut totals, mut bytes) = (BTreeMap::new(), 0);
        while let Some(answer) = next {
            for SubscriberCount { name, count } in answer.counts {
                let name_bytes = name.len() + NAME_OVERHEAD_BYTES;
                *totals.entry(name).or_insert_with(|| {
                    bytes += name_bytes;
                    0
                }) += count as usize;
                pace::charge(STEPS_PER_LOOKUP).await;
            }
            if answer.is_incomplete || bytes > RESULT_BYTES_MAX {
                return Err(Rejection::LimitExceeded(format!(
                    "a list of channels has at most {RESULT_BYTES_MAX} bytes; give a narrower pattern"
                ))
                .into());
            }
            next = answers.next().await;
        }
        Ok(totals)
    }
}

async fn count_on(
    consensus: &Consensus,
    node: NodeId,
    mut request: CountSubscribersRequest,
) -> CountSubscribersResponse {
    let Some(channel) = consensus.peer_channel(node) else {
        return CountSubscribersResponse::default();
    };
    let mut client = ForwardClient::new(channel).max_decoding_message_size(RESULT_BYTES_MAX);
    request.envelope = Some(consensus.envelope(node));
    if let Ok(Ok(answer)) = tokio::time::timeout(ANSWER_WITHIN, client.count_subscribers(request)).await {
        return answer.into_inner();
    }
    tracing::debug!(node = node.0, "the subscribers of a node were not counted");
    CountSubscribersResponse::default()
}
