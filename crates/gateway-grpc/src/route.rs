//! Decides which node serves a stream that comes with a [`v1::StreamRoute`].

use prost::Message as _;
use quorate_node::types::VhostName;
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;
use tonic::{Request, Status};

use crate::addresses::Addresses;
use crate::{convert, error};

/// The node of a stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServedBy {
    Leader,
    /// Its target is placed.
    AnyNode,
}

impl ServedBy {
    /// A malformed route counts as none, because the stream's requests name the target too.
    pub(crate) fn of<T>(request: &Request<T>, broker: &Broker, vhost: &VhostName) -> Result<Self, Status> {
        let found = || {
            let bytes = request
                .metadata()
                .get_bin(v1::ROUTE_METADATA_KEY)?
                .to_bytes()
                .ok()?;
            let route = v1::StreamRoute::decode(bytes).ok()?;
            let target = convert::target(vhost, &route.queue, &route.exchange, None).ok()?;
            Some(
                broker
                    .better_node(&target, route.client)?
                    .filter(|_| !route.directed),
            )
        };
        let address = match found() {
            None => return Ok(Self::Leader),
            Some(better) => {
                better.and_then(|address| Addresses::of(request).translate(&address).parse().ok())
            }
        };
        let Some(address) = address else {
            return Ok(Self::AnyNode);
        };
        let mut status = error::status(&BrokerError::NoLeader, &Addresses::default());
        status.metadata_mut().insert(v1::SERVE_AT_METADATA_KEY, address);
        Err(status)
    }

    /// Resolves with the error that ends the stream.
    pub(crate) async fn gone(self, broker: &Broker) -> BrokerError {
        match self {
            Self::Leader => broker.gone().await,
            Self::AnyNode => broker.stopped_or_unfit().await,
        }
    }
}
