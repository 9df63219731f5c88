//! The settlements of a connection that wait for its next command, and its automatic acks.
//!
//! A delivery with an automatic ack is acked once it has left this machine, so the end of a connection returns the others to their queue.

use std::time::Duration;

use quorate_node::broker::Unsettled;
use quorate_node::connection::Connection as Handle;
use quorate_node::socket::{Progress, SEND_WITHIN, Unsent};
use quorate_node::types::{Millis, Settlement, Token, Verdict};
use quorate_rabbitmq::requeue::Requeue;
use tokio::time::Instant;

use crate::error::Fault;
use crate::wire::Wire;

/// The ack for a `basic.get` without one waits this long to share a round of consensus with the next get.
pub(crate) const NEXT_GET_WITHIN: Duration = Duration::from_millis(2);
/// Automatic acks of deliveries wait this long for the connection's next command, and at most this many do. A round
/// of their own would delay the publish that a delivery causes.
pub(crate) const AUTO_ACK_WITHIN: Duration = Duration::from_millis(25);
const AUTO_ACKS_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Settlements {
    /// Those of the frames that were read together go in one command, before any other.
    pub(crate) ready: Vec<Settlement>,
    /// They wait for another command until then, if all are automatic acks.
    pub(crate) settle_at: Option<Instant>,
    pub(crate) auto_acks: Unsent<AutoAck>,
}

/// The ack of a delivery that is not sent yet.
pub(crate) struct AutoAck {
    /// In AMQP 1.0, the number of its link.
    pub(crate) channel: u16,
    pub(crate) of: Acked,
    /// How long it may then wait for the connection's next command. None = not at all.
    pub(crate) delay: Option<Duration>,
}

pub(crate) enum Acked {
    Lease(Token),
    /// The stored offset of a named reader stays before it, unless it is acked.
    Offset(Unsettled),
}

/// What a client says of a delivery.
#[derive(Clone, Copy)]
pub(crate) enum Decision {
    Ack,
    Discard,
    Requeue(Requeue),
}

pub(crate) fn settlement(handle: &Handle, token: Token, decision: Decision) -> Settlement {
    let verdict = verdict(handle, token, decision, None);
    Settlement { token, verdict }
}

/// `delay` is one that the client has asked for.
pub(crate) fn verdict(handle: &Handle, token: Token, decision: Decision, delay: Option<Millis>) -> Verdict {
    let version = || handle.broker().machine_version();
    match decision {
        Decision::Ack => Verdict::Ack,
        Decision::Discard => Verdict::rejection(version(), String::new()),
        Decision::Requeue(how) => {
            let version = version();
            let verdict = handle.settings_of_lease(token, |settings| how.verdict(settings, version, delay));
            verdict.unwrap_or(Verdict::Release)
        }
    }
}

/// The requeues for the leases of a closing connection that count as failed attempts. The end of its session releases the other leases.
pub(crate) fn counted_requeues(handle: &Handle, held: impl Iterator<Item = Token>) -> Vec<Settlement> {
    held.map(|token| settlement(handle, token, Decision::Requeue(Requeue::Close)))
        .filter(|requeue| requeue.verdict != Verdict::Release)
        .collect()
}

impl Settlements {
    /// Submits the ready ones.
    pub(crate) fn flush(&mut self, handle: &Handle) {
        self.settle_at = None;
        handle.settle(&std::mem::take(&mut self.ready));
    }

    pub(crate) fn flush_if_due(&mut self, handle: &Handle) {
        if self.settle_at.is_none_or(|at| at <= Instant::now()) {
            self.flush(handle);
        }
    }

    /// Waits until a flush is due, or it is time to look for sent deliveries again. Cancel-safe.
    pub(crate) async fn wait(&self) {
        tokio::select! {
            () = self.auto_acks.wait() => {}
            Some(()) = async { tokio::time::sleep_until(self.settle_at?).await; Some(()) } => {}
        }
    }

    /// Makes the acks of the deliveries ready that have come so far.
    pub(crate) fn ack_deliveries(&mut self, wire: &Wire, progress: Progress) {
        for AutoAck { of, delay, .. } in self.auto_acks.take(&wire.socket, progress) {
            let token = match of {
                Acked::Lease(token) => token,
                Acked::Offset(named) => {
                    named.settle(true);
                    continue;
                }
            };
            self.settle_at = match delay {
                Some(delay) if self.ready.is_empty() => Some(Instant::now() + delay),
                Some(_) if self.ready.len() < AUTO_ACKS_MAX => self.settle_at,
                _ => None,
            };
            self.ready.push(Settlement {
                token,
                verdict: Verdict::Ack,
            });
        }
    }

    /// A client discards the deliveries that arrive after it has closed their channel. Returns those that are not sent, for a release.
    pub(crate) fn withdraw_auto_acks(&mut self, wire: &Wire, channel: u16) -> Vec<Token> {
        self.ack_deliveries(wire, Progress::Sent);
        let withdrawn = self.auto_acks.take_matching(|ack| ack.channel == channel);
        let tokens = withdrawn.into_iter().filter_map(|ack| match ack.of {
            Acked::Lease(token) => Some(token),
            Acked::Offset(_) => None,
        });
        tokens.collect()
    }

    /// Submits the last settlements, before the session ends and releases the rest.
    pub(crate) async fn finish(&mut self, wire: &mut Wire, handle: &Handle, fault: &Fault) {
        self.flush(handle);
        match fault {
            // The client may have processed these, and discards the others.
            Fault::ClosedByClient => self.ack_deliveries(wire, Progress::Sent),
            // Otherwise a message that crashes its consumer would come back for ever.
            Fault::Broken(_) if wire.socket.has_client_hung_up() => {
                self.ack_deliveries(wire, Progress::Written);
            }
            Fault::Broken(_) => self.ack_deliveries(wire, Progress::Safe),
            Fault::Refused(_) => self.send_last_deliveries(wire).await,
        }
        self.flush(handle);
    }

    /// A client reads up to the node's close. So the deliveries before that get time to leave, and are then not delivered twice.
    async fn send_last_deliveries(&mut self, wire: &mut Wire) {
        let deadline = Instant::now() + SEND_WITHIN;
        self.ack_deliveries(wire, Progress::Safe);
        while !self.auto_acks.is_empty() && !wire.socket.is_write_closed() {
            tokio::select! {
                _ = wire.socket.step(false) => {}
                () = self.auto_acks.wait() => {}
                () = tokio::time::sleep_until(deadline) => return,
            }
            self.ack_deliveries(wire, Progress::Safe);
        }
    }
}
