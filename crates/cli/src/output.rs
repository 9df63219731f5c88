//! Writes text or JSON to standard output. A closed pipe ends the command without an error.

use std::io::{self, Write as _};

use serde::Serialize;
use serde_json::json;

use crate::body::{escaped, escaped_line};
use crate::exit::Failure;
use crate::json;
use crate::table::{Align, table};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Output {
    json: bool,
}

impl Output {
    pub(crate) fn new(json: bool) -> Self {
        Self { json }
    }

    pub(crate) fn is_json(self) -> bool {
        self.json
    }

    /// Whether standard output is a pipe or a socket that its reader has closed.
    pub(crate) fn is_closed(self) -> bool {
        #[cfg(unix)]
        {
            use std::os::fd::AsFd as _;

            use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
            let stdout = io::stdout();
            // Errors and hang-ups are reported without being asked for.
            let mut watched = [PollFd::new(stdout.as_fd(), PollFlags::empty())];
            poll(&mut watched, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
        }
        #[cfg(not(unix))]
        false
    }

    /// Prints one result as JSON or as text. The text includes its own newlines.
    pub(crate) fn show<J: Serialize>(
        self,
        json: impl FnOnce() -> J,
        text: impl FnOnce() -> String,
    ) -> Result<(), Failure> {
        if self.json {
            self.line(&json())
        } else {
            self.text(&text())
        }
    }

    /// One JSON object on a line of its own.
    pub(crate) fn line(self, value: &impl Serialize) -> Result<(), Failure> {
        self.bytes((json::text(&json!(value)) + "\n").as_bytes())
    }

    /// A JSON object on each line, or a table.
    pub(crate) fn list<T, J: Serialize, const N: usize>(
        self,
        items: &[T],
        json: impl Fn(&T) -> J,
        columns: [(&str, Align); N],
        row: impl Fn(&T) -> [String; N],
    ) -> Result<(), Failure> {
        if self.json {
            return items.iter().try_for_each(|item| self.line(&json(item)));
        }
        let rows: Vec<_> = items
            .iter()
            .map(|item| row(item).map(|cell| escaped_line(&cell)))
            .collect();
        self.bytes(table(columns, &rows).as_bytes())
    }

    /// One name on each line.
    pub(crate) fn names(self, names: &[String]) -> Result<(), Failure> {
        names
            .iter()
            .try_for_each(|name| self.show(|| json!({ "name": name }), || format!("{name}\n")))
    }

    /// Prints text. Control characters other than line ends and tabs are escaped.
    pub(crate) fn text(self, text: &str) -> Result<(), Failure> {
        self.bytes(escaped(text.as_bytes()).as_bytes())
    }

    pub(crate) fn bytes(self, bytes: &[u8]) -> Result<(), Failure> {
        let mut out = io::stdout().lock();
        written(out.write_all(bytes).and_then(|()| out.flush()))
    }
}

/// Writes a line to standard error. Unlike `eprintln!` it escapes control characters, and does not panic if the reader has gone.
macro_rules! note {
    ($($arguments:tt)*) => {
        $crate::output::write_error(&(format!($($arguments)*) + "
"))
    };
}

pub(crate) fn write_error(text: &str) {
    let text = quorate_client::without_tokens(text);
    let _ = io::stderr().write_all(escaped(text.as_bytes()).as_bytes());
}

pub(crate) fn written(result: io::Result<()>) -> Result<(), Failure> {
    result.map_err(|source| match source.kind() {
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => Failure::OutputClosed,
        _ => Failure::Io {
            action: "write to standard output".to_owned(),
            source,
        },
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_reader_that_hangs_up_is_no_error() {
        let broken = written(Err(io::ErrorKind::BrokenPipe.into()));
        assert_matches!(broken, Err(Failure::OutputClosed));
        let full = written(Err(io::ErrorKind::StorageFull.into()));
        assert_matches!(full, Err(Failure::Io { .. }));
    }
}
