//! Reads files and standard input.

use std::fs::File;
use std::io::{self, BufRead, Read as _};
use std::path::Path;

use quorate_values::text;

use crate::exit::Failure;

/// Far above the broker's limits for a password and a token.
const SECRET_BYTES_MAX: usize = 64 << 10;

/// Opens a file, or standard input for `-`.
pub(crate) fn open(path: &Path) -> Result<Box<dyn io::Read + Send>, Failure> {
    Ok(match path == Path::new("-") {
        true => Box::new(io::stdin()),
        false => Box::new(File::open(path).map_err(failed(path))?),
    })
}

/// Opens text, which may be UTF-16.
pub(crate) fn open_text(path: &Path) -> Result<impl BufRead + Send + use<>, Failure> {
    text::decode(open(path)?).map_err(failed(path))
}

/// The password or token in the first line of a text.
pub(crate) fn read_secret(input: impl io::Read + Send + 'static) -> io::Result<Option<String>> {
    let line = text::lines(text::decode(input)?, SECRET_BYTES_MAX)
        .next()
        .transpose()?;
    line.map(String::from_utf8)
        .transpose()
        .map_err(|_| io::Error::other("the text is not UTF-8"))
}

pub(crate) fn read_text(path: &Path, bytes_max: usize) -> Result<String, Failure> {
    let mut bytes = Vec::new();
    open_text(path)?
        .take(bytes_max as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(failed(path))?;
    if bytes.len() > bytes_max {
        return Err(Failure::Usage(format!(
            "{} has more than {bytes_max} bytes",
            path.display()
        )));
    }
    String::from_utf8(bytes).map_err(|error| {
        Failure::Usage(format!(
            "{} is not UTF-8 text ({error}); save it as UTF-8",
            path.display()
        ))
    })
}

pub(crate) fn failed(path: &Path) -> impl FnOnce(io::Error) -> Failure + use<> {
    Failure::io(match path == Path::new("-") {
        true => "read standard input".to_owned(),
        false => format!("read {}", path.display()),
    })
}
