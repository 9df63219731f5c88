//! Escapes message bodies and other stored text for display in a terminal.

use std::fmt::Write as _;

/// Escapes control characters, except newline and tab, and invalid UTF-8.
pub(crate) fn escaped(body: &[u8]) -> String {
    let mut text = String::with_capacity(body.len());
    for chunk in body.utf8_chunks() {
        for character in chunk.valid().chars() {
            if character.is_control() && character != '\n' && character != '\t' {
                text.extend(character.escape_default());
            } else {
                text.push(character);
            }
        }
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

/// Like [`escaped`], but also escapes newlines and tabs, so that a header cannot pass for a line of output.
pub(crate) fn escaped_line(text: &str) -> String {
    escaped(text.as_bytes()).replace('\n', "\\n").replace('\t', "\\t")
}

/// A body as `consume` and `read` print it: unchanged, except in a terminal.
pub(crate) fn line(body: &[u8], is_terminal: bool) -> Vec<u8> {
    match is_terminal {
        true => (escaped(body) + "\n").into_bytes(),
        false => [body, b"\n"].concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_stays_on_its_line() {
        assert_eq!(
            escaped_line("a\nstate  ready\x1b[2J"),
            r"a\nstate  ready\u{1b}[2J"
        );
    }

    #[test]
    fn a_body_cannot_take_over_the_terminal() {
        assert_eq!(escaped("häuser\n\tx".as_bytes()), "häuser\n\tx");
        assert_eq!(escaped(b"\x1b[2J"), "\\u{1b}[2J");
        assert_eq!(escaped(b"a\xffb"), "a\\xffb");
    }
}
