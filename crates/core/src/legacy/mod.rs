//! What only the logs and snapshots of earlier [machine versions](crate::version) need. It is released: never change it.
//!
//! Replaying a log must give its original results and hashes, so apply keeps every rule that it ever had. Each [`OldRule`] names
//! one, and no code outside this module compares versions to choose a rule. To change a rule, add a variant, and keep the old
//! behaviour behind [`Rules::has`], as an early exit where possible.
//!
//! | module | content |
//! | --- | --- |
//! | `rules` | the old rules, each with the version that ended it |
//! | `upgrade` | converts the state when a rule ends |
//! | `isolation` | the isolation of poison messages under version 2 |
//! | `v1` | the encodings of version 1 |
//! | `coverage` | tests that the recorded logs reach every old rule |

mod isolation;
mod rules;
mod upgrade;
pub(crate) mod v1;

pub(crate) use self::rules::{OldRule, Rules};

#[cfg(test)]
mod coverage;
