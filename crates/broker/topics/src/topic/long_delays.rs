//! Notices delayed messages that the topic's TTL expires before they are due.

use std::time::Duration;

/// For how long a message is still reported after it has expired.
const REPORTED_MS: u64 = 3_600_000;

/// The longest delay among the recent messages of an open topic.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LongestDelay {
    delay_ms: u64,
    /// When the last message came that had this delay or exceeded the TTL, in Unix milliseconds.
    published_ms: u64,
}

impl LongestDelay {
    pub(super) fn note(&mut self, deliver_at_ms: u64, ttl: Option<Duration>, now_ms: u64) {
        let new = LongestDelay { delay_ms: deliver_at_ms.saturating_sub(now_ms), published_ms: now_ms };
        if new.delay_ms >= self.delay_ms || !self.is_recent(ttl, now_ms) {
            *self = new;
        } else if new.beyond(ttl, now_ms).is_some() {
            self.published_ms = now_ms;
        }
    }

    /// Returns the delay if it exceeds the TTL, and its message waits or has expired lately.
    pub(super) fn beyond(self, ttl: Option<Duration>, now_ms: u64) -> Option<Duration> {
        let delay = Duration::from_millis(self.delay_ms);
        (delay > ttl? && self.is_recent(ttl, now_ms)).then_some(delay)
    }

    fn is_recent(self, ttl: Option<Duration>, now_ms: u64) -> bool {
        let expired_ms = ttl.map(|ttl| ttl.as_millis() as u64).filter(|ttl_ms| *ttl_ms < self.delay_ms);
        now_ms.saturating_sub(self.published_ms) < expired_ms.map_or(self.delay_ms, |ttl_ms| ttl_ms + REPORTED_MS)
    }
}
