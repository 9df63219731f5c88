//! The encoding of a [`NewMessage`]. Its last field was an `Option`, whose tag now also has `is_lowest`. So other messages keep their bytes.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::command::NewMessage;

#[derive(Serialize, Deserialize)]
enum Last<F> {
    Plain,
    Routed(F),
    Lowest(Option<F>),
}

impl Serialize for NewMessage {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Self {
            delay,
            deliver_at,
            ttl,
            priority,
            is_lowest,
            routing_fields,
        } = self;
        let last = match routing_fields.as_ref() {
            fields if *is_lowest => Last::Lowest(fields),
            fields => fields.map_or(Last::Plain, Last::Routed),
        };
        (delay, deliver_at, ttl, priority, last).serialize(to)
    }
}

impl<'de> Deserialize<'de> for NewMessage {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let (delay, deliver_at, ttl, priority, last) = Deserialize::deserialize(from)?;
        let (is_lowest, routing_fields) = match last {
            Last::Plain => (false, None),
            Last::Routed(fields) => (false, Some(fields)),
            Last::Lowest(fields) => (true, fields),
        };
        Ok(Self {
            delay,
            deliver_at,
            ttl,
            priority,
            is_lowest,
            routing_fields,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_lowest_priority_changes_the_bytes() {
        for (is_lowest, routing_fields, last) in [
            (false, None, &[0][..]),
            (false, Some(Box::default()), &[1, 0, 0, 0, 0]),
            (true, None, &[2, 0]),
            (true, Some(Box::default()), &[2, 1, 0, 0, 0, 0]),
        ] {
            let message = NewMessage {
                is_lowest,
                routing_fields,
                ..NewMessage::default()
            };
            let bytes = postcard::to_vec(&message).unwrap();
            assert_eq!(bytes, [&[0; 4], last].concat());
            assert_eq!(postcard::from_bytes::<NewMessage>(&bytes).unwrap(), message);
        }
    }
}
