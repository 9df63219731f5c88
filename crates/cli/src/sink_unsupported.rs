//! Fallback for platforms that cannot tell what a reader has taken. Only commands that ack nothing print there.

use std::io::IsTerminal as _;

use crate::exit::Failure;
use crate::output::Output;

pub(crate) struct Sink(Output);

impl Sink {
    pub(crate) fn open(output: Output) -> Result<Self, Failure> {
        Ok(Self(output))
    }

    pub(crate) fn prepare_for_acks(&self) -> Result<(), Failure> {
        let problem =
            "this system does not tell what the reader of standard output has read; use consume --exec";
        Err(Failure::Usage(problem.to_owned()))
    }

    pub(crate) fn is_file(&self) -> bool {
        false
    }

    pub(crate) fn has_reader(&self) -> bool {
        false
    }

    pub(crate) fn is_terminal(&self) -> bool {
        std::io::stdout().is_terminal()
    }

    pub(crate) async fn write(&self, bytes: &[u8]) -> Result<(), Failure> {
        self.0.bytes(bytes)
    }

    pub(crate) async fn taken(&self) -> Result<(), Failure> {
        Ok(())
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        0
    }

    pub(crate) fn read_bytes(&self) -> u64 {
        0
    }

    pub(crate) async fn closed(&self) {
        std::future::pending().await
    }
}
