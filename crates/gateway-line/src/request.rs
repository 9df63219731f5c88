//! Parses requests.
//!
//! A request is a line of words. In a name or an id, `%` and two hex digits stand for a byte, so that they can hold
//! spaces. After a mistake the parser goes on with the next line, unless it cannot know where a body ends.
//!
//! A publish is complete with the last byte of its body. A line end or a valid request in capital letters must follow. Anything
//! else is the rest of a body whose length was too short, and is fatal.

use std::fmt::Write as _;

use bytes::{Buf as _, Bytes, BytesMut};
use quorate_node::BrokerError;
use quorate_node::access::LOGIN_BYTES_MAX;
use quorate_node::types::CREDIT_MAX;

/// The longest line, without a body. `AUTH` may be longer, for a token.
const LINE_BYTES_MAX: usize = 4096;

const USAGE: &str = "the commands are PUBLISH queue id length, SUBSCRIBE queue worker [prefetch], ACK id, NACK id, \
    AUTH user password, VERBOSE, PING and QUIT";

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// An id of `-` is None.
    Publish {
        queue: String,
        id: Option<String>,
        body: Bytes,
    },
    Subscribe {
        queue: String,
        worker: String,
        prefetch: u32,
    },
    Ack(String),
    Nack(String),
    Auth {
        user: Bytes,
        password: Bytes,
    },
    Verbose,
    Ping,
    Quit,
}

/// Input that is not a request.
#[derive(Debug)]
pub(crate) struct Mistake {
    pub(crate) error: BrokerError,
    /// What follows cannot be understood.
    pub(crate) is_fatal: bool,
}

/// The state of a connection's input between requests.
#[derive(Default)]
pub(crate) struct Parser {
    /// The length of the body that the input directly follows.
    after_body: Option<usize>,
}

impl Parser {
    /// Takes the next request off the input, if that holds all of it.
    pub(crate) fn take(
        &mut self,
        input: &mut BytesMut,
        body_bytes_max: usize,
    ) -> Result<Option<Request>, Mistake> {
        let after_body = match (self.after_body, &input[..]) {
            (Some(_), [] | [b'\r']) => return Ok(None),
            (None, _) | (_, [b'\n', ..] | [b'\r', b'\n', ..]) => None,
            (Some(bytes), rest) if starts_with_command(rest) => Some(bytes),
            (Some(bytes), _) => return Err(body_too_long(bytes)),
        };
        self.after_body = after_body;
        match (self.take_request(input, body_bytes_max), after_body) {
            (Err(mistake), Some(bytes)) if !mistake.is_fatal => Err(body_too_long(bytes)),
            (taken, _) => taken,
        }
    }

    fn take_request(
        &mut self,
        input: &mut BytesMut,
        body_bytes_max: usize,
    ) -> Result<Option<Request>, Mistake> {
        input.advance(input.iter().take_while(|byte| byte.is_ascii_whitespace()).count());
        if input.first() == Some(&0x16) {
            return Err(fatal("this is a TLS handshake, and the port is plain text"));
        }
        let is_login = input
            .get(..5)
            .is_some_and(|start| start.eq_ignore_ascii_case(b"AUTH "));
        let bytes_max = if is_login { LOGIN_BYTES_MAX } else { LINE_BYTES_MAX };
        let Some(end) = input.iter().take(bytes_max).position(|byte| *byte == b'\n') else {
            return match input.len() < bytes_max {
                true => Ok(None),
                false => Err(fatal(format!("a line has at most {bytes_max} bytes"))),
            };
        };
        let line = Bytes::copy_from_slice(input[..end].strip_suffix(b"\r").unwrap_or(&input[..end]));
        let words: Vec<&[u8]> = line
            .split(u8::is_ascii_whitespace)
            .filter(|word| !word.is_empty())
            .collect();
        let command = words[0].to_ascii_uppercase();
        if command == b"PUBLISH" {
            return self.publish(input, end + 1, &words[1..], body_bytes_max);
        }
        input.advance(end + 1);
        self.after_body = None;
        Ok(Some(match (&command[..], &words[1..]) {
            // A web page can make a browser send a request to any port, with commands in its body.
            (_, [_, version]) if version.starts_with(b"HTTP/1.") => {
                return Err(fatal("this is HTTP; use the web port"));
            }
            (b"HOST:", _) => return Err(fatal("this is HTTP; use the web port")),
            (b"SUBSCRIBE", [queue, rest @ ..]) if rest.len() <= 2 => Request::Subscribe {
                queue: decode(queue)?,
                worker: rest.first().map_or(Ok(String::new()), |worker| decode(worker))?,
                prefetch: rest
                    .get(1)
                    .map_or(Some(1), |prefetch| number(prefetch))
                    .filter(|prefetch| (1..=CREDIT_MAX).contains(prefetch))
                    .ok_or_else(|| mistake(format!("a prefetch is 1 to {CREDIT_MAX}")))?,
            },
            (b"ACK", [id]) => Request::Ack(decode(id)?),
            (b"NACK", [id]) => Request::Nack(decode(id)?),
            (b"AUTH", [user, password, ..]) => Request::Auth {
                user: line.slice_ref(user),
                // The rest of the line: a password may have spaces.
                password: line.slice(password.as_ptr().addr() - line.as_ptr().addr()..),
            },
            (b"VERBOSE", []) => Request::Verbose,
            (b"PING", _) => Request::Ping,
            (b"QUIT", _) => Request::Quit,
            _ => return Err(mistake(USAGE)),
        }))
    }

    fn publish(
        &mut self,
        input: &mut BytesMut,
        start: usize,
        words: &[&[u8]],
        limit: usize,
    ) -> Result<Option<Request>, Mistake> {
        let (&[queue, id, _], Some(bytes)) = (words, words.last().and_then(|length| number::<usize>(length)))
        else {
            // Its body would be taken for commands.
            return Err(fatal(
                "write PUBLISH queue id length, with - for no id, and the body on the next line",
            ));
        };
        if bytes > limit {
            let error = BrokerError::MessageTooLarge { bytes, limit };
            return Err(Mistake {
                error,
                is_fatal: true,
            });
        }
        if input.len() < start + bytes {
            return Ok(None);
        }
        input.advance(start);
        self.after_body = Some(bytes);
        let body = input.split_to(bytes).freeze();
        let id = (id != b"-").then(|| decode(id)).transpose()?;
        Ok(Some(Request::Publish {
            queue: decode(queue)?,
            id,
            body,
        }))
    }
}

/// Whether the input starts with a command in capital letters, as far as it has arrived.
fn starts_with_command(input: &[u8]) -> bool {
    let starts = [
        "PUBLISH ",
        "SUBSCRIBE ",
        "ACK ",
        "NACK ",
        "AUTH ",
        "VERBOSE\n",
        "VERBOSE\r\n",
        "PING\n",
        "PING\r\n",
        "QUIT\n",
        "QUIT\r\n",
    ];
    starts
        .iter()
        .any(|start| start.bytes().zip(input).all(|(expected, byte)| expected == *byte))
}

fn body_too_long(bytes: usize) -> Mistake {
    fatal(format!(
        "neither a line end nor a request in capital letters follows the {bytes} bytes of the body; the length counts bytes"
    ))
}

fn number<T: std::str::FromStr>(word: &[u8]) -> Option<T> {
    str::from_utf8(word).ok()?.parse().ok()
}

/// A `%` that no two hex digits follow stands for itself.
fn decode(mut word: &[u8]) -> Result<String, Mistake> {
    let mut bytes = Vec::with_capacity(word.len());
    let digit = |digit: &u8| char::from(*digit).to_digit(16).map(|digit| digit as u8);
    while let [first, rest @ ..] = word {
        word = rest;
        if let (b'%', [high, low, rest @ ..]) = (first, rest)
            && let (Some(high), Some(low)) = (digit(high), digit(low))
        {
            bytes.push(high << 4 | low);
            word = rest;
        } else {
            bytes.push(*first);
        }
    }
    String::from_utf8(bytes).map_err(|_| mistake("names and ids are UTF-8"))
}

/// A name or an id as one word.
pub(crate) fn encode(text: &str) -> String {
    let mut word = String::with_capacity(text.len());
    for character in text.chars() {
        if character == '%' || character.is_whitespace() || character.is_control() || text == "-" {
            for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                #[expect(clippy::let_underscore_must_use, reason = "writing to memory cannot fail")]
                let _ = write!(word, "%{byte:02X}");
            }
        } else {
            word.push(character);
        }
    }
    word
}

pub(crate) fn invalid(problem: impl Into<String>) -> BrokerError {
    BrokerError::Invalid {
        field: "request",
        problem: problem.into(),
    }
}

fn mistake(problem: impl Into<String>) -> Mistake {
    Mistake {
        error: invalid(problem),
        is_fatal: false,
    }
}

fn fatal(problem: impl Into<String>) -> Mistake {
    Mistake {
        is_fatal: true,
        ..mistake(problem)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom as _;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    /// What comes of input that arrives in parts of this size. An error is whether it is fatal.
    fn parse(bytes: &[u8], part: usize) -> Vec<Result<Request, bool>> {
        let (mut parser, mut input, mut results) = (Parser::default(), BytesMut::new(), Vec::new());
        for part in bytes.chunks(part) {
            input.extend_from_slice(part);
            while let Some(result) = parser.take(&mut input, 100).transpose() {
                results.push(result.map_err(|mistake| mistake.is_fatal));
                if results.last() == Some(&Err(true)) {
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
    fn requests_are_read_as_people_type_them() {
        let typed =
            b"\r\n publish  a%20b - 3\r\nx\ny\r\n\nSubscribe q w\nauth al two words\r\nack 5%\nhelp\nPING\n";
        let expected = [
            Ok(Request::Publish {
                queue: "a b".into(),
                id: None,
                body: "x\ny".into(),
            }),
            Ok(Request::Subscribe {
                queue: "q".into(),
                worker: "w".into(),
                prefetch: 1,
            }),
            Ok(Request::Auth {
                user: "al".into(),
                password: "two words".into(),
            }),
            Ok(Request::Ack("5%".into())),
            Err(false),
            Ok(Request::Ping),
        ];
        assert_eq!(parse(typed, 1), expected);
    }

    #[test]
    fn a_body_is_never_taken_for_commands() {
        for bytes in [
            "PUBLISH q 1 101\nPING\n",
            "PUBLISH q 4\nPING\n",
            "POST / HTTP/1.1\r\n\r\nPING\n",
        ] {
            assert_eq!(parse(bytes.as_bytes(), 64), [Err(true)], "{bytes}");
        }
    }

    fn published(body: &'static str) -> Request {
        Request::Publish {
            queue: "q".into(),
            id: None,
            body: body.into(),
        }
    }

    #[test]
    fn a_newline_after_a_body_is_optional() {
        let bytes = b"PUBLISH q - 1\naPUBLISH q - 0\nPING\nping\nPUBLISH q - 1\nb\r\nping\nPUBLISH q - 1\nc";
        let ping = || Request::Ping;
        let expected = [
            published("a"),
            published(""),
            ping(),
            ping(),
            published("b"),
            ping(),
            published("c"),
        ]
        .map(Ok);
        for part in 1..=bytes.len() {
            assert_eq!(parse(bytes, part), expected, "in parts of {part}");
        }
    }

    #[test]
    fn the_rest_of_a_body_that_is_longer_than_its_length_is_fatal() {
        for rest in [
            "c",
            "ping",
            "ack 1",
            " PING",
            "\rPING",
            "PINGS",
            "QUIT now",
            "ACK 1 2",
            "PUBLISH it",
        ] {
            let bytes = format!("PUBLISH q - 2\nab{rest}\nPING\n");
            for part in 1..=bytes.len() {
                assert_eq!(
                    parse(bytes.as_bytes(), part),
                    [Ok(published("ab")), Err(true)],
                    "{rest:?} in parts of {part}"
                );
            }
        }
    }

    #[test]
    fn any_id_and_body_survive() {
        for (seed, mut random) in seeds() {
            let id: String = (0..random.random_range(1..6))
                .map(|_| {
                    *['-', '%', '2', ' ', '\n', 'ü', '\u{85}']
                        .choose(&mut random)
                        .unwrap()
                })
                .collect();
            let body: Vec<u8> = (0..random.random_range(0..=100))
                .map(|_| random.random())
                .collect();
            let bytes = [
                format!("PUBLISH q {} {}\n", encode(&id), body.len()).as_bytes(),
                &body,
                b"\n",
            ]
            .concat();
            let expected = Request::Publish {
                queue: "q".into(),
                id: Some(id),
                body: body.into(),
            };
            assert_eq!(
                parse(&bytes, random.random_range(1..50)),
                [Ok(expected)],
                "seed {seed}"
            );
        }
    }

    #[test]
    fn random_input_means_the_same_however_it_is_split() {
        let pieces: [&[u8]; 18] = [
            b"PUBLISH q - 0\n",
            b"PUBLISH q - 1\n",
            b"PUBLISH q ",
            b"subscribe ",
            b"ACK ",
            b"AUTH ",
            b"PING",
            b" ",
            b"\n",
            b"\r\n",
            b"\r",
            b"1",
            b"0 ",
            b"-",
            b"%",
            b"%ff",
            b"\xff",
            b"99999999999999999999",
        ];
        for (seed, mut random) in seeds() {
            let bytes: Vec<u8> = (0..40)
                .flat_map(|_| *pieces.choose(&mut random).unwrap())
                .copied()
                .collect();
            assert_eq!(
                parse(&bytes, random.random_range(1..9)),
                parse(&bytes, usize::MAX),
                "seed {seed}"
            );
        }
    }
}
