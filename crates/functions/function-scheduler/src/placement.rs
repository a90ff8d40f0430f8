//! Spreads instances evenly over workers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the worker of each instance, so that the numbers of instances of any two workers differ by at most one.
///
/// An instance keeps its `current` worker unless that is gone or has too many. Where there is a choice, the instances
/// of one function go to different workers. Without workers nothing moves.
pub fn place<'w, I: Ord + Clone, F: Ord>(
    instances: &BTreeSet<I>,
    function_of: impl Fn(&I) -> &F,
    current: impl Fn(&I) -> Option<&'w str>,
    workers: &BTreeSet<&'w str>,
) -> BTreeMap<I, &'w str> {
    if workers.is_empty() {
        return instances.iter().filter_map(|one| Some((one.clone(), current(one)?))).collect();
    }
    let mut loads: Vec<Load<'_, 'w, I, F>> =
        workers.iter().map(|worker| Load { worker, count: 0, by_function: BTreeMap::new() }).collect();
    let mut unplaced = Vec::new();
    for instance in instances {
        let worker = current(instance);
        match loads.iter_mut().find(|load| Some(load.worker) == worker) {
            Some(load) => load.add(function_of(instance), instance),
            None => unplaced.push(instance),
        }
    }
    for instance in unplaced {
        let function = function_of(instance);
        let load = loads.iter_mut().min_by_key(|load| (load.count, load.count_of(function)));
        load.expect("there is a worker").add(function, instance);
    }
    loop {
        loads.sort_by_key(|load| (load.count, load.worker));
        let [emptiest, .., fullest] = &mut loads[..] else { break };
        if fullest.count - emptiest.count <= 1 {
            break;
        }
        let surplus = |function: &&F| {
            (fullest.count_of(function).cmp(&emptiest.count_of(function)), Reverse(emptiest.count_of(function)))
        };
        let function = fullest.by_function.keys().copied().max_by_key(surplus).expect("the fullest has an instance");
        emptiest.add(function, fullest.take(function));
    }
    let of_worker = |load: Load<'_, 'w, I, F>| -> Vec<(I, &'w str)> {
        load.by_function.into_values().flatten().map(|instance| (instance.clone(), load.worker)).collect()
    };
    loads.into_iter().flat_map(of_worker).collect()
}

/// The instances of one worker.
struct Load<'i, 'w, I, F> {
    worker: &'w str,
    count: usize,
    /// No list is empty.
    by_function: BTreeMap<&'i F, Vec<&'i I>>,
}

impl<'i, I, F: Ord> Load<'i, '_, I, F> {
    fn count_of(&self, function: &F) -> usize {
        self.by_function.get(function).map_or(0, Vec::len)
    }

    fn add(&mut self, function: &'i F, instance: &'i I) {
        self.count += 1;
        self.by_function.entry(function).or_default().push(instance);
    }

    fn take(&mut self, function: &F) -> &'i I {
        let instance = self.by_function.get_mut(function).and_then(Vec::pop).expect("the worker has the function");
        if self.count_of(function) == 0 {
            self.by_function.remove(function);
        }
        self.count -= 1;
        instance
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a function, with one letter for the worker of each instance, or `-` if it has none.
    fn check(before: &str, workers: &str, after: &str) {
        let functions: Vec<&str> = before.split(' ').collect();
        let instances = functions.iter().enumerate().flat_map(|(at, word)| (0..word.len()).map(move |id| (at, id)));
        let current = |&(at, id): &(usize, usize)| Some(&functions[at][id..=id]).filter(|worker| *worker != "-");
        let placed =
            place(&instances.collect(), |(function, _)| function, current, &workers.split_whitespace().collect());
        let mut words = vec![String::new(); functions.len()];
        placed.iter().for_each(|((at, _), worker)| words[*at].push_str(worker));
        assert_eq!(words.join(" "), after, "{before} on {workers}");
    }

    #[test]
    fn instances_spread_evenly_and_move_only_if_they_must() {
        check("--- - --", "a b", "aba b ab");
        check("abab ba", "a b", "abab ba");
        check("aab", "a b", "aab");
        check("abc abc", "a c", "aac acc");
        check("aaaa aa", "a b", "aabb ab");
        check("aaaaaa", "a b c", "aacbcb");
        check("ab", "", "ab");
    }
}
