//! Runs: publishes that a client sends in a row to one queue, and that become one command with one answer.
//!
//! A command is applied or refused as a whole. So a run has only messages that would each get the same answer alone. The exception is a run
//! that is on its way when its queue gets a limit: if only a part of it fits, all of it is refused.

use quorate_core::command::{Command, Target};

use super::{Connection, Pending};
use crate::common::error::BrokerError;
use crate::common::publication::{Publication, Publish};
use crate::groups::COMMAND_BYTES;
use crate::net::memory::ALLOWANCE_BYTES;

/// A longer message gains nothing from a run.
const CONTENT_BYTES_MAX: usize = 16 << 10;

/// One message, or several that follow each other. The gateway must [offer](Connection::offer_run) it before it handles any other
/// command of the connection, and before it waits for input.
pub struct Run {
    publish: Publish,
    /// The bytes that later messages may count for. A run stays within the allowance, so that it is never taken for an upload.
    room_bytes: usize,
    body_bytes_max: usize,
}

impl Connection {
    /// A run of one message.
    #[must_use]
    pub fn begin_run(&self, target: Target, message: Publication) -> Run {
        let mut run = Run {
            publish: Publish {
                id: None,
                target,
                messages: Vec::new(),
            },
            room_bytes: 0,
            body_bytes_max: self.limits().body_bytes,
        };
        if let Target::Queue(queue) = &run.publish.target
            && run.is_plain(&message)
            && self.look(|state| {
                let reads_no_header = state
                    .settings(queue)
                    .is_some_and(|settings| settings.dedup_header.is_none());
                reads_no_header && state.is_unlimited(queue)
            })
        {
            run.room_bytes = ALLOWANCE_BYTES;
        }
        run.push(message);
        run
    }

    /// Submits a run as an [offer](Command::Offer), waiting for buffer space. Each channel is a publisher of its own, whose keyless
    /// messages share a partition.
    pub async fn offer_run(&self, channel: u16, run: Run) -> Result<Pending, BrokerError> {
        self.submit(channel, Command::Offer, run.publish).await
    }
}

impl Run {
    /// Where its messages go.
    #[must_use]
    pub fn target(&self) -> &Target {
        &self.publish.target
    }

    /// Whether any message could follow.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.room_bytes > COMMAND_BYTES
    }

    /// Whether this message may follow.
    #[must_use]
    pub fn takes(&self, target: &Target, message: &Publication) -> bool {
        weight(message) <= self.room_bytes && target == self.target() && self.is_plain(message)
    }

    /// Adds a message that it [takes](Self::takes).
    pub fn push(&mut self, message: Publication) {
        self.room_bytes = self.room_bytes.saturating_sub(weight(&message));
        self.publish.messages.push(message);
    }

    /// Whether a message has no field for which it alone could be refused or dropped. The queue's name is a valid key.
    fn is_plain(&self, message: &Publication) -> bool {
        let Publication {
            content,
            delay,
            deliver_at,
            ttl,
            is_lowest: _,
            typed_headers: _,
            skips_dedup: _,
            marks: _,
        } = message;
        matches!(self.target(), Target::Queue(queue) if queue.as_str() == content.routing_key)
            && (delay.0, deliver_at.0, ttl.0) == (0, 0, 0)
            && content.group.is_empty()
            && content.dedup_id.is_empty()
            && !content.is_cancel()
            && content.body.len() <= self.body_bytes_max
            && content.encoded_bytes_max() <= CONTENT_BYTES_MAX
    }
}

fn weight(message: &Publication) -> usize {
    COMMAND_BYTES + message.content.encoded_bytes_max()
}

#[cfg(test)]
mod tests {
    use quorate_core::command::DEDUP_CANCEL_HEADER;
    use quorate_core::ids::{Millis, QueueName, Timestamp};

    use super::*;

    fn to(queue: &str) -> Target {
        Target::Queue(QueueName::new(queue).unwrap())
    }

    fn message(change: fn(&mut Publication)) -> Publication {
        let mut message = Publication::default();
        message.content.routing_key = "jobs".to_owned();
        change(&mut message);
        message
    }

    fn run() -> Run {
        Run {
            publish: Publish {
                id: None,
                target: to("jobs"),
                messages: Vec::new(),
            },
            room_bytes: ALLOWANCE_BYTES,
            body_bytes_max: 1_000,
        }
    }

    fn set_header(message: &mut Publication, name: &str, value: &str) {
        message.content.headers.insert(name.to_owned(), value.to_owned());
    }

    #[test]
    fn a_run_takes_no_message_that_could_get_an_answer_of_its_own() {
        assert!(run().takes(&to("jobs"), &message(|message| message.content.priority = 3)));
        assert!(!run().takes(&to("mails"), &message(|_| ())));
        let changes: [fn(&mut Publication); 9] = [
            |message| message.delay = Millis(1),
            |message| message.ttl = Millis(1),
            |message| message.deliver_at = Timestamp(1),
            |message| message.content.group.push('g'),
            |message| message.content.dedup_id.push('d'),
            |message| message.content.routing_key.push('s'),
            |message| message.content.body = vec![0; 1_001].into(),
            |message| set_header(message, "n", &"v".repeat(CONTENT_BYTES_MAX)),
            |message| set_header(message, DEDUP_CANCEL_HEADER, "true"),
        ];
        for (number, change) in changes.into_iter().enumerate() {
            assert!(!run().takes(&to("jobs"), &message(change)), "change {number}");
        }
    }

    #[test]
    fn a_full_run_is_no_upload() {
        let (mut run, message) = (
            run(),
            message(|message| message.content.body = vec![0; 1_000].into()),
        );
        while run.takes(&to("jobs"), &message) {
            run.push(message.clone());
        }
        let count = run.publish.messages.len();
        assert!(
            count > 30
                && count * (COMMAND_BYTES + message.content.encode().unwrap().len()) <= ALLOWANCE_BYTES
        );
    }
}
