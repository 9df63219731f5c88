//! Types and helpers for all layers.
//!
//! A module uses only the modules below it in this table.
//!
//! | module | purpose |
//! | --- | --- |
//! | `publication` | messages as gateways publish them |
//! | [`config`] | settings and limits |
//! | [`audit`] | a record of applied entries for checkers; off by default |
//! | [`content`] | the stored format of a message's properties and body |
//! | `times` | checks the wall times that clients give |
//! | `position` | the log position of a request |
//! | [`error`] | errors, their reason codes, and whether a request may be retried or may have been applied |
//! | `caller` | whom a command is for |
//! | `grant` | what the token of an identity provider allows |
//! | `task` | a task that ends with its owner |
//! | [`wait`] | waits with a time limit, whose end needs no handling |
//! | `warnings` | a limit on repeated log lines |
//! | `words` | counts and durations in messages for people |

pub mod audit;
pub(crate) mod caller;
pub mod config;
pub mod content;
pub mod error;
pub(crate) mod grant;
pub(crate) mod position;
pub(crate) mod publication;
pub(crate) mod task;
pub(crate) mod times;
pub mod wait;
pub(crate) mod warnings;
pub(crate) mod words;
