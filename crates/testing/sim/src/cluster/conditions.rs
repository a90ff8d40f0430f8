//! Network conditions: the random delays and failures that occur in addition to the planned faults.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;

use super::event_queue::SimTime;

/// The delays and failure rates of the network. Good and bad periods alternate: faults occur only in bad ones, and in
/// good ones every message takes its usual time.
#[derive(Clone, Copy, Debug)]
pub struct NetworkConditions {
    /// Upper bound of the usual delay of a message, in microseconds.
    pub delay_us: u64,
    /// Fraction of messages that take up to a thousand times the usual delay.
    pub stragglers: f64,
    /// Fraction of requests to bookies after which the connection breaks.
    pub breaks: f64,
    /// Fraction of calls to the metadata store that fail.
    pub metadata_failures: f64,
    /// The clients' request timeout.
    pub timeout: Duration,
}

/// The conditions on one route, which connects a client to a bookie or to the metadata store. Each route has its own
/// random stream, so that a fault elsewhere changes nothing here.
pub(super) struct RouteConditions {
    conditions: NetworkConditions,
    pub(super) rng: SmallRng,
    is_bad: bool,
    /// The end of the current good or bad period. `None` if there will be no more bad periods.
    changes_at: Option<SimTime>,
}

impl RouteConditions {
    pub(super) fn new(conditions: NetworkConditions, rng: SmallRng) -> RouteConditions {
        RouteConditions { conditions, rng, is_bad: true, changes_at: Some(SimTime::ZERO) }
    }

    pub(super) fn timeout(&self) -> Duration {
        self.conditions.timeout
    }

    /// Ends the bad periods permanently.
    pub(super) fn stop_random_faults(&mut self) {
        (self.is_bad, self.changes_at) = (false, None);
    }

    pub(super) fn delay(&mut self, now: SimTime) -> Duration {
        let usual = self.rng.random_range(20..=self.conditions.delay_us);
        let is_late = self.happens(now, self.conditions.stragglers);
        Duration::from_micros(if is_late { usual * self.rng.random_range(10..1000) } else { usual })
    }

    /// Decides at random whether the connection breaks after a request.
    pub(super) fn breaks(&mut self, now: SimTime) -> bool {
        self.happens(now, self.conditions.breaks)
    }

    /// Decides at random whether a call to the metadata store fails.
    pub(super) fn fails(&mut self, now: SimTime) -> bool {
        self.happens(now, self.conditions.metadata_failures)
    }

    fn happens(&mut self, now: SimTime, chance: f64) -> bool {
        while let Some(changes_at) = self.changes_at.filter(|changes_at| *changes_at <= now) {
            self.is_bad = !self.is_bad;
            // A period can be long enough for a second request to fail after the first one has timed out.
            let longest = self.conditions.timeout.as_secs_f64() * if self.is_bad { 4.0 } else { 8.0 };
            self.changes_at = Some(changes_at + Duration::from_secs_f64(self.rng.random_range(0.001..longest)));
        }
        self.is_bad && self.rng.random_bool(chance)
    }
}
