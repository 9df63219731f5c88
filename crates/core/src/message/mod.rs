//! The life of a message: its publish, its changes of state, and its end as a dead letter.

pub(crate) mod annotations;
pub(crate) mod contents;
pub(crate) mod dead_letter;
pub(crate) mod dedup;
pub mod history;
pub(crate) mod lifecycle;
pub(crate) mod operate;
pub(crate) mod publish;
pub mod schedule;
pub(crate) mod transact;
