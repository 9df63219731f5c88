//! Decodes and encodes frames. `amq-protocol` parses and generates the payloads, except those of `basic.publish`, `deliver` and `ack`:
//! it allocates a list of names for the flags of a method, and every message has these methods.
//!
//! The frame itself is split off here, so that its size is checked before it is buffered and a body is never copied.

use amq_protocol::frame::{SerializeFn, WriteContext};
use amq_protocol::protocol::constants::{FRAME_BODY, FRAME_END, FRAME_HEADER, FRAME_HEARTBEAT, FRAME_METHOD};
use amq_protocol::protocol::{AMQPClass, basic, confirm, exchange, gen_class, parse_class, queue};
use amq_protocol::types::ShortString;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use quorate_node::memory::Decoding;
use quorate_rabbitmq::message::NESTING_MAX;

use crate::error::{Code, Fault, MethodId, Result};

/// Type, channel and size.
const HEAD_BYTES: usize = 7;
/// The head and the end octet.
const OVERHEAD_BYTES: usize = HEAD_BYTES + 1;
const BASIC_CLASS: u16 = 60;
pub(crate) const BASIC_PUBLISH: MethodId = (BASIC_CLASS, 40);
const BASIC_DELIVER: MethodId = (BASIC_CLASS, 60);
const BASIC_ACK: MethodId = (BASIC_CLASS, 80);
/// Bytes of a decoded field table and its copies, for each byte on the wire. A field of four bytes becomes an entry of four
/// maps, and an array's item of one byte becomes three values.
const TABLE_EXPANSION: usize = 128;
/// The arguments of a method are also copied whole, and converted to JSON.
const ARGUMENTS_COPIES: usize = 3;

pub(crate) struct Frame {
    pub(crate) channel: u16,
    pub(crate) payload: Payload,
}

pub(crate) enum Payload {
    Method(Bytes),
    Header(Bytes),
    Body(Bytes),
    Heartbeat,
}

impl Payload {
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Method(bytes) | Self::Header(bytes) | Self::Body(bytes) => bytes.len(),
            Self::Heartbeat => 0,
        }
    }

    pub(crate) fn map(self, change: impl FnOnce(Bytes) -> Bytes) -> Self {
        match self {
            Self::Method(bytes) => Self::Method(change(bytes)),
            Self::Header(bytes) => Self::Header(change(bytes)),
            Self::Body(bytes) => Self::Body(change(bytes)),
            Self::Heartbeat => self,
        }
    }
}

/// Takes the first frame, if all of it is there.
pub(crate) fn take(input: &mut BytesMut, frame_max: usize) -> Result<Option<Frame>> {
    let Some(mut head) = input.get(..HEAD_BYTES) else {
        return Ok(None);
    };
    let (kind, channel, size) = (head.get_u8(), head.get_u16(), head.get_u32() as usize);
    let payload = match kind {
        FRAME_METHOD => Payload::Method,
        FRAME_HEADER => Payload::Header,
        FRAME_BODY => Payload::Body,
        FRAME_HEARTBEAT => |_| Payload::Heartbeat,
        _ => return Err(Code::FrameError.because(format_args!("there is no frame type {kind}"))),
    };
    // Some clients leave the overhead out of the limit.
    if size > frame_max {
        return Err(Code::FrameError.because(format_args!(
            "a frame has {size} bytes, and frame_max is {frame_max}"
        )));
    }
    match input.get(HEAD_BYTES + size) {
        None => return Ok(None),
        Some(&FRAME_END) => {}
        Some(end) => {
            return Err(Code::FrameError.because(format_args!("a frame ends in {end}, not in {FRAME_END}")));
        }
    }
    let frame = input.split_to(size + OVERHEAD_BYTES).freeze();
    let payload = payload(frame.slice(HEAD_BYTES..HEAD_BYTES + size));
    Ok(Some(Frame { channel, payload }))
}

/// Of a method frame, also of one that cannot be parsed.
pub(crate) fn method_id(mut payload: &[u8]) -> MethodId {
    (
        payload.try_get_u16().unwrap_or(0),
        payload.try_get_u16().unwrap_or(0),
    )
}

/// Whether a method is `basic.publish`, `ack`, `reject` or `nack`, which wait for no answer.
pub(crate) fn is_pipelined(payload: &[u8]) -> bool {
    matches!(method_id(payload), (BASIC_CLASS, 40 | 80 | 90 | 120))
}

/// Whether a method has `nowait`. One that is too long to decode without a reservation counts as if it had.
pub(crate) fn may_be_nowait(payload: &[u8]) -> bool {
    const DECODED_BYTES_MAX: usize = 1024;
    !is_pipelined(payload)
        && (payload.len() > DECODED_BYTES_MAX || method(payload).is_ok_and(|it| is_nowait(&it)))
}

pub(crate) fn is_nowait(method: &AMQPClass) -> bool {
    use basic::AMQPMethod as Basic;
    use exchange::AMQPMethod as Exchange;
    use queue::AMQPMethod as Queue;
    match method {
        AMQPClass::Basic(
            Basic::Consume(basic::Consume { nowait, .. }) | Basic::Cancel(basic::Cancel { nowait, .. }),
        )
        | AMQPClass::Exchange(
            Exchange::Declare(exchange::Declare { nowait, .. })
            | Exchange::Delete(exchange::Delete { nowait, .. })
            | Exchange::Bind(exchange::Bind { nowait, .. })
            | Exchange::Unbind(exchange::Unbind { nowait, .. }),
        )
        | AMQPClass::Queue(
            Queue::Declare(queue::Declare { nowait, .. })
            | Queue::Bind(queue::Bind { nowait, .. })
            | Queue::Purge(queue::Purge { nowait, .. })
            | Queue::Delete(queue::Delete { nowait, .. }),
        )
        | AMQPClass::Confirm(confirm::AMQPMethod::Select(confirm::Select { nowait })) => *nowait,
        _ => false,
    }
}

/// The upper bound of decoded properties.
pub(crate) fn properties_decoding(encoded: &[u8]) -> Decoding {
    Decoding::bytes(TABLE_EXPANSION * encoded.len())
}

/// The upper bound of a decoded method.
pub(crate) fn method_decoding(payload: &[u8]) -> Decoding {
    match method_id(payload) {
        // `connection.close` and `basic.publish` have no table.
        (10, 50) | BASIC_PUBLISH => Decoding::default(),
        _ => Decoding::bytes(ARGUMENTS_COPIES * TABLE_EXPANSION * payload.len()),
    }
}

pub(crate) fn method(payload: &[u8]) -> Result<AMQPClass> {
    if let Some(method) = publish_or_ack(payload) {
        return Ok(AMQPClass::Basic(method));
    }
    check_nesting(payload)?;
    match parse_class(payload) {
        Ok(([], method)) => Ok(method),
        _ => {
            let (class, method) = method_id(payload);
            let problem = format!(
                "method {class}.{method} is unknown or malformed, or has a short string that is not UTF-8"
            );
            Err(Code::FrameError.because(problem))
        }
    }
}

/// None for any other method, and for a malformed one.
fn publish_or_ack(payload: &[u8]) -> Option<basic::AMQPMethod> {
    let mut arguments = payload.get(4..)?;
    match method_id(payload) {
        BASIC_PUBLISH => {
            let _reserved = arguments.split_off(..2)?;
            let (exchange, routing_key) = (
                take_short_string(&mut arguments)?,
                take_short_string(&mut arguments)?,
            );
            let [flags] = arguments else { return None };
            Some(basic::AMQPMethod::Publish(basic::Publish {
                exchange,
                routing_key,
                mandatory: flags & 1 != 0,
                immediate: flags & 2 != 0,
            }))
        }
        BASIC_ACK => {
            let delivery_tag = u64::from_be_bytes(*arguments.split_off(..8)?.first_chunk()?);
            let [flags] = arguments else { return None };
            let multiple = flags & 1 != 0;
            Some(basic::AMQPMethod::Ack(basic::Ack {
                delivery_tag,
                multiple,
            }))
        }
        _ => None,
    }
}

fn take_short_string(input: &mut &[u8]) -> Option<ShortString> {
    let length = usize::from(*input.split_off_first()?);
    // Discarded: the library reports a malformed method.
    Some(str::from_utf8(input.split_off(..length)?).ok()?.into())
}

/// The size of the body, and the properties as they are on the wire.
pub(crate) fn content_header(mut payload: Bytes) -> Result<(u64, Bytes)> {
    match (
        payload.try_get_u16(),
        payload.try_get_u16(),
        payload.try_get_u64(),
    ) {
        (Ok(BASIC_CLASS), Ok(_weight), Ok(size)) => Ok((size, payload)),
        (Ok(class), Ok(_), Ok(_)) => {
            Err(Code::UnexpectedFrame.because(format_args!("a content header of class {class}")))
        }
        _ => Err(Code::FrameError.because("a content header is cut short")),
    }
}

/// Counts everything that looks like the start of a table or an array, wherever it stands: an upper bound on the depth
/// that needs no knowledge of the method.
fn check_nesting(payload: &[u8]) -> Result<()> {
    let mut ends = Vec::new();
    for (at, start) in payload.windows(5).enumerate() {
        if let [b'F' | b'A', 0, length @ ..] = start {
            let end = at + 5 + (&mut &length[..]).get_uint(3) as usize;
            ends.retain(|end| *end > at);
            ends.extend(Some(end).filter(|end| *end <= payload.len()));
            if ends.len() > NESTING_MAX {
                return Err(nested_too_deeply());
            }
        }
    }
    Ok(())
}

pub(crate) fn nested_too_deeply() -> Fault {
    Code::FrameError.because(format_args!(
        "tables and arrays are nested more than {NESTING_MAX} deep"
    ))
}

pub(crate) fn put_method(output: &mut Vec<u8>, channel: u16, method: &AMQPClass) {
    put(output, FRAME_METHOD, channel, |output| match method {
        AMQPClass::Basic(basic::AMQPMethod::Deliver(deliver)) => {
            put_method_id(output, BASIC_DELIVER);
            put_short_string(output, &deliver.consumer_tag);
            output.put_u64(deliver.delivery_tag);
            output.put_u8(deliver.redelivered.into());
            put_short_string(output, &deliver.exchange);
            put_short_string(output, &deliver.routing_key);
        }
        AMQPClass::Basic(basic::AMQPMethod::Ack(ack)) => {
            put_method_id(output, BASIC_ACK);
            output.put_u64(ack.delivery_tag);
            output.put_u8(ack.multiple.into());
        }
        _ => *output = generate(std::mem::take(output), gen_class(method)),
    });
}

fn put_method_id(output: &mut Vec<u8>, (class, method): MethodId) {
    output.put_u16(class);
    output.put_u16(method);
}

fn put_short_string(output: &mut Vec<u8>, text: &ShortString) {
    output.put_u8(u8::try_from(text.as_str().len()).expect("its type bounds it"));
    output.put_slice(text.as_str().as_bytes());
}

pub(crate) fn put_content(
    output: &mut Vec<u8>,
    channel: u16,
    properties: &[u8],
    body: &[u8],
    frame_max: usize,
) {
    put(output, FRAME_HEADER, channel, |output| {
        output.put_u16(BASIC_CLASS);
        output.put_u16(0);
        output.put_u64(body.len() as u64);
        output.put_slice(properties);
    });
    for part in body.chunks(frame_max - OVERHEAD_BYTES) {
        put(output, FRAME_BODY, channel, |output| output.put_slice(part));
    }
}

pub(crate) fn put_heartbeat(output: &mut Vec<u8>) {
    put(output, FRAME_HEARTBEAT, 0, |_| {});
}

fn put(output: &mut Vec<u8>, kind: u8, channel: u16, payload: impl FnOnce(&mut Vec<u8>)) {
    output.put_u8(kind);
    output.put_u16(channel);
    output.put_u32(0);
    let start = output.len();
    payload(output);
    let size = u32::try_from(output.len() - start).expect("properties and parts of bodies are bounded");
    output[start - 4..start].copy_from_slice(&size.to_be_bytes());
    output.put_u8(FRAME_END);
}

pub(crate) fn generate(output: Vec<u8>, generator: impl SerializeFn<Vec<u8>>) -> Vec<u8> {
    let written = generator(WriteContext::from(output));
    written.expect("memory takes all that is written").write
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_taken_once_all_of_it_is_there() {
        let mut output = Vec::new();
        put_content(&mut output, 7, b"\0\0", &[1; 5_000], 4096);
        let (mut input, mut parts) = (BytesMut::new(), Vec::new());
        for byte in output {
            input.put_u8(byte);
            match take(&mut input, 4096).unwrap() {
                Some(Frame {
                    channel: 7,
                    payload: Payload::Header(header),
                }) => {
                    assert_eq!(
                        content_header(header).unwrap(),
                        (5_000, Bytes::from_static(b"\0\0"))
                    );
                }
                Some(Frame {
                    channel: 7,
                    payload: Payload::Body(part),
                }) => parts.push(part.len()),
                other => assert!(other.is_none()),
            }
        }
        assert_eq!((parts, input.len()), (vec![4_088, 912], 0));
    }

    #[test]
    fn the_methods_of_every_message_have_the_librarys_bytes() {
        use basic::AMQPMethod::{Ack, Deliver, Publish};
        for (one, other) in [(false, false), (true, false), (false, true)] {
            let (exchange, routing_key): (ShortString, ShortString) = ("".into(), "é".repeat(127).into());
            let delivery_tag = 0x0102_0304_0506_0708;
            let deliver = basic::Deliver {
                consumer_tag: "tag".into(),
                delivery_tag,
                redelivered: one,
                exchange: exchange.clone(),
                routing_key: routing_key.clone(),
            };
            let publish = basic::Publish {
                exchange,
                routing_key,
                mandatory: one,
                immediate: other,
            };
            let ack = basic::Ack {
                delivery_tag,
                multiple: one,
            };
            for sent in [Deliver(deliver), Publish(publish), Ack(ack)].map(AMQPClass::Basic) {
                let (expected, mut frame) = (generate(Vec::new(), gen_class(&sent)), Vec::new());
                put_method(&mut frame, 1, &sent);
                assert_eq!(frame[HEAD_BYTES..frame.len() - 1], expected);
                assert_eq!(method(&expected).unwrap(), sent);
                assert!((0..expected.len()).all(|end| method(&expected[..end]).is_err()));
                assert!(method(&[&expected[..], &[0]].concat()).is_err());
            }
        }
    }

    #[test]
    fn a_wrong_type_size_or_end_is_a_frame_error() {
        for frame in [
            &b"\x09\0\0\0\0\0\0"[..],
            b"\x03\0\x01\0\0\x10\x01",
            b"\x08\0\0\0\0\0\0\0",
        ] {
            let taken = take(&mut BytesMut::from(frame), 4096);
            assert!(matches!(taken, Err(Fault::Refused(refusal)) if refusal.code == Code::FrameError));
        }
    }
}
