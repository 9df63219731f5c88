//! Splits off and appends frames. `serde_amqp` decodes and encodes their performatives.
//!
//! ```text
//! u32 size | u8 offset of the body, in words | u8 type | u16 channel | extended header | performative | payload
//! ```

use bytes::{Buf as _, BufMut as _, Bytes};
use quorate_node::memory::Decoding;
use quorate_rabbitmq::amqp1::Item;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_amqp::ser::Serializer;

use super::error::{FRAMING_ERROR, violation};
use crate::error::Result;
use crate::wire::Wire;

const HEAD_BYTES: usize = 8;
const WORD_BYTES: usize = 4;
/// The most values of a performative. An attach may have a stream filter of 1,024.
pub(super) const VALUES_MAX: usize = 2048;
/// A performative is decoded, and an attach is copied for its answer.
const PERFORMATIVE_COPIES: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layer {
    Amqp = 0,
    Sasl = 1,
}

pub(super) struct Frame {
    pub(super) channel: u16,
    /// The performative and the payload. It is never empty.
    body: Bytes,
}

/// Takes the first frame that is not a heartbeat, if all of it is there.
pub(super) fn take(wire: &mut Wire, layer: Layer) -> Result<Option<Frame>> {
    let (input, frame_max) = (&mut wire.socket.input, wire.frame_max);
    while let Some(mut head) = input.get(..HEAD_BYTES) {
        let (size, offset) = (head.get_u32() as usize, usize::from(head.get_u8()) * WORD_BYTES);
        let (kind, channel) = (head.get_u8(), head.get_u16());
        if size > frame_max {
            return Err(violation(
                FRAMING_ERROR,
                format_args!("a frame has {size} bytes, and max-frame-size is {frame_max}"),
            ));
        }
        if !(HEAD_BYTES..=size).contains(&offset) || kind != layer as u8 {
            return Err(violation(
                FRAMING_ERROR,
                "a frame has the wrong type, or its body begins outside it",
            ));
        }
        if input.len() < size {
            break;
        }
        let body = input.split_to(size).freeze().slice(offset..);
        if !body.is_empty() {
            return Ok(Some(Frame { channel, body }));
        }
    }
    Ok(None)
}

pub(super) async fn next(wire: &mut Wire, layer: Layer) -> Result<Frame> {
    loop {
        if let Some(frame) = take(wire, layer)? {
            return Ok(frame);
        }
        wire.step(true).await?;
    }
}

impl Frame {
    /// The memory that its decoded performative takes.
    pub(super) fn decoding(&self) -> Result<Decoding> {
        let mut payload = &self.body[..];
        let values = Item::take(&mut payload)?.scan(VALUES_MAX)?;
        Ok(Decoding::fields(values)
            + Decoding::bytes(PERFORMATIVE_COPIES * (self.body.len() - payload.len())))
    }

    /// Its performative, which is not decoded.
    pub(super) fn item(&self) -> Result<Item<'_>> {
        Ok(Item::take(&mut &self.body[..])?)
    }

    /// Its performative, and the payload behind that.
    pub(super) fn decode<T: DeserializeOwned>(&self, values_max: usize) -> Result<(T, Bytes)> {
        let mut payload = &self.body[..];
        let performative = Item::take(&mut payload)?.decode(&self.body, values_max)?;
        Ok((performative, self.body.slice_ref(payload)))
    }
}

pub(super) fn send(wire: &mut Wire, channel: u16, performative: &impl Serialize) {
    put(&mut wire.socket.output, Layer::Amqp, channel, performative, &[]);
}

/// The parts of `payload` follow the performative.
pub(super) fn put(
    output: &mut Vec<u8>,
    layer: Layer,
    channel: u16,
    performative: &impl Serialize,
    payload: &[&[u8]],
) {
    let start = output.len();
    put_head(output, layer, channel);
    (performative.serialize(&mut Serializer::new(&mut *output))).expect("memory takes a performative");
    payload.iter().for_each(|part| output.extend_from_slice(part));
    let size = (output.len() - start) as u32;
    output[start..][..WORD_BYTES].copy_from_slice(&size.to_be_bytes());
}

pub(super) fn put_heartbeat(output: &mut Vec<u8>) {
    put_head(output, Layer::Amqp, 0);
}

/// Appends the header of an empty frame.
fn put_head(output: &mut Vec<u8>, layer: Layer, channel: u16) {
    output.put_u32(HEAD_BYTES as u32);
    output.put_slice(&[(HEAD_BYTES / WORD_BYTES) as u8, layer as u8]);
    output.put_u16(channel);
}
