//! The settings of queues and exchanges, and the policies that change them.

pub mod policy;
pub(crate) mod setting_value;
pub(crate) mod settings;
