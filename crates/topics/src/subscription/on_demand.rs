//! Parts of a subscription that take no room while nobody consumes.

use std::ops::{Deref, DerefMut};

/// Reads as `T::default()` until it is first borrowed mutably, which allocates it.
#[derive(Default)]
pub(super) struct OnDemand<T>(Option<Box<T>>);

pub(super) trait Unused: Default + 'static {
    /// One `Self::default()` for all.
    fn unused() -> &'static Self;
}

impl<T> OnDemand<T> {
    pub(super) fn clear(&mut self) {
        self.0 = None;
    }
}

impl<T: Unused> Deref for OnDemand<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or_else(|| T::unused())
    }
}

impl<T: Unused> DerefMut for OnDemand<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }
}
