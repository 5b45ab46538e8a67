//! An `Arc` for a service's shared state that keeps compile times short.
//!
//! The compiler proves that a handler's future is `Send` by walking every type that the future holds, and
//! repeats this for each handler. A service's state reaches thousands of types, so with a plain `Arc` these
//! proofs take three quarters of the time needed to check a server crate. [`SyncArc`] requires the proof only
//! once, in [`SyncArc::new`].

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;

/// An `Arc<T>` that can only be created for a `T` that is `Send` and `Sync`.
pub struct SyncArc<T> {
    value: Arc<T>,
    /// Makes `T` invariant: a supertype of a thread-safe type need not be thread-safe.
    invariant: PhantomData<fn(T) -> T>,
}

#[expect(unsafe_code, reason = "ends the compiler's walk at this type")]
// SAFETY: `new` is the only constructor and requires `T: Send + Sync`, which makes `Arc<T>` both.
unsafe impl<T> Send for SyncArc<T> {}

#[expect(unsafe_code, reason = "ends the compiler's walk at this type")]
// SAFETY: as for `Send`.
unsafe impl<T> Sync for SyncArc<T> {}

impl<T: Send + Sync> SyncArc<T> {
    pub fn new(value: T) -> Self {
        Self {
            value: Arc::new(value),
            invariant: PhantomData,
        }
    }
}

impl<T> Clone for SyncArc<T> {
    fn clone(&self) -> Self {
        Self {
            value: Arc::clone(&self.value),
            invariant: PhantomData,
        }
    }
}

impl<T> Deref for SyncArc<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: fmt::Debug> fmt::Debug for SyncArc<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.value.fmt(f)
    }
}
