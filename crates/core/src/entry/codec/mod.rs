//! Encodings that are written by hand, so that a released shape can grow. All other types use their derived postcard encoding.

pub(crate) mod annotated;
mod new_message;
pub(crate) mod published;
pub(crate) mod tagged;
