//! Text files as editors save them: UTF-8 or UTF-16, with or without a byte order mark, and with any line ends.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs_io::DecodeReaderBytesBuilder;

/// The encoding is detected from at most this many bytes.
const SAMPLE_BYTES_MAX: usize = 64 << 10;

const UTF8_MARK: &[u8] = b"\xef\xbb\xbf";

/// Removes a byte order mark, and converts UTF-16 to UTF-8. Any other input passes unchanged.
///
/// # Errors
///
/// If the input cannot be read, or is UTF-32.
pub fn decode(mut input: impl Read + Send + 'static) -> io::Result<Box<dyn BufRead + Send>> {
    let mut start = sample(&mut input)?;
    match start[..] {
        // A terminal would wait for more after its end of input.
        [] => return Ok(Box::new(io::empty())),
        [0xff, 0xfe, 0, 0, ..]
        | [0, 0, 0xfe, 0xff, ..]
        | [b' '..=b'~', 0, 0, 0, 1..=b'~', 0, 0, 0, ..]
        | [0, 0, 0, b' '..=b'~', 0, 0, 0, 1..=b'~', ..] => {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the text is UTF-32; save it as UTF-8",
            ));
        }
        _ if start.starts_with(UTF8_MARK) => start = start.split_off(UTF8_MARK.len()),
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => return Ok(from_utf16(start, input)),
        _ => {
            if let Some(mark) = missing_utf16_mark(&start) {
                return Ok(from_utf16([&mark[..], &start].concat(), input));
            }
        }
    }
    Ok(Box::new(BufReader::new(Cursor::new(start).chain(input))))
}

/// The lines of a text, without their ends: LF, CRLF or CR. A line is returned as soon as it ends, so the text may be a
/// slow pipe. One that exceeds `bytes_max` is an error of the kind [`InvalidData`](io::ErrorKind::InvalidData).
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

/// Reads the start of the input, without waiting for more than its first line.
fn sample(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let (mut bytes, mut len) = (vec![0; SAMPLE_BYTES_MAX], 0);
    while len < bytes.len() && !bytes[..len].iter().copied().any(is_line_end) {
        match input.read(&mut bytes[len..]) {
            Ok(0) => break,
            Ok(more) => len += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    bytes.truncate(len);
    Ok(bytes)
}

/// `start` begins with a byte order mark.
fn from_utf16(start: Vec<u8>, rest: impl Read + Send + 'static) -> Box<dyn BufRead + Send> {
    let decoder = DecodeReaderBytesBuilder::new()
        .strip_bom(true)
        .build(Cursor::new(start).chain(rest));
    Box::new(BufReader::new(decoder))
}

/// Recognizes UTF-16 by its ASCII characters, each of which has a zero byte. In other scripts those are only the spaces
/// and line ends, which are too few to tell UTF-16 from UTF-8 with a stray zero, so UTF-8 must be ruled out too.
fn missing_utf16_mark(sample: &[u8]) -> Option<[u8; 2]> {
    let is_text = |character: char| !character.is_control() || character.is_whitespace();
    let may_be_utf8 = sample.utf8_chunks().nth(1).is_none()
        && String::from_utf8_lossy(sample)
            .chars()
            .all(|character| character == '\0' || is_text(character));
    let line_end_bytes = sample.iter().filter(|byte| is_line_end(**byte)).count();
    let score = |unit: fn([u8; 2]) -> u16| {
        let units = sample.as_chunks().0.iter().copied().map(unit);
        // From Greek to Arabic, the high byte of a letter is a control character.
        let is_one_word = sample.len() >= 6 && units.clone().all(|unit| (0x370..0x700).contains(&unit));
        let ascii: Vec<u8> = units
            .filter_map(|unit| u8::try_from(unit).ok().filter(u8::is_ascii))
            .collect();
        let spaces = ascii.iter().filter(|byte| byte.is_ascii_whitespace()).count();
        let line_ends = ascii.iter().filter(|byte| is_line_end(**byte)).count();
        let is_mostly_ascii = ascii.len() > sample.len() / 4;
        let is_other_script = spaces > 0 && (!may_be_utf8 || line_ends == line_end_bytes);
        let is_binary = ascii.iter().any(|byte| *byte < b'\t');
        (!is_binary && (is_mostly_ascii || is_other_script || is_one_word)).then_some((spaces, ascii.len()))
    };
    match (score(u16::from_le_bytes), score(u16::from_be_bytes)) {
        (None, None) => None,
        (little, big) if little >= big => Some([0xff, 0xfe]),
        _ => Some([0xfe, 0xff]),
    }
}

fn is_line_end(byte: u8) -> bool {
    matches!(byte, b'\n' | b'\r')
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
            let end = buffer.iter().copied().position(is_line_end);
            let len = end.unwrap_or(buffer.len());
            line.extend_from_slice(&buffer[..len]);
            self.is_after_cr = buffer.get(len) == Some(&b'\r');
            self.text.consume(len + usize::from(end.is_some()));
            if line.len() > self.bytes_max {
                let problem = format!("a line has more than {} bytes", self.bytes_max);
                return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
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

    fn decoded(bytes: &[u8]) -> io::Result<Vec<u8>> {
        decode(Cursor::new(bytes.to_vec()))?.bytes().collect()
    }

    #[test]
    fn every_encoding_is_read_with_and_without_a_mark() {
        for text in [
            "",
            "a",
            "one\r\ntwo",
            "привет",
            "привет мир",
            "你好\n",
            "一上\n注文\n",
            "😀\r😀\r",
        ] {
            for saved in [text.to_owned(), format!("\u{feff}{text}")] {
                let little = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
                let big = saved.encode_utf16().flat_map(u16::to_be_bytes).collect();
                for bytes in [little, big, saved.into_bytes()] {
                    assert_eq!(decoded(&bytes).unwrap(), text.as_bytes(), "{bytes:?}");
                }
            }
        }
    }

    #[test]
    fn other_bytes_pass_unchanged_and_utf32_is_refused() {
        for bytes in [&b"a\0b\n"[..], b"ab\0\ncd\n", b"caf\xe9\n", b"\x01\0\x02\0\n"] {
            assert_eq!(decoded(bytes).unwrap(), bytes);
        }
        assert!(decoded(b"\xff\xfe\0\0a\0\0\0").is_err());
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
