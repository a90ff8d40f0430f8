//! The clocks. Drivers read them and pass the time to their state machines.
//!
//! The machine's wall clock may be wrong, so a server [sets bounds](set_bounds) between which the true time lies. It stamps
//! with the later one, [`unix_ms`], and lets things expire or fall due by the earlier one, [`agreed_ms`]. Both equal the wall
//! clock while nothing contradicts it. The bounds advance with the monotonic clock, so a jump never takes effect unchecked.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Two clocks agree if they differ by no more than this.
pub const TOLERANCE_MS: u64 = 10_000;

static ORIGINS: Origins = Origins::new();

/// The Unix times, in milliseconds, between which the true time lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    pub earliest_ms: u64,
    pub latest_ms: u64,
}

/// A clock for timeouts, which begins at the [agreed time](agreed_ms) and never jumps.
#[derive(Clone, Copy, Debug)]
pub struct SteadyClock {
    /// Its time less [`since_start`].
    origin_ms: i64,
}

/// The wall clock and the bounds of the last [`set_bounds`], each less [`since_start`] at that time.
pub(crate) struct Origins {
    /// It is written last and read first, so a jump is never paired with the bounds from before it.
    wall_ms: AtomicI64,
    earliest_ms: AtomicI64,
    latest_ms: AtomicI64,
}

impl Bounds {
    #[must_use]
    pub fn exactly(unix_ms: u64) -> Bounds {
        Bounds { earliest_ms: unix_ms, latest_ms: unix_ms }
    }

    /// Widens the bounds as far as needed to include a time.
    #[must_use]
    pub fn including(self, unix_ms: u64) -> Bounds {
        Bounds { earliest_ms: self.earliest_ms.min(unix_ms), latest_ms: self.latest_ms.max(unix_ms) }
    }

    #[must_use]
    pub fn is_agreed(self) -> bool {
        self.earliest_ms == self.latest_ms
    }
}

impl SteadyClock {
    #[must_use]
    pub fn start() -> SteadyClock {
        SteadyClock { origin_ms: agreed_ms() as i64 - since_start().as_millis() as i64 }
    }

    /// Returns by how much a [`unix_ms`] that has just been read is ahead of this clock.
    #[must_use]
    pub fn lead_of(self, unix_ms: u64) -> i64 {
        unix_ms as i64 - self.origin_ms - since_start().as_millis() as i64
    }
}

impl Origins {
    const UNSET: i64 = i64::MIN;

    pub(crate) const fn new() -> Origins {
        Origins { wall_ms: AtomicI64::new(Self::UNSET), earliest_ms: AtomicI64::new(0), latest_ms: AtomicI64::new(0) }
    }

    fn set(&self, wall_ms: u64, bounds: Bounds, elapsed: Duration) {
        let origin = |unix_ms: u64| unix_ms as i64 - elapsed.as_millis() as i64;
        self.earliest_ms.store(origin(bounds.earliest_ms), Ordering::Relaxed);
        self.latest_ms.store(origin(bounds.latest_ms), Ordering::Relaxed);
        self.wall_ms.store(origin(wall_ms), Ordering::Release);
    }

    #[inline]
    fn bounds(&self, wall_ms: u64, elapsed: Duration) -> Bounds {
        let origin_ms = self.wall_ms.load(Ordering::Acquire);
        if origin_ms == Self::UNSET {
            return Bounds::exactly(wall_ms);
        }
        let (by_wall_ms, by_monotonic_ms) = (wall_ms as i64 - origin_ms, elapsed.as_millis() as i64);
        let has_jumped = by_wall_ms.abs_diff(by_monotonic_ms) > TOLERANCE_MS;
        let passed_ms = if has_jumped { by_monotonic_ms } else { by_wall_ms };
        let advance = |origin: &AtomicI64| (origin.load(Ordering::Relaxed) + passed_ms).max(0) as u64;
        let bounds = Bounds::exactly(advance(&self.earliest_ms)).including(advance(&self.latest_ms));
        if has_jumped { bounds.including(wall_ms) } else { bounds }
    }
}

/// Reads the monotonic clock. Code that sets timers uses `tokio::time::Instant` instead.
#[inline]
pub fn now() -> Instant {
    return_if_simulated!(_ => tokio::time::Instant::now().into_std());
    Instant::now()
}

/// Returns the monotonic time since an origin that all threads of the process share.
///
/// Unlike an `Instant`, it includes the days that a simulation has [`skipped`]. So use it for ages and schedules of more
/// than five minutes.
#[inline]
pub fn since_start() -> Duration {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    return_if_simulated!(world => world.elapsed() + world.skipped() - world.with_running(|one| one.clock_stopped));
    START.elapsed()
}

/// Returns the part of [`since_start`] that a simulation has skipped. It is zero everywhere else.
#[inline]
pub fn skipped() -> Duration {
    return_if_simulated!(world => world.skipped());
    Duration::ZERO
}

/// Like [`since_start`], for sessions and leases: it leaves out the [`skipped`] time, in which nobody could renew them.
#[inline]
pub fn session_time() -> Duration {
    since_start() - skipped()
}

/// Sleeps for `time` by the clock of [`since_start`]. Use it for pauses of more than five minutes.
pub async fn sleep_long(time: Duration) {
    return_if_simulated!(world => world.sleep_long(time).await);
    tokio::time::sleep(time).await;
}

/// Reads the wall clock, which can jump in both directions.
#[inline]
pub fn wall() -> SystemTime {
    return_if_simulated!(world => UNIX_EPOCH + world.unix());
    SystemTime::now()
}

/// Returns [`wall`] in Unix milliseconds, or zero if the clock is set to an earlier time. It is for comparing clocks.
#[inline]
pub fn wall_ms() -> u64 {
    wall().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Returns the time since 1970 with which this server stamps: the wall clock, unless the [`Bounds`] correct it.
pub fn unix() -> Duration {
    let wall = wall().duration_since(UNIX_EPOCH).unwrap_or_default();
    let latest_ms = bounds_at(wall.as_millis() as u64, since_start()).latest_ms;
    Duration::from_millis(latest_ms) + Duration::from_nanos((wall.subsec_nanos() % 1_000_000).into())
}

/// Returns [`unix`] in milliseconds.
#[inline]
pub fn unix_ms() -> u64 {
    bounds().latest_ms
}

/// Returns the Unix time that has certainly come. Whatever expires or falls due goes by it.
#[inline]
pub fn agreed_ms() -> u64 {
    bounds().earliest_ms
}

#[inline]
pub fn bounds() -> Bounds {
    bounds_at(wall_ms(), since_start())
}

/// Like [`bounds`], for a caller that has just read [`wall_ms`] and [`since_start`].
#[inline]
pub fn bounds_at(wall_ms: u64, elapsed: Duration) -> Bounds {
    return_if_simulated!(world => world.with_running(|process| process.origins.bounds(wall_ms, elapsed)));
    ORIGINS.bounds(wall_ms, elapsed)
}

/// Tells this process where the true time lay when [`wall_ms`] and [`since_start`] had these values.
pub fn set_bounds(wall_ms: u64, elapsed: Duration, bounds: Bounds) {
    return_if_simulated!(world => world.with_running(|process| process.origins.set(wall_ms, bounds, elapsed)));
    ORIGINS.set(wall_ms, bounds, elapsed);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bounds were set when the wall clock had 1000. All numbers are seconds, and 5 have passed since.
    fn check(set: [u64; 2], wall: u64, expected: [u64; 2]) {
        let bounds = |[earliest, latest]: [u64; 2]| Bounds { earliest_ms: 1000 * earliest, latest_ms: 1000 * latest };
        let origins = Origins::new();
        origins.set(1_000_000, bounds(set), Duration::from_secs(2));
        assert_eq!(origins.bounds(1000 * wall, Duration::from_secs(7)), bounds(expected));
    }

    #[test]
    fn the_bounds_follow_the_wall_clock_but_not_its_jumps() {
        check([1000, 1000], 1008, [1008, 1008]);
        check([1000, 1000], 9000, [1005, 9000]);
        check([1000, 1000], 10, [10, 1005]);
        check([500, 500], 1005, [505, 505]);
        check([500, 1000], 1005, [505, 1005]);
        assert_eq!(Origins::new().bounds(7, Duration::ZERO), Bounds::exactly(7));
    }
}
