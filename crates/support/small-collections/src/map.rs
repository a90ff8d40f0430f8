//! A hash map that stores its first entry inline.

use std::borrow::Borrow;
use std::hash::Hash;
use std::ops::Index;

use rustc_hash::FxHashMap;

/// An unordered map that neither allocates nor hashes while it has one entry.
///
/// Invariant: `others` is never an empty map, and never contains the key of `first`.
#[derive(Debug)]
pub struct SmallMap<K, V> {
    first: Option<(K, V)>,
    others: Option<Box<FxHashMap<K, V>>>,
}

impl<K, V> SmallMap<K, V> {
    pub fn len(&self) -> usize {
        usize::from(self.first.is_some()) + self.others.as_ref().map_or(0, |others| others.len())
    }

    pub fn is_empty(&self) -> bool {
        self.first.is_none() && self.others.is_none()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        let others = self.others.as_deref().map(FxHashMap::iter).unwrap_or_default();
        self.first.iter().map(|(key, value)| (key, value)).chain(others)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        let others = self.others.as_deref_mut().map(FxHashMap::iter_mut).unwrap_or_default();
        self.first.iter_mut().map(|(key, value)| (&*key, value)).chain(others)
    }

    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }
}

impl<K: Eq + Hash, V> SmallMap<K, V> {
    pub fn get_key_value<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        match &self.first {
            Some((first, value)) if first.borrow() == key => Some((first, value)),
            _ => self.others.as_ref()?.get_key_value(key),
        }
    }

    pub fn get<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.get_key_value(key).map(|(_, value)| value)
    }

    pub fn contains_key<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    pub fn get_mut<Q: Eq + Hash + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        match &mut self.first {
            Some((first, value)) if (*first).borrow() == key => Some(value),
            _ => self.others.as_mut()?.get_mut(key),
        }
    }

    /// Inserts a value and returns the key's previous value, if any.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        if let Some(present) = self.get_mut(&key) {
            return Some(std::mem::replace(present, value));
        }
        match self.first {
            None => self.first = Some((key, value)),
            Some(_) => drop(self.others.get_or_insert_default().insert(key, value)),
        }
        None
    }

    /// Removes a key and returns its value. The heap allocation is freed when its last entry is removed.
    pub fn remove<Q: Eq + Hash + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        if let Some((_, value)) = self.first.take_if(|(first, _)| (*first).borrow() == key) {
            return Some(value);
        }
        let value = self.others.as_mut()?.remove(key);
        self.others.take_if(|others| others.is_empty());
        value
    }
}

impl<K, V> Default for SmallMap<K, V> {
    fn default() -> Self {
        Self { first: None, others: None }
    }
}

impl<K: Eq + Hash + Borrow<Q>, Q: Eq + Hash + ?Sized, V> Index<&Q> for SmallMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("no entry found for key")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// A change without a value removes the key.
        #[test]
        fn behaves_like_a_btree_map(changes in prop::collection::vec((0..4u8, any::<Option<u8>>()), 0..40)) {
            let (mut map, mut model) = (SmallMap::default(), BTreeMap::new());
            for (key, value) in changes {
                match value {
                    Some(value) => prop_assert_eq!(map.insert(key, value), model.insert(key, value)),
                    None => prop_assert_eq!(map.remove(&key), model.remove(&key)),
                }
                map.values_mut().chain(model.values_mut()).for_each(|value| *value ^= 1);
                prop_assert_eq!((map.len(), map.is_empty()), (model.len(), model.is_empty()));
                prop_assert_eq!(BTreeMap::from_iter(map.iter()), BTreeMap::from_iter(&model));
                prop_assert!((0..4).all(|key| map.get(&key) == model.get(&key)));
            }
        }
    }
}
