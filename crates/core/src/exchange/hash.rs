//! Exchanges that choose one destination by a hash of the message.
//!
//! The arithmetic is on integers, so that every node chooses the same. The choice depends on the names of the
//! destinations and not on the order in which they were bound.

use std::collections::BTreeMap;
use std::sync::Arc;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::Node;
use crate::command::{Binding, Destination};

/// Bits after the point of a logarithm.
const FRACTION_BITS: u32 = 24;

/// The bindings of one exchange, in the order of their destinations' names, each with its weight.
pub(super) type Targets = BTreeMap<Arc<Binding>, (Node, u32)>;

/// The hash modulo the number of bindings.
pub(super) fn by_modulus(targets: &Targets, value: &str) -> Option<Node> {
    let place = xxh3_64(value.as_bytes()).checked_rem(targets.len() as u64)?;
    targets
        .values()
        .nth(usize::try_from(place).ok()?)
        .map(|(node, _)| *node)
}

/// Weighted rendezvous hashing (Schindelhauer and Schomaker, 2005): each binding draws an exponentially distributed
/// number from the value and its destination, at the rate of its weight, and the lowest wins. A new binding takes
/// values only for itself, and a removed one gives up only its own.
pub(super) fn by_weight(targets: &Targets, value: &str) -> Option<Node> {
    let seed = xxh3_64(value.as_bytes());
    let mut lowest: Option<(u64, Node)> = None;
    for (binding, &(node, weight)) in targets {
        let name = match &binding.destination {
            Destination::Queue(name) => name.as_str(),
            Destination::Exchange(name) => name.as_str(),
        };
        let fraction = xxh3_64_with_seed(name.as_bytes(), seed);
        // As -log2(x) ≥ 1 - x, most bindings are known to lose without a logarithm.
        let distance_min = !fraction >> (u64::BITS - FRACTION_BITS);
        if lowest.is_some_and(|(draw, _)| distance_min << 32 >= draw.saturating_mul(weight.into())) {
            continue;
        }
        let draw = (negative_log2(fraction) << 32) / u64::from(weight);
        if lowest.is_none_or(|(lowest, _)| draw < lowest) {
            lowest = Some((draw, node));
        }
    }
    lowest.map(|(_, node)| node)
}

/// The key of a binding of a consistent-hash exchange, if it is a positive integer.
pub(super) fn weight(binding: &Binding) -> Option<u32> {
    binding.routing_key.parse().ok().filter(|weight| *weight > 0)
}

/// `-log2(fraction / 2^64)` in fixed point, by repeated squaring.
fn negative_log2(fraction: u64) -> u64 {
    let zeros = (fraction | 1).leading_zeros();
    // From 1 to 2, with 31 bits after the point.
    let (mut mantissa, mut bits) = ((fraction | 1) << zeros >> 32, 0);
    for _ in 0..FRACTION_BITS {
        mantissa = (mantissa * mantissa) >> 31;
        let bit = mantissa >> 32;
        (mantissa, bits) = (mantissa >> bit, bits << 1 | bit);
    }
    (u64::from(zeros + 1) << FRACTION_BITS) - bits
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{ExchangeName, QueueId, QueueName};

    const VALUES: usize = 12_000;

    /// Queue `n` has weight `weights[n]`, and is not bound if that is 0.
    fn choices(choose: fn(&Targets, &str) -> Option<Node>, weights: &[u32]) -> Vec<usize> {
        let bound = (0..).zip(weights).filter(|(_, weight)| **weight > 0);
        let targets = bound.map(|(number, weight)| {
            let binding = Binding {
                source: ExchangeName::new("spread").unwrap(),
                destination: Destination::Queue(QueueName::new(&format!("q{number}")).unwrap()),
                routing_key: weight.to_string(),
                headers: None,
            };
            (Arc::new(binding), (Node::Queue(QueueId(number)), *weight))
        });
        let targets = targets.collect();
        let choice = |value: usize| match choose(&targets, &value.to_string()) {
            Some(Node::Queue(id)) => id.0 as usize,
            other => panic!("{other:?}"),
        };
        (0..VALUES).map(choice).collect()
    }

    fn assert_shares(choices: &[usize], expected: &[usize]) {
        for (queue, expected) in expected.iter().enumerate() {
            let share = choices.iter().filter(|choice| **choice == queue).count();
            assert!(
                share.abs_diff(*expected) < VALUES / 40,
                "q{queue} got {share}, not {expected}"
            );
        }
    }

    #[test]
    fn shares_follow_the_weights_and_a_modulus_ignores_them() {
        assert_shares(&choices(by_weight, &[1, 2, 3]), &[2_000, 4_000, 6_000]);
        assert_shares(&choices(by_weight, &[u32::MAX, u32::MAX / 2]), &[8_000, 4_000]);
        assert_shares(&choices(by_modulus, &[1, 2, 3]), &[4_000; 3]);
        assert_eq!(
            by_modulus(&Targets::new(), "a").or(by_weight(&Targets::new(), "a")),
            None
        );
    }

    #[test]
    fn only_the_values_of_a_removed_binding_move() {
        let (before, after) = (choices(by_weight, &[1, 2, 3]), choices(by_weight, &[1, 0, 3]));
        assert!(
            before
                .iter()
                .zip(after)
                .all(|(before, after)| *before == after || *before == 1)
        );
    }

    #[test]
    fn skipping_bindings_changes_no_choice() {
        fn by_all_draws(targets: &Targets, value: &str) -> Option<Node> {
            let draw = |(node, weight): (Node, u32)| {
                let Node::Queue(QueueId(number)) = node else {
                    panic!("{node:?}");
                };
                let fraction = xxh3_64_with_seed(format!("q{number}").as_bytes(), xxh3_64(value.as_bytes()));
                (negative_log2(fraction) << 32) / u64::from(weight)
            };
            targets
                .values()
                .min_by_key(|target| draw(**target))
                .map(|(node, _)| *node)
        }
        for weights in [&[1; 20][..], &[7, 1, 300, 20, 20], &[u32::MAX; 5]] {
            assert_eq!(choices(by_weight, weights), choices(by_all_draws, weights));
        }
    }

    #[test]
    fn the_logarithm_is_exact_for_powers_of_two() {
        assert_eq!(negative_log2(1 << 63), 1 << FRACTION_BITS);
        assert_eq!(negative_log2(0), 64 << FRACTION_BITS);
        assert!(negative_log2(u64::MAX) <= 1);
    }
}
