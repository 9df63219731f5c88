//! Leases one message to a session without a consumer, as AMQP's `basic.get` does.

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_core::command::Command;
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, Millis, QueueName, ShardId};
use quorate_core::outcome::Reply;

use super::Session;
use crate::common::error::{BrokerError, unexpected};
use crate::requests::Requester;

impl Session {
    /// Leases the next message of one partition. Calls `on_group` with that partition's group first. The session's own
    /// requester would ignore the expiry of a token.
    pub(crate) async fn get(
        session: &Mutex<Self>,
        requester: &Requester,
        queue: &QueueName,
        consumer: ConsumerId,
        on_group: impl FnOnce(ShardId),
    ) -> Result<Option<Leased>, BrokerError> {
        let shards = requester.groups().groups_of(queue).await;
        let get = Command::Get {
            session: session.lock().id(),
            consumer,
            queue: queue.clone(),
        };
        requester.check_before_forwarding(&get).await?;
        requester.renew_idle_time(queue);
        let shard = requester.choose_partition(queue, &shards, None).await?;
        // First, so that the registry notices a client that leaves while this waits for a shard without a leader.
        on_group(shard);
        Self::get_in(session, requester, shard, get).await
    }

    /// Leases the first deferred message with this token, from any partition.
    pub(crate) async fn get_deferred(
        session: &Mutex<Self>,
        requester: &Requester,
        queue: &QueueName,
        (token, lease): (&Bytes, Option<Millis>),
    ) -> Result<Option<Leased>, BrokerError> {
        let get = Command::GetDeferred {
            session: session.lock().id(),
            queue: queue.clone(),
            token: token.clone(),
            lease,
        };
        requester.check_before_forwarding(&get).await?;
        for shard in requester.groups().groups_of(queue).await.iter() {
            if let Some(leased) = Self::get_in(session, requester, *shard, get.clone()).await? {
                return Ok(Some(leased));
            }
        }
        Ok(None)
    }

    async fn get_in(
        session: &Mutex<Self>,
        requester: &Requester,
        shard: ShardId,
        get: Command,
    ) -> Result<Option<Leased>, BrokerError> {
        Self::attach_in(session, shard).await?;
        match requester.propose_in(shard, None, get, Vec::new()).await {
            Ok((_, Reply::Leased(mut leased))) => Ok(leased.pop()),
            Ok((_, other)) => Err(unexpected(&other)),
            // The pipeline has given up after minutes. Only the end of the session releases a lease that the shard may have granted.
            Err(BrokerError::UnknownInShard(why)) => Err(BrokerError::Unknown(why)),
            Err(error) => Err(error),
        }
    }
}
