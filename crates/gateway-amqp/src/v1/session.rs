//! Sessions: their begin and end, their flows, and the deliveries that wait for their windows.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use fe2o3_amqp_types::definitions::{Handle as LinkHandle, Role};
use fe2o3_amqp_types::messaging::{DeliveryState, Released};
use fe2o3_amqp_types::performatives::{Begin, Disposition, End, Flow};
use quorate_node::connection::ChannelStatus;

use super::asked::CREDIT_AHEAD;
use super::connection::Connection;
use super::consume::{Delivery, Held};
use super::error::{FRAMING_ERROR, ILLEGAL_STATE, RESOURCE_LIMIT_EXCEEDED, UNATTACHED_HANDLE, violation};
use super::frame;
use super::handshake::CHANNEL_MAX;
use super::link::{Ending, LINKS_MAX, LinkId};
use super::window::{IncomingWindow, OutgoingWindow, WINDOW};
use crate::error::{Code, Result};
use crate::wire::Wire;

pub(super) struct Session {
    /// The channel on which the node sends its frames.
    pub(super) channel: u16,
    /// Its links by the client's handle, until the client detaches them.
    pub(super) attached: BTreeMap<u32, LinkId>,
    /// Its links by the node's handle, until both sides have detached them.
    pub(super) links: BTreeMap<u32, LinkId>,
    pub(super) handle_max: u32,
    pub(super) incoming: IncomingWindow,
    pub(super) outgoing: OutgoingWindow,
    /// The number of the next delivery. Its lower half is the delivery id, which wraps.
    next_delivery: u64,
    /// Deliveries that wait for the client's window. The first may be partly sent.
    pub(super) queued: VecDeque<Delivery>,
    /// The node's unsettled deliveries, by number. Each link has the numbers of its own.
    pub(super) unsettled: BTreeMap<u64, (LinkId, Held)>,
    /// The client has ended it, and the answer waits for the end of its links.
    pub(super) is_ending: bool,
    /// The session's state in listings.
    pub(super) status: Arc<ChannelStatus>,
}

impl Session {
    /// The link that a client's frame names.
    pub(super) fn link(&self, handle: &LinkHandle) -> Result<LinkId> {
        let link = self.attached.get(&handle.0).copied();
        link.ok_or_else(|| {
            violation(
                UNATTACHED_HANDLE,
                format_args!("no link has the handle {}", handle.0),
            )
        })
    }

    /// A flow with the state of the session, which the caller must send.
    pub(super) fn flow(&mut self) -> Flow {
        let (next_incoming_id, incoming_window) = self.incoming.announce();
        Flow {
            next_incoming_id: Some(next_incoming_id),
            incoming_window,
            next_outgoing_id: self.outgoing.next_id(),
            outgoing_window: WINDOW,
            handle: None,
            delivery_count: None,
            link_credit: None,
            available: None,
            drain: false,
            echo: false,
            properties: None,
        }
    }

    /// Settles the deliveries from `first` to `last`. `role` is the node's.
    pub(super) fn settle(&self, wire: &mut Wire, role: Role, ids: (u32, u32), state: DeliveryState) {
        frame::send(wire, self.channel, &disposition(role, ids, state, true));
    }

    /// Tells the client that a delivery has timed out. The client still settles it.
    pub(super) fn announce_release(&self, wire: &mut Wire, id: u32) {
        let released = DeliveryState::Released(Released {});
        frame::send(
            wire,
            self.channel,
            &disposition(Role::Sender, (id, id), released, false),
        );
    }

    /// Takes the first queued delivery, if the client's window has space for a transfer.
    pub(super) fn pop_sendable(&mut self) -> Option<Delivery> {
        self.queued.pop_front_if(|_| self.outgoing.left() > 0)
    }

    pub(super) fn new_delivery_number(&mut self) -> u64 {
        self.next_delivery += 1;
        self.next_delivery - 1
    }

    /// The numbers of the deliveries with these ids. None if `last` precedes `first`.
    pub(super) fn numbers(&self, first: u32, last: u32) -> Option<Range<u64>> {
        numbers(self.next_delivery, first, last)
    }
}

/// Delivery ids are serial numbers (RFC 1982), so each stands for the number that is nearest to `next`.
fn numbers(next: u64, first: u32, last: u32) -> Option<Range<u64>> {
    let further = last.wrapping_sub(first).cast_signed();
    let start = i64::from(first.wrapping_sub(next as u32).cast_signed());
    let end = start + i64::from(further) + 1;
    (further >= 0).then(|| next.saturating_add_signed(start)..next.saturating_add_signed(end))
}

impl Connection {
    pub(super) fn on_begin(&mut self, remote_channel: u16, begin: &Begin) -> Result<()> {
        if remote_channel > CHANNEL_MAX {
            return Err(violation(
                FRAMING_ERROR,
                format_args!("channel {remote_channel} is above channel-max, {CHANNEL_MAX}"),
            ));
        }
        if self.channels.contains_key(&remote_channel) || begin.remote_channel.is_some() {
            return Err(violation(
                ILLEGAL_STATE,
                format_args!("channel {remote_channel} cannot begin a session"),
            ));
        }
        // The client's own number makes traces easier to read.
        let mut channels = [remote_channel].into_iter().chain(0..=self.channel_max);
        let channel =
            channels.find(|channel| *channel <= self.channel_max && !self.sessions.contains_key(channel));
        let channel = channel.ok_or_else(|| {
            violation(
                RESOURCE_LIMIT_EXCEEDED,
                "every channel up to channel-max has a session",
            )
        })?;
        let status = (self.handle.open_channel(listed_number(channel)))
            .map_err(|error| Code::NotAllowed.because(error))?;
        let session = Session {
            channel,
            attached: BTreeMap::new(),
            links: BTreeMap::new(),
            handle_max: begin.handle_max.0.min(LINKS_MAX as u32 - 1),
            incoming: IncomingWindow::new(begin.next_outgoing_id),
            outgoing: OutgoingWindow::new(begin.incoming_window),
            next_delivery: 0,
            queued: VecDeque::new(),
            unsettled: BTreeMap::new(),
            is_ending: false,
            status,
        };
        let answer = Begin {
            remote_channel: Some(remote_channel),
            next_outgoing_id: session.outgoing.next_id(),
            incoming_window: WINDOW,
            outgoing_window: WINDOW,
            handle_max: LinkHandle(session.handle_max),
            offered_capabilities: None,
            desired_capabilities: None,
            properties: None,
        };
        frame::send(&mut self.wire, channel, &answer);
        self.channels.insert(remote_channel, channel);
        self.sessions.insert(channel, session);
        Ok(())
    }

    pub(super) fn on_end(&mut self, remote_channel: u16, channel: u16) -> Result<()> {
        self.channels.remove(&remote_channel);
        let session = self.session(channel);
        session.is_ending = true;
        let links = BTreeSet::from_iter(std::mem::take(&mut session.attached).into_values());
        links
            .into_iter()
            .for_each(|id| self.end_link(id, Ending::WithSession));
        self.finish_session(channel);
        Ok(())
    }

    /// Answers the end of a session, if it has no links left.
    pub(super) fn finish_session(&mut self, channel: u16) {
        if (self.sessions.get(&channel)).is_some_and(|session| session.is_ending && session.links.is_empty())
        {
            self.sessions.remove(&channel);
            self.handle.close_channel(listed_number(channel));
            frame::send(&mut self.wire, channel, &End { error: None });
        }
    }

    pub(super) fn on_flow(&mut self, channel: u16, flow: &Flow) -> Result<()> {
        let session = self
            .sessions
            .get_mut(&channel)
            .expect("a client's channel leads to a session");
        let left_before = session.outgoing.left();
        let expected_id = flow.next_incoming_id.unwrap_or(0);
        session.outgoing.grant(flow.incoming_window, expected_id);
        // A window below that limits what the links ask the broker for.
        if left_before.min(session.outgoing.left()) < CREDIT_AHEAD {
            self.changed.extend(session.links.values());
        }
        match &flow.handle {
            Some(handle) => {
                let id = session.link(handle)?;
                self.on_link_flow(id, flow)
                    .or_else(|fault| self.fail_link(id, fault))?;
            }
            None if flow.echo => frame::send(&mut self.wire, channel, &session.flow()),
            None => {}
        }
        self.send_queued(channel)
    }

    /// Announces the windows that have closed, opened or are half used.
    pub(super) fn update_windows(&mut self) {
        for session in self.sessions.values_mut().filter(|session| !session.is_ending) {
            if session.incoming.needs_flow() {
                frame::send(&mut self.wire, session.channel, &session.flow());
            }
        }
    }

    pub(super) fn session(&mut self, channel: u16) -> &mut Session {
        self.sessions
            .get_mut(&channel)
            .expect("a session outlives its links")
    }
}

/// Listings number channels from 1, as 0-9-1 does.
fn listed_number(channel: u16) -> u16 {
    channel + 1
}

fn disposition(role: Role, (first, last): (u32, u32), state: DeliveryState, settled: bool) -> Disposition {
    Disposition {
        role,
        first,
        last: (last != first).then_some(last),
        settled,
        state: Some(state),
        batchable: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_of_delivery_ids_may_wrap_but_not_go_backwards() {
        assert_eq!(numbers(10, 4, 5), Some(4..6));
        assert_eq!(numbers(10, 5, 4), None);
        assert_eq!(numbers(10, u32::MAX, 1), Some(0..2));
        let wrap = 1 << 32;
        assert_eq!(numbers(wrap + 3, u32::MAX, 1), Some(wrap - 1..wrap + 2));
    }
}
