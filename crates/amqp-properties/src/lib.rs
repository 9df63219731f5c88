//! The basic properties of AMQP 0-9-1, which is the form in which a node stores those of every AMQP message.
//!
//! This crate only reads and writes them. What a property means to the broker is in `quorate-rabbitmq`. It is a crate of its own because the
//! node [derives](text_headers) the headers that other protocols see from the stored properties. That text is part of the stored format, and
//! must not change.

#![forbid(unsafe_code)]

mod list;
pub mod table;

use std::collections::BTreeMap;
use std::fmt;

pub use amq_protocol::types::FieldTable;
use amq_protocol::types::{AMQPValue, ShortString};

pub use self::list::{
    Property, PropertyList, SIZES, Size, table as parse_table, timestamp, without_sections,
};

/// Tables and arrays within one another. The parser recurses, and must not run out of stack.
pub const NESTING_MAX: usize = 32;

/// Why properties cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Error {
    /// They are not a list of properties.
    Malformed,
    /// The headers exceed [`NESTING_MAX`].
    NestedTooDeeply,
}

type Result<T> = std::result::Result<T, Error>;

/// The headers that a consumer may see.
pub fn visible(headers: &FieldTable) -> impl Iterator<Item = (&ShortString, &AMQPValue)> {
    headers.into_iter().filter(|(name, _)| name.as_str() != "BCC")
}

/// The [visible] headers as text.
#[must_use]
pub fn text_headers(headers: &FieldTable) -> BTreeMap<String, String> {
    let as_text = |(name, value): (&ShortString, _)| (name.to_string(), table::text(value));
    visible(headers).map(as_text).collect()
}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed => out.write_str("the message properties are malformed"),
            Self::NestedTooDeeply => write!(out, "tables and arrays are nested more than {NESTING_MAX} deep"),
        }
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use amq_protocol::types::DecimalValue;

    use super::table::{string, table};
    use super::*;

    #[test]
    fn the_text_of_each_type_looks_like_this() {
        let list = AMQPValue::FieldArray(vec![AMQPValue::Void, string("b")].into());
        let values = [
            (string("é"), "é"),
            (AMQPValue::ByteArray(vec![b'a', 0xff].into()), "a\u{fffd}"),
            (AMQPValue::Boolean(true), "true"),
            (AMQPValue::ShortShortInt(-1), "-1"),
            (AMQPValue::LongUInt(u32::MAX), "4294967295"),
            (AMQPValue::Float(0.1), "0.1"),
            (AMQPValue::Double(1e21), "1000000000000000000000"),
            (AMQPValue::Timestamp(258), "258"),
            (
                AMQPValue::DecimalValue(DecimalValue { scale: 2, value: 5 }),
                "5e-2",
            ),
            (AMQPValue::Void, ""),
            (AMQPValue::FieldTable(table([("list", list)])), "{list: [, b]}"),
        ];
        for (value, text) in values {
            let headers = text_headers(&table([("name", value), ("BCC", string("hidden"))]));
            assert_eq!(headers, [("name".to_owned(), text.to_owned())].into());
        }
    }
}
