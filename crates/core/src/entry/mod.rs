//! What goes into a log entry and what comes out of it: commands, outcomes, effects and events.

pub mod batch;
pub(crate) mod codec;
pub mod command;
pub mod effect;
pub mod event;
pub mod outcome;
