//! Redis glob patterns: `*`, `?`, `[abc]`, `[^a-z]`, and `\` to escape a byte.

use super::CHANNEL_BYTES_MAX;

/// Words of a set of positions in the longest channel, its end included.
const WORDS_MAX: usize = CHANNEL_BYTES_MAX / 64 + 1;

/// A channel, indexed for matching.
///
/// A match keeps the set of positions that the pattern can have reached, one bit each, and so never backtracks. It takes
/// one pass over the pattern, with one operation per 64 bytes of the channel for each byte of the pattern.
pub(super) struct Matcher {
    len: usize,
    /// Words of a set of positions.
    words: usize,
    /// For each value from 0 to 256, the positions that hold a smaller byte.
    below: Vec<u64>,
}

impl Matcher {
    /// None if the channel is longer than [`CHANNEL_BYTES_MAX`].
    pub(super) fn new(channel: &[u8]) -> Option<Self> {
        let (len, words) = (channel.len(), channel.len() / 64 + 1);
        if len > CHANNEL_BYTES_MAX {
            return None;
        }
        let mut below = vec![0; 257 * words];
        for (position, byte) in channel.iter().enumerate() {
            below[(usize::from(*byte) + 1) * words + position / 64] |= 1 << (position % 64);
        }
        for index in words..below.len() {
            below[index] |= below[index - words];
        }
        Some(Self { len, words, below })
    }

    /// The most [steps](super::pace) that a pattern takes.
    pub(super) fn steps(&self, pattern: &[u8]) -> usize {
        pattern.len() * (self.words + 4)
    }

    /// Whether a pattern matches all of the channel.
    pub(super) fn matches(&self, mut pattern: &[u8]) -> bool {
        let (mut reached, mut fitting) = ([0_u64; WORDS_MAX], [0_u64; WORDS_MAX]);
        let (reached, fitting) = (&mut reached[..self.words], &mut fitting[..self.words]);
        reached[0] = 1;
        while let Some(first) = reached.iter().position(|word| *word != 0) {
            pattern = match pattern {
                [] => return reached[self.len / 64] >> (self.len % 64) & 1 == 1,
                [b'*', rest @ ..] => {
                    reached[first] = u64::MAX << reached[first].trailing_zeros();
                    reached[first + 1..].fill(u64::MAX);
                    pattern = rest;
                    continue;
                }
                [b'?', rest @ ..] => {
                    self.add_range(fitting, 0, u8::MAX);
                    rest
                }
                [b'[', b'^', class @ ..] => {
                    let rest = self.add_class(fitting, class);
                    let all = &self.below[256 * self.words..];
                    fitting.iter_mut().zip(all).for_each(|(word, all)| *word ^= all);
                    rest
                }
                [b'[', class @ ..] => self.add_class(fitting, class),
                [b'\\', literal, rest @ ..] | [literal, rest @ ..] => {
                    self.add_range(fitting, *literal, *literal);
                    rest
                }
            };
            let mut carry = 0;
            for (word, fits) in reached.iter_mut().zip(&mut *fitting) {
                let advancing = *word & std::mem::take(fits);
                (*word, carry) = (advancing << 1 | carry, advancing >> 63);
            }
        }
        false
    }

    /// Adds the positions whose byte is in a class, and returns the pattern after the class.
    fn add_class<'a>(&self, positions: &mut [u64], mut class: &'a [u8]) -> &'a [u8] {
        loop {
            let (one, other, rest) = match class {
                [] => return class,
                [b']', rest @ ..] => return rest,
                [b'\\', literal, rest @ ..] => (literal, literal, rest),
                [from, b'-', to, rest @ ..] => (from, to, rest),
                [literal, rest @ ..] => (literal, literal, rest),
            };
            self.add_range(positions, *one.min(other), *one.max(other));
            class = rest;
        }
    }

    fn add_range(&self, positions: &mut [u64], least: u8, greatest: u8) {
        let too_small = &self.below[usize::from(least) * self.words..];
        let small_enough = &self.below[(usize::from(greatest) + 1) * self.words..];
        for ((word, too_small), small_enough) in positions.iter_mut().zip(too_small).zip(small_enough) {
            *word |= small_enough ^ too_small;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn matches(pattern: &[u8], channel: &[u8]) -> bool {
        Matcher::new(channel).is_some_and(|matcher| matcher.matches(pattern))
    }

    /// Elements of patterns, each with the bytes that it matches among those of the test's channels.
    const ELEMENTS: [(&str, &[u8]); 6] = [
        ("*", b""),
        ("?", b"\0ab\xff"),
        ("a", b"a"),
        ("\\b", b"b"),
        ("[b-a]", b"ab"),
        ("[^b]", b"\0a\xff"),
    ];

    fn backtracks_to_a_match(elements: &[(&str, &[u8])], channel: &[u8]) -> bool {
        match (elements, channel) {
            ([("*", _), rest @ ..], _) => {
                (0..=channel.len()).any(|skipped| backtracks_to_a_match(rest, &channel[skipped..]))
            }
            ([(_, bytes), rest @ ..], [byte, tail @ ..]) => {
                bytes.contains(byte) && backtracks_to_a_match(rest, tail)
            }
            _ => elements.is_empty() && channel.is_empty(),
        }
    }

    proptest! {
        #[test]
        fn a_match_agrees_with_backtracking(
            parts in prop::collection::vec(prop::collection::vec(prop::sample::select(&ELEMENTS[1..]), 0..4), 1..4),
            channel in prop::collection::vec(prop::sample::select(&b"\0ab\xff"[..]), 0..140),
        ) {
            let elements = parts.join(&ELEMENTS[0]);
            let pattern: String = elements.iter().map(|(text, _)| *text).collect();
            prop_assert_eq!(matches(pattern.as_bytes(), &channel), backtracks_to_a_match(&elements, &channel));
        }
    }

    #[test]
    fn channels_of_every_length_up_to_the_limit_match() {
        for len in 1..=CHANNEL_BYTES_MAX + 1 {
            let channel = "a".repeat(len - 1) + "b";
            assert_eq!(
                matches(b"*b", channel.as_bytes()),
                len <= CHANNEL_BYTES_MAX,
                "{len}"
            );
            assert_eq!(
                matches(b"a*a?", channel.as_bytes()),
                (3..=CHANNEL_BYTES_MAX).contains(&len),
                "{len}"
            );
            assert!(!matches(b"*b?", channel.as_bytes()), "{len}");
        }
    }

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, matched, others) in [
            ("h?llo", &["hello", "hallo"][..], &["hllo", "hello!"][..]),
            ("h*llo", &["hllo", "heeello", "hllollo"], &["hell"]),
            ("h[ae]llo", &["hello", "hallo"], &["hillo"]),
            ("h[^e]llo", &["hallo"], &["hello", "hllo"]),
            ("h[b-a]llo", &["hallo", "hbllo"], &["hcllo"]),
            ("a\\*", &["a*"], &["ab"]),
            ("*.*", &[".", "a.b.c"], &["", "ab"]),
            ("[a", &["a"], &["["]),
            ("", &[""], &["a"]),
        ] {
            for text in matched.iter().chain(others) {
                assert_eq!(
                    matches(pattern.as_bytes(), text.as_bytes()),
                    matched.contains(text),
                    "{pattern} on {text}"
                );
            }
        }
    }

    #[test]
    fn many_stars_need_no_exponential_search() {
        assert!(!matches(("a*".repeat(100) + "b").as_bytes(), &[b'a'; 1024]));
    }
}
