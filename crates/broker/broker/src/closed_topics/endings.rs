//! Estimates which ledgers of a topic will soon be deleted, so that nobody copies them in vain. It permits nothing.

use std::time::Duration;

use bookkeeper_proto::LedgerId;
use managed_ledger::formats::LedgerInfo;
use managed_ledger::{Retention, trimmable_count};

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
    let closed = Vec::from_iter(ledgers.iter().map(|it| (closed_ms(it), it.size.unwrap_or(0).max(0) as u64)));
    let closed_by = |unix_ms: u64| closed.partition_point(|(closed_ms, _)| *closed_ms <= unix_ms);
    // The topic is taken to grow as it has done lately.
    let recent_bytes = closed[closed_by(now_ms.saturating_sub(SOON_MS))..].iter().map(|(_, bytes)| bytes).sum();
    let past_ms = now_ms.saturating_sub(TRIMMING_MS);
    let future_ms = now_ms + SOON_MS;
    let released = trimmable_count(&closed[..closed_by(past_ms)], 0, retention, past_ms)
        ..trimmable_count(&closed, recent_bytes, retention, future_ms);
    let expired = ttl.map_or(0..0, |ttl| {
        let expired_by = |unix_ms: u64| closed_by(unix_ms.saturating_sub(ttl.as_millis() as u64));
        released.start.min(expired_by(past_ms))..released.end.min(expired_by(future_ms))
    });
    let ends_soon = |(index, ledger): &(usize, &LedgerInfo)| {
        let is_offloaded = ledger.offload_context.as_ref().is_some_and(|context| context.complete == Some(true));
        is_offloaded || released.contains(index) || expired.contains(index)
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
