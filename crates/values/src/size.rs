//! Byte sizes such as `4096`, `1kb` and `1.5GiB`.

use std::fmt;
use std::str::FromStr;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};

/// A number of bytes. `KB`, `MB` and `GB` are powers of 1,000; `KiB` and a bare `K` are powers of 1,024. Case is ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "Written", into = "String")]
pub struct Size(pub u64);

#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "a size is a whole number of bytes, or text such as \"64MiB\""
)]
enum Written {
    Bytes(u64),
    Text(String),
}

impl FromStr for Size {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        // `0.6` may be meant as a share, `1.5` as gigabytes, and `1.000` as a thousand.
        let bytes = text.trim_end_matches(['b', 'B']).trim_end();
        if bytes.contains('.') && bytes.parse::<f64>().is_ok() {
            return Err(format!(
                "`{text}` is not a size: bytes have no fraction; write it like 4096, 64KiB, 1.5MiB or 2GB"
            ));
        }
        // `bytesize` would read a bare `K` as 1,000.
        let is_bare_prefix = text.ends_with(['k', 'K', 'm', 'M', 'g', 'G', 't', 'T']);
        match format!("{text}{}", if is_bare_prefix { "iB" } else { "" }).parse() {
            // It saturates on overflow.
            Ok(ByteSize(bytes)) if bytes < u64::MAX || text == u64::MAX.to_string() => Ok(Self(bytes)),
            _ => Err(format!(
                "`{text}` is not a size; write it like 4096, 64KiB, 1.5MiB or 2GB"
            )),
        }
    }
}

/// Exact, so that it parses back to the same size.
impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [
            ("GiB", bytesize::GIB),
            ("MiB", bytesize::MIB),
            ("KiB", bytesize::KIB),
        ];
        match units
            .iter()
            .find(|(_, bytes)| self.0 > 0 && self.0.is_multiple_of(*bytes))
        {
            Some((unit, bytes)) => write!(f, "{}{unit}", self.0 / bytes),
            None => self.0.fmt(f),
        }
    }
}

impl TryFrom<Written> for Size {
    type Error = String;

    fn try_from(written: Written) -> Result<Self, String> {
        match written {
            Written::Bytes(bytes) => Ok(Self(bytes)),
            Written::Text(text) => text.parse(),
        }
    }
}

impl From<Size> for String {
    fn from(size: Size) -> Self {
        size.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_in_their_usual_spellings() {
        for (text, bytes) in [
            ("0", 0),
            ("1500", 1500),
            ("1KiB", 1024),
            ("64MiB", 64 << 20),
            ("2GiB", 2 << 30),
        ] {
            assert_eq!(text.parse(), Ok(Size(bytes)));
            assert_eq!(Size(bytes).to_string(), text);
        }
        for (text, bytes) in [
            (" 3 KiB ", 3072),
            ("1kb", 1000),
            ("2 GB", 2_000_000_000),
            ("1.5GiB", 3 << 29),
            ("1K", 1024),
            ("2m", 2 << 20),
            ("7B", 7),
            ("1MIB", 1 << 20),
        ] {
            assert_eq!(text.parse(), Ok(Size(bytes)), "{text}");
        }
        for wrong in [
            "",
            "KiB",
            "k",
            "-1",
            "1XB",
            "1.x",
            "0.6",
            "1.000 B",
            "1,5GiB",
            "64 megs",
            "99999999999999999999",
            "99999999999GiB",
        ] {
            assert!(wrong.parse::<Size>().is_err(), "{wrong}");
        }
    }
}
