//! The values that filters compare.

use std::cmp::Ordering;

use serde_amqp::Value;

/// An AMQP value without the distinctions of type that filters ignore.
#[derive(Clone, Copy, Debug)]
pub(super) enum Scalar<'a> {
    Boolean(bool),
    /// An integer of any width, a timestamp in milliseconds, or the code point of a character.
    Integer(i128),
    /// A finite number.
    Float(f64),
    /// A string, a symbol, a binary or a UUID.
    Bytes(&'a [u8]),
}

impl<'a> Scalar<'a> {
    /// Returns `None` for the values that filters treat as absent.
    pub(super) fn of(value: &'a Value) -> Option<Self> {
        Some(match value {
            Value::Bool(boolean) => Self::Boolean(*boolean),
            Value::Ubyte(number) => Self::Integer((*number).into()),
            Value::Ushort(number) => Self::Integer((*number).into()),
            Value::Uint(number) => Self::Integer((*number).into()),
            Value::Ulong(number) => Self::Integer((*number).into()),
            Value::Byte(number) => Self::Integer((*number).into()),
            Value::Short(number) => Self::Integer((*number).into()),
            Value::Int(number) => Self::Integer((*number).into()),
            Value::Long(number) => Self::Integer((*number).into()),
            Value::Char(character) => Self::Integer(u32::from(*character).into()),
            Value::Timestamp(time) => Self::Integer(time.milliseconds().into()),
            Value::Float(number) => Self::finite(number.0.into())?,
            Value::Double(number) => Self::finite(number.0)?,
            Value::Uuid(uuid) => Self::Bytes(uuid.as_inner()),
            Value::Binary(bytes) => Self::Bytes(bytes),
            Value::String(text) => Self::Bytes(text.as_bytes()),
            Value::Symbol(symbol) => Self::Bytes(symbol.as_bytes()),
            Value::Null | Value::Described(_) | Value::List(_) | Value::Map(_) | Value::Array(_) => {
                return None;
            }
            Value::Decimal32(_) | Value::Decimal64(_) | Value::Decimal128(_) => return None,
        })
    }

    /// Returns `None` for an infinity or NaN.
    pub(super) fn finite(number: f64) -> Option<Self> {
        number.is_finite().then_some(Self::Float(number))
    }

    /// Orders two numbers by their exact values, or two byte strings. Other pairs have no order.
    pub(super) fn order(self, other: Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Integer(left), Self::Integer(right)) => Some(left.cmp(&right)),
            (Self::Float(left), Self::Float(right)) => left.partial_cmp(&right),
            // Above 2^53, several integers round to one float. The second comparison distinguishes them.
            (Self::Integer(left), Self::Float(right)) => Some(
                (left as f64)
                    .partial_cmp(&right)?
                    .then(left.cmp(&(right as i128))),
            ),
            (Self::Float(_), Self::Integer(_)) => other.order(self).map(Ordering::reverse),
            (Self::Bytes(left), Self::Bytes(right)) => Some(left.cmp(right)),
            _ => None,
        }
    }
}

impl PartialEq for Scalar<'_> {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Boolean(left), Self::Boolean(right)) => left == right,
            _ => self.order(*other) == Some(Ordering::Equal),
        }
    }
}
