//! Automatic acks. A delivery is acked once it has left this machine, so the end of a connection returns the others to their queue.

use std::time::Duration;

use quorate_node::socket::{Progress, SEND_WITHIN};
use quorate_node::types::{Settlement, Token, Verdict};
use tokio::time::Instant;

use crate::connection::Connection;
use crate::error::{Fault, Result};

/// The ack for a `basic.get` without one waits this long to share a round of consensus with the next get.
pub(crate) const NEXT_GET_WITHIN: Duration = Duration::from_millis(2);
/// Automatic acks of deliveries wait this long for the connection's next command, and at most this many do. A round
/// of their own would delay the publish that a delivery causes.
pub(crate) const AUTO_ACK_WITHIN: Duration = Duration::from_millis(25);
const AUTO_ACKS_MAX: usize = 64;

/// The ack of a delivery that is not sent yet.
pub(crate) struct AutoAck {
    pub(crate) channel: u16,
    pub(crate) token: Token,
    /// How long it may then wait for the connection's next command. None = not at all.
    pub(crate) delay: Option<Duration>,
}

impl Connection {
    /// Adds the acks of the deliveries that have come so far to the settlements.
    pub(crate) fn ack_deliveries(&mut self, progress: Progress) {
        for AutoAck { token, delay, .. } in self.auto_acks.take(&self.wire.socket, progress) {
            self.settle_at = match delay {
                Some(delay) if self.settlements.is_empty() => Some(Instant::now() + delay),
                Some(_) if self.settlements.len() < AUTO_ACKS_MAX => self.settle_at,
                _ => None,
            };
            self.settlements.push(Settlement {
                token,
                verdict: Verdict::Ack,
            });
        }
    }

    /// A client discards the deliveries that arrive after its `channel.close`, so the close releases those that are not sent.
    pub(crate) fn withdraw_auto_acks(&mut self, channel: u16) -> Result<()> {
        self.ack_deliveries(Progress::Sent);
        let withdrawn = self.auto_acks.take_matching(|ack| ack.channel == channel);
        self.channel(channel)?.unsent = withdrawn.into_iter().map(|ack| ack.token).collect();
        Ok(())
    }

    /// Runs before the session ends and releases the rest.
    pub(crate) async fn finish_auto_acks(&mut self, fault: &Fault) {
        match fault {
            // The client may have processed these, and discards the others.
            Fault::ClosedByClient => self.ack_deliveries(Progress::Sent),
            // Otherwise a message that crashes its consumer would come back for ever.
            Fault::Broken(_) if self.wire.socket.has_client_hung_up() => {
                self.ack_deliveries(Progress::Written);
            }
            Fault::Broken(_) => self.ack_deliveries(Progress::Safe),
            Fault::Refused(_) => self.send_last_deliveries().await,
        }
    }

    /// A client reads up to the node's `connection.close`. So the deliveries before that get time to leave, and are then not
    /// delivered twice.
    async fn send_last_deliveries(&mut self) {
        let deadline = Instant::now() + SEND_WITHIN;
        self.ack_deliveries(Progress::Safe);
        while !self.auto_acks.is_empty() && !self.wire.socket.is_write_closed() {
            tokio::select! {
                _ = self.wire.socket.step(false) => {}
                () = self.auto_acks.wait() => {}
                () = tokio::time::sleep_until(deadline) => return,
            }
            self.ack_deliveries(Progress::Safe);
        }
    }
}
