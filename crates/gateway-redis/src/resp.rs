//! Parses commands and encodes replies.
//!
//! A command is an array of bulk strings or, as typed into netcat, a line of words. A command stays in the input until it is
//! complete, and the parser remembers where its arguments are, so input that arrives slowly is not parsed again. It reserves
//! nothing for a length that is announced.

use core::fmt::NumBuffer;
use std::io::Write as _;
use std::ops::Range;

use bytes::{Buf as _, Bytes, BytesMut};
use quorate_node::pubsub::SUBSCRIPTIONS_MAX;
use quorate_node::socket::Buffered;

use crate::error::{Error, Result};
use crate::inline;

/// The longest line of words.
const INLINE_BYTES_MAX: usize = 4096;
/// The longest line with a count or a length.
const HEADER_BYTES_MAX: usize = 24;
const ARGUMENTS_MAX: usize = SUBSCRIPTIONS_MAX + 1;
/// Bytes that an argument counts for beyond its length: its framing, and its place in the list of arguments.
pub(crate) const ARGUMENT_OVERHEAD_BYTES: usize = 32;

#[derive(Default)]
pub(crate) struct Parser {
    /// Where the complete arguments are in the input.
    arguments: Vec<Range<usize>>,
    /// Arguments of the command that are still to come.
    missing: usize,
    /// What the complete arguments count for.
    bytes: usize,
}

/// Writes replies in one version of the protocol.
pub(crate) struct Writer<'a> {
    pub(crate) output: &'a mut Vec<u8>,
    pub(crate) is_resp3: bool,
}

impl Parser {
    /// Takes the next command off the input, if that holds all of it. It has at least a name. An error is final.
    pub(crate) fn take(&mut self, input: &mut BytesMut, bytes_max: usize) -> Result<Option<Vec<Bytes>>> {
        while self.missing == 0 {
            match input.first() {
                Some(b'*') => {}
                Some(0x16) => return Err(malformed("this is a TLS handshake, and the port is plain text")),
                _ => {
                    let Some(end) = line_end(input, INLINE_BYTES_MAX)? else {
                        return Ok(None);
                    };
                    let words = inline::words(&input[..end])
                        .ok_or_else(|| malformed("unbalanced quotes in request"))?;
                    input.advance(end);
                    if words.is_empty() {
                        continue;
                    }
                    // A web page can make a browser send a request to any port, with commands in its body.
                    if words[0].eq_ignore_ascii_case(b"host:")
                        || words.get(2).is_some_and(|word| word.starts_with(b"HTTP/1."))
                    {
                        return Err(malformed("this is HTTP; use the web port"));
                    }
                    if end + words.len() * ARGUMENT_OVERHEAD_BYTES > bytes_max {
                        return Err(too_large(bytes_max));
                    }
                    return Ok(Some(words));
                }
            }
            let Some((count, end)) = header(input, b'*')? else {
                return Ok(None);
            };
            if count > ARGUMENTS_MAX {
                return Err(malformed(format_args!(
                    "a command has at most {ARGUMENTS_MAX} parts"
                )));
            }
            input.advance(end);
            (self.missing, self.bytes) = (count, 0);
        }
        let mut parsed = self.arguments.last().map_or(0, |last| last.end + 2);
        while self.missing > 0 {
            let Some((length, header_bytes)) = header(&input[parsed..], b'$')? else {
                return Ok(None);
            };
            let bytes = length.saturating_add(self.bytes + ARGUMENT_OVERHEAD_BYTES);
            if bytes > bytes_max {
                return Err(too_large(bytes_max));
            }
            let argument = parsed + header_bytes..parsed + header_bytes + length;
            parsed = argument.end + 2;
            match input.get(argument.end..parsed) {
                None => return Ok(None),
                Some(b"\r\n") => {}
                Some(_) => return Err(malformed("a bulk string is longer than its length")),
            }
            self.arguments.push(argument);
            (self.missing, self.bytes) = (self.missing - 1, bytes);
        }
        let command = Buffered::take_owned(input, parsed);
        let arguments = self
            .arguments
            .drain(..)
            .map(|argument| command.slice(argument))
            .collect();
        self.arguments.shrink_to(8);
        Ok(Some(arguments))
    }
}

/// The number after a type byte, and where its line ends.
fn header(input: &[u8], kind: u8) -> Result<Option<(usize, usize)>> {
    let Some(end) = line_end(input, HEADER_BYTES_MAX)? else {
        return Ok(None);
    };
    let number = input[..end]
        .strip_prefix(&[kind])
        .and_then(|digits| str::from_utf8(digits).ok()?.trim_end().parse().ok());
    number
        .map(|number| Some((number, end)))
        .ok_or_else(|| malformed(format_args!("expected '{}' and a length", char::from(kind))))
}

fn line_end(input: &[u8], bytes_max: usize) -> Result<Option<usize>> {
    match input.iter().take(bytes_max).position(|byte| *byte == b'\n') {
        None if input.len() >= bytes_max => {
            Err(malformed(format_args!("a line is longer than {bytes_max} bytes")))
        }
        newline => Ok(newline.map(|newline| newline + 1)),
    }
}

pub(crate) fn too_large(bytes_max: usize) -> Error {
    malformed(format_args!(
        "a command has at most {bytes_max} bytes, and each of its parts counts {ARGUMENT_OVERHEAD_BYTES} more"
    ))
}

fn malformed(problem: impl std::fmt::Display) -> Error {
    Error::new(format_args!("Protocol error: {problem}"))
}

impl Writer<'_> {
    pub(crate) fn simple(&mut self, text: &str) {
        #[expect(clippy::let_underscore_must_use, reason = "writing to memory cannot fail")]
        let _ = write!(self.output, "+{text}\r\n");
    }

    pub(crate) fn error(&mut self, Error(text): &Error) {
        #[expect(clippy::let_underscore_must_use, reason = "writing to memory cannot fail")]
        let _ = write!(self.output, "-{}\r\n", text.replace(char::is_control, " "));
    }

    pub(crate) fn integer(&mut self, number: usize) -> &mut Self {
        self.header(b':', number)
    }

    pub(crate) fn bulk(&mut self, bytes: impl AsRef<[u8]>) -> &mut Self {
        self.header(b'$', bytes.as_ref().len());
        self.output.extend_from_slice(bytes.as_ref());
        self.output.extend_from_slice(b"\r\n");
        self
    }

    pub(crate) fn optional(&mut self, bytes: Option<&[u8]>) -> &mut Self {
        match bytes {
            Some(bytes) => return self.bulk(bytes),
            None if self.is_resp3 => self.output.extend_from_slice(b"_\r\n"),
            None => self.output.extend_from_slice(b"$-1\r\n"),
        }
        self
    }

    /// The elements follow.
    pub(crate) fn array(&mut self, count: usize) -> &mut Self {
        self.header(b'*', count)
    }

    /// The elements follow.
    pub(crate) fn push(&mut self, count: usize) -> &mut Self {
        self.header(if self.is_resp3 { b'>' } else { b'*' }, count)
    }

    /// Keys and values follow.
    pub(crate) fn map(&mut self, count: usize) -> &mut Self {
        if self.is_resp3 {
            self.header(b'%', count)
        } else {
            self.array(2 * count)
        }
    }

    fn header(&mut self, kind: u8, number: usize) -> &mut Self {
        // Most counts and lengths have one digit.
        if let Ok(digit @ 0..=9) = u8::try_from(number) {
            self.output.extend_from_slice(&[kind, b'0' + digit, b'\r', b'\n']);
            return self;
        }
        self.output.push(kind);
        self.output
            .extend_from_slice(number.format_into(&mut NumBuffer::new()).as_bytes());
        self.output.extend_from_slice(b"\r\n");
        self
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom as _;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    /// What comes of input that arrives in parts of this size.
    fn parse(bytes: &[u8], part: usize) -> Vec<Result<Vec<Bytes>>> {
        let (mut parser, mut input, mut results) = (Parser::default(), BytesMut::new(), Vec::new());
        for part in bytes.chunks(part) {
            input.extend_from_slice(part);
            while let Some(result) = parser.take(&mut input, 1_000).transpose() {
                results.push(result);
                if matches!(results.last(), Some(Err(_))) {
                    return results;
                }
            }
        }
        results
    }

    fn seeds() -> impl Iterator<Item = (u64, StdRng)> {
        let rounds = std::env::var("QUORATE_ROUNDS").map_or(2_000, |rounds| rounds.parse().unwrap());
        (0..rounds).map(|seed| (seed, StdRng::seed_from_u64(seed)))
    }

    #[test]
    fn lines_of_words_are_commands_too() {
        assert_eq!(
            parse(b"\r\n*0\r\n ping  a\r\n", 1),
            [Ok(vec!["ping".into(), "a".into()])]
        );
    }

    #[test]
    fn what_is_too_large_is_refused_before_it_arrives() {
        for bytes in [
            "*10002\r\n",
            "*1\r\n$1001\r\n",
            "*1\r\n$-1\r\n",
            "*1\r\n$18446744073709551615\r\n",
            "POST / HTTP/1.1\r\n",
        ] {
            assert!(matches!(parse(bytes.as_bytes(), 64)[..], [Err(_)]), "{bytes}");
        }
    }

    #[test]
    fn tiny_arguments_count_towards_the_size_of_a_command() {
        for bytes in [
            "*10001\r\n".to_owned() + &"$0\r\n\r\n".repeat(32),
            "a ".repeat(32) + "\n",
        ] {
            assert!(matches!(parse(bytes.as_bytes(), 64)[..], [Err(_)]), "{bytes}");
        }
    }

    #[test]
    fn any_command_survives() {
        for (seed, mut random) in seeds() {
            let mut bytes = Vec::new();
            let command: Vec<Bytes> = (0..random.random_range(1..6))
                .map(|_| {
                    (0..random.random_range(0..40))
                        .map(|_| random.random::<u8>())
                        .collect()
                })
                .collect();
            command.iter().fold(
                Writer {
                    output: &mut bytes,
                    is_resp3: false,
                }
                .array(command.len()),
                |writer, part| writer.bulk(part),
            );
            assert_eq!(
                parse(&bytes, random.random_range(1..50)),
                [Ok(command)],
                "seed {seed}"
            );
        }
    }

    #[test]
    fn random_input_means_the_same_however_it_is_split() {
        let pieces: [&[u8]; 17] = [
            b"\"",
            b"'",
            b"\\",
            b"*1\r\n",
            b"*2\r\n",
            b"$1\r\na\r\n",
            b"$0\r\n\r\n",
            b"$2\r\n",
            b"*",
            b"$",
            b"\r\n",
            b"\n",
            b" ",
            b"-",
            b"1",
            b"\xff",
            b"99999999999999999999",
        ];
        for (seed, mut random) in seeds() {
            let bytes: Vec<u8> = (0..30)
                .flat_map(|_| *pieces.choose(&mut random).unwrap())
                .copied()
                .collect();
            let whole = parse(&bytes, usize::MAX);
            assert!(
                whole.iter().flatten().all(|command| !command.is_empty()),
                "seed {seed}"
            );
            assert_eq!(parse(&bytes, random.random_range(1..9)), whole, "seed {seed}");
        }
    }
}
