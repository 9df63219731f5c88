//! The payloads of `ShardMessage`, in postcard. They are a format between nodes: new variants go to the end.

use bytes::Bytes;
use quorate_core::ids::{NodeId, ShardId};
use quorate_core::outcome::Rejection;
use quorate_proto::internal::ShardMessage;
use quorate_proto::internal::forward_client::ForwardClient;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tonic::transport::Channel;

use crate::broker::Broker;
use crate::error::BrokerError;
use crate::shard::forward;

/// A replica's error. It never names a shard's leader, because a client would take that for the root's.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Refusal {
    Rejected(Rejection),
    Login(String),
    Access(String),
    Unknown(String),
    Overloaded,
    /// Another replica may serve the request, or this one later.
    Unavailable,
}

impl From<BrokerError> for Refusal {
    fn from(error: BrokerError) -> Self {
        match error {
            BrokerError::Rejected(rejection) => Self::Rejected(rejection),
            BrokerError::Invalid { field, problem } => Self::Rejected(Rejection::InvalidArgument {
                field: field.to_owned(),
                problem,
            }),
            BrokerError::LoginRefused(why) => Self::Login(why.into_owned()),
            BrokerError::AccessRefused(why) => Self::Access(why),
            BrokerError::Unknown(why) | BrokerError::Internal(why) => Self::Unknown(why),
            BrokerError::Overloaded => Self::Overloaded,
            _ => Self::Unavailable,
        }
    }
}

impl Refusal {
    pub(crate) fn into_error(self, shard: ShardId) -> BrokerError {
        match self {
            Self::Rejected(rejection) => rejection.into(),
            Self::Login(why) => BrokerError::LoginRefused(why.into()),
            Self::Access(why) => BrokerError::AccessRefused(why),
            Self::Unknown(why) => BrokerError::Unknown(why),
            Self::Overloaded => BrokerError::Overloaded,
            Self::Unavailable => BrokerError::ShardUnavailable(shard),
        }
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    postcard::to_allocvec(value)
        .expect("memory takes all that postcard writes")
        .into()
}

pub(crate) fn decode<T: DeserializeOwned>(payload: &[u8]) -> Result<T, BrokerError> {
    postcard::from_bytes(payload)
        .map_err(|error| BrokerError::Internal(format!("a node's message is malformed: {error}")))
}

/// A response, or a later message of a stream.
pub(crate) fn message(payload: Bytes) -> ShardMessage {
    ShardMessage {
        payload,
        ..ShardMessage::default()
    }
}

impl Broker {
    /// A client for another node's peer port, and the first message of a call about a shard.
    pub(crate) fn call_node(
        &self,
        node: NodeId,
        shard: ShardId,
        payload: Bytes,
    ) -> Result<(ForwardClient<Channel>, ShardMessage), BrokerError> {
        let found = forward::to_node(&self.root().consensus, node);
        let (client, envelope) = found.map_err(|_| BrokerError::ShardUnavailable(shard))?;
        let message = ShardMessage {
            envelope: Some(envelope),
            shard: shard.0.into(),
            payload,
        };
        Ok((client, message))
    }
}
