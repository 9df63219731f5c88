//! Frames, and the parts of encoded values.

use anyhow::{Context as _, Result, ensure};
use bytes::{Buf as _, Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_amqp::ser::Serializer;

/// The types of frames.
pub(super) const AMQP: u8 = 0;
pub(super) const SASL: u8 = 1;
/// An empty frame on channel 0.
pub(super) const HEARTBEAT: &[u8] = &[0, 0, 0, 8, 2, AMQP, 0, 0];
/// The largest frame that is sent or received.
pub(super) const BYTES_MAX: usize = 128 << 10;

/// The error for a frame that cannot be decoded.
#[derive(Debug)]
pub struct NotAmqp;

impl std::fmt::Display for NotAmqp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the answer is not AMQP 1.0")
    }
}

/// Appends a frame on channel 0. The parts of `payload` follow the performative.
pub(super) fn put(output: &mut Vec<u8>, kind: u8, performative: &impl Serialize, payload: &[&[u8]]) {
    let start = output.len();
    output.extend_from_slice(&[0, 0, 0, 0, 2, kind, 0, 0]);
    put_value(output, performative);
    payload.iter().for_each(|part| output.extend_from_slice(part));
    let size = (output.len() - start) as u32;
    output[start..][..4].copy_from_slice(&size.to_be_bytes());
}

pub(super) fn put_value(output: &mut Vec<u8>, value: &impl Serialize) {
    (value.serialize(&mut Serializer::new(output))).expect("memory takes all that is written");
}

/// The performative and the payload of the next frame that is not a heartbeat, if all of it has been read.
pub(super) fn take<T: DeserializeOwned>(input: &mut BytesMut) -> Result<Option<(T, Bytes)>> {
    while let Some(mut head) = input.get(..HEARTBEAT.len()) {
        let size = head.get_u32() as usize;
        let offset = usize::from(head.get_u8()) * 4;
        ensure!(
            size <= BYTES_MAX && (HEARTBEAT.len()..=size).contains(&offset),
            NotAmqp
        );
        if input.len() < size {
            break;
        }
        let mut body = input.split_to(size).freeze();
        body.advance(offset);
        if !body.is_empty() {
            let mut payload = &body[..];
            let performative = take_value(&mut payload).context(NotAmqp)?;
            let decoded = serde_amqp::from_slice(performative).context(NotAmqp)?;
            body.advance(performative.len());
            return Ok(Some((decoded, body)));
        }
    }
    Ok(None)
}

/// Splits off one encoded value, with its descriptor.
pub(super) fn take_value<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let whole = *input;
    if let Some(rest) = input.strip_prefix(&[0]) {
        *input = rest;
        take_content(input)?;
    }
    take_content(input)?;
    Some(&whole[..whole.len() - input.len()])
}

/// Splits off a value that has no descriptor, and returns the bytes after its format code and its size.
pub(super) fn take_content<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let bytes = match input.try_get_u8().ok()? >> 4 {
        0x4 => 0,
        width @ 0x5..=0x9 => 1 << (width - 0x5),
        0xa | 0xc | 0xe => input.try_get_u8().ok()?.into(),
        0xb | 0xd | 0xf => input.try_get_u32().ok()? as usize,
        _ => return None,
    };
    input.split_off(..bytes)
}

/// The encoded values in a list or a map. Any other value has none.
pub(super) fn elements(mut value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let head_bytes = value.first().and_then(|code| compound_head_bytes(*code));
    value = head_bytes
        .and_then(|bytes| value.get(bytes..))
        .unwrap_or_default();
    std::iter::from_fn(move || take_value(&mut value))
}

/// The bytes before the first element of a list or a map with this format code.
pub(super) fn compound_head_bytes(code: u8) -> Option<usize> {
    match code >> 4 {
        0xc => Some(3),
        0xd => Some(9),
        _ => None,
    }
}

/// The keys of a map, each as its content, with their encoded values.
pub(super) fn entries(map: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut values = elements(map);
    std::iter::from_fn(move || Some((take_content(&mut values.next()?)?, values.next()?)))
}

/// The content of a string, a symbol or a binary.
pub(super) fn text(mut value: &[u8]) -> Option<&[u8]> {
    value.first().filter(|code| matches!(*code >> 4, 0xa | 0xb))?;
    take_content(&mut value)
}

/// An integer or a timestamp that is not negative.
pub(super) fn number(mut value: &[u8]) -> Option<u64> {
    let is_signed = match value.first()? {
        0x43 | 0x44 | 0x50 | 0x52 | 0x53 | 0x60 | 0x70 | 0x80 => false,
        0x51 | 0x54 | 0x55 | 0x61 | 0x71 | 0x81 | 0x83 => true,
        _ => return None,
    };
    let mut content = take_content(&mut value)?;
    let is_negative = is_signed && content[0] >= 0x80;
    (!is_negative).then(|| content.get_uint(content.len()))
}
