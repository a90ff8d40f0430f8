//! A box that is allocated on first modification.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Deref, DerefMut};

use rustc_hash::{FxBuildHasher, FxHashMap};

/// A value that reads as `T::default()` until it is first borrowed mutably, which allocates it.
#[derive(Clone, Debug)]
pub struct OnDemand<T>(Option<Box<T>>);

/// A type with a static default value, which an unallocated [`OnDemand`] dereferences to.
pub trait StaticDefault: Default + 'static {
    /// Returns a shared instance that equals `Self::default()`.
    fn static_default() -> &'static Self;
}

/// A collection that is equivalent to its default when it is empty.
pub trait Collection {
    fn holds_nothing(&self) -> bool;
}

impl<T> OnDemand<T> {
    /// Borrows the value mutably if it is allocated already.
    pub fn if_used(&mut self) -> Option<&mut T> {
        self.0.as_deref_mut()
    }

    /// Takes the value out and frees the allocation.
    pub fn take_all(&mut self) -> T
    where
        T: Default,
    {
        self.0.take().map_or_else(T::default, |used| *used)
    }

    /// Drops the value and frees the allocation.
    pub fn clear(&mut self) {
        self.0 = None;
    }

    /// Frees the allocation if the collection is empty.
    pub fn shrink(&mut self)
    where
        T: Collection,
    {
        self.0.take_if(|used| used.holds_nothing());
    }
}

impl<T> Default for OnDemand<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: Collection> From<T> for OnDemand<T> {
    fn from(collection: T) -> Self {
        Self((!collection.holds_nothing()).then(|| Box::new(collection)))
    }
}

impl<T: StaticDefault> Deref for OnDemand<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or_else(|| T::static_default())
    }
}

impl<T: StaticDefault> DerefMut for OnDemand<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }
}

macro_rules! collections {
    ($($name:ident<$($part:ident),*> = $empty:expr;)*) => {$(
        impl<$($part: 'static),*> StaticDefault for $name<$($part),*> {
            fn static_default() -> &'static Self {
                const { &$empty }
            }
        }

        impl<$($part),*> Collection for $name<$($part),*> {
            fn holds_nothing(&self) -> bool {
                self.is_empty()
            }
        }
    )*};
}

collections! {
    Vec<T> = Vec::new();
    VecDeque<T> = VecDeque::new();
    BTreeMap<K, V> = BTreeMap::new();
    FxHashMap<K, V> = FxHashMap::with_hasher(FxBuildHasher);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocates_on_the_first_change_and_frees_when_empty_and_shrunk() {
        let mut list = OnDemand::from(Vec::new());
        assert!(list.is_empty() && list.if_used().is_none());
        list.push(7);
        list.shrink();
        assert_eq!(list.pop(), Some(7));
        assert!(list.if_used().is_some());
        list.shrink();
        assert!(list.if_used().is_none());
        list.push(8);
        assert_eq!(list.take_all(), [8]);
        assert!(list.if_used().is_none());
    }
}
