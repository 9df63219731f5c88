//! Redis glob patterns: `*`, `?`, `[abc]`, `[^a-z]`, and `\` to escape a byte.

/// Whether a pattern matches all of a text. It takes time in proportion to the product of their lengths at most.
#[must_use]
pub fn matches(mut pattern: &[u8], mut text: &[u8]) -> bool {
    // Only the last `*` is ever given more of the text.
    let mut after_star = None;
    loop {
        if let [b'*', rest @ ..] = pattern {
            pattern = rest;
            after_star = Some((pattern, text));
            continue;
        }
        let Some((byte, tail)) = text.split_first() else {
            return pattern.is_empty();
        };
        (pattern, text) = match (after_one(pattern, *byte), after_star) {
            (Some(rest), _) => (rest, tail),
            (None, Some((rest, [_, later @ ..]))) => *after_star.insert((rest, later)),
            (None, _) => return false,
        };
    }
}

/// The rest of a pattern, if its first element matches a byte.
fn after_one(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (is_match, rest) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => (true, rest),
        [b'[', b'^', class @ ..] => {
            let (is_member, rest) = in_class(class, byte);
            (!is_member, rest)
        }
        [b'[', class @ ..] => in_class(class, byte),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte, rest),
    };
    is_match.then_some(rest)
}

/// Whether a byte is in a class, and what follows the class.
fn in_class(mut class: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut is_member = false;
    loop {
        let (one, other, rest) = match class {
            [] => return (is_member, class),
            [b']', rest @ ..] => return (is_member, rest),
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [from, b'-', to, rest @ ..] => (from, to, rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        is_member |= (one.min(other)..=one.max(other)).contains(&&byte);
        class = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
