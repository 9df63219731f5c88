//! The two windows of a session, which count transfers (AMQP 1.0, section 2.5.6). They do no IO.
//!
//! A transfer id is a serial number: it takes any value, and wraps.

/// The transfers that a client may send. Link credit and the socket slow a publisher down, so this only stops it while it is blocked.
pub(super) const WINDOW: u32 = 1 << 30;

/// The node's window for the client's transfers.
pub(super) struct IncomingWindow {
    next_id: u32,
    /// The `next_id` of the last flow that was sent.
    announced_id: u32,
    /// The size in that flow: 0 or [`WINDOW`].
    announced_size: u32,
    /// The session's messages that wait because the connection is blocked. They close the window.
    pub(super) blocked: usize,
}

/// The client's window for the node's transfers.
pub(super) struct OutgoingWindow {
    next_id: u32,
    /// The further transfers that the client can take, from 0 to `u32::MAX`. It does not wrap.
    left: u32,
}

impl IncomingWindow {
    pub(super) fn new(next_id: u32) -> Self {
        Self {
            next_id,
            announced_id: next_id,
            announced_size: WINDOW,
            blocked: 0,
        }
    }

    pub(super) fn use_one(&mut self) {
        self.next_id = self.next_id.wrapping_add(1);
    }

    /// Whether the window has closed or opened since the last flow, or is half used.
    pub(super) fn needs_flow(&self) -> bool {
        let used = self.next_id.wrapping_sub(self.announced_id);
        self.announced_size != self.size() || used > self.announced_size / 2
    }

    /// The next id and the size for a flow, which the caller must send.
    pub(super) fn announce(&mut self) -> (u32, u32) {
        self.announced_id = self.next_id;
        self.announced_size = self.size();
        (self.announced_id, self.announced_size)
    }

    fn size(&self) -> u32 {
        if self.blocked > 0 { 0 } else { WINDOW }
    }
}

impl OutgoingWindow {
    pub(super) fn new(size: u32) -> Self {
        Self {
            next_id: 0,
            left: size,
        }
    }

    pub(super) fn next_id(&self) -> u32 {
        self.next_id
    }

    pub(super) fn left(&self) -> u32 {
        self.left
    }

    /// Takes the window that the client granted when it expected the transfer `expected_id`.
    pub(super) fn grant(&mut self, size: u32, expected_id: u32) {
        self.left = remaining(size, expected_id, self.next_id);
    }

    /// Counts a transfer. The window must be open.
    pub(super) fn use_one(&mut self) {
        self.next_id = self.next_id.wrapping_add(1);
        self.left -= 1;
    }
}

/// What is left of a window or a credit that the client granted when it had `received` of the transfers or deliveries that are now `sent`.
/// Both counters wrap.
pub(super) fn remaining(granted: u32, received: u32, sent: u32) -> u32 {
    granted.saturating_sub(sent.wrapping_sub(received).cast_signed().max(0).cast_unsigned())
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

    #[test]
    fn a_client_that_counts_ahead_gets_only_what_it_grants() {
        assert_eq!(remaining(10, 2, u32::MAX), 10);
    }

    #[test]
    fn transfers_in_transit_use_a_new_window_across_the_wrap() {
        let mut window = OutgoingWindow::new(2);
        window.next_id = u32::MAX;
        window.use_one();
        window.use_one();
        assert_eq!((window.next_id(), window.left()), (1, 0));
        window.grant(5, u32::MAX);
        assert_eq!(window.left(), 3);
    }

    #[test]
    fn a_half_used_window_is_announced_across_the_wrap() {
        let mut window = IncomingWindow::new(u32::MAX);
        window.use_one();
        assert_eq!((window.next_id, window.needs_flow()), (0, false));
        window.next_id = WINDOW / 2 - 1;
        assert!(!window.needs_flow());
        window.use_one();
        assert!(window.needs_flow());
        assert_eq!(window.announce(), (WINDOW / 2, WINDOW));
        assert!(!window.needs_flow());
    }

    #[test]
    fn the_window_is_closed_while_a_message_is_blocked() {
        let mut window = IncomingWindow::new(3);
        for (blocked, size) in [(1, 0), (0, WINDOW)] {
            window.blocked = blocked;
            assert!(window.needs_flow());
            assert_eq!(window.announce(), (3, size));
            assert!(!window.needs_flow());
        }
    }
}
