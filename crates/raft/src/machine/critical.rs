//! Recognises a panic in apply, storage or consensus. It must stop the node, also on a task whose other panics do not.

use std::cell::Cell;
use std::panic::Location;

thread_local! {
    /// How many [`Section`]s this thread is in.
    static DEPTH: Cell<u32> = const { Cell::new(0) };
}

/// While it lives, every panic of this thread is critical. It is never held across an `await`.
pub(crate) struct Section(());

/// Whether a panic of this thread at this place may leave the replicated state, the store or consensus inconsistent. For panic hooks.
#[must_use]
pub fn is_critical(location: &Location<'_>) -> bool {
    DEPTH.get() > 0 || is_critical_file(location.file())
}

fn is_critical_file(file: &str) -> bool {
    let own = [file!(), quorate_storage::SOURCE_FILE].map(|own| own.trim_end_matches(|end| end != '/'));
    own.iter().any(|dir| file.starts_with(dir))
        || ["/openraft-", "/sled-"].iter().any(|dir| file.contains(dir))
}

impl Section {
    pub(crate) fn enter() -> Self {
        DEPTH.set(DEPTH.get() + 1);
        Self(())
    }
}

impl Drop for Section {
    fn drop(&mut self) {
        DEPTH.set(DEPTH.get() - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::state_lock::StateLock;

    #[test]
    fn a_panic_is_critical_in_consensus_and_storage() {
        assert!(is_critical(Location::caller()));
        assert!(is_critical_file(quorate_storage::SOURCE_FILE));
        assert!(is_critical_file("registry/openraft-0.10.0/src/raft/mod.rs"));
        assert!(!is_critical_file("crates/gateway-amqp/src/v1/frame.rs"));
    }

    #[test]
    fn every_panic_is_critical_while_the_state_is_written() {
        let lock = StateLock::new(());
        let written = lock.write();
        assert_eq!(DEPTH.get(), 1);
        drop(written);
        let _read = lock.read();
        assert_eq!(DEPTH.get(), 0);
    }
}
