//! The clocks. Drivers read them and pass the time to their state machines.

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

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
    return_if_simulated!(world => world.elapsed() + world.skipped());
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

/// Returns the wall-clock time since 1970, or zero if the clock is set to an earlier time.
#[inline]
pub fn unix() -> Duration {
    wall().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns [`unix`] in milliseconds.
#[inline]
pub fn unix_ms() -> u64 {
    unix().as_millis() as u64
}
