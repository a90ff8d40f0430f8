//! How long to wait before an instance that has ended is started again.

use std::time::Duration;

const FIRST: Duration = Duration::from_millis(100);
const LONGEST: Duration = Duration::from_secs(300);
/// The limit for an instance that processes messages between its failures. A Go function ends with every error that it
/// returns, and the messages after that one must not wait for minutes.
const LONGEST_WITH_PROGRESS: Duration = Duration::from_secs(2);
/// After a life of this length, earlier failures are forgotten. It exceeds the time in which a client gives up
/// connecting.
const HEALTHY_LIFE: Duration = Duration::from_secs(60);

/// A delay that grows by half with each failure.
pub(crate) struct Backoff {
    next: Duration,
}

impl Backoff {
    pub(crate) fn new() -> Self {
        Backoff { next: FIRST }
    }

    /// Returns the delay after a process that ran for `life` and processed this many messages.
    pub(crate) fn after(&mut self, life: Duration, processed: u64) -> Duration {
        let longest = if processed > 0 { LONGEST_WITH_PROGRESS } else { LONGEST };
        let delay = if life >= HEALTHY_LIFE { FIRST } else { self.next.min(longest) };
        self.next = delay * 3 / 2;
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_grows_until_the_instance_works() {
        let mut backoff = Backoff::new();
        let delays: Vec<u128> = (0..25).map(|_| backoff.after(Duration::ZERO, 0).as_millis()).collect();
        assert_eq!((&delays[..3], delays[9], delays[24]), (&[100, 150, 225][..], 3844, 300_000));
        assert_eq!(backoff.after(Duration::from_secs(1), 1).as_millis(), 2000);
        assert_eq!(backoff.after(Duration::from_secs(60), 0).as_millis(), 100);
    }
}
