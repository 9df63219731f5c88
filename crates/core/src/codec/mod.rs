//! Encodings that depend on the [machine version](crate::version). All others are the derived postcard of their type.

pub(crate) mod tagged;
pub(crate) mod v1;
