//! Builds a view from the protocol's message, where each field has the name that it has there.

use std::time::Duration;

use crate::message::{given, nonzero};

/// The conversion of one field. Zero and the empty text stand for `None`, and a number for a duration is in milliseconds.
pub(crate) trait FromWire<T> {
    fn from_wire(wire: T) -> Self;
}

/// Implements `From<v1::Message> for View`. `field = name` takes a field of another name.
macro_rules! from_wire {
    ($($wire:ident => $view:ident { $($field:ident $(= $source:ident)?),* $(; $($unset:ident),*)? })*) => {$(
        impl From<quorate_proto::v1::$wire> for $view {
            fn from(wire: quorate_proto::v1::$wire) -> Self {
                Self {
                    $($field: $crate::wire::FromWire::from_wire(from_wire!(@field wire $field $($source)?)),)*
                    $($($unset: Default::default(),)*)?
                }
            }
        }

        impl $crate::wire::FromWire<quorate_proto::v1::$wire> for $view {
            fn from_wire(wire: quorate_proto::v1::$wire) -> Self {
                wire.into()
            }
        }
    )*};
    (@field $wire:ident $field:ident) => { $wire.$field };
    (@field $wire:ident $field:ident $source:ident) => { $wire.$source };
}
pub(crate) use from_wire;

macro_rules! conversions {
    ($($wire:ty => $field:ty: $convert:expr;)*) => {$(
        impl FromWire<$wire> for $field {
            fn from_wire(wire: $wire) -> Self {
                $convert(wire)
            }
        }
    )*};
}

conversions! {
    bool => bool: Self::from;
    u32 => u32: Self::from;
    u64 => u64: Self::from;
    f64 => f64: Self::from;
    String => String: Self::from;
    u64 => Option<u64>: nonzero;
    String => Option<String>: given;
    u64 => Duration: Duration::from_millis;
    u64 => Option<Duration>: |ms| nonzero(ms).map(Duration::from_millis);
}

impl<W, T: FromWire<W>> FromWire<Vec<W>> for Vec<T> {
    fn from_wire(wire: Vec<W>) -> Self {
        wire.into_iter().map(T::from_wire).collect()
    }
}

impl<W, T: FromWire<W>> FromWire<Option<W>> for Option<T> {
    fn from_wire(wire: Option<W>) -> Self {
        wire.map(T::from_wire)
    }
}
