//! The steps of a [connection](crate::clients::connection) that depend on Raft groups, their leaders, and other nodes.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_core::StateMachine;
use quorate_core::command::{Command, Destination, Settlement};
use quorate_core::ids::{QueueName, ShardId};

use super::{InOutage, Requester};
use crate::common::error::BrokerError;
use crate::common::publication::Publish;
use crate::groups::{Pending, Publisher, Routing, SHARD_WITHIN, Sender};
use crate::shard::{forward, liveness};

const ASK_OWNER_EVERY: Duration = Duration::from_millis(100);

impl Requester {
    /// Reads this node's state of the root, which may lag.
    pub(crate) fn look_at_root<T>(&self, look: impl FnOnce(&StateMachine) -> T) -> T {
        self.groups().look_at_root(look)
    }

    /// Waits until that state is current, unless no leader answers.
    pub(crate) async fn catch_up_if_possible(&self) {
        self.groups().root().catch_up_if_possible().await;
    }

    pub(crate) fn has_placements(&self) -> bool {
        self.groups().has_placements()
    }

    pub(crate) fn is_target_placed(&self, publish: &Publish) -> bool {
        self.groups()
            .is_target_placed(&publish.target, publish.first_key())
    }

    /// Whether a partition of a queue has a message that is deferred under this token, or does not answer.
    pub(crate) async fn may_have_deferred(&self, queue: &QueueName, token: &Bytes) -> bool {
        for shard in self.groups().groups_of(queue).await.iter() {
            let found = self.query_has_deferred(*shard, queue.clone(), token.clone());
            if !matches!(found.await, Ok(false)) {
                return true;
            }
        }
        false
    }

    pub(crate) async fn wait_for_move(&self, id: u64) -> Result<(), BrokerError> {
        self.groups().wait_for_move(id).await
    }

    /// Ends the sessions of the nodes whose port refuses connections.
    pub(crate) async fn end_sessions_of_gone_nodes(&self) {
        for command in liveness::gone_nodes(self.groups().root()).await {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the command that follows fails too"
            )]
            let _ = self.execute_own(Some(command)).await;
        }
    }

    /// Waits until the partitions of a queue have its definition, except those that are unavailable.
    pub(crate) async fn wait_until_queue_defined(&self, name: QueueName) -> Result<(), BrokerError> {
        let shards = self.groups().shards_of_queue(&name);
        self.wait_until_defined(&shards, &[Destination::Queue(name)], InOutage::Skip)
            .await
    }

    /// Waits while a queue is exclusive to a session whose node does not confirm that it has the session.
    pub(crate) async fn wait_for_silent_owner(&self, name: &QueueName) {
        let owner = |state: &StateMachine| state.session(state.settings(name)?.owner?);
        while let Some(owner) = self.look_at_root(owner)
            && !forward::holds_session(self.groups().root(), owner.node, owner.id).await
        {
            tokio::time::sleep(ASK_OWNER_EVERY).await;
        }
    }

    /// Waits until these shards have applied the connection's commands, except for those that are unavailable. That includes
    /// the commands that a move holds, also in the root.
    pub(crate) async fn wait_for_shards(&self, shards: impl Iterator<Item = ShardId>) {
        let led = shards.filter(|shard| self.groups().link(*shard).leader().is_some());
        let applied = join_all(led.map(|shard| self.submit_own(shard, None)));
        let applied = tokio::time::timeout(SHARD_WITHIN, applied);
        // Discarded: the pipeline of a shard that does not answer keeps its commands.
        drop(tokio::join!(biased; applied, self.wait_for_answers()));
    }

    /// Waits for the connection's earlier publishes and settlements, which a move may have delayed.
    pub(crate) async fn wait_for_answers(&self) {
        if let Some(order) = self.order() {
            order.wait_for_answers(self.groups()).await;
        }
    }

    /// Submits a command that publishes on a channel, waiting for buffer space. Calls `on_group` with its group first.
    pub(crate) async fn enqueue_on_channel(
        &self,
        (publisher, channel): (&Publisher, u16),
        command: Command,
        contents: Vec<Bytes>,
        on_group: impl FnOnce(ShardId),
    ) -> Result<Pending, BrokerError> {
        let number = publisher
            .number(|| self.groups().next_publisher())
            .wrapping_add(channel.into());
        let (shard, routed) = publisher.route(self.groups(), &command, number).await?;
        on_group(shard);
        let sender = Sender {
            id: None,
            sequence: Some(publisher.sequence_of(self.groups(), channel)),
            routed: Some(routed),
        };
        self.enqueue(shard, sender, command, contents).await
    }

    /// Submits the settlement of a lease that the connection was given. Calls `on_group` with its group first.
    pub(crate) fn submit_own_settlement(
        &self,
        settlement: Settlement,
        on_group: impl FnOnce(ShardId),
    ) -> Pending {
        let as_of = Some(self.groups().regrouped_at());
        let group = self.groups().group_of_token(settlement.token);
        on_group(group);
        self.submitter()
            .submit_own_settlements(Routing { group, as_of }, vec![settlement])
    }
}
