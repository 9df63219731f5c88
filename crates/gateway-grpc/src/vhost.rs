//! The vhost of a call, from its request metadata.

use percent_encoding::percent_decode;
use quorate_node::types::VhostName;
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1::VHOST_METADATA_KEY;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::addresses::Addresses;
use crate::error::{self, invalid};
use crate::service::Service;

impl Service {
    /// The vhost that a call names, if it exists. A call that names none is in `/`, which always exists.
    pub(crate) async fn vhost(
        &self,
        metadata: &MetadataMap,
        addresses: &Addresses,
    ) -> Result<VhostName, Status> {
        let Some(encoded) = metadata.get(VHOST_METADATA_KEY) else {
            return Ok(self.default_vhost.clone());
        };
        // Boxed, so that the futures of calls in `/` stay small.
        let vhost = Box::pin(existing(&self.broker, encoded.as_encoded_bytes())).await;
        vhost.map_err(|error| error::status(&error, addresses))
    }
}

async fn existing(broker: &Broker, encoded: &[u8]) -> Result<VhostName, BrokerError> {
    let name = percent_decode(encoded).decode_utf8();
    let name = name.map_err(|_| invalid("vhost", "is percent-encoded UTF-8"))?;
    let vhost = VhostName::new(&name).map_err(|error| invalid("vhost", error.to_string()))?;
    broker.check_vhost(&vhost).await?;
    Ok(vhost)
}
