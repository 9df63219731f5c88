//! The payloads of `ShardMessage`, and their two [encodings](Encoding).

use bytes::Bytes;
use quorate_core::MachineVersion;
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, NodeId, ShardId, Timestamp};
use quorate_core::outcome::Rejection;
use quorate_proto::internal::ShardMessage;
use quorate_proto::internal::forward_client::ForwardClient;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tonic::transport::Channel;

use super::RaftGroups;
use crate::common::content::Content;
use crate::common::error::BrokerError;
use crate::common::position::Position;
use crate::shard::forward;

/// How a payload is encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// MessagePack with the names of fields and variants, for queries and reports. A node ignores a field that it does not
    /// know, so a type can gain one with `#[serde(default)]`. `Some(None)` is read as `None`.
    Named,
    /// Postcard, for payloads that are large or frequent. A type cannot gain a field, and new variants go to the end.
    /// Release 0.6.0 knows no other encoding, so during its upgrade all payloads have this one.
    Positional,
}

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

/// What the host of a session sends.
#[derive(Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "a session has a few at a time")]
pub(crate) enum Frame {
    /// The first frame.
    Attached { epoch: u64, is_resumed: bool },
    /// The answer to one request of the origin, with the shard's time.
    Deliveries(Timestamp, Vec<(ConsumerId, Leased, Position, Content)>),
    /// The consumers as of a log index. Sent on a change, if the placement has several partitions.
    Consumers(u64, Vec<(ConsumerId, Usage)>),
    /// In place of `Deliveries`: one whose content is larger than a chunk. The origin reads the
    /// content when it has the memory for it.
    Large(Timestamp, ConsumerId, Leased, Position),
}

/// A consumer in one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(crate) credit: u32,
    /// Its credit, or its unsettled deliveries if those are more.
    pub(crate) occupied: u32,
    /// It would get a message if it had more credit.
    pub(crate) has_backlog: bool,
    /// Its queue has suspects, so it may hold the messages of only one partition.
    pub(crate) isolates: bool,
}

impl From<BrokerError> for Refusal {
    fn from(error: BrokerError) -> Self {
        match error.for_other_node() {
            BrokerError::Rejected(rejection) => Self::Rejected(rejection),
            BrokerError::LoginRefused(why) => Self::Login(why.into_owned()),
            BrokerError::AccessRefused(why) => Self::Access(why),
            BrokerError::Unknown(why) | BrokerError::UnknownInShard(why) | BrokerError::Internal(why) => {
                Self::Unknown(why)
            }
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
            Self::Unknown(why) => BrokerError::UnknownInShard(why),
            Self::Overloaded => BrokerError::Overloaded,
            Self::Unavailable => BrokerError::ShardUnavailable(shard),
        }
    }
}

impl Encoding {
    /// The encoding of a caller's message, which the response has too.
    pub(crate) fn of(message: &ShardMessage) -> Self {
        match message.has_named_fields {
            true => Self::Named,
            false => Self::Positional,
        }
    }

    pub(crate) fn encode(self, value: &impl Serialize) -> Bytes {
        match self {
            Self::Named => {
                (rmp_serde::to_vec_named(value).expect("every payload has a form in MessagePack")).into()
            }
            Self::Positional => encode(value),
        }
    }

    pub(crate) fn decode<T: DeserializeOwned>(self, payload: &[u8]) -> Result<T, BrokerError> {
        match self {
            Self::Named => rmp_serde::from_slice(payload).map_err(malformed),
            Self::Positional => decode(payload),
        }
    }
}

/// For a value that is always [positional](Encoding::Positional).
pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    postcard::to_vec(value)
        .expect("memory takes all that postcard writes")
        .into()
}

/// For a value that is always [positional](Encoding::Positional).
pub(crate) fn decode<T: DeserializeOwned>(payload: &[u8]) -> Result<T, BrokerError> {
    postcard::from_bytes(payload).map_err(malformed)
}

fn malformed(error: impl std::fmt::Debug) -> BrokerError {
    BrokerError::Internal(format!("a node's message is malformed: {error:?}"))
}

/// A response, or a later message of a stream.
pub(crate) fn message(payload: Bytes) -> ShardMessage {
    ShardMessage {
        payload,
        ..ShardMessage::default()
    }
}

/// A client for the peer port of another node.
pub(crate) type Client = ForwardClient<Channel>;

impl RaftGroups {
    /// The encoding of queries and reports that every member can read.
    pub(crate) fn encoding(&self) -> Encoding {
        match self.root().machine_version() > MachineVersion::FLOOR {
            true => Encoding::Named,
            false => Encoding::Positional,
        }
    }

    /// A client for another node's peer port, and the first message of a call about a shard.
    pub(crate) fn call_node(
        &self,
        node: NodeId,
        shard: ShardId,
        encoding: Encoding,
        payload: Bytes,
    ) -> Result<(Client, ShardMessage), BrokerError> {
        let found = forward::to_node(&self.root().consensus, node);
        let (client, envelope) = found.map_err(|_| BrokerError::ShardUnavailable(shard))?;
        let message = ShardMessage {
            envelope: Some(envelope),
            shard: shard.0.into(),
            payload,
            has_named_fields: encoding == Encoding::Named,
        };
        Ok((client, message))
    }
}
