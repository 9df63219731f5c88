//! Who gets which message and when: sessions, credit, assignment and settlement.

pub(crate) mod assign;
pub(crate) mod deferral;
pub(crate) mod link_credit;
pub(crate) mod poison;
pub(crate) mod quantum;
pub mod rate_limit;
pub(crate) mod session;
pub(crate) mod settle;
pub(crate) mod shared_credit;
pub(crate) mod single_active;
pub(crate) mod timed_out;
