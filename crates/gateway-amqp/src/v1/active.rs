//! Tells a consumer of a queue with a single active consumer whether it is that one, in the properties of its flows.
//!
//! The shard of a placed queue decides that, and this node may have no replica. Its consumer counts as active from its first delivery.

use std::time::Duration;

use fe2o3_amqp_types::definitions::Fields;
use serde_amqp::Value;

use super::connection::Connection;
use super::link::{LinkId, Running};

const PROPERTY: &str = "rabbitmq:active";
/// A takeover without a message has no event, so a task looks for it.
const CHECK_EVERY: Duration = Duration::from_millis(200);

pub(super) struct Activity {
    is_active: bool,
    _watch: Running,
}

impl Activity {
    pub(super) fn properties(&self) -> Fields {
        Fields::from_iter([(PROPERTY.into(), Value::Bool(self.is_active))])
    }
}

impl Connection {
    /// Announces the state of a new consumer, if its queue has a single active one.
    pub(super) fn follow_activity(&mut self, id: LinkId) {
        let Some(queue) = self.consumer(id).map(|consumer| consumer.queue.clone()) else {
            return;
        };
        if self
            .handle
            .queue_settings(&queue, |settings| settings.single_active_consumer)
            == Some(true)
        {
            self.set_activity(id, self.handle.is_active(&queue, id.consumer()) == Some(true));
        }
    }

    /// The flow precedes the first delivery after a takeover.
    pub(super) fn note_delivery(&mut self, id: LinkId) {
        let activity = self.consumer(id).and_then(|consumer| consumer.activity.as_ref());
        if activity.is_some_and(|activity| !activity.is_active) {
            self.set_activity(id, true);
        }
    }

    fn set_activity(&mut self, id: LinkId, is_active: bool) {
        let Some(consumer) = self.consumer(id) else {
            return;
        };
        let was_active = consumer.activity.as_ref().map(|activity| activity.is_active);
        let (queue, handle) = (consumer.queue.clone(), self.handle.clone());
        let change = async move {
            while handle
                .is_active(&queue, id.consumer())
                .is_none_or(|is| is == is_active)
            {
                tokio::time::sleep(CHECK_EVERY).await;
            }
        };
        let _watch = self.start(change, move |connection, ()| {
            connection.set_activity(id, !is_active);
            Ok(())
        });
        self.consumer(id).expect("it was seen above").activity = Some(Activity { is_active, _watch });
        if was_active != Some(is_active) {
            self.send_flow(id);
        }
    }
}
