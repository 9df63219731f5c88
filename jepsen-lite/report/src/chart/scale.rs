//! Vertical scales, and round ticks for any axis.

/// The logarithmic scale shows smaller values as this one.
const LEAST: f64 = 0.01;

/// The smallest of 1, 2, 5, 10, 20, … (or a tenth of those, and so on) that is at least `least`.
#[must_use]
pub(crate) fn round_step(least: f64) -> f64 {
    let power = 10_f64.powf(least.max(1e-9).log10().floor());
    let steps = [1.0, 2.0, 5.0].map(|factor| factor * power);
    let step = steps.into_iter().find(|step| *step >= least * 0.999_999);
    step.unwrap_or(10.0 * power)
}

/// The multiples of `step` from `from` to `until`, inclusive.
#[must_use]
pub(crate) fn ticks(from: f64, until: f64, step: f64) -> Vec<f64> {
    let first = (from / step).ceil();
    (0..)
        .map(|n| (first + f64::from(n)) * step)
        .take_while(|tick| *tick <= until + step * 1e-6)
        .collect()
}

/// A scale of whole numbers from zero.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Linear {
    step: f64,
    top: f64,
}

impl Linear {
    /// A scale of up to five round steps that includes `highest`.
    #[must_use]
    pub(crate) fn up_to(highest: f64) -> Self {
        let step = round_step((highest / 5.0).max(1.0));
        let top = (highest / step).ceil().max(1.0) * step;
        Self { step, top }
    }

    /// The distance of a value from the top, as a share of the height.
    #[must_use]
    pub(crate) fn down(self, value: f64) -> f64 {
        1.0 - value / self.top
    }

    /// Zero and each step.
    #[must_use]
    pub(crate) fn ticks(self) -> Vec<f64> {
        ticks(0.0, self.top, self.step)
    }
}

/// A scale of powers of ten, for durations in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Logarithmic {
    low: f64,
    high: f64,
}

impl Logarithmic {
    /// The decades that include all values; at least two.
    pub(crate) fn around(values: impl IntoIterator<Item = f64>) -> Self {
        let (mut low, mut high) = (f64::INFINITY, f64::NEG_INFINITY);
        for value in values {
            let power = value.max(LEAST).log10();
            low = low.min(power.floor());
            high = high.max(power.ceil());
        }
        if low > high {
            (low, high) = (0.0, 3.0);
        }
        Self {
            low,
            high: high.max(low + 2.0),
        }
    }

    /// The distance of a value from the top, as a share of the height.
    #[must_use]
    pub(crate) fn down(self, value: f64) -> f64 {
        let power = value.max(LEAST).log10().clamp(self.low, self.high);
        1.0 - (power - self.low) / (self.high - self.low)
    }

    /// The powers of ten.
    #[must_use]
    pub(crate) fn ticks(self) -> Vec<f64> {
        let powers = ticks(self.low, self.high, 1.0).into_iter();
        powers.map(|power| 10_f64.powf(power)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_logarithmic_scale_has_whole_decades() {
        assert_eq!(Logarithmic::around([]).ticks(), [1.0, 10.0, 100.0, 1000.0]);
        assert_eq!(Logarithmic::around([0.9, 45.0]).ticks().len(), 4);
        let scale = Logarithmic::around([3.0]);
        assert_eq!(scale.ticks(), [1.0, 10.0, 100.0]);
        assert!((scale.down(10.0) - 0.5).abs() < 1e-9);
    }

    #[test]
    fn a_linear_scale_ends_at_a_round_step() {
        assert_eq!(Linear::up_to(0.0).ticks(), [0.0, 1.0]);
        assert_eq!(Linear::up_to(3.0).ticks(), [0.0, 1.0, 2.0, 3.0]);
        let scale = Linear::up_to(44_100.0);
        assert_eq!(scale.ticks(), [0.0, 1e4, 2e4, 3e4, 4e4, 5e4]);
        assert!((scale.down(25_000.0) - 0.5).abs() < 1e-9);
    }
}
