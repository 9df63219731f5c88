//! Publish targets.

use quorate_proto::v1;

/// A queue or an exchange to publish to. A string converts to a queue name.
///
/// ```no_run
/// use quorate_client::{Message, Target};
///
/// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
/// client.publish("jobs", "resize 17.png").await?;
///
/// let order = Message::new("order 9").routing_key("eu.paid");
/// client.publish(Target::exchange("orders"), order).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Target {
    place: Place,
    /// None leaves it to the broker.
    mandatory: Option<bool>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Place {
    Queue(String),
    Exchange(String),
}

impl Target {
    /// The queue with this name.
    pub fn queue(name: impl Into<String>) -> Self {
        Self {
            place: Place::Queue(name.into()),
            mandatory: None,
        }
    }

    /// The exchange with this name, which routes each message by its [routing
    /// key](crate::Message::routing_key) or headers. If a message has no route, its publish or transaction is refused
    /// with [`Reason::Unroutable`](crate::Reason::Unroutable), except in `amq.pubsub`.
    pub fn exchange(name: impl Into<String>) -> Self {
        Self {
            place: Place::Exchange(name.into()),
            mandatory: None,
        }
    }

    /// Drops the messages that have no route, and [lists](crate::Published::unroutable) them in the result.
    #[must_use]
    pub fn allow_unroutable(mut self) -> Self {
        self.mandatory = Some(false);
        self
    }

    /// Refuses a message without a route also in `amq.pubsub`, whose subscribers are no route.
    #[must_use]
    pub fn mandatory(mut self) -> Self {
        self.mandatory = Some(true);
        self
    }

    /// Builds a publish request for this target, without a request id.
    pub(crate) fn request(&self, messages: Vec<v1::OutgoingMessage>) -> v1::PublishRequest {
        let (queue, exchange) = match &self.place {
            Place::Queue(name) => (name.clone(), String::new()),
            Place::Exchange(name) => (String::new(), name.clone()),
        };
        v1::PublishRequest {
            request_id: None,
            queue,
            messages,
            exchange,
            mandatory: self.mandatory,
        }
    }
}

impl From<String> for Target {
    fn from(queue: String) -> Self {
        Self::queue(queue)
    }
}

impl From<&str> for Target {
    fn from(queue: &str) -> Self {
        Self::queue(queue)
    }
}

impl From<&String> for Target {
    fn from(queue: &String) -> Self {
        Self::queue(queue)
    }
}
