//! Fallback for platforms that cannot report the unread bytes of a pipe: a pipe is written like a file.

use crate::exit::Failure;
use crate::output::Output;

pub(crate) enum Pipe {}

impl Pipe {
    pub(crate) fn of(_: Output) -> Option<Self> {
        None
    }

    pub(crate) async fn send(&self, _: &[u8]) -> Result<(), Failure> {
        match *self {}
    }

    pub(crate) async fn closed(&self) {
        match *self {}
    }
}
