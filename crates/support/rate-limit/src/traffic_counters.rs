//! Per-connection traffic counters for statistics. Their windows advance on access, so no timer is needed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

/// The length of a counting window, the same as in Pulsar. Windows start at its multiples.
pub const COUNTER_WINDOW: Duration = Duration::from_secs(60);

/// The registry of all live counters, oldest first. Each has `N` counts and a `T` that identifies its owner.
pub struct TrafficCounters<T, const N: usize>(Arc<Registry<T, N>>);

/// The counter of one connection. It stays in the registry until it is dropped.
pub struct TrafficCounter<T, const N: usize> {
    all: Arc<Registry<T, N>>,
    /// The key of this counter in the registry.
    number: u64,
    counts: Arc<Mutex<Counts<N>>>,
}

type Registry<T, const N: usize> = Mutex<BTreeMap<u64, (T, Arc<Mutex<Counts<N>>>)>>;

/// The `N` counts of one counter, in total and per window.
#[derive(Clone, Copy, Debug)]
pub struct Counts<const N: usize> {
    pub total: [u64; N],
    /// The counts in the last complete window.
    pub recent: [u64; N],
    /// The counts in the current window.
    current: [u64; N],
    /// The index of the current window.
    window: u64,
}

impl<T, const N: usize> Default for TrafficCounters<T, N> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Clone, const N: usize> TrafficCounters<T, N> {
    /// Registers a new counter for `owner`.
    pub fn register(&self, owner: T) -> TrafficCounter<T, N> {
        let counts = Arc::new(Mutex::new(Counts { total: [0; N], recent: [0; N], current: [0; N], window: 0 }));
        let mut all = self.0.lock();
        let number = all.last_key_value().map_or(0, |(last, _)| last + 1);
        all.insert(number, (owner, counts.clone()));
        TrafficCounter { all: self.0.clone(), number, counts }
    }

    /// Returns the owner and the counts at `now` of every live counter, oldest first.
    pub fn read(&self, now: Duration) -> Vec<(T, Counts<N>)> {
        self.0.lock().values().map(|(owner, counts)| (owner.clone(), *counts.lock().at(now))).collect()
    }
}

impl<T, const N: usize> TrafficCounter<T, N> {
    /// Adds `amounts` to the totals and to the window that contains `now`.
    pub fn add(&self, now: Duration, amounts: [u64; N]) {
        let mut counts = self.counts.lock();
        let counts = counts.at(now);
        for (index, amount) in amounts.into_iter().enumerate() {
            counts.total[index] += amount;
            counts.current[index] += amount;
        }
    }
}

impl<T, const N: usize> Drop for TrafficCounter<T, N> {
    fn drop(&mut self) {
        self.all.lock().remove(&self.number);
    }
}

impl<const N: usize> Counts<N> {
    fn at(&mut self, now: Duration) -> &mut Self {
        let window = now.as_secs() / COUNTER_WINDOW.as_secs();
        if window > self.window {
            self.recent = if window == self.window + 1 { self.current } else { [0; N] };
            (self.current, self.window) = ([0; N], window);
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_counter_reports_its_last_complete_window_until_it_ends() {
        let tallies = TrafficCounters::default();
        let [_, tally] = ["gone", "here"].map(|whose| tallies.register(whose));
        for (second, amount, total, recent) in
            [(1, 2, 2, 0), (59, 3, 5, 0), (60, 1, 6, 5), (179, 4, 10, 1), (240, 0, 10, 0)]
        {
            let now = Duration::from_secs(second);
            tally.add(now, [amount]);
            let [("here", counts)] = tallies.read(now)[..] else { panic!("others are listed") };
            assert_eq!((counts.total, counts.recent), ([total], [recent]), "{second}");
        }
    }
}
