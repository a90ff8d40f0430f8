//! What networks are like when nobody breaks them on purpose.

use std::time::Duration;

use rand::Rng;
use rand::rngs::SmallRng;

use super::agenda::Moment;

/// What may happen to a message at any time. Troubles come in bad spells: in a good one, messages take no more than their usual time.
#[derive(Clone, Copy, Debug)]
pub struct Weather {
    /// The usual delay of a message, at most.
    pub delay_us: u64,
    /// The share of messages that take up to a thousand times as long.
    pub stragglers: f64,
    /// The share of requests to bookies behind which the connection breaks.
    pub breaks: f64,
    /// The share of calls to the metadata store that fail.
    pub metadata_failures: f64,
    /// After so long without an answer, a client gives up a request.
    pub patience: Duration,
}

/// The weather on one way, which has a randomness of its own, so that a fault elsewhere changes nothing here.
pub(super) struct LocalWeather {
    weather: Weather,
    pub(super) rng: SmallRng,
    is_bad: bool,
    /// The end of this spell; `None`: nothing bad comes any more.
    changes_at: Option<Moment>,
}

impl LocalWeather {
    pub(super) fn new(weather: Weather, rng: SmallRng) -> LocalWeather {
        LocalWeather { weather, rng, is_bad: true, changes_at: Some(Moment::ZERO) }
    }

    pub(super) fn patience(&self) -> Duration {
        self.weather.patience
    }

    /// For good.
    pub(super) fn calm(&mut self) {
        (self.is_bad, self.changes_at) = (false, None);
    }

    pub(super) fn delay(&mut self, now: Moment) -> Duration {
        let usual = self.rng.random_range(20..=self.weather.delay_us);
        let is_late = self.happens(now, self.weather.stragglers);
        Duration::from_micros(if is_late { usual * self.rng.random_range(10..1000) } else { usual })
    }

    pub(super) fn breaks(&mut self, now: Moment) -> bool {
        self.happens(now, self.weather.breaks)
    }

    pub(super) fn fails(&mut self, now: Moment) -> bool {
        self.happens(now, self.weather.metadata_failures)
    }

    fn happens(&mut self, now: Moment, chance: f64) -> bool {
        while let Some(changes_at) = self.changes_at.filter(|changes_at| *changes_at <= now) {
            self.is_bad = !self.is_bad;
            // Long enough for a second request to fail behind the first, which was given up.
            let longest = self.weather.patience.as_secs_f64() * if self.is_bad { 4.0 } else { 8.0 };
            self.changes_at = Some(changes_at + Duration::from_secs_f64(self.rng.random_range(0.001..longest)));
        }
        self.is_bad && self.rng.random_bool(chance)
    }
}
