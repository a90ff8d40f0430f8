//! Estimates which ledgers of a topic will soon be deleted, so that nobody copies them in vain. It permits nothing.

use std::time::Duration;

use bookkeeper_proto::LedgerId;
use managed_ledger::formats::LedgerInfo;
use managed_ledger::{Retention, RetentionSize, RetentionTime};

/// A deletion within this time is soon.
const SOON_MS: u64 = 6 * 3_600_000;

/// A ledger that retention has released longer ago than this is held by a subscription, for an unknown time.
const TRIMMING_MS: u64 = 600_000;

/// Returns those of a topic's ledgers, given oldest first, that are expected to leave the bookies soon.
pub(super) fn ending_soon(
    ledgers: &[LedgerInfo],
    retention: Retention,
    ttl: Option<Duration>,
    now_ms: u64,
) -> Vec<LedgerId> {
    let closed_ms = |ledger: &LedgerInfo| ledger.timestamp.filter(|ms| *ms > 0).map_or(now_ms, |ms| ms as u64);
    let mut written_bytes = Vec::with_capacity(ledgers.len());
    for ledger in ledgers {
        written_bytes.push(written_bytes.last().unwrap_or(&0) + ledger.size.unwrap_or(0).max(0) as u64);
    }
    let total_bytes = written_bytes.last().copied().unwrap_or(0);
    let old = ledgers.partition_point(|ledger| closed_ms(ledger) + SOON_MS < now_ms);
    let recent_bytes = total_bytes - old.checked_sub(1).map_or(0, |last| written_bytes[last]);
    // When the ledgers after this one reach the size limit. The topic is taken to grow as it has done lately.
    let displaced_ms = |index: usize| {
        let RetentionSize::Bytes(limit) = retention.size else { return None };
        let needed_bytes = written_bytes[index].saturating_add(limit);
        match ledgers.get(index + written_bytes[index..].partition_point(|bytes| *bytes < needed_bytes)) {
            Some(displacing) => Some(closed_ms(displacing)),
            None => (needed_bytes - total_bytes <= recent_bytes).then_some(now_ms),
        }
    };
    let ends_soon = |(index, ledger): &(usize, &LedgerInfo)| {
        let after = |time: Duration| closed_ms(ledger).saturating_add(time.as_millis() as u64);
        let aged_ms = match retention.time {
            RetentionTime::For(time) => Some(after(time)),
            RetentionTime::Unlimited => None,
        };
        let released_ms = aged_ms.into_iter().chain(displaced_ms(*index)).min();
        let expired_ms = released_ms.zip(ttl).map(|(released_ms, ttl)| released_ms.max(after(ttl)));
        let soon = now_ms.saturating_sub(TRIMMING_MS)..=now_ms + SOON_MS;
        let is_offloaded = ledger.offload_context.as_ref().is_some_and(|context| context.complete == Some(true));
        is_offloaded || released_ms.into_iter().chain(expired_ms).any(|end_ms| soon.contains(&end_ms))
    };
    ledgers.iter().enumerate().filter(ends_soon).map(|(_, ledger)| LedgerId(ledger.ledger_id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// The ledgers have 1 MiB each, and their ids are the hours since they were closed.
    #[test]
    fn a_ledger_ends_soon_if_its_retention_or_ttl_does_and_nothing_has_kept_it_beyond() {
        let now_ms = 1000 * HOUR_MS;
        let ledgers = [40, 30, 20, 10, 2, 0].map(|hours| LedgerInfo {
            ledger_id: hours,
            size: Some(1 << 20),
            timestamp: Some(now_ms as i64 - hours * HOUR_MS as i64),
            ..LedgerInfo::default()
        });
        for (retention_hours, retention_mb, ttl_hours, expected) in [
            (-1, -1, None, &[][..]),
            (0, 0, None, &[0]),
            (24, -1, None, &[20]),
            (0, 0, Some(12), &[10, 0]),
            (-1, -1, Some(12), &[]),
            // The last six hours have brought 2 MiB.
            (-1, 5, None, &[40, 30, 20]),
            (-1, 3, None, &[20, 10, 2]),
        ] {
            let retention = Retention::from_policy((retention_hours * 60).max(-1), retention_mb);
            let ttl = ttl_hours.map(|hours| Duration::from_millis(hours * HOUR_MS));
            let found = Vec::from_iter(ending_soon(&ledgers, retention, ttl, now_ms).into_iter().map(|id| id.0));
            assert_eq!(found, expected, "{retention:?} {ttl:?}");
        }
    }
}
