//! The lock of the replicated state.

use std::ops::{Deref, DerefMut};

use parking_lot::{Mutex, RecursiveRwLock, RecursiveRwLockReadGuard, RecursiveRwLockWriteGuard};

use crate::machine::critical::Section;

/// A read-write lock on which a waiting writer blocks new readers, except nested ones.
///
/// A [`RecursiveRwLock`] alone prefers readers, so overlapping reads could delay apply without limit. A plain `RwLock`
/// deadlocks if a thread reads twice while a writer waits.
pub(crate) struct StateLock<T> {
    /// Held while waiting for `value`.
    next: Mutex<()>,
    value: RecursiveRwLock<T>,
}

/// The lock is not poisoned, so a panic under this guard must stop the node.
pub(crate) struct WriteGuard<'a, T> {
    value: RecursiveRwLockWriteGuard<'a, T>,
    _critical: Section,
}

impl<T> StateLock<T> {
    pub(crate) fn new(value: T) -> Self {
        Self {
            next: Mutex::new(()),
            value: RecursiveRwLock::new(value),
        }
    }

    /// The calling thread must not hold the lock.
    pub(crate) fn read(&self) -> RecursiveRwLockReadGuard<'_, T> {
        let _next = self.next.lock();
        self.value.read()
    }

    /// The calling thread may hold a read guard. Overtakes a waiting writer.
    pub(crate) fn read_nested(&self) -> RecursiveRwLockReadGuard<'_, T> {
        self.value.read()
    }

    pub(crate) fn write(&self) -> WriteGuard<'_, T> {
        let _next = self.next.lock();
        WriteGuard {
            value: self.value.write(),
            _critical: Section::enter(),
        }
    }
}

impl<T> Deref for WriteGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for WriteGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn only_a_nested_read_overtakes_a_waiting_writer() {
        let lock = StateLock::new(0);
        thread::scope(|scope| {
            let first_read = lock.read();
            scope.spawn(|| *lock.write() = 1);
            while !lock.next.is_locked() {
                thread::yield_now();
            }
            let later_read = scope.spawn(|| *lock.read());
            assert_eq!(*lock.read_nested(), 0);
            drop(first_read);
            assert_eq!(later_read.join().unwrap(), 1);
        });
    }
}
