//! Decides whether a batch waits for the next messages of the publishers that were just confirmed.
//!
//! That saves a round for publishers that send on each confirm, and only delays those that send at a fixed rate. So the
//! pipeline backs off exponentially while most of its waits time out.

/// At this many timeouts, one batch in 65 waits.
const TIMEOUTS_MAX: u32 = 8;

#[derive(Default)]
pub(super) struct LingerBackoff {
    /// Waits that timed out, less those that did not.
    timeouts: u32,
    /// How many more batches do not wait.
    skipped: u32,
}

impl LingerBackoff {
    /// Whether the next batch that could wait does so.
    pub(super) fn allows_wait(&mut self) -> bool {
        let allows = self.skipped == 0;
        self.skipped = self.skipped.saturating_sub(1);
        allows
    }

    pub(super) fn record(&mut self, has_timed_out: bool) {
        if has_timed_out {
            self.timeouts = (self.timeouts + 1).min(TIMEOUTS_MAX);
            self.skipped = (1 << self.timeouts) / 4;
        } else {
            self.timeouts = self.timeouts.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 1,000 batches wait, if the waits time out in this repeating pattern.
    fn waits(backoff: &mut LingerBackoff, timeouts: &[bool]) -> usize {
        let mut count = 0;
        for _ in 0..1_000 {
            if backoff.allows_wait() {
                backoff.record(timeouts[count % timeouts.len()]);
                count += 1;
            }
        }
        count
    }

    #[test]
    fn batches_stop_waiting_while_most_waits_time_out_and_resume_afterwards() {
        let mut backoff = LingerBackoff::default();
        assert_eq!(waits(&mut backoff, &[false, false, true]), 1_000);
        assert!(waits(&mut backoff, &[true, true, false]) < 60);
        assert!(waits(&mut backoff, &[false]) > 900);
    }
}
