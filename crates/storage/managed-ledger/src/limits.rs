//! Pure functions that decide when a ledger is rolled over and which consumed ledgers are trimmed.

use std::time::Duration;

use bookkeeper_proto::LedgerId;

use crate::config::{ManagedLedgerConfig, Retention, RetentionSize, RetentionTime};
use crate::ledger_list::{LedgerList, LedgerSummary};
use crate::position::Position;

/// Returns whether the open ledger should be rolled over. It must be non-empty, have reached a limit (entries, bytes or
/// age), and be older than the minimum age, if one is set.
pub(crate) fn rollover_is_due(config: &ManagedLedgerConfig, entries: u64, bytes: u64, age: Duration) -> bool {
    let too_old = !config.max_rollover_time.is_zero() && age >= config.max_rollover_time;
    let full = entries >= config.max_entries_per_ledger || bytes >= config.max_bytes_per_ledger || too_old;
    let old_enough = config.min_rollover_time.is_zero() || age > config.min_rollover_time;
    entries > 0 && full && old_enough
}

/// Returns the ledgers to delete, oldest first. `slowest` is the mark-delete position of the slowest durable cursor, or
/// `None` if there is no durable cursor. The last ledger stays if it is empty, because deleting it would free nothing.
///
/// A closed, consumed ledger is deleted if it is older than the retention time, or if the topic still has the retention
/// size without it and the ledgers chosen before it. The search ends at the first ledger that stays.
pub(crate) fn trimmable(
    ledger_list: &LedgerList,
    slowest: Option<Position>,
    retention: Retention,
    unix_ms: u64,
) -> Vec<LedgerId> {
    let count = ledger_list.len() - usize::from(ledger_list.newest().is_some_and(|(_, part)| part.entries == 0));
    let total = std::cell::LazyCell::new(|| ledger_list.bytes());
    let mut chosen_bytes = 0;
    let mut chosen = Vec::new();
    for (ledger, part) in ledger_list.iter().take(count) {
        let Some(closed_ms) = part.closed_ms else { break };
        let consumed = slowest.is_none_or(|mark_delete| {
            ledger < mark_delete.ledger
                || ledger == mark_delete.ledger && mark_delete.entry.0 + 1 >= part.entries as i64
        });
        let expired = has_expired(retention, closed_ms, unix_ms);
        let over_quota = match retention.size {
            RetentionSize::Unlimited => false,
            RetentionSize::Bytes(quota) => *total - (chosen_bytes + part.bytes) >= quota,
        };
        if !consumed || !(expired || over_quota) {
            break;
        }
        chosen_bytes += part.bytes;
        chosen.push(ledger);
    }
    chosen
}

/// Returns how many consumed ledgers would be trimmed at `unix_ms`. `closed` has the time at which each was closed and its
/// bytes, oldest first, and an open ledger of `open_bytes` follows them. This is a forecast, and permits nothing.
pub fn trimmable_count(closed: &[(u64, u64)], open_bytes: u64, retention: Retention, unix_ms: u64) -> usize {
    let mut ledger_list = LedgerList::default();
    let all = closed.iter().map(|&(closed_ms, bytes)| (Some(closed_ms), bytes)).chain([(None, open_bytes)]);
    for (id, (closed_ms, bytes)) in (0..).zip(all) {
        ledger_list.insert(LedgerId(id), LedgerSummary { entries: 1, bytes, closed_ms, ..LedgerSummary::default() });
    }
    trimmable(&ledger_list, None, retention, unix_ms).len()
}

/// Whether a ledger that was closed at `closed_ms` is older than the retention time.
pub(crate) fn has_expired(retention: Retention, closed_ms: u64, unix_ms: u64) -> bool {
    match retention.time {
        RetentionTime::Unlimited => false,
        RetentionTime::For(time) => time.is_zero() || u128::from(unix_ms.saturating_sub(closed_ms)) > time.as_millis(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollover() {
        let config = ManagedLedgerConfig::default();
        let no_minimum = ManagedLedgerConfig { min_rollover_time: Duration::ZERO, ..config.clone() };
        let no_age = ManagedLedgerConfig { max_rollover_time: Duration::ZERO, ..config.clone() };
        let minutes = |minutes: u64| Duration::from_secs(minutes * 60);
        let mb = 1 << 20;
        for (config, entries, bytes, age, due) in [
            (&config, 50_000, 0, minutes(11), true),
            (&config, 50_000, 0, minutes(10), false), // The age must exceed the minimum, not just equal it.
            (&config, 49_999, 0, minutes(11), false),
            (&config, 1, 2048 * mb, minutes(11), true),
            (&config, 1, 2047 * mb, minutes(239), false),
            (&config, 1, 1, minutes(240), true),
            (&config, 0, 0, minutes(999), false),
            (&no_minimum, 50_000, 0, minutes(0), true),
            (&no_age, 1, 1, minutes(9999), false),
        ] {
            assert_eq!(rollover_is_due(config, entries, bytes, age), due, "{entries} entries, {bytes} bytes, {age:?}");
        }
    }

    /// Checks trimming with ledgers 1, 2 and 3 closed 30, 20 and 10 minutes ago, and ledger 4 open. Each has 10 MB.
    fn check(slowest: Option<(i64, i64)>, minutes: i64, mb: i64, expected: &[i64]) {
        let now_ms = 100 * 60_000;
        let mut ledger_list = LedgerList::default();
        for (ledger, age) in [(1, Some(30)), (2, Some(20)), (3, Some(10)), (4, None)] {
            let closed_ms = age.map(|age: u64| now_ms - age * 60_000);
            ledger_list.insert(
                LedgerId(ledger),
                LedgerSummary { entries: 5, bytes: 10 << 20, closed_ms, ..LedgerSummary::default() },
            );
        }
        let slowest = slowest.map(|(ledger, entry)| Position::new(ledger, entry));
        let chosen = trimmable(&ledger_list, slowest, Retention::from_policy(minutes, mb), now_ms);
        let expected: Vec<_> = expected.iter().copied().map(LedgerId).collect();
        assert_eq!(chosen, expected, "slowest {slowest:?}, {minutes} min, {mb} MB");
    }

    #[test]
    fn retention() {
        // Without retention, ledgers are deleted once consumed.
        check(Some((3, 4)), 0, 0, &[1, 2, 3]);
        check(Some((3, 3)), 0, 0, &[1, 2]);
        check(Some((4, 2)), 0, 0, &[1, 2, 3]);
        check(Some((1, 3)), 0, 0, &[]);
        check(Some((0, -1)), 0, 0, &[]);
        // No durable cursor: all closed ledgers are candidates.
        check(None, 0, 0, &[1, 2, 3]);
        // Unlimited retention keeps everything.
        check(None, -1, -1, &[]);
        // Only the time limit is set.
        check(None, 15, -1, &[1, 2]);
        check(None, 30, -1, &[]);
        check(Some((2, 0)), 15, -1, &[1]);
        // Only the size limit is set: the remaining ledgers must hold at least the quota.
        check(None, -1, 20, &[1, 2]);
        check(None, -1, 21, &[1]);
        check(None, -1, 100, &[]);
        // Either limit suffices.
        check(None, 25, 20, &[1, 2]);
        check(None, 15, 100, &[1, 2]);
    }
}
