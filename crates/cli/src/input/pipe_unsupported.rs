//! Other systems than Unix read a pipe as they read a file.

use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use crate::exit::Failure;

#[derive(Clone)]
pub(crate) enum Pipe {}

impl Pipe {
    pub(crate) fn open(_: &Path) -> Result<Option<Self>, Failure> {
        Ok(None)
    }

    pub(crate) fn stop(&self) {}

    pub(crate) fn is_stopped(&self) -> bool {
        match *self {}
    }

    pub(crate) fn note_line(&self) {}

    pub(crate) fn take_unparsed(&self) -> Vec<u8> {
        match *self {}
    }

    pub(crate) fn save(_: &[u8]) -> io::Result<PathBuf> {
        Err(ErrorKind::Unsupported.into())
    }
}

impl Read for Pipe {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        match *self {}
    }
}
