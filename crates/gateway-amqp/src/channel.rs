//! The state of one channel.

use std::collections::BTreeMap;
use std::sync::Arc;

use amq_protocol::protocol::basic;
use amq_protocol::types::ShortString;
use bytes::Bytes;
use quorate_node::broker::Publish;
use quorate_node::connection::ChannelStatus;
use quorate_node::types::{ConsumerId, Settlement, Token};

use crate::error::{Code, Result};
use crate::publish::Returnable;
use crate::settlements::Decision;
use crate::stream::Sent;

/// Most unacked deliveries of one channel. A tag stays until it is acked, also after its consumer timed out.
pub(crate) const UNACKED_MAX: usize = 1 << 20;

#[derive(Default)]
pub(crate) struct Channel {
    /// It is being closed, and its frames are dropped until the close is answered.
    pub(crate) is_closing: bool,
    pub(crate) mode: Mode,
    /// Its publishes that are in flight.
    pub(crate) unanswered: usize,
    pub(crate) incoming: Option<Box<Incoming>>,
    /// What an empty queue name stands for.
    pub(crate) last_queue: Option<ShortString>,
    /// For consumers that start from now on; 0 = unlimited.
    pub(crate) prefetch: u16,
    /// A global prefetch is in force.
    pub(crate) has_shared_prefetch: bool,
    pub(crate) consumers: BTreeMap<ShortString, ConsumerId>,
    /// Its consumer of direct replies, and the queue behind that.
    pub(crate) reply_to: Option<(ConsumerId, ShortString)>,
    pub(crate) last_delivery_tag: u64,
    pub(crate) unacked: BTreeMap<u64, Held>,
    /// The consumers of the unacked deliveries that have a [timeout](crate::timeout).
    pub(crate) timed: BTreeMap<u64, ConsumerId>,
    /// Once its client has closed it: the deliveries with automatic acks that were not sent by then.
    pub(crate) unsent: Vec<Token>,
    /// What listings show of it.
    pub(crate) status: Arc<ChannelStatus>,
}

/// What a delivery tag stands for.
pub(crate) enum Held {
    Lease(Token),
    Offset(Sent),
}

#[derive(Default)]
pub(crate) enum Mode {
    #[default]
    Plain,
    Confirm {
        /// The number of the last publish.
        published: u64,
    },
    Transaction(Transaction),
}

/// What waits for `tx.commit`.
#[derive(Default)]
pub(crate) struct Transaction {
    pub(crate) publishes: Vec<(Publish, Option<Box<Returnable>>)>,
    /// By delivery tag.
    pub(crate) settlements: Vec<(u64, Settlement)>,
    /// The settled deliveries from streams by delivery tag, each with what the client has said of it.
    pub(crate) offsets: Vec<(u64, Sent, Decision)>,
    pub(crate) bytes: usize,
}

/// A publish whose content is still to come.
pub(crate) struct Incoming {
    pub(crate) method: basic::Publish,
    pub(crate) header: Option<Header>,
    pub(crate) body: Vec<u8>,
}

pub(crate) struct Header {
    pub(crate) body_bytes: usize,
    pub(crate) encoded: Bytes,
}

impl Channel {
    /// Deliveries that are unacked, or settled in a transaction that is not committed.
    pub(crate) fn held(&self) -> usize {
        match &self.mode {
            Mode::Transaction(transaction) => {
                self.unacked.len() + transaction.settlements.len() + transaction.offsets.len()
            }
            _ => self.unacked.len(),
        }
    }

    /// Bytes of a body that were announced and have not arrived.
    pub(crate) fn missing_bytes(&self) -> usize {
        let missing = |incoming: &Incoming| Some(incoming.header.as_ref()?.body_bytes - incoming.body.len());
        self.incoming.as_deref().and_then(missing).unwrap_or(0)
    }

    /// Gives an unacked delivery its tag. `id` is the number of this channel.
    pub(crate) fn hold(&mut self, id: u16, held: Held) -> Result<u64> {
        if self.unacked.len() >= UNACKED_MAX {
            return Err(Code::NotAllowed.because(format_args!(
                "channel {id} has {UNACKED_MAX} leased messages; ack them, or set a prefetch"
            )));
        }
        self.last_delivery_tag += 1;
        self.unacked.insert(self.last_delivery_tag, held);
        self.status.set_unacked(self.unacked.len());
        Ok(self.last_delivery_tag)
    }

    /// Removes a delivery, or with `multiple` all up to it, from the unacked ones. Tag 0 with `multiple` means all.
    pub(crate) fn take_unacked(&mut self, tag: u64, multiple: bool) -> Result<Vec<(u64, Held)>> {
        if multiple && tag == 0 {
            self.status.set_unacked(0);
            return Ok(std::mem::take(&mut self.unacked).into_iter().collect());
        }
        let unknown = || Code::PreconditionFailed.because(format_args!("unknown delivery tag {tag}"));
        let held = self.unacked.remove(&tag).ok_or_else(unknown)?;
        let mut taken = Vec::new();
        while multiple && let Some(earlier) = self.unacked.first_entry().filter(|first| *first.key() < tag) {
            taken.push(earlier.remove_entry());
        }
        taken.push((tag, held));
        self.status.set_unacked(self.unacked.len());
        Ok(taken)
    }

    /// Drops what an open transaction holds. Its deliveries are unacked again.
    pub(crate) fn roll_back(&mut self) {
        if let Mode::Transaction(transaction) = &mut self.mode {
            let Transaction {
                settlements, offsets, ..
            } = std::mem::take(transaction);
            let leases = settlements.iter().map(|(tag, it)| (*tag, Held::Lease(it.token)));
            let offsets = offsets
                .into_iter()
                .map(|(tag, sent, _)| (tag, Held::Offset(sent)));
            self.unacked.extend(leases.chain(offsets));
            self.status.set_unacked(self.unacked.len());
        }
    }

    /// Bytes of messages that it holds and has not handed in.
    pub(crate) fn buffered_bytes(&self) -> usize {
        let header = self
            .incoming
            .as_ref()
            .and_then(|incoming| incoming.header.as_ref());
        let in_transaction = match &self.mode {
            Mode::Transaction(transaction) => transaction.bytes,
            _ => 0,
        };
        in_transaction + header.map_or(0, Header::bytes)
    }
}

impl Held {
    pub(crate) fn token(&self) -> Option<Token> {
        match self {
            Self::Lease(token) => Some(*token),
            Self::Offset(_) => None,
        }
    }
}

impl Header {
    pub(crate) fn bytes(&self) -> usize {
        self.body_bytes + self.encoded.len()
    }
}
