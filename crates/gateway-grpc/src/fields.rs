//! Finds the upper bound of a decoded request by counting its fields, because a field of two bytes can take a hundred.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use quorate_node::BrokerError;
use quorate_node::config::{MESSAGES_PER_REQUEST_MAX, PROPOSAL_MESSAGES_MAX};
use quorate_node::memory::Decoding;
use quorate_proto::rpc::Nested;

use crate::error::invalid;

/// What a request has, with its nested values.
#[derive(Default)]
struct Count {
    fields: usize,
    /// Of the fields, those that are a [`Nested::Message`].
    messages: usize,
    texts: Decoding,
    file_bytes_max: usize,
}

/// Unknown bytes may be a packed list, whose items of one byte take up to eight. This many count as a field.
const PACKED_BYTES: usize = 16;
/// Bytes of a publish or a message without its fields: decoded, converted, and as part of a command.
const MESSAGE_BYTES: usize = 512;
/// The messages and the publishes of the largest frame of a publish stream.
const MESSAGES_MAX: usize = PROPOSAL_MESSAGES_MAX + MESSAGES_PER_REQUEST_MAX;
/// Copies of a request's bytes that exist beside it: decoded, and encoded for the log.
const COPIES: usize = 2;

/// Malformed input counts as far as it can be read. Refuses a request that is too large to be decoded.
pub(crate) fn decoding(
    request: &[u8],
    nested: Nested,
    file_bytes_max: usize,
) -> Result<Decoding, BrokerError> {
    let mut count = Count {
        file_bytes_max,
        ..Count::default()
    };
    count.add(request, nested)?;
    if count.messages > MESSAGES_MAX {
        let problem = format!(
            "a publish has at most {MESSAGES_PER_REQUEST_MAX}, and a frame of a stream {PROPOSAL_MESSAGES_MAX}"
        );
        return Err(invalid("messages", problem));
    }
    let bytes = count.messages * MESSAGE_BYTES + COPIES * request.len();
    Ok(Decoding::fields(count.fields) + Decoding::bytes(bytes) + count.texts)
}

/// The name that an administrative change is about: the first text in the fields 1 and 2. Only in an import
/// do those hold secrets.
pub(crate) fn subject(mut message: &[u8]) -> Option<&str> {
    while let Ok((1 | 2, WireType::LengthDelimited)) = decode_key(&mut message) {
        let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
        // A nested message, such as the request id, has control characters.
        match str::from_utf8(message.split_off(..length)?) {
            Ok(name) if !name.is_empty() && !name.contains(char::is_control) => return Some(name),
            _ => {}
        }
    }
    None
}

impl Count {
    fn add(&mut self, value: &[u8], nested: Nested) -> Result<(), BrokerError> {
        match nested {
            Nested::Json => self.texts = self.texts + Decoding::json(value)?,
            Nested::File => self.texts = self.texts + Decoding::file(value, self.file_bytes_max)?,
            Nested::Message(_) | Nested::Unknown(_) => self.add_fields(value, nested)?,
        }
        Ok(())
    }

    fn add_fields(&mut self, mut message: &[u8], nested: Nested) -> Result<(), BrokerError> {
        while !message.is_empty() {
            let rest_bytes = message.len();
            let Some((number, value)) = next_field(&mut message) else {
                self.fields += 1 + rest_bytes / PACKED_BYTES;
                break;
            };
            self.fields += 1;
            match (value, nested) {
                (Some(value), Nested::Unknown(0)) => self.fields += value.len() / PACKED_BYTES,
                (Some(value), Nested::Unknown(depth)) => self.add(value, Nested::Unknown(depth - 1))?,
                (Some(value), Nested::Message(known)) => {
                    if let Some((_, inner)) = known.iter().find(|(known, _)| *known == number) {
                        self.messages += usize::from(matches!(inner, Nested::Message(_)));
                        self.add(value, *inner)?;
                    }
                }
                // A group may have any length.
                (None, _) => self.fields += (rest_bytes - message.len()) / PACKED_BYTES,
                _ => {}
            }
        }
        Ok(())
    }
}

/// The number of the next field, and its value if that has a length. None if it is malformed.
fn next_field<'a>(message: &mut &'a [u8]) -> Option<(u32, Option<&'a [u8]>)> {
    match decode_key(message).ok()? {
        (number, WireType::LengthDelimited) => {
            let length = usize::try_from(decode_varint(message).ok()?).ok()?;
            Some((number, Some(message.split_off(..length)?)))
        }
        (number, kind) => {
            skip_field(kind, number, message, DecodeContext::default()).ok()?;
            Some((number, None))
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use quorate_proto::{rpc, v1};

    use super::*;

    fn count(request: &[u8], nested: Nested) -> usize {
        let mut count = Count::default();
        count.add(request, nested).unwrap();
        count.fields
    }

    #[test]
    fn messages_and_headers_count_and_bodies_do_not() {
        let message = v1::OutgoingMessage {
            body: vec![0x08; 1_000].into(),
            headers: (0..10)
                .map(|number| (number.to_string(), String::new()))
                .collect(),
            ..Default::default()
        };
        let schedule = v1::SetScheduleRequest {
            schedule: Some(v1::Schedule {
                message: Some(message.clone()),
                ..Default::default()
            }),
            ..Default::default()
        };
        assert_eq!(count(&schedule.encode_to_vec(), rpc::SET_SCHEDULE.nested), 13);
        let publish = v1::PublishRequest {
            messages: vec![message; 100],
            ..Default::default()
        };
        assert_eq!(count(&publish.encode_to_vec(), rpc::PUBLISH.nested), 100 * 12);
        let publishes = vec![publish; 2];
        let frame = v1::PublishStreamRequest {
            publishes: publishes.clone(),
        };
        assert_eq!(
            count(&frame.encode_to_vec(), rpc::PUBLISH_STREAM.nested),
            2 * 1_201
        );
        let transact = v1::TransactRequest {
            publishes,
            ..Default::default()
        };
        assert_eq!(count(&transact.encode_to_vec(), rpc::TRANSACT.nested), 2 * 1_201);
    }

    #[test]
    fn other_requests_are_searched_and_may_be_cut_off() {
        let settle = v1::SettleRequest {
            settlements: vec![Default::default(); 50],
            ..Default::default()
        };
        let request = v1::ConsumeRequest {
            request: Some(v1::consume_request::Request::Settle(settle)),
        }
        .encode_to_vec();
        assert_eq!(count(&request, rpc::CONSUME.nested), 51);
        assert_eq!(count(&request[..40], rpc::CONSUME.nested), 1 + 40 / PACKED_BYTES);
    }
}
