//! A shared pointer that hides its target's fields from the compiler's checks of `Send` and `Sync`.

use std::borrow::Borrow;
use std::ops::Deref;
use std::sync::Arc;

/// An `Arc<T>` that is `Send` and `Sync` by its type alone. A dereference costs one indirect call.
///
/// For every future that holds a value, the compiler proves `Send` by walking all types that the value contains, and it
/// caches little of that walk. The handles of consensus and of the broker reach thousands of types, and every handler of
/// every gateway holds one. With this pointer the walk happens once, where the value is created.
pub struct ErasedArc<T>(Arc<dyn Borrow<T> + Send + Sync>);

impl<T: Send + Sync + 'static> ErasedArc<T> {
    /// Moves `value` to the heap, as [`Arc::new`] does.
    pub fn new(value: T) -> Self {
        Arc::new(value).into()
    }
}

impl<T: Send + Sync + 'static> From<Arc<T>> for ErasedArc<T> {
    fn from(shared: Arc<T>) -> Self {
        Self(shared)
    }
}

impl<T> Clone for ErasedArc<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Deref for ErasedArc<T> {
    type Target = T;

    fn deref(&self) -> &T {
        (*self.0).borrow()
    }
}
