//! The sections of a message besides its header and its body. They are stored behind its properties of 0-9-1, which have the fields
//! of the header, from machine version 6 on.
//!
//! ```text
//! u8 1, the format | for each part: u32 big endian, its length | its bytes
//! ```
//!
//! A client cannot forge them, because published properties must end with their last field.

use bytes::{Buf as _, BufMut as _};

const FORMAT: u8 = 1;

/// Each part is as it was on the wire, and empty if the message has no such section.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Envelope<'a> {
    pub(super) annotations: &'a [u8],
    /// The properties and the application properties.
    pub(super) properties: &'a [u8],
    /// The bytes before the payload of each data section. The body is those payloads. Without any, it is the encoded sections of the body
    /// and the footer.
    pub(super) data_prefixes: &'a [u8],
    pub(super) footer: &'a [u8],
}

impl<'a> Envelope<'a> {
    pub(super) fn bytes(&self) -> usize {
        1 + self.parts().iter().map(|part| 4 + part.len()).sum::<usize>()
    }

    pub(super) fn put(&self, output: &mut Vec<u8>) {
        output.push(FORMAT);
        for part in self.parts() {
            output.put_u32(part.len() as u32);
            output.put_slice(part);
        }
    }

    /// None if the bytes are empty, as those of another protocol's message are.
    pub(super) fn parse(stored: &'a [u8]) -> Option<Self> {
        let mut rest = stored.strip_prefix(&[FORMAT])?;
        let mut part = || {
            let bytes = rest.try_get_u32().ok()? as usize;
            rest.split_off(..bytes)
        };
        Some(Self {
            annotations: part()?,
            properties: part()?,
            data_prefixes: part()?,
            footer: part()?,
        })
    }

    /// Each data section's prefix, with the bytes of its payload.
    pub(super) fn data_sections(&self) -> impl Iterator<Item = (&'a [u8], usize)> {
        let mut rest = self.data_prefixes;
        std::iter::from_fn(move || {
            let start = rest;
            rest = rest.get(1..)?;
            super::Item::take(&mut rest).ok()?;
            let size_bytes = if rest.try_get_u8().ok()? == 0xa0 { 1 } else { 4 };
            let payload_bytes = rest.try_get_uint(size_bytes).ok()? as usize;
            Some((&start[..start.len() - rest.len()], payload_bytes))
        })
    }

    fn parts(&self) -> [&'a [u8]; 4] {
        [self.annotations, self.properties, self.data_prefixes, self.footer]
    }
}
