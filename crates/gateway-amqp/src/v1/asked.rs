//! The deliveries that a consumer of a queue has asked the broker for. It does no IO.

/// A consumer asks the broker for at most this many messages beyond those written to its socket, so one that stops reading does not take
/// the whole queue.
pub(super) const CREDIT_AHEAD: u32 = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Asked {
    /// The broker has credit for this many further deliveries, from 0 to [`CREDIT_AHEAD`].
    Known(u32),
    /// The broker may have any credit, so the next request must not be left out.
    Unknown,
}

impl Asked {
    pub(super) const NOTHING: Self = Self::Known(0);

    /// The credit that the caller must set in the broker, if any. Ample credit is raised in steps.
    pub(super) fn ask(&mut self, wanted: u32) -> Option<u32> {
        let wanted = wanted.min(CREDIT_AHEAD);
        let is_due = match *self {
            Self::Known(asked) => wanted < asked || wanted > asked && asked <= CREDIT_AHEAD * 3 / 4,
            Self::Unknown => true,
        };
        if is_due {
            *self = Self::Known(wanted);
        }
        is_due.then_some(wanted)
    }

    pub(super) fn use_one(&mut self) {
        if let Self::Known(asked) = self {
            *asked = asked.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ample_credit_is_raised_when_a_quarter_is_used() {
        let mut asked = Asked::NOTHING;
        assert_eq!(asked.ask(u32::MAX), Some(CREDIT_AHEAD));
        for _ in 0..CREDIT_AHEAD / 4 {
            assert_eq!(asked.ask(u32::MAX), None);
            asked.use_one();
        }
        assert_eq!(asked.ask(u32::MAX), Some(CREDIT_AHEAD));
    }

    #[test]
    fn credit_is_lowered_at_once_and_not_below_zero() {
        let mut asked = Asked::Known(CREDIT_AHEAD);
        assert_eq!(asked.ask(CREDIT_AHEAD - 1), Some(CREDIT_AHEAD - 1));
        assert_eq!(asked.ask(0), Some(0));
        asked.use_one();
        assert_eq!(asked, Asked::NOTHING);
    }

    #[test]
    fn unknown_credit_is_set_again_once() {
        for wanted in [0, 1, CREDIT_AHEAD] {
            let mut asked = Asked::Unknown;
            asked.use_one();
            assert_eq!(asked.ask(wanted), Some(wanted));
            assert_eq!(asked.ask(wanted), None);
        }
    }
}
