//! The TTLs that a queue has had. A message keeps the one that was in force when it was published, so a change of the TTL
//! does not reach the messages that wait. No I/O.

use serde::{Deserialize, Serialize};

const MAX_PERIODS: usize = 32;

/// The periods before the present TTL, oldest first. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TtlHistory(Vec<Period>);

/// It begins where the one before it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Period {
    /// The first Unix time that is no part of it.
    until_ms: u64,
    ttl_ms: Option<u64>,
}

impl TtlHistory {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the latest period. If there are too many, the two oldest become one with the longer TTL.
    pub(crate) fn push(&mut self, until_ms: u64, ttl_ms: Option<u64>) {
        // The clock may have gone back.
        let until_ms = self.0.last().map_or(until_ms, |last| last.until_ms.max(until_ms));
        self.drop_last_if(ttl_ms);
        self.0.push(Period { until_ms, ttl_ms });
        if self.0.len() > MAX_PERIODS {
            let oldest = self.0.remove(0);
            self.0[0].ttl_ms = self.0[0].ttl_ms.zip(oldest.ttl_ms).map(|(one, other)| one.max(other));
        }
    }

    /// Removes the latest period if the TTL that follows it is the same.
    pub(crate) fn drop_last_if(&mut self, following_ttl_ms: Option<u64>) {
        self.0.pop_if(|last| last.ttl_ms == following_ttl_ms);
    }

    /// Returns the TTL of a message that was published at this time.
    #[inline]
    pub(crate) fn at(&self, published_ms: u64, present_ttl_ms: Option<u64>) -> Option<u64> {
        self.0.iter().find(|period| published_ms < period.until_ms).map_or(present_ttl_ms, |period| period.ttl_ms)
    }

    pub(crate) fn ends(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(|period| period.until_ms)
    }

    /// Returns the time by which all messages of these periods have expired, if any of them has a TTL.
    pub(crate) fn last_expiry_ms(&self) -> Option<u64> {
        self.0.iter().filter_map(|period| Some(period.until_ms.saturating_add(period.ttl_ms?))).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = r#"[{"untilMs":10,"ttlMs":null},{"untilMs":30,"ttlMs":5}]"#;

    #[test]
    fn the_stored_form_stays_the_same() {
        let mut history = TtlHistory::default();
        [(10, None), (20, Some(5)), (30, Some(5))].into_iter().for_each(|(until, ttl)| history.push(until, ttl));
        assert_eq!(serde_json::to_string(&history).unwrap(), GOLDEN);
        let history: TtlHistory = serde_json::from_str(GOLDEN).unwrap();
        assert_eq!([9, 10, 29, 30].map(|time| history.at(time, Some(7))), [None, Some(5), Some(5), Some(7)]);
    }

    #[test]
    fn a_forgotten_period_shortens_no_ttl() {
        let mut history = TtlHistory::default();
        (1..=34).for_each(|until| history.push(until, Some(100 - until)));
        assert_eq!([0, 2, 3].map(|time| history.at(time, None)), [99, 99, 96].map(Some));
    }
}
