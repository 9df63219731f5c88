//! Sessions: their begin and end, their windows, and the deliveries that wait for those.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use fe2o3_amqp_types::definitions::{Handle as LinkHandle, Role};
use fe2o3_amqp_types::messaging::DeliveryState;
use fe2o3_amqp_types::performatives::{Begin, Disposition, End, Flow};
use quorate_node::connection::ChannelStatus;

use super::connection::Connection;
use super::consume::{CREDIT_AHEAD, Delivery, Held};
use super::error::{FRAMING_ERROR, ILLEGAL_STATE, RESOURCE_LIMIT_EXCEEDED, UNATTACHED_HANDLE, violation};
use super::frame;
use super::handshake::CHANNEL_MAX;
use super::link::{Ending, LINKS_MAX, LinkId};
use crate::error::{Code, Result};
use crate::wire::Wire;

/// The transfers that a client may send. Link credit and the socket slow a publisher down, so this only stops it while it is blocked.
const WINDOW: u32 = 1 << 30;

pub(super) struct Session {
    /// The node's.
    pub(super) channel: u16,
    /// Its links by the client's handle, until the client detaches them.
    pub(super) attached: BTreeMap<u32, LinkId>,
    /// Its links by the node's handle, until both sides have detached them.
    pub(super) links: BTreeMap<u32, LinkId>,
    pub(super) handle_max: u32,
    pub(super) next_incoming_id: u32,
    /// The `next_incoming_id` and the window of the last flow that was sent.
    announced: (u32, u32),
    /// Its messages that wait because the connection is blocked.
    pub(super) blocked: usize,
    pub(super) next_outgoing_id: u32,
    /// The transfers that the client can take.
    pub(super) remote_window: u32,
    pub(super) next_delivery_id: u32,
    /// Deliveries that wait for the client's window. The first may be partly sent.
    pub(super) queued: VecDeque<Delivery>,
    /// By delivery id.
    pub(super) unsettled: BTreeMap<u32, (LinkId, Held)>,
    /// The client has ended it, and the answer waits for the end of its links.
    pub(super) is_ending: bool,
    /// What listings show of it.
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
        self.announced = (self.next_incoming_id, self.window());
        Flow {
            next_incoming_id: Some(self.next_incoming_id),
            incoming_window: self.window(),
            next_outgoing_id: self.next_outgoing_id,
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
    pub(super) fn settle(
        &self,
        wire: &mut Wire,
        role: Role,
        (first, last): (u32, u32),
        state: DeliveryState,
    ) {
        let disposition = Disposition {
            role,
            first,
            last: (last != first).then_some(last),
            settled: true,
            state: Some(state),
            batchable: false,
        };
        frame::send(wire, self.channel, &disposition);
    }

    fn window(&self) -> u32 {
        if self.blocked > 0 { 0 } else { WINDOW }
    }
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
            next_incoming_id: begin.next_outgoing_id,
            announced: (begin.next_outgoing_id, WINDOW),
            blocked: 0,
            next_outgoing_id: 0,
            remote_window: begin.incoming_window,
            next_delivery_id: 0,
            queued: VecDeque::new(),
            unsettled: BTreeMap::new(),
            is_ending: false,
            status,
        };
        let answer = Begin {
            remote_channel: Some(remote_channel),
            next_outgoing_id: session.next_outgoing_id,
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
        let window = remaining(
            flow.incoming_window,
            flow.next_incoming_id.unwrap_or(0),
            session.next_outgoing_id,
        );
        // A window below that limits what the links ask the broker for.
        if std::mem::replace(&mut session.remote_window, window).min(window) < CREDIT_AHEAD {
            self.changed.extend(session.links.values());
        }
        match &flow.handle {
            Some(handle) => {
                let id = session.link(handle)?;
                self.on_link_flow(id, flow);
            }
            None if flow.echo => frame::send(&mut self.wire, channel, &session.flow()),
            None => {}
        }
        self.send_queued(channel)
    }

    /// Announces the windows that have closed, opened or are half used.
    pub(super) fn update_windows(&mut self) {
        for session in self.sessions.values_mut().filter(|session| !session.is_ending) {
            let (id, window) = session.announced;
            if window != session.window() || session.next_incoming_id.wrapping_sub(id) > window / 2 {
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

/// What is left of a window or a credit that the client granted when it had `received` of the transfers or deliveries that are now `sent`.
/// Both counters wrap.
pub(super) fn remaining(granted: u32, received: u32, sent: u32) -> u32 {
    granted.saturating_sub(sent.wrapping_sub(received).cast_signed().max(0).cast_unsigned())
}

/// Listings number channels from 1, as 0-9-1 does.
fn listed_number(channel: u16) -> u16 {
    channel + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credit_is_counted_across_the_wrap_of_the_counters() {
        assert_eq!(remaining(10, u32::MAX - 1, 2), 6);
        assert_eq!(remaining(3, u32::MAX - 1, 2), 0);
        assert_eq!(remaining(u32::MAX, 7, 8), u32::MAX - 1);
    }
}
