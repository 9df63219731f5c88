//! Fallback for systems that do not report the unread bytes of a socket.

use std::fs::File;
use std::io;

pub(super) enum Socket {}

impl Socket {
    pub(super) fn of(_: &File) -> io::Result<Self> {
        Err(io::Error::other("only Linux reports that"))
    }

    pub(super) fn unread_bytes(&self) -> io::Result<u64> {
        match *self {}
    }
}
