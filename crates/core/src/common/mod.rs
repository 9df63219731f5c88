//! Ids, names, limits and data structures that all parts use.

pub(crate) mod cached_map;
pub mod ids;
pub mod limits;
pub(crate) mod names;
pub mod pattern;
pub(crate) mod positions;
