//! What changes for a managed ledger whose messages are confirmed from memory. `docs/decisions/write-cache.md` has the
//! argument.
//!
//! A confirmed entry is *synced* once it and all earlier ones are durable. Readers get it before that.
//!
//! # Invariants
//!
//! - Nothing that the managed ledger stores refers to an entry that is not synced: writes of cursors and of the node wait.
//! - The open ledger is left only when all its entries are synced. If its writer fails before, the managed ledger is
//!   fenced, and the next opening rebuilds all state from what recovery finds.

use pulsar_proto::entry_facts::is_relied_on;

use super::*;

/// Hulse's property with the [`LostTails`], as `count:unix_ms:ledger:entry`.
const LOST_TAILS: &str = "hulse.lost-tails-1";

/// How long a possible loss counts as recent, and so keeps its alert open.
const RECENT_MS: u64 = 24 * 60 * 60 * 1000;

/// See [`ManagedLedger::write_cache_stats`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteCacheStats {
    /// The value of [`ManagedLedgerConfig::write_cache_ms`].
    pub window_ms: u32,
    /// Whether the open ledger confirms from memory.
    pub is_active: bool,
    pub unsynced_entries: u64,
    pub lost_tails: Option<LostTails>,
}

/// How often the log was recovered after so many crashes that confirmed entries may be gone, and the last such case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostTails {
    pub count: u64,
    pub noticed_unix_ms: u64,
    /// The last entry that recovery found.
    pub after: Position,
}

/// Holds back writes that may refer to entries which are not synced. It has the open ledger, if there is one.
pub(in crate::managed_ledger) struct SyncBarrier<'a>(Option<&'a mut Appender>);

impl ManagedLedger {
    /// Returns `None` if the log neither is to have a write cache nor may have lost entries of one.
    #[must_use]
    pub fn write_cache_stats(&self) -> Option<WriteCacheStats> {
        let (is_wanted, lost_tails) =
            (self.log.config.wants_write_cache(), self.log.properties.get(LOST_TAILS).and_then(LostTails::parse));
        (is_wanted || lost_tails.is_some()).then(|| WriteCacheStats {
            window_ms: self.log.config.write_cache_ms,
            is_active: is_wanted
                && matches!(&self.writer.writing, Writing::Open { appender, .. } if appender.has_write_cache()),
            unsynced_entries: self.writer.unsynced(),
            lost_tails,
        })
    }
}

impl Writer {
    /// The number of confirmed entries that are not synced.
    pub(super) fn unsynced(&self) -> u64 {
        if let Writing::Open { appender, .. } = &self.writing { appender.unsynced() } else { 0 }
    }

    #[inline]
    pub(in crate::managed_ledger) fn barrier(&mut self) -> SyncBarrier<'_> {
        SyncBarrier(if let Writing::Open { appender, .. } = &mut self.writing { Some(appender) } else { None })
    }

    /// Acts on the last event of the open ledger's writer: starts the writes that have waited, and gives up if needed.
    pub(super) fn follow_write_cache(&mut self, out: &mut Effects) -> Result<(), Fence> {
        let Writing::Open { appender, .. } = &mut self.writing else { return Ok(()) };
        let synced = appender.last_synced();
        while appender.after_sync.front().is_some_and(|(awaited, _)| *awaited <= synced) {
            out.extend(appender.after_sync.pop_front().map(|(_, write)| write));
        }
        if appender.unsynced() > 0 && appender.has_failed() {
            let ledger = appender.ledger();
            return Err(Fence(format!(
                "ledger {ledger} failed before its last entries were synced, and needs recovery"
            )));
        }
        Ok(())
    }
}

impl SyncBarrier<'_> {
    /// Holds back the writes that follow the first `earlier_effects` in `out`, until all entries that are confirmed by now
    /// are synced.
    #[inline]
    pub(in crate::managed_ledger) fn delay_until_synced(&mut self, earlier_effects: usize, out: &mut Effects) {
        if out.len() > earlier_effects
            && let Some(appender) = &mut self.0
            && appender.unsynced() > 0
        {
            let is_write = |effect: &mut Effect| matches!(effect, Effect::Append { .. } | Effect::Run(_));
            let last = appender.last_confirmed();
            appender.after_sync.extend(out.extract_if(earlier_effects.., is_write).map(|write| (last, write)));
        }
    }
}

impl LostTails {
    /// Whether the last case was noticed less than a day ago.
    #[must_use]
    pub fn is_recent(&self, now: Now) -> bool {
        now.unix_ms.saturating_sub(self.noticed_unix_ms) < RECENT_MS
    }

    fn parse(text: &str) -> Option<LostTails> {
        let numbers: Vec<i64> = text.split(':').map(|number| number.parse().ok()).collect::<Option<_>>()?;
        let [count, noticed_ms, ledger, entry] = numbers[..] else { return None };
        let (count, noticed_unix_ms) = (count.try_into().ok()?, noticed_ms.try_into().ok()?);
        Some(LostTails { count, noticed_unix_ms, after: Position::new(ledger, entry) })
    }
}

/// Returns the window of [`ledger::LedgerWriter::add_cached`] for a client's block. It is 0 for one that must be synced.
pub(super) fn window_ms(config: &ManagedLedgerConfig, block: &[u8]) -> u32 {
    if is_relied_on(block) { 0 } else { config.write_cache_ms }
}

/// Reports that confirmed entries after `after` may be lost, in the log and in the properties of the node.
pub(in crate::managed_ledger) fn record_lost_tail(
    name: &str,
    properties: &mut Vec<KeyValue>,
    after: Position,
    now: Now,
) {
    tracing::warn!(
        managed_ledger = name,
        %after,
        "several bookies have crashed; the last messages that were confirmed from their write caches may be lost"
    );
    let earlier = properties.extract_if(.., |property| property.key == LOST_TAILS).last();
    let count = earlier.and_then(|earlier| LostTails::parse(&earlier.value)).map_or(0, |earlier| earlier.count) + 1;
    let value = format!("{count}:{}:{}:{}", now.unix_ms, after.ledger.0, after.entry.0);
    properties.push(KeyValue { key: LOST_TAILS.to_owned(), value });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_tails_are_counted_and_the_last_is_kept() {
        let (mut properties, golden) = (Vec::new(), "2:1700000000000:9:41");
        let now = Now { unix_ms: 1_700_000_000_000, ..Now::default() };
        record_lost_tail("t", &mut properties, Position::new(3, 0), now);
        record_lost_tail("t", &mut properties, Position::new(9, 41), now);
        assert_eq!(properties, [KeyValue { key: "hulse.lost-tails-1".into(), value: golden.into() }]);
        let expected = LostTails { count: 2, noticed_unix_ms: now.unix_ms, after: Position::new(9, 41) };
        assert_eq!(LostTails::parse(golden), Some(expected));

        let is_recent_after = |hours: u64| expected.is_recent(Now { unix_ms: now.unix_ms + hours * 3_600_000, ..now });
        assert_eq!([0, 23, 24].map(is_recent_after), [true, true, false]);
    }
}
