//! Encodings that depend on the [machine version](crate::version). All other types use their derived postcard encoding.

pub(crate) mod annotated;
pub(crate) mod published;
pub(crate) mod tagged;
pub(crate) mod v1;
