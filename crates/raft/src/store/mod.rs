//! What a node keeps on disk, on top of [`quorate_storage`].
//!
//! | file | purpose |
//! |---|---|
//! | `codec` | the on-disk encodings |
//! | `contents` | reads message bodies |
//! | `log_store` | openraft's log storage |
//! | `sizing` | fits the log, the caches and the journal to a small machine |
//! | `window` | reads consecutive bodies from the disk |
//! | `window_cache` | keeps them, and decides how many to read next |

pub(crate) mod codec;
pub(crate) mod contents;
pub mod log_store;
pub(crate) mod sizing;
mod window;
mod window_cache;
