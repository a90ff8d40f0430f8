//! Predicts when a managed ledger that nobody uses has a ledger to delete or offload, so that it can be closed until then.

use std::time::Duration;

use super::ManagedLedger;
use crate::config::{ManagedLedgerConfig, RetentionSize, RetentionTime};
use crate::ledger_list::LedgerList;
use crate::position::Position;

impl ManagedLedger {
    /// Returns when retention or offloading next has work if nothing is added or acknowledged, in Unix milliseconds.
    /// The time may have passed. It only schedules a look, and permits no deletion.
    #[must_use]
    pub fn next_upkeep_ms(&self) -> Option<u64> {
        if self.log.is_shadow() {
            return None;
        }
        let age = self.log.config.max_rollover_time;
        let rollover_ms = (!age.is_zero()).then(|| after(self.writer.ledger_created_ms(), age));
        // The last ledger of a terminated topic is never deleted.
        let stays = self.log.terminated.is_some() && self.log.ledger_list.len() == 1;
        let trim_ms =
            next_trim_ms(&self.log.ledger_list, &self.log.config, self.cursors.slowest_durable(), rollover_ms);
        trim_ms
            .filter(|_| !stays)
            .into_iter()
            .chain(next_offload_ms(&self.log.ledger_list, &self.log.config, rollover_ms))
            .min()
    }
}

/// `rollover_ms` is when the open ledger is due to be closed. Its retention time begins only then.
pub(crate) fn next_trim_ms(
    list: &LedgerList,
    config: &ManagedLedgerConfig,
    slowest: Option<Position>,
    rollover_ms: Option<u64>,
) -> Option<u64> {
    let (ledger, oldest) = list.iter().find(|(_, part)| part.entries > 0)?;
    if slowest.is_some_and(|slowest| slowest < Position::new(ledger.0, oldest.entries as i64 - 1)) {
        return None;
    }
    let kept = match (config.retention.size, config.retention.time) {
        (RetentionSize::Bytes(quota), _) if list.bytes() - oldest.bytes >= quota => Duration::ZERO,
        (_, RetentionTime::For(time)) => time,
        (_, RetentionTime::Unlimited) => return None,
    };
    oldest.closed_ms.map(|closed_ms| after(closed_ms, kept)).or(rollover_ms)
}

fn next_offload_ms(list: &LedgerList, config: &ManagedLedgerConfig, rollover_ms: Option<u64>) -> Option<u64> {
    let (config, mut bytes) = (&config.offload, 0);
    let times_ms =
        list.iter().rev().filter(|(_, part)| part.entries > 0 && part.remainder.is_none()).filter_map(|(_, part)| {
            bytes += part.bytes;
            if let Some(copy) = part.offloaded() {
                let lag = config.deletion_lag.filter(|_| !copy.bookkeeper_deleted())?;
                return Some(after(copy.timestamp() as u64, lag));
            }
            let is_over = config.threshold_bytes.is_some_and(|threshold| bytes > threshold);
            let kept =
                is_over.then_some(Duration::ZERO).or(config.threshold_age).filter(|_| config.store.has_driver())?;
            part.closed_ms.map(|closed_ms| after(closed_ms, kept)).or(rollover_ms)
        });
    times_ms.min()
}

/// Returns the millisecond that is `time` after `at_ms`, or `u64::MAX` if that is out of range.
pub fn after(at_ms: u64, time: Duration) -> u64 {
    at_ms.saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use bookkeeper_proto::LedgerId;

    use super::*;
    use crate::config::Retention;
    use crate::ledger_list::LedgerSummary;

    #[test]
    fn only_a_consumed_ledger_with_a_limited_retention_becomes_due() {
        let second = Retention { time: RetentionTime::For(Duration::from_secs(1)), size: RetentionSize::Unlimited };
        let for_ever = Retention { time: RetentionTime::Unlimited, ..second };
        for (closed_ms, acked, retention, expected) in [
            (Some(5), None, second, Some(1005)),
            (Some(5), Some(2), second, Some(1005)),
            (Some(5), Some(1), second, None),
            (Some(5), Some(2), Retention::default(), Some(5)),
            (None, Some(2), second, Some(77)),
            (None, Some(2), for_ever, None),
        ] {
            let mut list = LedgerList::default();
            list.insert(LedgerId(1), LedgerSummary { entries: 3, bytes: 30, closed_ms, ..LedgerSummary::default() });
            let config = ManagedLedgerConfig { retention, ..ManagedLedgerConfig::default() };
            assert_eq!(next_trim_ms(&list, &config, acked.map(|entry| Position::new(1, entry)), Some(77)), expected);
        }
    }
}
