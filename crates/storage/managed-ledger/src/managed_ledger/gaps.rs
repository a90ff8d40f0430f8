//! Trimming in the middle of the log. Without it, one unacknowledged entry keeps all later ledgers.
//!
//! Such an entry still keeps its own ledger, so a log with gaps has small ones. A ledger with the marker of a transaction
//! stays too, because an earlier message of that transaction would be taken for unfinished and aborted. A ledger that
//! may have a marker is read once to find out.

use super::*;
use crate::config::{Retention, RetentionSize};
use crate::effect::ReadError;
use crate::ledger_list::LedgerSummary;
use crate::limits::has_expired;
use crate::next_index::READ_BY_OFFSET;

/// The size of a small ledger. It doubles with every so many ledgers of the log, so that a backlog needs few.
const SMALL_BYTES: u64 = 4 << 20;
const LEDGERS_PER_DOUBLING: usize = 8;

/// After a burst, a log gets one small ledger per interval, which limits the load on the metadata store.
const BURST_LEDGERS: u64 = 16;
const INTERVAL_MS: u64 = 5000;

/// The delay after a failed search for markers.
const SEARCH_RETRY_MS: u64 = 30_000;

/// The state of a log that may have gaps. Times are in monotonic milliseconds.
#[derive(Default)]
pub(super) struct Gaps {
    /// When a whole burst of rollovers is allowed again.
    rested_ms: u64,
    /// Whether each ledger that has been searched must stay.
    searched: BTreeMap<LedgerId, bool>,
    /// When the next search may start. It is `u64::MAX` while one runs.
    search_at_ms: u64,
}

impl Gaps {
    pub(super) fn count_rollover(&mut self, now: Now) {
        self.rested_ms = self.rested_ms.clamp(now.monotonic_ms, end_of_burst(now)) + INTERVAL_MS;
    }
}

impl ManagedLedger {
    /// From now on, ledgers are small, and are also trimmed while earlier ones stay. This is not stored.
    pub fn allow_gaps(&mut self) {
        self.gaps.get_or_insert_default();
    }

    /// To be called before the marker of a transaction is added.
    pub fn expect_markers(&mut self) {
        self.markers_up_to = LedgerId(i64::MAX);
    }

    /// Whether an open ledger of this size is rolled over to keep it small. It is not if the log has readers without a
    /// durable cursor, which miss what is trimmed before they have read it.
    #[inline]
    pub(super) fn rolls_for_gaps(&self, now: Now, bytes: u64) -> bool {
        self.gaps.as_ref().is_some_and(|gaps| gaps.rested_ms < end_of_burst(now))
            && bytes >= SMALL_BYTES << (self.ledger_list.len() / LEDGERS_PER_DOUBLING).min(32)
            && self.cursors.values().all(|slot| slot.cursor.persistence.is_some())
            && self.property(READ_BY_OFFSET).is_none()
    }

    /// Returns the ledgers after `slowest` that can be trimmed, and starts the search of one that may have a marker.
    pub(super) fn trimmable_after(
        &mut self,
        now: Now,
        slowest: Position,
        retention: Retention,
        out: &mut Effects,
    ) -> Vec<LedgerId> {
        let Some(mut gaps) = self.gaps.take() else { return Vec::new() };
        let mut ledgers = self.consumed_after(slowest, retention, now.unix_ms);
        gaps.searched.retain(|ledger, _| self.ledger_list.get(*ledger).is_some());
        if gaps.search_at_ms <= now.monotonic_ms
            && let Some(&ledger) = ledgers.iter().find(|ledger| !gaps.searched.contains_key(ledger))
            && let Some(part) = self.ledger_list.get(ledger).filter(|_| ledger <= self.markers_up_to)
        {
            gaps.search_at_ms = u64::MAX;
            let last = Position::new(ledger.0, part.entries as i64 - 1);
            run(out, Purpose::Markers(ledger), Work::FindMarker { locations: self.locations([ledger]), last });
        }
        ledgers.retain(|ledger| *ledger > self.markers_up_to || gaps.searched.get(ledger) == Some(&false));
        self.gaps = Some(gaps);
        ledgers
    }

    pub(super) fn on_marker_search(
        &mut self,
        now: Now,
        ledger: LedgerId,
        found: Result<Option<Position>, ReadError>,
        out: &mut Effects,
    ) {
        let Some(gaps) = &mut self.gaps else { return };
        match found {
            Err(error) if error.lost().is_none() => {
                tracing::debug!(managed_ledger = %self.name, %ledger, error = %ErrorChain(&error), "cannot search a ledger for markers, trying again");
                gaps.search_at_ms = now.monotonic_ms + SEARCH_RETRY_MS;
            }
            found => {
                gaps.search_at_ms = 0;
                gaps.searched.insert(ledger, !matches!(found, Ok(None)));
                self.trim(now, out);
            }
        }
    }

    /// Returns the ledgers after `slowest` that retention does not keep, and whose entries every cursor has acknowledged.
    /// Cursors that are not durable count too, because a reader would not notice the gap.
    fn consumed_after(&self, slowest: Position, retention: Retention, unix_ms: u64) -> Vec<LedgerId> {
        let all_acks = || self.cursors.values().map(|slot| &slot.cursor.acks);
        // The ledger of the last entry stays, so that the end of the log never moves back.
        let ends = all_acks().map(|acks| acks.last_ledger()).chain([LedgerId(self.last_confirmed().ledger.0 - 1)]);
        let end = ends.min().unwrap_or(slowest.ledger);
        let keeps_nothing = matches!(retention.size, RetentionSize::Bytes(0));
        let is_released = |part: &LedgerSummary| {
            part.closed_ms.is_some_and(|closed_ms| keeps_nothing || has_expired(retention, closed_ms, unix_ms))
        };
        // The ledgers up to that of the first unacknowledged entry are left to the rules for the start of the log.
        self.ledger_list
            .starting_with(self.ledger_list.following(slowest).ledger)
            .skip(1)
            .take_while(|(ledger, part)| *ledger <= end && is_released(part))
            .take_while(|(ledger, _)| self.kept_after.as_deref().is_none_or(|(kept, _)| *ledger < kept.ledger))
            .take_while(|(ledger, part)| {
                keeps_nothing || Position::new(ledger.0, part.entries as i64 - 1) <= self.expiry_limit
            })
            .filter(|(ledger, part)| all_acks().all(|acks| acks.covers(*ledger, part.entries)))
            .map(|(ledger, _)| ledger)
            .collect()
    }
}

fn end_of_burst(now: Now) -> u64 {
    now.monotonic_ms + BURST_LEDGERS * INTERVAL_MS
}
