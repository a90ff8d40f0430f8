//! An ordered map whose clones share their entries, so that a request can change its own copy of a large index.

use std::borrow::Borrow;
use std::sync::Arc;

/// A change copies the pointers of one chunk, and the first change of a clone also one pointer for each chunk.
const MAX_CHUNK: usize = 256;

type Chunk<K, V> = Arc<Vec<Arc<(K, V)>>>;

/// Invariant: no chunk is empty, and all keys are in order.
#[derive(Clone)]
pub(crate) struct SharedMap<K, V>(Arc<Vec<Chunk<K, V>>>);

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K: Ord, V> SharedMap<K, V> {
    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (chunk, place) = self.find(key);
        place.ok().map(|at| &self.0[chunk][at].1)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &(K, V)> {
        self.0.iter().flat_map(|chunk| chunk.iter().map(Arc::as_ref))
    }

    /// Returns the entries whose keys are not below `key`.
    pub(crate) fn iter_from(&self, key: K) -> impl Iterator<Item = &(K, V)> {
        let (chunk, Ok(at) | Err(at)) = self.find(&key);
        self.0[chunk..].iter().flat_map(|chunk| chunk.iter()).skip(at).map(Arc::as_ref)
    }

    /// Inserts, replaces or removes an entry.
    pub(crate) fn set(&mut self, key: K, value: Option<V>) {
        let ((index, place), chunks) = (self.find(&key), Arc::make_mut(&mut self.0));
        if chunks.is_empty() {
            chunks.push(Arc::default());
        }
        let chunk = Arc::make_mut(&mut chunks[index]);
        match (place, value) {
            (Ok(at), Some(value)) => chunk[at] = Arc::new((key, value)),
            (Err(at), Some(value)) => chunk.insert(at, Arc::new((key, value))),
            (Ok(at), None) => drop(chunk.remove(at)),
            (Err(_), None) => {}
        }
        if chunk.is_empty() {
            chunks.remove(index);
        } else if chunk.len() == MAX_CHUNK {
            let upper = chunk.split_off(MAX_CHUNK / 2);
            chunks.insert(index + 1, Arc::new(upper));
        }
    }

    /// Returns the chunk to which a key belongs, and its place there.
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> (usize, Result<usize, usize>)
    where
        K: Borrow<Q>,
    {
        let index = self.0.partition_point(|chunk| chunk[0].0.borrow() <= key).saturating_sub(1);
        (index, self.0.get(index).map_or(Err(0), |chunk| chunk.binary_search_by(|entry| entry.0.borrow().cmp(key))))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn it_behaves_like_a_map_and_its_clones_do_not_change() {
        let (mut map, mut model, mut clones) = (SharedMap::default(), BTreeMap::new(), Vec::new());
        for step in 0..5000_u32 {
            let (key, value) = (step * 7919 % 1201, (step % 5 > 0 && step < 3500).then_some(step));
            assert_eq!(map.iter_from(key).next().copied(), model.range(key..).next().map(|(k, v)| (*k, *v)));
            assert_eq!(map.get(&key).copied(), model.remove(&key));
            map.set(key, value);
            model.extend(value.map(|value| (key, value)));
            clones.extend((step % 499 == 0).then(|| (map.clone(), model.clone())));
        }
        assert!(clones.into_iter().all(|(map, model)| map.iter().copied().eq(model)));
    }
}
