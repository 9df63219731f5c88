//! Text files as editors save them: UTF-8, or UTF-16 with a byte order mark, and with any line ends.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Read};

use encoding_rs::{Decoder, DecoderResult, UTF_8};

/// The input is decoded and checked in pieces of at most this size.
const PIECE_BYTES_MAX: usize = 64 << 10;

/// The text as UTF-8, without its byte order mark. Input without a mark must be UTF-8.
///
/// A read fails with the kind [`InvalidData`](io::ErrorKind::InvalidData) if the input is malformed or has a zero
/// character. Other encodings of ASCII are well-formed UTF-8 with zeros, and would otherwise be misread. The text before a
/// malformed character is read first.
pub fn decode(input: impl Read) -> impl BufRead {
    BufReader::new(TextReader {
        input,
        decoder: UTF_8.new_decoder(),
        input_bytes: 0,
        has_ended: false,
        problem: None,
        decoded: VecDeque::new(),
    })
}

/// The lines of a text, without their ends: LF, CRLF or CR. A line is returned as soon as it ends, so the text may be a
/// slow pipe. One that exceeds `bytes_max` is an error of the kind [`FileTooLarge`](io::ErrorKind::FileTooLarge).
pub fn lines(text: impl BufRead, bytes_max: usize) -> impl Iterator<Item = io::Result<Vec<u8>>> {
    let mut reader = LineReader {
        text,
        bytes_max,
        is_after_cr: false,
    };
    std::iter::from_fn(move || reader.read().transpose())
}

/// Names a character that looks like syntax but is not, as text copied from a web page often has.
#[must_use]
pub fn lookalike(line: &str) -> Option<String> {
    line.chars().zip(1_usize..).find_map(|(character, column)| {
        let (name, remedy) = match character {
            '\u{a0}' | '\u{202f}' => ("a no-break space", "use a plain space"),
            '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => {
                ("an invisible character", "delete it")
            }
            '\u{2018}'..='\u{201f}' => ("a typographic quote", "use \""),
            '\u{2010}'..='\u{2015}' | '\u{2212}' => ("a typographic dash", "use -"),
            _ if character.is_whitespace() && !character.is_ascii() => {
                ("a typographic space", "use a plain space")
            }
            _ => return None,
        };
        Some(format!(
            "column {column} has {name} (U+{:04X}); {remedy}",
            u32::from(character)
        ))
    })
}

struct TextReader<R> {
    input: R,
    decoder: Decoder,
    /// The bytes that the decoder has consumed.
    input_bytes: usize,
    /// The input has ended or is invalid. A terminal would wait for more if it were read again.
    has_ended: bool,
    /// Why the input is invalid after `decoded`.
    problem: Option<String>,
    decoded: VecDeque<u8>,
}

impl<R: Read> Read for TextReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.decoded.is_empty() && !self.has_ended {
            self.decode_piece()?;
        }
        match self.problem.take_if(|_| self.decoded.is_empty()) {
            Some(problem) => Err(io::Error::new(io::ErrorKind::InvalidData, problem)),
            None => self.decoded.read(buffer),
        }
    }
}

impl<R: Read> TextReader<R> {
    /// It reads only once, so that a slow pipe delays no complete line.
    fn decode_piece(&mut self) -> io::Result<()> {
        let mut piece = vec![0; PIECE_BYTES_MAX];
        let len = self.input.read(&mut piece)?;
        self.has_ended = len == 0;

        let capacity = self.decoder.max_utf8_buffer_length_without_replacement(len);
        let mut text = String::with_capacity(capacity.expect("a piece is small"));
        let (result, consumed) =
            (self.decoder).decode_to_string_without_replacement(&piece[..len], &mut text, self.has_ended);
        self.input_bytes += consumed;

        let cause = match result {
            _ if text.contains('\0') => {
                "has a zero byte, so it may be UTF-32, or UTF-16 without a byte order mark".to_owned()
            }
            DecoderResult::Malformed(malformed, after) => {
                self.decoded = text.into_bytes().into();
                let offset = self.input_bytes - usize::from(malformed + after);
                format!(
                    "is not valid {} at offset {offset}",
                    self.decoder.encoding().name()
                )
            }
            DecoderResult::OutputFull => unreachable!("the capacity is that of the worst case"),
            DecoderResult::InputEmpty => {
                self.decoded = text.into_bytes().into();
                return Ok(());
            }
        };
        self.has_ended = true;
        self.problem = Some(format!("the text {cause}; save it as UTF-8"));
        Ok(())
    }
}

struct LineReader<R> {
    text: R,
    bytes_max: usize,
    /// An LF that comes next belongs to the previous line.
    is_after_cr: bool,
}

impl<R: BufRead> LineReader<R> {
    fn read(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        loop {
            let buffer = match self.text.fill_buf() {
                Ok([]) => return Ok((!line.is_empty()).then_some(line)),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                result => result?,
            };
            if std::mem::take(&mut self.is_after_cr) && buffer[0] == b'\n' {
                self.text.consume(1);
                continue;
            }
            let end = memchr::memchr2(b'\n', b'\r', buffer);
            let len = end.unwrap_or(buffer.len());
            line.extend_from_slice(&buffer[..len]);
            self.is_after_cr = buffer.get(len) == Some(&b'\r');
            self.text.consume(len + usize::from(end.is_some()));
            if line.len() > self.bytes_max {
                let problem = format!("a line has more than {} bytes", self.bytes_max);
                return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
            }
            if end.is_some() {
                return Ok(Some(line));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXTS: [&str; 5] = ["a", "one\r\ntwo", "привет\n", "一上\n注文\n", "😀\r😀\r"];

    fn utf16(text: &str) -> [Vec<u8>; 2] {
        [u16::to_le_bytes, u16::to_be_bytes].map(|bytes| text.encode_utf16().flat_map(bytes).collect())
    }

    fn utf32(text: &str) -> [Vec<u8>; 2] {
        [u32::to_le_bytes, u32::to_be_bytes]
            .map(|bytes| text.chars().map(u32::from).flat_map(bytes).collect())
    }

    /// The error that comes instead of the first line.
    fn refusal(bytes: &[u8]) -> String {
        let error = lines(decode(bytes), 100).next().unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        error.to_string()
    }

    #[test]
    fn utf8_and_marked_utf16_are_read_wherever_a_read_ends() {
        for text in TEXTS.into_iter().chain([""]) {
            let marked = format!("\u{feff}{text}");
            let [little, big] = utf16(&marked);
            for bytes in [&little, &big, marked.as_bytes(), text.as_bytes()] {
                for end in 0..=bytes.len() {
                    let (first, second) = bytes.split_at(end);
                    let read = io::read_to_string(decode(first.chain(second)));
                    assert_eq!(read.unwrap(), text, "{first:?} {second:?}");
                }
            }
        }
    }

    #[test]
    fn utf32_and_unmarked_utf16_are_refused() {
        for text in TEXTS {
            let marked = format!("\u{feff}{text}");
            for bytes in [utf16(text), utf32(text), utf32(&marked)].concat() {
                assert!(refusal(&bytes).ends_with("; save it as UTF-8"), "{bytes:?}");
            }
        }
        assert!(refusal(b"a\0\n\0").contains("UTF-16 without a byte order mark"));
    }

    #[test]
    fn a_malformed_character_is_refused_with_its_offset() {
        for (bytes, cause) in [
            (&b"caf\xe9\n"[..], "UTF-8 at offset 3"),
            (b"caf\xc3", "UTF-8 at offset 3"),
            (b"\xff", "UTF-8 at offset 0"),
            (b"\xef\xbb\xbfa\xff", "UTF-8 at offset 4"),
            (b"\xff\xfea\0\0\xd8a\0", "UTF-16LE at offset 4"),
            (b"\xfe\xff\0a\0", "UTF-16BE at offset 4"),
        ] {
            assert_eq!(
                refusal(bytes),
                format!("the text is not valid {cause}; save it as UTF-8")
            );
        }
    }

    #[test]
    fn the_lines_before_a_malformed_one_are_read() {
        let mut read = lines(decode(&b"password\n# f\xfcr\n"[..]), 100);
        assert_eq!(read.next().unwrap().unwrap(), b"password");
        assert_eq!(
            read.next().unwrap().unwrap_err().kind(),
            io::ErrorKind::InvalidData
        );
    }

    #[test]
    fn a_line_does_not_wait_for_the_next_read() {
        let first = lines(decode(b"a\n".chain(&b"\xff"[..])), 100).next();
        assert_eq!(first.unwrap().unwrap(), b"a");
    }

    #[test]
    fn any_line_end_counts_once_wherever_a_read_ends() {
        for capacity in 1..5 {
            let text = BufReader::with_capacity(capacity, &b"a\r\nbb\r\rc\n\nd"[..]);
            let read: Vec<_> = lines(text, 2).map(Result::unwrap).collect();
            assert_eq!(read.join(&b'|'), b"a|bb||c||d");
        }
        assert!(lines(&b"abc\n"[..], 2).next().unwrap().is_err());
    }
}
