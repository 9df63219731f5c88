//! The credit of a link, and its flow state (AMQP 1.0, section 2.6.7). It does no IO.

use super::window::remaining;

#[derive(Clone, Copy, Default)]
pub(super) struct LinkCredit {
    /// Counts the deliveries that have begun, and the credit that drains have used. It takes any value, and wraps.
    delivery_count: u32,
    /// The further deliveries that the sender may begin, from 0 to `u32::MAX`. It does not wrap.
    left: u32,
    /// The client has asked the node to use up the credit.
    pub(super) is_draining: bool,
    /// The client waits for a flow.
    pub(super) wants_flow: bool,
}

impl LinkCredit {
    pub(super) fn new(delivery_count: u32) -> Self {
        Self {
            delivery_count,
            ..Self::default()
        }
    }

    pub(super) fn delivery_count(self) -> u32 {
        self.delivery_count
    }

    pub(super) fn left(self) -> u32 {
        self.left
    }

    /// Takes the credit that a consumer granted when its delivery count was `received`.
    pub(super) fn grant(&mut self, credit: u32, received: u32) {
        self.left = remaining(credit, received, self.delivery_count);
    }

    /// Raises a publisher's credit, if that adds at least `step`.
    pub(super) fn raise(&mut self, credit: u32, step: u32) {
        if credit >= self.left + step {
            self.left = credit;
            self.wants_flow = true;
        }
    }

    /// Counts a delivery, even one without credit.
    pub(super) fn use_one(&mut self) {
        self.delivery_count = self.delivery_count.wrapping_add(1);
        self.left = self.left.saturating_sub(1);
    }

    /// Uses up the credit at the end of a drain.
    pub(super) fn use_all(&mut self) {
        self.delivery_count = self.delivery_count.wrapping_add(self.left);
        self.left = 0;
        self.wants_flow = true;
    }

    /// Notes that a flow was sent. One without credit has answered the drain.
    pub(super) fn note_announced(&mut self) {
        self.wants_flow = false;
        self.is_draining &= self.left > 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counters(credit: LinkCredit) -> (u32, u32) {
        (credit.delivery_count(), credit.left())
    }

    #[test]
    fn deliveries_in_transit_use_new_credit_across_the_wrap() {
        let mut credit = LinkCredit::new(u32::MAX);
        credit.grant(2, u32::MAX);
        credit.use_one();
        credit.use_one();
        assert_eq!(counters(credit), (1, 0));
        credit.grant(5, u32::MAX);
        assert_eq!(counters(credit), (1, 3));
        credit.grant(1, u32::MAX);
        assert_eq!(counters(credit), (1, 0));
    }

    #[test]
    fn a_delivery_without_credit_is_counted() {
        let mut credit = LinkCredit::new(7);
        credit.use_one();
        assert_eq!(counters(credit), (8, 0));
    }

    #[test]
    fn a_drain_advances_the_count_across_the_wrap_and_ends_with_its_answer() {
        let mut credit = LinkCredit::new(u32::MAX - 1);
        credit.grant(10, u32::MAX - 1);
        credit.is_draining = true;
        credit.note_announced();
        assert!(credit.is_draining);
        credit.use_all();
        assert_eq!(counters(credit), (8, 0));
        assert!(credit.is_draining && credit.wants_flow);
        credit.note_announced();
        assert!(!credit.is_draining && !credit.wants_flow);
    }

    #[test]
    fn a_publisher_gets_credit_in_steps_and_never_loses_it() {
        let mut credit = LinkCredit::new(0);
        credit.raise(8, 2);
        credit.note_announced();
        credit.use_one();
        credit.raise(8, 2);
        credit.raise(0, 1);
        assert_eq!((credit.left(), credit.wants_flow), (7, false));
        credit.use_one();
        credit.raise(8, 2);
        assert_eq!((credit.left(), credit.wants_flow), (8, true));
    }
}
