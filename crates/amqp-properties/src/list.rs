//! The encoded properties of a message.
//!
//! Clients put any bytes into short strings, such as a binary UUID as the correlation id, and `amq-protocol` reads only
//! UTF-8. So the list is split here, and what the broker does not change is passed on byte for byte.

use std::borrow::Cow;

use amq_protocol::types::generation::gen_value;
use amq_protocol::types::parsing::parse_value;
use amq_protocol::types::{AMQPValue, FieldTable};
use bytes::{Buf as _, BufMut as _, Bytes};

use super::{Error, NESTING_MAX, Result};
use crate::table::short;

/// The properties that the broker reads or writes, by their places in the list.
#[derive(Clone, Copy)]
#[allow(missing_docs, reason = "named as in AMQP")]
pub enum Property {
    ContentType = 0,
    ContentEncoding = 1,
    Headers = 2,
    DeliveryMode = 3,
    Priority = 4,
    CorrelationId = 5,
    ReplyTo = 6,
    Expiration = 7,
    MessageId = 8,
    Timestamp = 9,
    Type = 10,
    UserId = 11,
    AppId = 12,
    ClusterId = 13,
}

/// How the length of a property is known.
#[derive(Clone, Copy)]
pub enum Size {
    /// It has this many bytes.
    Fixed(usize),
    /// After a length of this many bytes.
    Prefixed(usize),
}

const SHORT: Size = Size::Prefixed(1);
const LONG: Size = Size::Prefixed(4);
/// Of each property, by its place.
#[rustfmt::skip]
pub const SIZES: [Size; 14] = [
    SHORT, SHORT, LONG, Size::Fixed(1), Size::Fixed(1), SHORT, SHORT,
    SHORT, SHORT, Size::Fixed(8), SHORT, SHORT, SHORT, SHORT,
];

/// The value of each property, without its length.
#[derive(Clone, Default)]
pub struct PropertyList<'a>(pub [Option<Cow<'a, [u8]>>; SIZES.len()]);

/// One field of a table.
struct Field<'a> {
    name: &'a [u8],
    value: AMQPValue,
    encoded: &'a [u8],
}

/// The timestamp in stored properties, if they have one.
#[must_use]
pub fn timestamp(encoded: &[u8]) -> Option<u64> {
    let (list, _) = PropertyList::parse_stored(encoded).ok()?;
    Some(u64::from_be_bytes(
        list.get(Property::Timestamp)?.try_into().ok()?,
    ))
}

/// Stored properties without the sections that follow those of an AMQP 1.0 message.
pub fn without_sections(stored: &Bytes) -> Bytes {
    let sections_bytes = read_values(stored, |_, _| {}).map_or(0, <[u8]>::len);
    stored.slice(..stored.len() - sections_bytes)
}

/// Passes the place and the value of each property to `found`, and returns the bytes after the last one.
fn read_values<'a>(mut encoded: &'a [u8], mut found: impl FnMut(usize, &'a [u8])) -> Result<&'a [u8]> {
    let flags = encoded.try_get_u16().map_err(|_| Error::Malformed)?;
    for (place, size) in SIZES.iter().enumerate() {
        if flags & flag(place) != 0 {
            found(place, take(&mut encoded, *size)?);
        }
    }
    Ok(encoded)
}

impl<'a> PropertyList<'a> {
    /// Does not look into the headers.
    pub fn parse(encoded: &'a [u8]) -> Result<Self> {
        // Every publish comes here, and a call of `parse_stored` would copy the list several times.
        let mut list = Self::default();
        match read_values(encoded, |place, value| list.0[place] = Some(value.into()))? {
            [] => Ok(list),
            _ => Err(Error::Malformed),
        }
    }

    /// Parses those of a stored message. Also returns the sections that follow those of an AMQP 1.0 message.
    pub fn parse_stored(encoded: &'a [u8]) -> Result<(Self, &'a [u8])> {
        let mut list = Self::default();
        let sections = read_values(encoded, |place, value| list.0[place] = Some(value.into()))?;
        Ok((list, sections))
    }

    /// The length of [`encode`](Self::encode).
    pub fn encoded_bytes(&self) -> usize {
        let values = (self.0.iter().zip(SIZES)).filter_map(|(value, size)| Some((value.as_ref()?, size)));
        let lengths = values.map(|(value, size)| match size {
            Size::Prefixed(prefix_bytes) => prefix_bytes + value.len(),
            Size::Fixed(_) => value.len(),
        });
        size_of::<u16>() + lengths.sum::<usize>()
    }

    /// As they are on the wire.
    pub fn encode(&self) -> Bytes {
        let (mut flags, mut encoded) = (0, Vec::with_capacity(self.encoded_bytes()));
        encoded.put_u16(0);
        for (place, value) in self.0.iter().enumerate() {
            let Some(value) = value else { continue };
            flags |= flag(place);
            if let Size::Prefixed(bytes) = SIZES[place] {
                encoded.put_uint(value.len() as u64, bytes);
            }
            encoded.put_slice(value);
        }
        encoded[..2].copy_from_slice(&flags.to_be_bytes());
        encoded.into()
    }

    /// The value of a property, without its length.
    pub fn get(&self, property: Property) -> Option<&[u8]> {
        self.0[property as usize].as_deref()
    }

    /// The value must have the property's size, or fit its length.
    pub fn set(&mut self, property: Property, value: Option<Vec<u8>>) {
        self.0[property as usize] = value.map(Cow::Owned);
    }

    /// The headers. Bytes of a name that are not UTF-8 are replaced.
    pub fn headers(&self) -> Result<FieldTable> {
        table(self.get(Property::Headers).unwrap_or_default(), 0)
    }

    /// Adds an integer header without reading the others, of which none may have its name. The name has at most 255 bytes.
    pub fn append_header(&mut self, name: &str, number: i64) {
        let others = self.get(Property::Headers).unwrap_or_default();
        let field = [
            others,
            &[name.len() as u8],
            name.as_bytes(),
            b"l",
            &number.to_be_bytes(),
        ];
        self.set(Property::Headers, Some(field.concat()));
    }

    /// Removes the headers of some names, and adds or replaces others.
    pub fn change_headers(&mut self, removed: &[&str], set: &FieldTable) -> Result<()> {
        let is_changed = |name: &str| removed.contains(&name) || set.contains_key(name);
        let mut encoded = Vec::new();
        let mut input = self.get(Property::Headers).unwrap_or_default();
        while let Some(field) = next_field(&mut input, 0)? {
            if !str::from_utf8(field.name).is_ok_and(is_changed) {
                encoded.put_slice(field.encoded);
            }
        }
        for (name, value) in set {
            encoded.put_uint(name.as_str().len() as u64, 1);
            encoded.put_slice(name.as_str().as_bytes());
            encoded = gen_value(value)(encoded.into())
                .map_err(|_| Error::Malformed)?
                .write;
        }
        self.set(Property::Headers, Some(encoded));
        Ok(())
    }
}

fn flag(place: usize) -> u16 {
    0x8000 >> place
}

fn take<'a>(input: &mut &'a [u8], size: Size) -> Result<&'a [u8]> {
    let length = match size {
        Size::Fixed(bytes) => bytes,
        Size::Prefixed(bytes) => input.try_get_uint(bytes).map_err(|_| Error::Malformed)? as usize,
    };
    input.split_off(..length).ok_or(Error::Malformed)
}

/// `encoded` is a table without its length.
pub fn table(mut encoded: &[u8], depth: usize) -> Result<FieldTable> {
    let mut table = FieldTable::default();
    while let Some(Field { name, value, .. }) = next_field(&mut encoded, depth)? {
        table.insert(short(&String::from_utf8_lossy(name)), value);
    }
    Ok(table)
}

fn next_field<'a>(input: &mut &'a [u8], depth: usize) -> Result<Option<Field<'a>>> {
    let before = *input;
    if before.is_empty() {
        return Ok(None);
    }
    let (name, value) = (take(input, SHORT)?, value(input, depth)?);
    let encoded = &before[..before.len() - input.len()];
    Ok(Some(Field { name, value, encoded }))
}

fn value(input: &mut &[u8], depth: usize) -> Result<AMQPValue> {
    let Some(kind @ (b'F' | b'A')) = input.first().copied() else {
        let (rest, value) = parse_value(*input).map_err(|_| Error::Malformed)?;
        *input = rest;
        return Ok(value);
    };
    if depth == NESTING_MAX {
        return Err(Error::NestedTooDeeply);
    }
    input.advance(1);
    let mut inner = take(input, LONG)?;
    if kind == b'F' {
        return table(inner, depth + 1).map(AMQPValue::FieldTable);
    }
    let mut values = Vec::new();
    while !inner.is_empty() {
        values.push(value(&mut inner, depth + 1)?);
    }
    Ok(AMQPValue::FieldArray(values.into()))
}

#[cfg(test)]
mod tests {
    use crate::table::{field, string, table};
    use amq_protocol::protocol::basic::{AMQPProperties, gen_properties};
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn of_the_library() -> Vec<u8> {
        let nested = table([(
            "list",
            AMQPValue::FieldArray(vec![AMQPValue::Void, string("b")].into()),
        )]);
        let properties = AMQPProperties::default()
            .with_content_type("text".into())
            .with_headers(table([
                ("a", AMQPValue::LongInt(-1)),
                ("t", AMQPValue::FieldTable(nested)),
            ]))
            .with_delivery_mode(2)
            .with_priority(7)
            .with_correlation_id("call".into())
            .with_reply_to("me".into())
            .with_expiration("50".into())
            .with_message_id("one".into())
            .with_timestamp(258)
            .with_user_id("guest".into())
            .with_cluster_id("last".into());
        gen_properties(&properties)(Vec::new().into()).unwrap().write
    }

    #[test]
    fn it_reads_and_writes_what_the_library_writes() {
        use Property::{
            CorrelationId, DeliveryMode, Expiration, MessageId, Priority, ReplyTo, Timestamp, UserId,
        };
        let encoded = of_the_library();
        let list = PropertyList::parse(&encoded).unwrap();
        let read = [
            DeliveryMode,
            Priority,
            CorrelationId,
            ReplyTo,
            Expiration,
            MessageId,
            Timestamp,
            UserId,
        ];
        let read = read.map(|property| list.get(property).unwrap()).join(&b'|');
        assert_eq!(read, b"\x02|\x07|call|me|50|one|\0\0\0\0\0\0\x01\x02|guest");
        let headers = AMQPValue::FieldTable(list.headers().unwrap());
        assert_eq!(crate::table::text(&headers), "{a: -1, t: {list: [, b]}}");
        assert_eq!(list.encode(), encoded);
    }

    #[test]
    fn bytes_that_are_not_utf8_survive_a_change_of_the_headers() {
        let encoded = b"\x24\0\0\0\0\x0a\x01\xffV\x01aV\x01bt\x01\x02\xf0\xf1";
        let mut list = PropertyList::parse(encoded).unwrap();
        assert!(field(&list.headers().unwrap(), "\u{fffd}").is_some());
        list.change_headers(&["a"], &table([("b", AMQPValue::Void)]))
            .unwrap();
        assert_eq!(&list.encode()[..], b"\x24\0\0\0\0\x06\x01\xffV\x01bV\x02\xf0\xf1");
    }

    #[test]
    fn nesting_is_limited() {
        let nested = |depth| {
            let wrap =
                |inner: Vec<u8>, _| [&b"\0F"[..], &(inner.len() as u32).to_be_bytes(), &inner].concat();
            super::table(&(0..depth).fold(Vec::new(), wrap), 0)
        };
        assert!(nested(NESTING_MAX).is_ok());
        assert!(nested(NESTING_MAX + 1).is_err());
    }

    #[test]
    fn damaged_properties_are_refused_or_passed_on_whole() {
        let sound = of_the_library();
        assert!((0..sound.len()).all(|end| PropertyList::parse(&sound[..end]).is_err()));
        for seed in 0..2_000 {
            let (mut random, mut damaged) = (StdRng::seed_from_u64(seed), sound.clone());
            damaged[random.random_range(2..sound.len())] = random.random();
            if let Ok(mut list) = PropertyList::parse(&damaged)
                && list.change_headers(&[], &FieldTable::default()).is_ok()
            {
                assert_eq!(list.encode(), damaged, "seed {seed}");
            }
        }
    }
}
