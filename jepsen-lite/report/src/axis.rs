//! Chart coordinates and axes.
//!
//! A chart fills the page width: its coordinates run from 0 to [`WIDTH`], and the browser scales them. Lines and
//! dots keep their thickness (`vector-effect`). Charts contain no text; labels are adjacent HTML elements,
//! positioned in percent.

use crate::chart::{plain, round_step, ticks};

/// Right edge of every chart, in its own units.
pub(crate) const WIDTH: f64 = 10_000.0;

/// The time that all charts of a page have in common, in milliseconds since the load began.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Time {
    from_ms: f64,
    until_ms: f64,
}

impl Time {
    /// From the first to the last thing that is to be shown; never empty.
    pub(crate) fn spanning(moments: impl IntoIterator<Item = f64>) -> Self {
        let (mut from_ms, mut until_ms) = (0.0_f64, 1000.0_f64);
        for moment in moments.into_iter().filter(|moment| moment.is_finite()) {
            from_ms = from_ms.min(moment);
            until_ms = until_ms.max(moment);
        }
        Self { from_ms, until_ms }
    }

    /// The end, in milliseconds.
    pub(crate) fn until_ms(self) -> f64 {
        self.until_ms
    }

    /// How much it spans, in milliseconds.
    pub(crate) fn length_ms(self) -> f64 {
        self.until_ms - self.from_ms
    }

    /// Where a moment is, in chart units.
    pub(crate) fn x(self, ms: f64) -> f64 {
        ((ms - self.from_ms) / self.length_ms()).clamp(0.0, 1.0) * WIDTH
    }

    /// Where a moment is, in per cent of the width.
    pub(crate) fn percent(self, ms: f64) -> f64 {
        self.x(ms) / WIDTH * 100.0
    }

    /// Which of `count` equal parts a moment falls into.
    pub(crate) fn bin(self, ms: f64, count: usize) -> usize {
        // The product is within 0 and `count`.
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
        let bin = (self.x(ms) / WIDTH * count as f64) as usize;
        bin.min(count - 1)
    }

    /// The middle of a bin, in chart units.
    pub(crate) fn x_of_bin(bin: usize, count: usize) -> f64 {
        (bin as f64 + 0.5) / count as f64 * WIDTH
    }

    /// About six round moments, in milliseconds.
    pub(crate) fn ticks(self) -> Vec<f64> {
        ticks(self.from_ms, self.until_ms, round_step(self.length_ms() / 6.0))
    }

    /// What to write at `ticks`: seconds, or minutes where the run is long.
    pub(crate) fn label(self, ms: f64) -> String {
        let seconds = ms / 1000.0;
        if self.length_ms() >= 600_000.0 {
            format!("{} min", plain(seconds / 60.0))
        } else {
            format!("{} s", plain(seconds))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_and_within() {
        let time = Time::spanning([0.0, 25_000.0, f64::NAN]);
        assert_eq!(
            time.ticks(),
            [0.0, 5000.0, 10_000.0, 15_000.0, 20_000.0, 25_000.0]
        );
        assert_eq!(time.label(12_500.0), "12.5 s");
        let long = Time::spanning([-1000.0, 1_200_000.0]);
        assert!(
            long.ticks()
                .iter()
                .all(|tick| (-1000.0..=1_200_000.0).contains(tick))
        );
        assert_eq!(long.label(300_000.0), "5 min");
    }

    #[test]
    fn the_last_moment_is_in_the_last_bin() {
        let time = Time::spanning([10_000.0]);
        assert_eq!(time.bin(10_000.0, 50), 49);
        assert_eq!(time.bin(-5.0, 50), 0);
        assert_eq!(time.bin(5_000.0, 50), 25);
    }

    #[test]
    fn an_empty_run_still_has_a_scale() {
        assert_eq!(Time::spanning([]).length_ms(), 1000.0);
    }
}
