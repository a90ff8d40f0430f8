//! Forecasts how long the disks will last at their present rate of growth. [`etcd`] does that for the metadata store.

#[cfg(feature = "cli")]
pub(crate) mod etcd;

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bookie::{DiskSpace, Storage};
use disk::Disk;
use parking_lot::Mutex;
use rate_limit::aligned_pause;
use runtime::TaskKind;
use runtime::clock::since_start;
use telemetry::Sample;

const HOUR: Duration = Duration::from_secs(3600);

const DISK_INTERVAL: Duration = Duration::from_secs(60);

/// The forecast for the disks of a bookie.
pub(crate) struct DiskForecast {
    storage: Weak<Storage>,
    spaces: Box<dyn Fn() -> Vec<DiskSpace> + Send + Sync>,
    time_left: Mutex<Option<Duration>>,
}

/// The recent sizes of something that can become full.
struct Trend {
    /// The present rate is that of this much time. Measurements over less than a sixth of it make a forecast only if
    /// they show a quarter of the free space being used up.
    window: Duration,
    /// The time and the used bytes of each measurement, the oldest first.
    sizes: VecDeque<(Duration, u64)>,
}

impl DiskForecast {
    /// Measures the disks until the forecast is dropped. A disk counts as full when `full_share` of it is used.
    pub(crate) fn start(
        storage: &Arc<Storage>,
        full_share: f64,
        spaces: impl Fn() -> Vec<DiskSpace> + Send + Sync + 'static,
    ) -> Arc<DiskForecast> {
        let forecast = Arc::new(DiskForecast {
            storage: Arc::downgrade(storage),
            spaces: Box::new(spaces),
            time_left: Mutex::default(),
        });
        let (weak, mut trends) = (Arc::downgrade(&forecast), Vec::new());
        runtime::spawn(TaskKind::Job("forecasting the disks"), async move {
            loop {
                tokio::time::sleep(aligned_pause(DISK_INTERVAL, since_start())).await;
                let Some(forecast) = weak.upgrade() else { return };
                let spaces = (forecast.spaces)();
                if trends.len() != spaces.len() {
                    trends = Vec::from_iter(spaces.iter().map(|_| Trend::over(HOUR)));
                }
                let left = trends.iter_mut().zip(spaces).filter_map(|(trend, DiskSpace { total, usable })| {
                    trend.time_left(since_start(), total.saturating_sub(usable), (total as f64 * full_share) as u64)
                });
                *forecast.time_left.lock() = left.min();
            }
        });
        forecast
    }

    /// Starts the forecast of a standalone server, which uses its disks up.
    pub(crate) fn of_disks(storage: &Arc<Storage>, disks: &[Arc<dyn Disk>]) -> Arc<DiskForecast> {
        // The forecast must not keep the directories locked after the server has stopped.
        let disks = Vec::from_iter(disks.iter().map(Arc::downgrade));
        let space = |disk: Arc<dyn Disk>| {
            Some(DiskSpace { total: disk.total_bytes().ok()?, usable: disk.available_bytes().ok()? })
        };
        DiskForecast::start(storage, 1.0, move || disks.iter().filter_map(Weak::upgrade).filter_map(space).collect())
    }

    /// Returns how full the fullest disk is.
    pub(crate) fn used_percent(&self) -> Option<f64> {
        (self.spaces)().into_iter().map(|space| space.used_share() * 100.0).reduce(f64::max)
    }

    /// Returns the time until the first disk is full, or `None` if none is known to grow. It is zero exactly while a
    /// disk refuses entries for lack of space, which the log's reserve can cause before the limit is reached.
    pub(crate) fn time_left(&self) -> Option<Duration> {
        if self.storage.upgrade()?.has_full_disk() {
            return Some(Duration::ZERO);
        }
        self.time_left.lock().filter(|left| left.as_secs() > 0)
    }

    pub(crate) fn sample(&self) -> Sample {
        seconds_sample("hulse_disk_seconds_until_full", self.time_left())
    }
}

impl Trend {
    fn over(window: Duration) -> Trend {
        Trend { window, sizes: VecDeque::new() }
    }

    /// Records a measurement, and returns the time until `limit_bytes` are used. `None` means that no growth is known.
    ///
    /// The rate is taken between the lowest sizes of the two halves of the window, so that what is written and soon
    /// freed again does not count.
    fn time_left(&mut self, now: Duration, used_bytes: u64, limit_bytes: u64) -> Option<Duration> {
        while self.sizes.pop_front_if(|(at, _)| now - *at > self.window).is_some() {}
        self.sizes.push_back((now, used_bytes));
        let free_bytes = limit_bytes.saturating_sub(used_bytes);
        if free_bytes == 0 {
            return Some(Duration::ZERO);
        }
        let (first, middle) = (self.sizes[0].0, self.sizes.len() / 2);
        let lowest = |half: std::ops::Range<usize>| self.sizes.range(half).map(|(_, bytes)| *bytes).min();
        let grown_bytes = lowest(middle..self.sizes.len())?.saturating_sub(lowest(0..middle)?);
        let is_known = now - first >= self.window / 6 || grown_bytes > free_bytes / 4;
        let seconds = (self.sizes[middle].0 - first).as_secs_f64() * free_bytes as f64 / grown_bytes as f64;
        // Without growth, the quotient is not finite.
        Duration::try_from_secs_f64(seconds).ok().filter(|_| is_known)
    }
}

fn seconds_sample(name: &'static str, time: Option<Duration>) -> Sample {
    Sample { value: time.map_or(f64::INFINITY, |time| time.as_secs() as f64), ..Sample::gauge(name, 0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measures once a minute, and returns the minutes left until 10 000 bytes are used.
    fn forecast(minutes: u64, size_at: impl Fn(u64) -> u64) -> Option<u64> {
        let (mut trend, mut left) = (Trend::over(HOUR), None);
        for minute in 0..=minutes {
            left = trend.time_left(Duration::from_secs(60 * minute), size_at(minute), 10_000);
        }
        left.map(|time| time.as_secs() / 60)
    }

    #[test]
    fn only_lasting_growth_makes_a_forecast() {
        assert_eq!(forecast(100, |minute| 10 * minute), Some(900));
        assert_eq!(forecast(100, |minute| 10 * minute + 300 * (minute % 5)), Some(900), "growth below a sawtooth");
        assert_eq!(forecast(100, |minute| 300 * (minute % 15)), None, "a sawtooth");
        assert_eq!(forecast(100, |minute| 5000 - minute), None);
        assert_eq!(forecast(100, |minute| 100 * minute.min(30)), None, "growth that has ended");
        assert_eq!(forecast(9, |minute| 10 * minute), None, "too early to tell");
        assert_eq!(forecast(4, |minute| 1000 * minute), Some(6), "too fast to wait");
        assert_eq!(forecast(0, |_| 10_000), Some(0));
    }
}
