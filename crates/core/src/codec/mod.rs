//! Encodings that depend on the [machine version](crate::version). All others are the derived postcard of their type.

mod tagged;
pub(crate) mod v1;
