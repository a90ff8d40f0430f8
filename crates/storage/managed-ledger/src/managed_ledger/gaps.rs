//! Trimming in the middle of the log. Without it, one unacknowledged entry keeps all later ledgers.
//!
//! The ledger of such an entry is [thinned](super::carrying) once it is closed, so a log with gaps has small ledgers. One
//! with the marker of a transaction stays whole, because an earlier message of that transaction would be taken for
//! unfinished and aborted. A ledger that may have a marker is read once to find out.

use super::cursors::CursorSlot;
use super::*;
use crate::config::{Carrying, Retention};
use crate::effect::ReadError;
use crate::next_index::{HAS_LOG_CONFIGS, READ_BY_OFFSET};

/// The size of a small ledger. It doubles with every so many whole ledgers of the log, so that a backlog needs few.
const SMALL_BYTES: u64 = 4 << 20;
const LEDGERS_PER_DOUBLING: usize = 8;

/// It also doubles with every so many thinned ledgers, but only a few times.
const THINNED_PER_DOUBLING: usize = 128;
const MAX_DOUBLINGS_FOR_THINNED: usize = 4;

/// The cursor of a topic that has a compacted ledger.
const COMPACTION_CURSOR: &str = "__compaction";

/// After a burst, a log gets one small ledger per interval, which limits the load on the metadata store.
const BURST_LEDGERS: u64 = 16;
const INTERVAL_MS: u64 = 5000;

/// The delay after a failed search for markers.
const SEARCH_RETRY_MS: u64 = 30_000;

/// Decides which ledgers are trimmed after the slowest mark-delete position, and keeps ledgers small for that.
///
/// Invariant: no ledger up to `markers_up_to` is trimmed there before a search has found no marker in it.
pub(super) struct Gaps {
    /// The last ledger that may hold the marker of a transaction. Those of earlier owners all may.
    markers_up_to: LedgerId,
    /// It exists only once the log may have gaps.
    state: Option<Box<State>>,
}

/// The state of a log that may have gaps. Times are in monotonic milliseconds.
#[derive(Default)]
struct State {
    /// See [`ManagedLedger::allow_gaps`].
    is_queue: bool,

    /// When a whole burst of rollovers is allowed again.
    rested_ms: u64,
    /// Whether each ledger that has been searched must stay.
    searched: BTreeMap<LedgerId, bool>,
    /// When the next search may start. It is `u64::MAX` while one runs.
    search_at_ms: u64,
}

/// Answers what the cursors keep in the middle of a log.
pub(super) struct Keepers<'a> {
    pub log: &'a Log,
    pub cursors: &'a Cursors,
    is_queue: bool,
}

impl ManagedLedger {
    /// From now on, ledgers are small, and are also trimmed or thinned while earlier ones stay. This is not stored.
    pub fn allow_gaps(&mut self) {
        self.gaps.state.get_or_insert_default().is_queue = true;
    }

    /// To be called before the marker of a transaction is added.
    pub fn expect_markers(&mut self) {
        self.gaps.markers_up_to = LedgerId(i64::MAX);
    }

    /// Works like [`Self::stats`], but the size of each ledger leaves out the share of its entries that is acknowledged
    /// after the slowest mark-delete position, and is freed in a log with gaps. A backlog quota counts these sizes.
    #[must_use]
    pub fn backlog_stats(&self) -> Stats {
        let mut stats = self.stats();
        let keepers = self.gaps.keepers(&self.log, &self.cursors);
        let Some(slowest) = self.cursors.slowest_durable().filter(|_| self.gaps.are_possible() && keepers.may_thin())
        else {
            return stats;
        };
        for (listed, (ledger, part)) in stats.ledgers.iter_mut().zip(self.log.ledger_list.iter()) {
            let end = Position { ledger, entry: EntryId(i64::MAX) };
            let after = |position: Position| {
                self.log.ledger_list.count(position.max(Position { ledger, entry: EntryId::NONE }), end)
            };
            let durable = self.cursors.slots().filter(|slot| slot.is_durable());
            let wanted = durable.map(|slot| match slot.acks() {
                acks if keepers.leaves_gaps(slot) => acks.unacked_count(ledger, part),
                acks => after(acks.mark_delete()),
            });
            if let all @ 1.. = after(slowest) {
                let wanted = wanted.sum::<u64>().min(all);
                listed.bytes = (u128::from(part.bytes) * u128::from(wanted) / u128::from(all)) as u64;
            }
        }
        stats
    }
}

impl Gaps {
    /// `last` is the last ledger that an earlier owner has written.
    pub(super) fn new(last: LedgerId) -> Gaps {
        Gaps { markers_up_to: last, state: None }
    }

    pub(super) fn are_possible(&self) -> bool {
        self.state.is_some()
    }

    pub(super) fn may_have_markers(&self, ledger: LedgerId) -> bool {
        ledger <= self.markers_up_to
    }

    pub(super) fn keepers<'a>(&self, log: &'a Log, cursors: &'a Cursors) -> Keepers<'a> {
        Keepers { log, cursors, is_queue: self.state.as_ref().is_some_and(|state| state.is_queue) }
    }

    /// Creates the state for gaps when a cursor first has some.
    pub(super) fn notice(&mut self, log: &Log, cursors: &Cursors) {
        let keepers = self.keepers(log, cursors);
        let has_gaps = |slot: &CursorSlot| slot.acks().acked_entries() > 0 && keepers.leaves_gaps(slot);
        if self.state.is_none() && cursors.slots().any(has_gaps) {
            self.state = Some(Box::default());
        }
    }

    pub(super) fn count_rollover(&mut self, now: Now) {
        if let Some(state) = &mut self.state {
            state.rested_ms = state.rested_ms.clamp(now.monotonic_ms, end_of_burst(now)) + INTERVAL_MS;
        }
    }

    /// Whether the open ledger is rolled over to keep it small. Readers without a durable cursor miss what is trimmed before
    /// they have read it. So with one, and in a log that is no queue, it is only if half a small ledger would be freed.
    #[inline]
    pub(super) fn wants_rollover(&self, now: Now, log: &Log, cursors: &Cursors) -> bool {
        if self.state.as_ref().is_none_or(|state| state.rested_ms >= end_of_burst(now)) {
            return false;
        }
        let Some((ledger, open)) = log.ledger_list.newest().filter(|(_, part)| part.closed_ms.is_none()) else {
            return false;
        };
        let keepers = self.keepers(log, cursors);
        let is_large = || {
            let thinned = log.ledger_list.thinned();
            let doublings = (log.ledger_list.len() - thinned) / LEDGERS_PER_DOUBLING
                + (thinned / THINNED_PER_DOUBLING).min(MAX_DOUBLINGS_FOR_THINNED);
            open.bytes >= SMALL_BYTES << doublings.min(32)
        };
        let has_large_gaps = |slot: &CursorSlot| {
            keepers.leaves_gaps(slot) && open.bytes / open.entries * slot.acks().acked_in(ledger) >= SMALL_BYTES / 2
        };
        is_large()
            && log.properties.get(READ_BY_OFFSET).is_none()
            && (keepers.is_queue && cursors.are_all_durable()
                || cursors.slots().any(has_large_gaps) && keepers.may_thin())
    }

    /// Returns the ledgers after `slowest` that can be trimmed, and starts the search of one that may have a marker.
    pub(super) fn trimmable_after(
        &mut self,
        now: Now,
        keepers: &Keepers<'_>,
        trimmer: &Trimmer,
        slowest: Position,
        retention: Retention,
        out: &mut Effects,
    ) -> Vec<LedgerId> {
        let Some(gaps) = self.state.as_mut().filter(|state| state.is_queue || keepers.may_thin()) else {
            return Vec::new();
        };
        let log = keepers.log;
        let mut ledgers = keepers.consumed_after(trimmer, slowest, retention, now.agreed_ms());

        // A ledger was searched before it was thinned.
        let may_have_markers =
            |ledger: &LedgerId| *ledger <= self.markers_up_to && log.ledger_list.get_thinned(*ledger).is_none();
        gaps.searched.retain(|ledger, _| log.ledger_list.get(*ledger).is_some());
        if gaps.search_at_ms <= now.monotonic_ms
            && let Some(&ledger) =
                ledgers.iter().find(|ledger| may_have_markers(ledger) && !gaps.searched.contains_key(ledger))
            && let Some(part) = log.ledger_list.get(ledger)
        {
            gaps.search_at_ms = u64::MAX;
            let last = Position::new(ledger.0, part.entries as i64 - 1);
            run(out, Purpose::Markers(ledger), Work::FindMarker { locations: log.locations([ledger]), last });
        }
        ledgers.retain(|ledger| !may_have_markers(ledger) || gaps.searched.get(ledger) == Some(&false));

        ledgers
    }

    /// Handles the end of a search. Returns whether it had a result.
    pub(super) fn on_marker_search(
        &mut self,
        now: Now,
        ledger: LedgerId,
        found: Result<Option<Position>, ReadError>,
        log: &Log,
    ) -> bool {
        let Some(gaps) = &mut self.state else { return false };
        match found {
            Err(error) if error.lost().is_none() => {
                tracing::debug!(managed_ledger = %log.name, %ledger, error = %ErrorChain(&error), "cannot search a ledger for markers, trying again");
                gaps.search_at_ms = now.monotonic_ms + SEARCH_RETRY_MS;
                false
            }
            found => {
                gaps.search_at_ms = 0;
                gaps.searched.insert(ledger, !matches!(found, Ok(None)));
                true
            }
        }
    }
}

impl Keepers<'_> {
    /// Whether ledgers may be thinned. Readers by offset and of a compacted ledger have positions that no cursor shows.
    pub(super) fn may_thin(&self) -> bool {
        self.log.config.carrying != Carrying::Never
            && self.log.config.required_cursor.is_none()
            && !self.log.is_shadow()
            && [READ_BY_OFFSET, HAS_LOG_CONFIGS].iter().all(|key| self.log.properties.get(key).is_none())
            && self.cursors.named(COMPACTION_CURSOR).is_none()
    }

    /// Whether the acknowledgements after the cursor's mark-delete position may free anything.
    fn leaves_gaps(&self, slot: &CursorSlot) -> bool {
        slot.allows_gaps() || self.log.config.carrying == Carrying::Always || self.is_queue
    }

    /// Returns the ledgers after `slowest` that retention does not keep, and whose entries every cursor has acknowledged.
    /// Cursors that are not durable count too, because a reader would not notice the gap.
    fn consumed_after(
        &self,
        trimmer: &Trimmer,
        slowest: Position,
        retention: Retention,
        unix_ms: u64,
    ) -> Vec<LedgerId> {
        let (first, end) = (self.log.ledger_list.following(slowest).ledger, self.end_of_gaps());
        let is_consumed =
            |ledger, part| self.cursors.slots().all(|slot| slot.acks().unacked_runs(ledger, part).next().is_none());
        // The ledger of the first unacknowledged entry is left to the rules for the start of the log.
        trimmer
            .released_from(self.log, slowest, retention, unix_ms)
            .take_while(|(ledger, _)| *ledger <= end)
            .filter(|&(ledger, part)| ledger != first && is_consumed(ledger, part))
            .map(|(ledger, _)| ledger)
            .collect()
    }

    /// Returns the last ledger in which every cursor has acknowledged something that may be freed, or has passed.
    pub(super) fn end_of_gaps(&self) -> LedgerId {
        let ends = self.cursors.slots().map(|slot| match slot.acks() {
            acks if self.leaves_gaps(slot) => acks.last_ledger(),
            acks => acks.mark_delete().ledger,
        });
        ends.min().unwrap_or(Position::EARLIEST.ledger)
    }
}

fn end_of_burst(now: Now) -> u64 {
    now.monotonic_ms + BURST_LEDGERS * INTERVAL_MS
}
