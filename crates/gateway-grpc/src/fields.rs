//! Counts the fields of an encoded request, because a field of two bytes can take a hundred once it is decoded.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// The fields of a message whose values are messages with lists or maps of their own, by field number.
pub(crate) struct Nested(&'static [(u32, Nested)]);

const FLAT: Nested = Nested(&[]);
const PUBLISH: Nested = Nested(&[(3, FLAT)]);
/// Deep enough for the requests that carry no messages, whose nested fields are not listed one by one.
const DEPTH_MAX: usize = 3;

impl Nested {
    /// For the requests of a method. None looks into every field that could be a message.
    pub(crate) fn of(method: &str) -> Option<&'static Self> {
        match method {
            "Publish" => Some(&PUBLISH),
            "PublishStream" => Some(&Self(&[(1, PUBLISH)])),
            "Transact" => Some(&Self(&[(3, PUBLISH)])),
            "SetSchedule" => Some(&Self(&[(2, Self(&[(8, FLAT)]))])),
            "ImportDefinitions" => Some(&FLAT),
            _ => None,
        }
    }
}

/// The fields of a message and of its nested messages. Malformed input counts as far as it can be read.
pub(crate) fn count(message: &[u8], nested: Option<&Nested>) -> usize {
    count_within(message, nested, DEPTH_MAX)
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

fn count_within(mut message: &[u8], nested: Option<&Nested>, depth: usize) -> usize {
    let mut fields = 0;
    while let Ok((number, kind)) = decode_key(&mut message) {
        fields += 1;
        let mut value = message;
        if skip_field(kind, number, &mut message, DecodeContext::default()).is_err() {
            break;
        }
        let inner = match nested {
            Some(Nested(known)) => known
                .iter()
                .find(|(known, _)| *known == number)
                .map(|(_, inner)| Some(inner)),
            None => Some(None),
        };
        if let (WireType::LengthDelimited, 1.., Some(inner)) = (kind, depth, inner)
            && let Ok(length) = decode_varint(&mut value)
        {
            fields += count_within(&value[..length as usize], inner, depth - 1);
        }
    }
    fields
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use quorate_proto::v1;

    use super::*;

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
        assert_eq!(count(&schedule.encode_to_vec(), Nested::of("SetSchedule")), 13);
        let publish = v1::PublishRequest {
            messages: vec![message; 100],
            ..Default::default()
        };
        assert_eq!(count(&publish.encode_to_vec(), Nested::of("Publish")), 100 * 12);
        let publishes = vec![publish; 2];
        let frame = v1::PublishStreamRequest {
            publishes: publishes.clone(),
        };
        assert_eq!(
            count(&frame.encode_to_vec(), Nested::of("PublishStream")),
            2 * 1_201
        );
        let transact = v1::TransactRequest {
            publishes,
            ..Default::default()
        };
        assert_eq!(
            count(&transact.encode_to_vec(), Nested::of("Transact")),
            2 * 1_201
        );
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
        assert_eq!(count(&request, Nested::of("Consume")), 51);
        assert_eq!(count(&request[..40], None), 1);
    }
}
