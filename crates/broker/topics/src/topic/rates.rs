//! Rates computed from counters over a *window*: a period of time that starts when the previous one ends.

/// The per-second rates of `N` increasing counters in the last complete window.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rates<const N: usize> {
    /// The counters' values at the start of the current window.
    before: [u64; N],
    per_second: [f64; N],
}

impl<const N: usize> Default for Rates<N> {
    fn default() -> Self {
        Self { before: [0; N], per_second: [0.0; N] }
    }
}

impl<const N: usize> Rates<N> {
    /// Ends a window of `elapsed_ms`, given the counters' current values.
    pub(crate) fn roll(&mut self, current: [u64; N], elapsed_ms: u64) {
        for (index, value) in current.into_iter().enumerate() {
            let grown = value.saturating_sub(self.before[index]);
            self.per_second[index] = grown as f64 * 1000.0 / elapsed_ms.max(1) as f64;
        }
        self.before = current;
    }

    pub(crate) fn per_second(&self) -> [f64; N] {
        self.per_second
    }

    /// Estimates the rates of the last `window_ms`, `elapsed_ms` into the current window.
    ///
    /// Before the first window with traffic has ended, they are those of the current one, so that a topic that has just
    /// been opened does not seem idle. Its first message has often opened it, and says nothing about a rate. So they are
    /// at most `samples` times what the counters come to over a whole window.
    pub(crate) fn sliding(&self, current: [u64; N], samples: u64, elapsed_ms: u64, window_ms: u64) -> [f64; N] {
        let span_ms = if self.before == [0; N] { window_ms / samples.max(1) } else { window_ms };
        let earlier_ms = span_ms.saturating_sub(elapsed_ms);
        std::array::from_fn(|index| {
            let grown = current[index].saturating_sub(self.before[index]) as f64;
            (1000.0 * grown + self.per_second[index] * earlier_ms as f64) / (elapsed_ms + earlier_ms).max(1000) as f64
        })
    }
}

/// Detects the end of a time window.
pub(crate) struct Window {
    since_ms: u64,
}

impl Window {
    pub(crate) fn new(monotonic_ms: u64) -> Self {
        Self { since_ms: monotonic_ms }
    }

    pub(crate) fn elapsed_ms(&self, monotonic_ms: u64) -> u64 {
        monotonic_ms.saturating_sub(self.since_ms)
    }

    /// If at least `length_ms` have elapsed, starts the next window and returns the elapsed milliseconds.
    pub(crate) fn ended(&mut self, monotonic_ms: u64, length_ms: u64) -> Option<u64> {
        let elapsed_ms = self.elapsed_ms(monotonic_ms);
        if elapsed_ms < length_ms {
            return None;
        }
        self.since_ms = monotonic_ms;
        Some(elapsed_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sliding_rates_need_no_whole_window() {
        let mut rates = Rates::<1>::default();
        assert_eq!(rates.sliding([50], 50, 5000, 60_000), [10.0]);
        for elapsed_ms in [0, 1000, 30_000] {
            assert_eq!(rates.sliding([120], 1, elapsed_ms, 60_000), [2.0], "one batch counts as one in a window");
        }
        rates.roll([600], 60_000);
        assert_eq!(rates.sliding([600], 600, 0, 60_000), [10.0]);
        assert_eq!(rates.sliding([1500], 1500, 30_000, 60_000), [20.0]);
        assert_eq!(rates.sliding([600], 600, 70_000, 60_000), [0.0]);
    }

    #[test]
    fn rates_are_those_of_the_last_whole_window() {
        let mut window = Window::new(1000);
        let mut rates = Rates::<2>::default();
        assert_eq!(window.ended(60_999, 60_000), None);
        let elapsed = window.ended(61_000, 60_000).unwrap();
        rates.roll([120, 6], elapsed);
        assert_eq!(rates.per_second(), [2.0, 0.1]);
        let elapsed = window.ended(141_000, 60_000).unwrap();
        assert_eq!(elapsed, 80_000);
        rates.roll([120, 14], elapsed);
        assert_eq!(rates.per_second(), [0.0, 0.1]);
    }
}
