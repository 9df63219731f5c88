//! The reads that a replica serves for any node. Each is declared once, for both ends.
//!
//! A query goes to the shard's leader. It runs for the origin's caller, after the replica has the definitions that the
//! origin knows, and is linearizable within its shard. One for the root runs on the caller's own requester, and encodes nothing.

mod floor;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_core::browse::Obstacle;
use quorate_core::command::{Command, Publish, Selector, Settlement};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, MessageId, Millis, QueueId, QueueName, RequestId, SessionId, ShardId};
use quorate_core::limits::CONTENT_BYTES_MAX;
use quorate_core::outcome::Rejection;
use quorate_core::placement::{Cursor, Droppable, Excess, Export, Inventory, PartitionUse};
use quorate_core::schedule::{OccurrenceResult, Previews, Schedule};
use quorate_core::stream::Backlog;
use quorate_core::{ConsumerView, LeaseHolders, StateMachine};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::Requester;
use super::browse::{Browse, BrowsedMessage, Page};
use super::gauges::{Head, PartitionGauges};
use super::operate::{Redrive, Redriven, Undone};
use super::streams::{StoredSlice, StreamRead};
use super::summary::{Scope, ShardSummary};
use crate::common::caller::Caller;
use crate::common::content::Content;
use crate::common::error::BrokerError;
use crate::groups::RaftGroups;
use crate::groups::wire::{Encoding, Refusal};
use crate::shard::COMMIT_WITHIN;
use crate::shard::forward;
use crate::shard::forward::transfer::transfer_time;
use crate::shard::stats::Dropped;

/// The longest that a replica lets a query wait for something to happen. Its origin then asks again.
pub(super) const QUERY_WAIT_MAX: Duration = Duration::from_secs(1);

const RETRY_PAUSE: Duration = Duration::from_millis(20);

#[derive(Serialize, Deserialize)]
struct Request {
    caller: Caller,
    revision: u64,
    query: Query,
}

/// What a partition says to a lease call. The greater one should get the call.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Demand {
    /// The shard has executed the request.
    pub(crate) is_known: bool,
    /// The queue can deliver now, or could within the wait.
    pub(crate) can_deliver: bool,
}

/// What a group says to its settlements of a transaction.
#[derive(Serialize, Deserialize)]
pub(crate) struct SettlementCheck {
    /// The group has executed the request.
    pub(crate) is_known: bool,
    /// Why it would refuse them.
    pub(crate) refusal: Option<Rejection>,
}

/// A row is the origin's method, the variant on the wire, the arguments, the answer, and the replica's code.
macro_rules! queries {
    ($($(#[$doc:meta])* $method:ident $variant:ident($replica:ident $(, $argument:ident: $type:ty)*) -> $answer:ty $body:block)*) => {
        #[derive(Serialize, Deserialize)]
        #[allow(clippy::large_enum_variant, reason = "it is encoded at once")]
        enum Query {
            $($variant { $($argument: $type),* },)*
        }

        impl Requester {
            $($(#[$doc])*
            pub(crate) async fn $method(&self, shard: ShardId $(, $argument: $type)*) -> Result<$answer, BrokerError> {
                match shard {
                    ShardId::ROOT => in_group::$method(self $(, $argument)*).await,
                    _ => self.ask(shard, Query::$variant { $($argument),* }).await,
                }
            })*
        }

        /// The end that has the state.
        mod in_group {
            use super::*;

            $(pub(super) fn $method($replica: &Requester $(, $argument: $type)*) -> BoxFuture<'_, Result<$answer, BrokerError>> {
                Box::pin(async move { Ok($body) })
            })*
        }

        async fn answer(replica: &Requester, encoding: Encoding, query: Query) -> Result<Bytes, BrokerError> {
            match query {
                $(Query::$variant { $($argument),* } => Ok(encoding.encode(&in_group::$method(replica $(, $argument)*).await?)),)*
            }
        }
    };
}

// New rows go to the end.
queries! {
    /// Returns once the shard has the definitions.
    query_defined Defined(_replica) -> () {}

    #[expect(dead_code, reason = "only the last release asks it")]
    query_floor_summary Summary(replica, scope: Scope) -> floor::Summary {
        replica.summarize(&scope).await?.into()
    }

    query_obstacles Obstacles(replica, queue: QueueName) -> Vec<Obstacle> {
        replica.member().read_state(|state| state.explain(&queue)).await?.unwrap_or_default()
    }

    query_consumers Consumers(replica, queue: QueueName) -> (Vec<(SessionId, ConsumerView)>, LeaseHolders) {
        let found = replica.member().read_state(|state| state.consumers(&queue).zip(state.lease_holders(&queue)));
        let (consumers, holders) = found.await?.unwrap_or_default();
        (consumers.into_iter().map(|(session, _, view)| (session, view)).collect(), holders)
    }

    query_page Page(replica, browse: Browse) -> Page {
        replica.member().read_state(|_| ()).await?;
        replica.browse_in_group(&browse).await?
    }

    query_message Message(replica, queue: QueueName, selector: Selector, with_content: bool) -> BrowsedMessage {
        replica.member().read_state(|_| ()).await?;
        replica.find_in_group(&queue, &selector, with_content).await?
    }

    query_redrive Redrive(replica, id: Option<RequestId>, redrive: Redrive) -> Redriven {
        replica.redrive_in_group(id, redrive).await?
    }

    query_undo Undo(replica, id: Option<RequestId>, queue: QueueName, redrive: u64, from: u64) -> Undone {
        replica.undo_in_group(id, queue, redrive, from).await?
    }

    query_demand Demand(replica, queue: QueueName, id: Option<RequestId>, wait: Millis) -> Demand {
        let is_known = replica.member().read_state(|state| id.is_some_and(|id| state.knows_request(id))).await?;
        let wait = Duration::from_millis(wait.0).min(QUERY_WAIT_MAX);
        let can_deliver = is_known || replica.shard().wait_for(wait, |state| state.can_deliver(&queue)).await;
        Demand { is_known, can_deliver }
    }

    /// None if the message is gone.
    query_content Content(replica, leased: Leased) -> Option<Content> {
        replica.read_leased(&leased).await
    }

    query_outstanding Outstanding(replica, session: SessionId) -> Vec<(ConsumerId, Leased)> {
        let mut leases = replica.member().read_state(|state| state.outstanding(session)).await?;
        for (_, leased) in &mut leases {
            leased.message = leased.message.in_shard(replica.consensus().shard());
        }
        leases
    }

    query_is_pending IsPending(replica, message: MessageId) -> bool {
        replica.member().read_state(|state| state.is_pending_anywhere(message)).await?
    }

    /// The result of an occurrence that is new to the shard, if no queue would take it.
    query_untaken Untaken(replica, id: Option<RequestId>, schedule: Schedule, publish: Publish, bytes: u32) -> Option<OccurrenceResult> {
        let preview = |state: &StateMachine| match id.is_some_and(|id| state.knows_request(id)) {
            true => Ok(None),
            false => state.preview_occurrence(&schedule, &publish, bytes, &mut Previews::default()),
        };
        match replica.member().read_state(preview).await?? {
            // Dedup ids expire only with an entry.
            Some(OccurrenceResult::Duplicate) => match replica.shard().propose_own_as_leader(Command::Tick, COMMIT_WITHIN).await {
                true => replica.member().read_state(preview).await??,
                false => None,
            },
            result => result,
        }
    }

    query_uses Uses(replica) -> BTreeMap<QueueId, PartitionUse> {
        replica.member().read_state(StateMachine::partition_uses).await?
    }

    query_droppable Droppable(replica, queue: QueueId, excess: Excess) -> Vec<Droppable> {
        replica.member().read_state(|state| state.droppable(queue, excess)).await?
    }

    query_gauges Gauges(replica, queues: Vec<QueueName>) -> Vec<PartitionGauges> {
        replica.member().read_state(|state| PartitionGauges::of(state, &queues)).await?
    }

    query_properties Properties(replica, heads: Vec<Head>) -> Vec<Option<Bytes>> {
        replica.read_properties(heads).await
    }

    query_floor_unroutable Unroutable(replica) -> Vec<Dropped> {
        let observers = &replica.shard().observers;
        observers.unroutable.current(observers.meter.now())
    }

    query_export Export(replica, copy: u64, from: Cursor) -> (Export, Vec<Bytes>) {
        replica.export(copy, from).await?
    }

    query_can_import CanImport(replica) -> bool {
        replica.can_import().await?
    }

    /// None unless the group has the messages of the queue.
    query_chunks Chunks(replica, read: StreamRead) -> Option<StoredSlice> {
        replica.read_chunks(read).await?
    }

    /// As `query_chunks`: the messages from each of these offsets on.
    query_lags Lags(replica, queue: QueueId, offsets: Vec<u64>) -> Option<Vec<u64>> {
        replica.member().read_state(|state| offsets.iter().map(|it| state.stream_lag(queue, *it)).collect()).await?
    }

    /// None if the shard has executed this request.
    query_use_before UseBefore(replica, queue: QueueId, request: Option<RequestId>) -> Option<PartitionUse> {
        let is_new = |state: &StateMachine| request.is_none_or(|id| !state.knows_request(id));
        replica.member().read_state(|state| is_new(state).then(|| state.partition_use(queue))).await?
    }

    #[expect(dead_code, reason = "only the last release asks it, before it applies a transaction in parts")]
    query_refusal Refusal(replica, id: Option<RequestId>, numbered: Vec<(usize, Settlement)>) -> SettlementCheck {
        drop(numbered);
        let is_known = replica.member().read_state(|state| id.is_some_and(|id| state.knows_request(id))).await?;
        let refusal = "the request is atomic, and its parts are in different shards; send them separately";
        SettlementCheck { is_known, refusal: Some(Rejection::CrossPlacement(refusal.to_owned())) }
    }

    query_inventory Inventory(replica, copy: u64, from: Option<QueueId>) -> Inventory {
        replica.member().read_state(|state| state.inventory(copy, from)).await?
    }

    query_floor_summary_and_replaced SummaryAndReplaced(replica, scope: Scope) -> (floor::Summary, BTreeMap<QueueId, u64>) {
        floor::with_replaced(replica.summarize(&scope).await?)
    }

    /// As `query_lags`, with how close retention is.
    query_backlogs Backlogs(replica, queue: QueueId, offsets: Vec<u64>) -> Option<Vec<Backlog>> {
        let now = replica.shard().observers.meter.now();
        replica.member().read_state(|state| offsets.iter().map(|offset| state.stream_backlog(queue, *offset, now)).collect()).await?
    }

    /// Only for [`read_summary`](Self::read_summary).
    query_summary WholeSummary(replica, scope: Scope) -> ShardSummary {
        replica.summarize(&scope).await?
    }

    query_has_deferred HasDeferred(replica, queue: QueueName, token: Bytes) -> bool {
        replica.member().read_state(|state| state.has_deferred(&queue, &token)).await?
    }
}

impl Requester {
    /// Retries across a change of leader, for the time of an election.
    async fn ask<T: DeserializeOwned>(&self, shard: ShardId, query: Query) -> Result<T, BrokerError> {
        let is_write = matches!(query, Query::Redrive { .. } | Query::Undo { .. });
        // Names would be repeated for each message, lease or queue, and these answers are large or frequent.
        let encoding = match query {
            Query::Content { .. }
            | Query::Chunks { .. }
            | Query::Export { .. }
            | Query::Outstanding { .. }
            | Query::Uses { .. } => Encoding::Positional,
            _ => self.groups().encoding(),
        };
        let extension = match query {
            Query::Page { .. }
            | Query::Message { .. }
            | Query::Content { .. }
            | Query::Properties { .. }
            | Query::Chunks { .. }
            | Query::Export { .. } => transfer_time(CONTENT_BYTES_MAX as usize),
            _ => Duration::ZERO,
        };
        let caller = Caller::clone(self.caller());
        let request = encoding.encode(&Request {
            caller,
            revision: self.groups().revision_of(shard),
            query,
        });
        encoding.decode(
            &self
                .send_query(shard, encoding, request, is_write, extension)
                .await?,
        )
    }

    /// `extension` is the time for contents in a response from another node.
    #[inline(never)]
    fn send_query(
        &self,
        shard: ShardId,
        encoding: Encoding,
        request: Bytes,
        is_write: bool,
        extension: Duration,
    ) -> BoxFuture<'_, Result<Bytes, BrokerError>> {
        Box::pin(async move {
            let (link, until) = (
                self.groups().link(shard),
                Instant::now() + self.groups().election_time(shard),
            );
            let mut leadership = link.leadership.subscribe();
            loop {
                let leader = self.groups().wait_for_leader(shard).await?;
                leadership.mark_unchanged();
                let is_local = leader == self.login.root().consensus.node_id();
                let deadline = self.shard().deadline() + if is_local { Duration::ZERO } else { extension };
                let call = async {
                    if is_local {
                        return Some(serve_query(self.groups(), shard, encoding, &request).await);
                    }
                    let (client, message) = self
                        .groups()
                        .call_node(leader, shard, encoding, request.clone())
                        .ok()?;
                    let mut client = client.max_decoding_message_size(forward::ANSWER_BYTES_MAX);
                    // Discarded: the query is repeated, and then fails.
                    Some(client.query(message).await.ok()?.into_inner().payload)
                };
                let response = tokio::select! {
                    biased;
                    response = call => response,
                    _ = leadership.changed() => None,
                    () = tokio::time::sleep_until(deadline) => None,
                };
                match response
                    .map(|payload| encoding.decode::<Result<Bytes, Refusal>>(&payload))
                    .transpose()?
                {
                    Some(Ok(answer)) => return Ok(answer),
                    None if is_write => {
                        return Err(BrokerError::Unknown(format!("shard {shard} has not answered")));
                    }
                    None | Some(Err(Refusal::Unavailable)) => {}
                    Some(Err(refusal)) => return Err(refusal.into_error(shard)),
                }
                if Instant::now() >= until || !forward::may_try_again(&mut leadership, RETRY_PAUSE).await {
                    return Err(BrokerError::ShardUnavailable(shard));
                }
            }
        })
    }
}

/// The replica's end of a query.
#[inline(never)]
pub(crate) fn serve_query<'a>(
    groups: &'a RaftGroups,
    shard: ShardId,
    encoding: Encoding,
    request: &'a [u8],
) -> BoxFuture<'a, Bytes> {
    let serve = async move || {
        let Request {
            caller,
            revision,
            query,
        } = encoding.decode(request)?;
        let replica = Requester::for_peer(groups, caller).in_replica(shard);
        let replica = replica
            .filter(|replica| replica.shard().is_leading())
            .ok_or(BrokerError::NoLeader)?;
        let answered = replica.on_own_thread(move |replica| async move {
            replica.member().wait_for_definitions(revision).await?;
            answer(&replica, encoding, query).await
        });
        answered.await
    };
    Box::pin(async move {
        let mut answer = serve().await;
        // This node's root may lack a permission that the origin's has.
        if matches!(
            answer,
            Err(BrokerError::LoginRefused(_) | BrokerError::AccessRefused(_))
        ) {
            groups.root().catch_up_if_possible().await;
            answer = serve().await;
        }
        encoding.encode(&answer.map_err(Refusal::from))
    })
}
