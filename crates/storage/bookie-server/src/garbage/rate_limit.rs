//! Rate limit for metadata reads, which is needed because every bookie of a cluster scans all ledgers.

use std::time::Duration;

use tokio::time::Instant;

/// The shortest sleep. Shorter delays accumulate first, because sleeping for them costs more than it saves.
const SHORTEST_PAUSE: Duration = Duration::from_millis(20);

/// Spaces metadata reads evenly over time.
#[derive(Debug)]
pub(super) struct ReadRateLimit {
    /// The interval between two reads.
    interval: Duration,
    /// When the next read is due; `None` before the first read.
    next: Option<Instant>,
}

impl ReadRateLimit {
    pub(super) fn new(steps_per_second: u32) -> Self {
        Self { interval: Duration::from_secs(1) / steps_per_second.max(1), next: None }
    }

    /// Waits until the next read is allowed.
    pub(super) async fn acquire(&mut self) {
        let now = Instant::now();
        let next = self.next.unwrap_or(now).max(now);
        if next - now >= SHORTEST_PAUSE.max(self.interval) {
            tokio::time::sleep_until(next).await;
        }
        self.next = Some(next + self.interval);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn steps_keep_to_the_rate_on_average() {
        for (rate, steps, at_least_ms, at_most_ms) in
            [(1000, 500, 450, 520), (1, 3, 1000, 3000), (u32::MAX, 100_000, 0, 40)]
        {
            let mut rate_limit = ReadRateLimit::new(rate);
            let began = Instant::now();
            for _ in 0..steps {
                rate_limit.acquire().await;
            }
            let took = began.elapsed().as_millis();
            assert!((at_least_ms..=at_most_ms).contains(&took), "{rate}: {took} ms");
        }
    }
}
