//! Items that a request names more than once. Each is answered once, because a small request could otherwise ask for a
//! huge response.

use std::collections::hash_map::Entry;
use std::hash::Hash;

use runtime::{HashMap, HashSet};

/// Keeps only the first of the items with the same key, and returns the keys that occurred more than once.
pub(crate) fn remove_repeated<T, K: Clone + Eq + Hash>(items: &mut Vec<T>, key: impl Fn(&T) -> K) -> HashSet<K> {
    let (mut seen, mut repeated) = (HashSet::default(), HashSet::default());
    items.retain(|item| {
        let is_first = seen.insert(key(item));
        if !is_first {
            repeated.insert(key(item));
        }
        is_first
    });
    repeated
}

/// Merges each item into the first one with the same key, so that the answer covers what all of them ask for.
pub(crate) fn merge_repeated<T, K: Eq + Hash>(
    items: Vec<T>,
    key: impl Fn(&T) -> K,
    merge: impl Fn(&mut T, T),
) -> Vec<T> {
    let mut merged = Vec::new();
    let mut indexes = HashMap::default();
    for item in items {
        match indexes.entry(key(&item)) {
            Entry::Occupied(first) => merge(&mut merged[*first.get()], item),
            Entry::Vacant(unseen) => {
                unseen.insert(merged.len());
                merged.push(item);
            }
        }
    }
    merged
}

/// Adds `more` to a selection. `None` selects everything.
pub(crate) fn widen<T>(selection: &mut Option<Vec<T>>, more: Option<Vec<T>>) {
    match (selection.as_mut(), more) {
        (Some(selected), Some(more)) => selected.extend(more),
        (None, _) | (_, None) => *selection = None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_item_widens_the_first() {
        let items = vec![
            ("b", Some(vec![1])),
            ("a", Some(vec![1])),
            ("c", None),
            ("b", Some(vec![2])),
            ("a", None),
            ("c", Some(vec![3])),
        ];
        let merged = merge_repeated(items, |item| item.0, |first, other| widen(&mut first.1, other.1));
        assert_eq!(merged, [("b", Some(vec![1, 2])), ("a", None), ("c", None)]);
    }
}
