//! Reads files and standard input.

#[cfg_attr(not(unix), path = "input/pipe_unsupported.rs")]
mod pipe;

use std::fs::File;
use std::io::{self, BufRead, Read as _};
use std::path::Path;

use quorate_values::text;

pub(crate) use self::pipe::Pipe;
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
fn open_text(path: &Path) -> Result<impl BufRead + Send + use<>, Failure> {
    open(path).map(text::decode)
}

/// The password or token in the first line of a text.
pub(crate) fn read_secret(input: impl io::Read) -> io::Result<Option<String>> {
    let line = text::lines(text::decode(input), SECRET_BYTES_MAX)
        .next()
        .transpose()?;
    Ok(line.map(|line| String::from_utf8(line).expect("decoded text is UTF-8")))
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
    Ok(String::from_utf8(bytes).expect("decoded text is UTF-8"))
}

/// Invalid text is a usage error.
pub(crate) fn failed(path: &Path) -> impl FnOnce(io::Error) -> Failure + use<> {
    let name = match path == Path::new("-") {
        true => "standard input".to_owned(),
        false => path.display().to_string(),
    };
    move |error| match error.kind() {
        io::ErrorKind::InvalidData => Failure::Usage(format!("{name}: {error}")),
        _ => Failure::io(format!("read {name}"))(error),
    }
}
