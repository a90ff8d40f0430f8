//! Quarantine: bookies that fail often are avoided for a while.

use std::time::Duration;

use bookkeeper_proto::BookieId;
use rand::{Rng, RngExt};
use runtime::HashMap;

/// When a bookie is quarantined, and for how long. The defaults are those of a Pulsar broker.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct QuarantineConfig {
    /// `bookkeeperClientHealthCheckErrorThresholdPerInterval`: the number of failures within `interval` that triggers a
    /// quarantine.
    pub failures: u32,
    /// `bookkeeperClientHealthCheckIntervalSeconds`: the window in which failures are counted.
    pub interval: Duration,
    /// `bookkeeperClientHealthCheckQuarantineTimeInSeconds`: how long a quarantine lasts.
    pub duration: Duration,
    /// `bookkeeperClientQuarantineRatio`, from 0 to 1: the probability that reaching the threshold leads to a
    /// quarantine, so that not all brokers leave a bookie at once.
    pub ratio: f64,
}

impl Default for QuarantineConfig {
    fn default() -> QuarantineConfig {
        QuarantineConfig {
            failures: 5,
            interval: Duration::from_secs(60),
            duration: Duration::from_secs(1800),
            ratio: 1.0,
        }
    }
}

/// Failure counts and quarantine deadlines per bookie. All times are durations since an origin that the caller chooses.
pub(super) struct Quarantine {
    config: Option<QuarantineConfig>,
    bookies: HashMap<BookieId, Record>,
}

/// The state of a bookie that has failed.
enum Record {
    /// The bookie has had `failures` failures in the counting interval that began at `since`.
    Failing { since: Duration, failures: u32 },
    /// The bookie is quarantined until this time.
    Quarantined { until: Duration },
}

impl Quarantine {
    /// With `None`, no bookie is ever quarantined.
    pub(super) fn new(config: Option<QuarantineConfig>) -> Quarantine {
        Quarantine { config, bookies: HashMap::default() }
    }

    /// Returns whether the quarantine begins with this failure.
    pub(super) fn note_failure(&mut self, now: Duration, bookie: &BookieId, rng: &mut impl Rng) -> bool {
        let Some(config) = self.config else { return false };
        let record = self.bookies.remove(bookie);
        let (since, failures) = match record {
            // Failures during a quarantine are ignored: the request was sent earlier, or there was no other bookie.
            Some(Record::Quarantined { until }) if now < until => {
                self.bookies.insert(bookie.clone(), Record::Quarantined { until });
                return false;
            }
            Some(Record::Failing { since, failures }) if now < since + config.interval => (since, failures + 1),
            Some(Record::Quarantined { .. } | Record::Failing { .. }) | None => (now, 1),
        };
        if failures < config.failures {
            self.bookies.insert(bookie.clone(), Record::Failing { since, failures });
            return false;
        }
        let is_quarantined = rng.random_bool(config.ratio.clamp(0.0, 1.0));
        if is_quarantined {
            self.bookies.insert(bookie.clone(), Record::Quarantined { until: now + config.duration });
        }
        is_quarantined
    }

    pub(super) fn contains(&self, now: Duration, bookie: &BookieId) -> bool {
        matches!(self.bookies.get(bookie), Some(Record::Quarantined { until }) if now < *until)
    }

    pub(super) fn clear_history(&mut self, bookie: &BookieId) {
        self.bookies.remove(bookie);
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    /// Simulates a failure at each second in `failures`, and returns the seconds up to 40 at which the bookie is
    /// quarantined.
    fn avoided(config: QuarantineConfig, failures: &[u64]) -> Vec<u64> {
        let (mut quarantine, mut rng) = (Quarantine::new(Some(config)), StdRng::seed_from_u64(1));
        let (bookie, mut failures) = ("b:1".into(), failures.to_vec());
        let is_avoided = |second: &u64| {
            let now = Duration::from_secs(*second);
            failures.extract_if(.., |at| at == second).for_each(|_| {
                quarantine.note_failure(now, &bookie, &mut rng);
            });
            quarantine.contains(now, &bookie)
        };
        (0..=40).filter(is_avoided).collect()
    }

    #[test]
    fn too_many_failures_in_one_interval_quarantine_a_bookie() {
        let config = QuarantineConfig {
            failures: 3,
            interval: Duration::from_secs(10),
            duration: Duration::from_secs(20),
            ratio: 1.0,
        };
        let check = |failures: &[u64], expected: std::ops::Range<u64>| {
            assert_eq!(avoided(config, failures), expected.collect::<Vec<_>>(), "{failures:?}");
        };
        check(&[0, 5], 0..0);
        check(&[0, 5, 9], 9..29);
        check(&[0, 5, 10], 0..0);
        check(&[0, 5, 10, 11, 12], 12..32);
        check(&[1, 1, 1, 2, 2, 2, 20], 1..21);
        check(&[0, 0, 0, 20, 20, 20], 0..40);
        assert_eq!(avoided(QuarantineConfig { ratio: 0.0, ..config }, &[1, 1, 1, 1]), Vec::<u64>::new());
    }

    #[test]
    fn clearing_the_history_ends_the_quarantine() {
        let (mut quarantine, mut rng) = (Quarantine::new(Some(QuarantineConfig::default())), StdRng::seed_from_u64(1));
        let (bookie, now) = ("b:1".into(), Duration::ZERO);
        let begins = (0..6).map(|_| quarantine.note_failure(now, &bookie, &mut rng)).collect::<Vec<_>>();
        assert_eq!(begins, [false, false, false, false, true, false]);
        quarantine.clear_history(&bookie);
        assert!(!quarantine.contains(now, &bookie));
    }

    #[test]
    fn without_a_health_check_no_bookie_is_quarantined() {
        let (mut quarantine, mut rng) = (Quarantine::new(None), StdRng::seed_from_u64(1));
        (0..100).for_each(|_| assert!(!quarantine.note_failure(Duration::ZERO, &"b:1".into(), &mut rng)));
    }
}
