//! The backlog of a subscription in messages. A cursor counts entries, each of which can be a batch.

use std::ops::Range;
use std::sync::Arc;

use managed_ledger::{LedgerLocations, Position};

/// What a subscription has left to consume.
pub struct Backlog {
    pub subscription: Arc<str>,
    pub entries: u64,
    /// Before [`Self::count_from`], it is estimated from the batches that were stored since the topic was opened.
    pub messages: u64,
    pub is_exact: bool,
    /// The topic is known to have transactions. Their markers and aborted messages count as messages here.
    pub has_markers: bool,
    /// The entry whose indexes would improve the estimate.
    pub start: Option<Box<BacklogStart>>,
}

/// The first entry of a backlog, and the log after it.
pub struct BacklogStart {
    pub position: Position,
    pub locations: LedgerLocations,
    /// The messages that are left of it, if some are acknowledged.
    pub(crate) unacked: Option<u64>,
    pub(crate) later_entries: u64,
    pub(crate) is_later_partly_acked: bool,
    pub(crate) next_index: u64,
    /// The indexes that were skipped after a loss.
    pub(crate) skipped: Vec<Range<u64>>,
}

impl Backlog {
    /// Returns the most that [`Self::count_from`] can find.
    pub fn most_messages(&self) -> u64 {
        self.start.as_ref().map_or(0, |start| start.next_index).max(self.messages)
    }

    /// Counts the messages, given the indexes of the first entry. If some later entries are acknowledged, those are
    /// taken to have the average size.
    pub fn count_from(&mut self, first: &Range<u64>) {
        let Some(start) = self.start.take() else { return };
        let gaps =
            start.skipped.iter().map(|gap| gap.end.min(start.next_index).saturating_sub(gap.start.max(first.end)));
        let later = gaps.fold(start.next_index.saturating_sub(first.end), u64::saturating_sub);
        let (size, others) = (first.end - first.start, self.entries.saturating_sub(1));
        let of_first = start.unacked.map_or(size, |unacked| unacked.min(size));
        self.messages = of_first + Self::estimate(others, later, start.later_entries);
        self.is_exact = others == 0 || !start.is_later_partly_acked && [others, later].contains(&start.later_entries);
    }

    /// The messages of `entries`, if they are like `all_entries` that have `all_messages`.
    pub(crate) fn estimate(entries: u64, all_messages: u64, all_entries: u64) -> u64 {
        entries.max((u128::from(entries) * u128::from(all_messages) / u128::from(all_entries.max(1))) as u64)
    }
}
