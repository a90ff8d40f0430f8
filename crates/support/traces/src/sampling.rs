//! Decides which entries are traced.
//!
//! An entry is traced if its randomness, which follows from its id, reaches a [`Threshold`]. Thresholds nest: what a
//! high one keeps, every lower one keeps too. So nodes that decide independently mostly keep the same entries.
//!
//! The threshold adapts to the traffic. Entries belong to a [`Class`]: a topic on a broker, a ledger on a bookie. Every
//! class may have the same *share* of traces per second, so a class with fewer entries than that is traced fully. Once
//! a second the share is corrected, so that all classes together come to the wanted rate. Between two corrections, a
//! rate limit cuts bursts off.

use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

use serde::{Deserialize, Serialize};

use crate::ids::EntryKey;

const SECOND_US: u64 = 1_000_000;

/// How far ahead of the rate a burst may be. Busy classes get less, so that they cannot use up the quiet ones' part.
const QUIET_BURST_US: u64 = 2 * SECOND_US;
const BUSY_BURST_US: u64 = 3 * SECOND_US / 2;

/// Messages that ask to be traced get one trace for this many of the wanted rate, in addition to it.
const CLIENT_DIVISOR: u64 = 5;

/// Stands for "no fixed threshold".
const ADAPTIVE: u64 = u64::MAX;

/// The sampling settings, which can change while a process runs.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Sampling {
    /// The wanted traces per second of the process.
    pub traces_per_second: u32,
    /// If set, this fraction of all entries is traced, whatever their rate.
    pub sample_ratio: Option<f64>,
    /// At most this fraction of all entries is exported.
    pub export_ratio: f64,
}

/// The least randomness that is kept, from 0 to 2^56. It is OpenTelemetry's rejection threshold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Threshold(u64);

/// The recent traffic of one class of entries, and the threshold that follows from it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Class {
    /// The second that `entries` counts, and the [`Sampler::generation`] then.
    second: u32,
    generation: u32,
    entries: u32,
    /// The entries per second for which `threshold` was computed.
    expected: u32,
    threshold: Threshold,
}

/// The state that all classes of a process share. It is only atomics, because topics must not share a lock.
pub(crate) struct Sampler {
    /// Counts the changes of the settings, from 1.
    generation: AtomicU32,
    per_second: AtomicU32,
    /// A [`Threshold`], or [`ADAPTIVE`].
    fixed: AtomicU64,
    /// The traces per second of one class, as the bits of an `f64`.
    share: AtomicU64,
    /// The second since which `wanted` counts the entries that reached their threshold.
    second: AtomicU32,
    wanted: AtomicU32,
    limit: RateLimit,
    client_limit: RateLimit,
}

/// The time up to which the admitted events have used up their rate, in microseconds.
#[derive(Default)]
pub(crate) struct RateLimit(AtomicU64);

impl Sampling {
    /// Whether both ratios are between 0 and 1.
    pub fn is_valid(&self) -> bool {
        self.sample_ratio.into_iter().chain([self.export_ratio]).all(|ratio| (0.0..=1.0).contains(&ratio))
    }
}

impl Threshold {
    pub const ALL: Threshold = Threshold(0);
    pub const NONE: Threshold = Threshold(1 << 56);

    /// The threshold that keeps this fraction of all entries.
    pub(crate) fn of(ratio: f64) -> Threshold {
        Threshold(((1.0 - ratio.clamp(0.0, 1.0)) * Self::NONE.0 as f64).round() as u64)
    }

    #[inline]
    pub(crate) fn keeps(self, key: EntryKey) -> bool {
        key.randomness() >= self.0
    }
}

/// The form of `th` in a `tracestate`.
impl fmt::Display for Threshold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = format!("{:014x}", self.0);
        f.write_str(&digits[..digits.trim_end_matches('0').len().max(1)])
    }
}

impl Sampler {
    pub(crate) fn new() -> Sampler {
        Sampler {
            generation: AtomicU32::new(0),
            per_second: AtomicU32::new(0),
            fixed: AtomicU64::new(Threshold::NONE.0),
            share: AtomicU64::new(0),
            second: AtomicU32::new(0),
            wanted: AtomicU32::new(0),
            limit: RateLimit::default(),
            client_limit: RateLimit::default(),
        }
    }

    pub(crate) fn set(&self, per_second: u32, ratio: Option<f64>) {
        let fixed = ratio.or((per_second == 0).then_some(0.0));
        self.per_second.store(per_second, Relaxed);
        self.fixed.store(fixed.map_or(ADAPTIVE, |ratio| Threshold::of(ratio).0), Relaxed);
        self.share.store(f64::from(per_second).to_bits(), Relaxed);
        self.generation.fetch_add(1, Relaxed);
    }

    /// Counts an entry of a class, and returns the threshold by which it is traced, if it is. An entry that has no id
    /// yet is traced only if its class is traced fully.
    #[inline]
    pub(crate) fn sample(&self, class: &mut Class, key: Option<EntryKey>, now_us: u64) -> Option<Threshold> {
        let (second, generation) = ((now_us / SECOND_US) as u32, self.generation.load(Relaxed));
        if (second, generation) != (class.second, class.generation) || class.entries >= class.expected {
            self.update(class, second, generation);
        }
        class.entries = class.entries.wrapping_add(1);
        let threshold = class.threshold;
        let is_wanted = key.map_or(threshold == Threshold::ALL, |key| threshold.keeps(key));
        (is_wanted && self.admit(threshold, now_us)).then_some(threshold)
    }

    /// Whether a message that asks to be traced is.
    pub(crate) fn admit_for_client(&self, now_us: u64) -> bool {
        let interval_us = (CLIENT_DIVISOR * SECOND_US).checked_div(self.per_second.load(Relaxed).into());
        interval_us.is_some_and(|interval_us| self.client_limit.admit(now_us, interval_us, QUIET_BURST_US))
    }

    #[cold]
    fn update(&self, class: &mut Class, second: u32, generation: u32) {
        self.correct_share(second);
        let share = f64::from_bits(self.share.load(Relaxed));
        let expected = if (second, generation) == (class.second, class.generation) {
            // More entries have come than expected.
            class.expected.saturating_mul(2)
        } else {
            let before = std::mem::take(&mut class.entries);
            (if second.wrapping_sub(class.second) <= 1 { before } else { 0 }).max(share as u32).max(1)
        };
        let threshold = match self.fixed.load(Relaxed) {
            ADAPTIVE => Threshold::of(share / f64::from(expected)),
            fixed => Threshold(fixed),
        };
        *class = Class { second, generation, entries: class.entries, expected, threshold };
    }

    fn correct_share(&self, second: u32) {
        let before = self.second.load(Relaxed);
        if second <= before || self.second.compare_exchange(before, second, Relaxed, Relaxed).is_err() {
            return;
        }
        let (rate, wanted) = (f64::from(self.per_second.load(Relaxed)), f64::from(self.wanted.swap(0, Relaxed)));
        // The root halves each step, because the count of one second is small and therefore noisy.
        let corrected = f64::from_bits(self.share.load(Relaxed)) * (rate / wanted.max(0.5)).sqrt();
        let was_idle = second - before > 1;
        self.share.store(if was_idle { rate } else { corrected.max(1e-9).min(rate) }.to_bits(), Relaxed);
    }

    #[inline(never)]
    fn admit(&self, threshold: Threshold, now_us: u64) -> bool {
        if self.fixed.load(Relaxed) != ADAPTIVE {
            return true;
        }
        self.wanted.fetch_add(1, Relaxed);
        let burst_us = if threshold == Threshold::ALL { QUIET_BURST_US } else { BUSY_BURST_US };
        self.limit.admit(now_us, SECOND_US / u64::from(self.per_second.load(Relaxed).max(1)), burst_us)
    }
}

impl RateLimit {
    /// Admits one event per `interval_us`, and bursts that are up to `burst_us` ahead of that rate.
    pub(crate) fn admit(&self, now_us: u64, interval_us: u64, burst_us: u64) -> bool {
        let next = |used_us: u64| (used_us < now_us + burst_us).then(|| used_us.max(now_us) + interval_us);
        self.0.try_update(Relaxed, Relaxed, next).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays classes with these entries per second. Returns the traces of each in the 50 seconds after the first 10.
    fn traced(per_second: u32, ratio: Option<f64>, rates: &[u64]) -> Vec<u64> {
        let sampler = Sampler::new();
        sampler.set(per_second, ratio);
        let mut classes = vec![(Class::default(), 0, 0); rates.len()];
        for tick in 0..6000 {
            for (ledger, ((class, sent, traced), rate)) in classes.iter_mut().zip(rates).enumerate() {
                // The classes are out of step with each other.
                while *sent < (tick + ledger as u64 % 100) * rate / 100 {
                    *sent += 1;
                    let key = EntryKey { ledger: ledger as i64, entry: *sent as i64 };
                    *traced += u64::from(sampler.sample(class, Some(key), tick * 10_000).is_some() && tick >= 1000);
                }
            }
        }
        classes.into_iter().map(|(_, _, traced)| traced).collect()
    }

    #[test]
    fn a_quiet_class_is_traced_fully_beside_a_busy_one() {
        let [quiet, busy] = traced(10, None, &[2, 20_000])[..] else { unreachable!() };
        assert_eq!(quiet, 100);
        assert!((300..=450).contains(&busy), "{busy}");
    }

    #[test]
    fn many_classes_share_the_rate() {
        let all = traced(10, None, &[1; 1000]);
        assert!((400..=520).contains(&all.iter().sum::<u64>()), "{}", all.iter().sum::<u64>());
        assert!(all.iter().all(|traces| *traces < 8));
    }

    #[test]
    fn a_ratio_overrides_the_rate_and_zero_traces_nothing() {
        assert!((2900..=3350).contains(&traced(10, Some(1.0 / 16.0), &[1000])[0]));
        assert_eq!(traced(0, Some(1.0), &[1000]), [50_000]);
        assert_eq!(traced(0, None, &[1000]), [0]);
    }

    #[test]
    fn a_burst_is_cut_off_but_leaves_room_for_a_quiet_class() {
        let (sampler, mut busy) = (Sampler::new(), Class::default());
        sampler.set(10, None);
        let sample = |class: &mut Class, entry| sampler.sample(class, Some(EntryKey { ledger: 1, entry }), 0).is_some();
        assert_eq!((0..100_000).filter(|entry| sample(&mut busy, *entry)).count(), 15);
        assert!(sample(&mut Class::default(), 0));
        assert_eq!((0..100).filter(|_| sampler.admit_for_client(0)).count(), 4);
    }

    #[test]
    fn thresholds_are_written_as_in_opentelemetry() {
        let texts = [1.0, 0.5, 1.0 / 16.0, 1.0 / 1024.0].map(|ratio| Threshold::of(ratio).to_string());
        assert_eq!(texts, ["0", "8", "f", "ffc"]);
    }
}
