//! Splits an inline command into words, with the quotes and escapes of Redis.

use bytes::Bytes;

/// None if a quote is not closed, or if something other than white space follows the closing quote.
pub(crate) fn words(mut line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    while let Some(start) = line.iter().position(|byte| !is_space(*byte)) {
        let mut word = Vec::new();
        line = &line[start..];
        line = loop {
            match line {
                // Redis skips other white space only between words.
                [] | [b' ' | b'\t' | b'\r' | b'\n', ..] => break line,
                [quote @ (b'"' | b'\''), rest @ ..] => break quoted(*quote, rest, &mut word)?,
                [byte, rest @ ..] => {
                    word.push(*byte);
                    line = rest;
                }
            }
        };
        words.push(word.into());
    }
    Some(words)
}

/// Appends the text up to the closing quote to `word`, and returns the rest of the line.
fn quoted<'a>(quote: u8, mut text: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    let digit = |digit: u8| char::from(digit).to_digit(16).map(|digit| digit as u8);
    loop {
        let (byte, rest) = match (quote, text) {
            (_, []) => return None,
            (b'"', [b'\\', b'x', high, low, rest @ ..])
                if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                (digit(*high)? << 4 | digit(*low)?, rest)
            }
            (b'"', [b'\\', letter, rest @ ..]) => (unescaped(*letter), rest),
            (b'\'', [b'\\', b'\'', rest @ ..]) => (b'\'', rest),
            (_, [byte, rest @ ..]) if *byte == quote => {
                return rest.first().is_none_or(|next| is_space(*next)).then_some(rest);
            }
            (_, [byte, rest @ ..]) => (*byte, rest),
        };
        word.push(byte);
        text = rest;
    }
}

fn unescaped(letter: u8) -> u8 {
    match letter {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 0x08,
        b'a' => 0x07,
        other => other,
    }
}

/// As `isspace` of C, which includes the vertical tab.
fn is_space(byte: u8) -> bool {
    byte.is_ascii_whitespace() || byte == 0x0b
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expectations are those of Redis 7.0.
    #[test]
    fn quotes_and_escapes_are_those_of_redis() {
        for (line, expected) in [
            (r#" a  "b c" '' d"e f" "#, &["a", "b c", "", "de f"][..]),
            (r#""\x41\x4g\n\r\t\b\a\q\"\\""#, &["Ax4g\n\r\t\x08\x07q\"\\"]),
            (r#"'a\'b\n\\x"' a\n"#, &[r#"a'b\n\\x""#, r"a\n"]),
            ("\x0ba\x0cb \"c\"\x0bd\re\r\n", &["a\x0cb", "c", "d", "e"]),
        ] {
            assert_eq!(words(line.as_bytes()).unwrap(), expected, "{line}");
        }
        for unbalanced in [r#""a"b"#, r#""a"#, "'a", "it's", "\"a\\\r\n", r"'a\'"] {
            assert_eq!(words(unbalanced.as_bytes()), None, "{unbalanced}");
        }
    }
}
