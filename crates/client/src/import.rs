//! Import of messages from an AMQP broker.

use bytes::Bytes;
use quorate_proto::v1;

use crate::client::Client;
use crate::error::Result;
use crate::message::{Commit, commit};

/// A delivery of AMQP 0-9-1 or 1.0, for [`Client::import_messages`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ImportedMessage {
    /// The exchange that it was published to, which need not exist. Empty for the default exchange.
    pub exchange: String,
    /// As it was published.
    pub routing_key: String,
    /// The property flags and the property list of its content header.
    pub amqp_properties: Bytes,
    /// Up to 16 MiB.
    pub body: Bytes,
    /// The other broker has set the headers `x-delivery-count` and `x-acquired-count`, so they are removed.
    pub has_delivery_count: bool,
    /// All sections of a delivery of AMQP 1.0. They replace `amqp_properties` and `body`.
    pub amqp1_sections: Bytes,
}

impl ImportedMessage {
    /// The header that the broker adds to an imported message with the header `x-stream-offset`. Its value is `QUEUE@VHOST`. AMQP
    /// consumers do not get it.
    pub const IMPORTED_INTO: &'static str = "x-imported-into";
}

impl Client {
    /// Appends 1 to 4,096 messages to a queue, all or none. They are not routed, delayed or deduplicated. Needs the role `admin`, and
    /// the permission to publish to the queue.
    ///
    /// # Errors
    ///
    /// As [`publish_all`](Self::publish_all). A queue that would drop a message to make room refuses them with `QUEUE_FULL`.
    pub async fn import_messages(
        &self,
        queue: impl Into<String>,
        messages: Vec<ImportedMessage>,
    ) -> Result<Commit> {
        let wire = |message: ImportedMessage| v1::ImportedMessage {
            exchange: message.exchange,
            routing_key: message.routing_key,
            amqp_properties: message.amqp_properties,
            body: message.body,
            has_delivery_count: message.has_delivery_count,
            amqp1_sections: message.amqp1_sections,
        };
        let request = v1::ImportMessagesRequest {
            request_id: None,
            queue: queue.into(),
            messages: messages.into_iter().map(wire).collect(),
        };
        Ok(commit(self.call(request).await?.commit))
    }
}
