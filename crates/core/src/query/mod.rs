//! Reads of the state, which change nothing.

pub mod browse;
pub(crate) mod explain;
pub(crate) mod probe;
pub(crate) mod view;
