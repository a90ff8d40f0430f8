//! What passes through each of some connections, for those who look. Nothing has to tick.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

/// Windows begin at the multiples of it. The original's.
pub const TALLY_WINDOW: Duration = Duration::from_secs(60);

/// All that exist now, the oldest first. Each has `N` counts, and a `T` that says whose they are.
pub struct Tallies<T, const N: usize>(Arc<Listed<T, N>>);

/// It is listed until it is dropped.
pub struct Tally<T, const N: usize> {
    all: Arc<Listed<T, N>>,
    number: u64,
    counts: Arc<Mutex<Counts<N>>>,
}

type Listed<T, const N: usize> = Mutex<BTreeMap<u64, (T, Arc<Mutex<Counts<N>>>)>>;

#[derive(Clone, Copy, Debug)]
pub struct Counts<const N: usize> {
    pub total: [u64; N],
    /// In the last whole window.
    pub recent: [u64; N],
    present: [u64; N],
    /// The number of the present window.
    window: u64,
}

impl<T, const N: usize> Default for Tallies<T, N> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Clone, const N: usize> Tallies<T, N> {
    pub fn begin(&self, whose: T) -> Tally<T, N> {
        let counts = Arc::new(Mutex::new(Counts { total: [0; N], recent: [0; N], present: [0; N], window: 0 }));
        let mut all = self.0.lock();
        let number = all.last_key_value().map_or(0, |(last, _)| last + 1);
        all.insert(number, (whose, counts.clone()));
        Tally { all: self.0.clone(), number, counts }
    }

    pub fn read(&self, now: Duration) -> Vec<(T, Counts<N>)> {
        self.0.lock().values().map(|(whose, counts)| (whose.clone(), *counts.lock().at(now))).collect()
    }
}

impl<T, const N: usize> Tally<T, N> {
    pub fn add(&self, now: Duration, amounts: [u64; N]) {
        let mut counts = self.counts.lock();
        let counts = counts.at(now);
        for (index, amount) in amounts.into_iter().enumerate() {
            counts.total[index] += amount;
            counts.present[index] += amount;
        }
    }
}

impl<T, const N: usize> Drop for Tally<T, N> {
    fn drop(&mut self) {
        self.all.lock().remove(&self.number);
    }
}

impl<const N: usize> Counts<N> {
    fn at(&mut self, now: Duration) -> &mut Self {
        let window = now.as_secs() / TALLY_WINDOW.as_secs();
        if window > self.window {
            self.recent = if window == self.window + 1 { self.present } else { [0; N] };
            (self.present, self.window) = ([0; N], window);
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_is_listed_with_its_last_whole_window_until_it_ends() {
        let tallies = Tallies::default();
        let [_, tally] = ["gone", "here"].map(|whose| tallies.begin(whose));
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
