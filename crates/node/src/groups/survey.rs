//! Asks all other nodes for what each of them knows only of itself.

use std::time::Duration;

use futures_util::future::{OptionFuture, join_all};
use quorate_core::ids::ShardId;
use quorate_proto::internal::ShardMessage;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::{Response, Status};

use super::RaftGroups;
use super::wire::Client;

/// A node that hangs delays a read by this long, until it is known to be unreachable.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

impl RaftGroups {
    /// Sends a request to the other nodes that serve clients. None stands for one that is unreachable, or does not answer in time.
    pub(crate) async fn ask_other_nodes<
        T: DeserializeOwned,
        F: Future<Output = Result<Response<ShardMessage>, Status>>,
    >(
        &self,
        request: &(impl Serialize + Sync),
        call: impl Fn(Client, ShardMessage) -> F,
    ) -> Vec<Option<T>> {
        let encoding = self.encoding();
        let request = encoding.encode(request);
        let unreachable = self.root().consensus.unreachable().unwrap_or_default();
        let mut others = self.root().consensus.status().members;
        others.retain(|it| it.node_id != self.root().consensus.node_id() && !it.standby);
        let calls = Vec::from_iter(others.iter().map(|member| {
            let node = Some(member.node_id).filter(|it| !unreachable.contains(it))?;
            let (client, message) = self
                .call_node(node, ShardId::ROOT, encoding, request.clone())
                .ok()?;
            Some(tokio::time::timeout(ANSWER_WITHIN, call(client, message)))
        }));
        let mut answers = Vec::with_capacity(calls.len());
        for answer in join_all(calls.into_iter().map(OptionFuture::from)).await {
            // Discarded: None says that the node has given no answer.
            answers
                .push(answer.and_then(|answer| encoding.decode(&answer.ok()?.ok()?.get_ref().payload).ok()));
        }
        answers
    }
}
