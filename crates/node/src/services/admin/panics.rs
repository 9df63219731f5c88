//! Catches panics in code that changes nothing, after which the node's state is still sound.
//!
//! A panic hook that ends the process runs before a panic is caught, so it must check [`panic_fails_only_a_read`] first.

use std::cell::Cell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::Poll;

thread_local! {
    static IS_IN_READ: Cell<bool> = const { Cell::new(false) };
}

/// A read has panicked. The panic hook has logged where.
#[derive(Debug, PartialEq, Eq)]
pub struct Panicked;

/// Whether a panic of this thread would be caught here. For panic hooks.
#[must_use]
pub fn panic_fails_only_a_read() -> bool {
    IS_IN_READ.get()
}

/// Runs code that changes nothing.
///
/// # Errors
///
/// If it panics.
pub fn catch_panic<T>(read: impl FnOnce() -> T) -> Result<T, Panicked> {
    let was_in_read = IS_IN_READ.replace(true);
    let outcome = catch_unwind(AssertUnwindSafe(read));
    IS_IN_READ.set(was_in_read);
    outcome.map_err(|_| Panicked)
}

/// Covers each poll by itself, because other tasks run on the thread between them.
pub(super) async fn catch_panics<T>(mut read: impl Future<Output = T> + Unpin) -> Result<T, Panicked> {
    poll_fn(
        |context| match catch_panic(|| Pin::new(&mut read).poll(context)) {
            Ok(polled) => polled.map(Ok),
            Err(panicked) => Poll::Ready(Err(panicked)),
        },
    )
    .await
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn a_panic_is_caught_only_while_a_read_is_polled() {
        let mut polls = 0;
        let mut read = Box::pin(catch_panics(poll_fn(|_| {
            polls += usize::from(panic_fails_only_a_read());
            assert!(polls < 2, "a bug");
            Poll::<()>::Pending
        })));
        for expected in [Poll::Pending, Poll::Ready(Err(Panicked))] {
            assert_eq!(
                read.as_mut().poll(&mut Context::from_waker(Waker::noop())),
                expected
            );
            assert!(!panic_fails_only_a_read());
        }
    }
}
