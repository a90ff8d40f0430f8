//! The sequence ids that a topic has stored of one producer.

use super::numbering::{Run, SequenceIds, first_overlap, merge_from};

/// How many runs are kept below the last id. Clients put 1000 messages into the batches of one flush by default.
const PAST_RUNS: usize = 512;

/// How many runs are kept in all. A resend of messages beyond them is stored again.
const MAX_RUNS: usize = 8192;

/// The sequence ids that a topic has stored of one producer.
///
/// Invariant: `runs` ascend, and touch neither each other nor `floor`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredIds {
    /// An entry with a higher `sequence_id` is new whatever it contains, as in Pulsar. A producer that starts again
    /// continues after this id, so it may reuse the higher ids of key-based batches.
    pub last: i64,
    /// All ids up to this one are stored, or were left out by the producer.
    floor: i64,
    runs: Vec<Run>,
    /// The latest publish time of the stored copies, if it is known for all of them.
    pub(crate) published_ms: Option<i64>,
    /// The latest time at which their cluster stored one of the originals, if it is known for all of them.
    pub(crate) stored_ms: Option<i64>,
}

impl StoredIds {
    /// Whether the message with this id is stored. It applies only to entries that are not after [`Self::last`].
    pub fn contains(&self, id: i64) -> bool {
        self.contains_all((id, id))
    }

    pub(crate) fn up_to(last: i64) -> Self {
        Self { last, floor: last, runs: Vec::new(), published_ms: None, stored_ms: None }
    }

    pub(crate) fn new(last: i64, floor: i64, runs: &[Run]) -> Self {
        let mut ids = Self { last, floor, runs: Vec::new(), published_ms: None, stored_ms: None };
        ids.insert(runs);
        ids
    }

    /// Returns the floor and the runs, unless the last id says everything.
    pub(crate) fn details(&self) -> Option<(i64, &[Run])> {
        (self.floor != self.last || !self.runs.is_empty()).then_some((self.floor, &self.runs))
    }

    pub(super) fn contains_all(&self, ids: Run) -> bool {
        ids.1 <= self.floor || first_overlap(&self.runs, ids).is_some_and(|run| run.0 <= ids.0 && ids.1 <= run.1)
    }

    pub(super) fn contains_any(&self, ids: Run) -> bool {
        ids.0 <= self.floor || first_overlap(&self.runs, ids).is_some()
    }

    /// Whether a copy has a known position but cannot be one of the stored ones. Its cluster has then been restored from
    /// a backup or set up again, and uses the positions a second time.
    ///
    /// A resend has the times of its first copy, so either time can prove that. The publish time, which a slow
    /// producer's clock sets back, is all that Pulsar's copies have.
    pub(super) fn are_reused_by(&self, copy: &SequenceIds<'_>) -> bool {
        let is_later = |new: Option<i64>, latest: Option<i64>| latest.is_some() && new > latest;
        copy.first <= self.last
            && (is_later(copy.stored_ms, self.stored_ms) || is_later(copy.published_ms, self.published_ms))
    }

    /// Records an entry that has become durable.
    pub(super) fn add(known: &mut Option<Self>, entry: &SequenceIds<'_>) {
        let ids = known.get_or_insert_with(|| Self {
            published_ms: entry.published_ms,
            stored_ms: entry.stored_ms,
            ..Self::up_to(entry.lowest().min(0).saturating_sub(1))
        });
        ids.published_ms = ids.published_ms.zip(entry.published_ms).map(|(before, new)| before.max(new));
        ids.stored_ms = ids.stored_ms.zip(entry.stored_ms).map(|(before, new)| before.max(new));
        let is_overtaken = entry.first <= ids.last;
        ids.last = ids.last.max(entry.last);
        if !entry.runs.is_empty() {
            ids.insert(&entry.runs);
        } else if is_overtaken {
            // Other batches that were overtaken with it may have lower ids.
            ids.insert(&[(entry.first, entry.last)]);
        } else {
            ids.raise_floor(entry.last);
        }
    }

    /// Forgets the ids above the last one, if a producer whose connection begins with this entry may give them to other
    /// messages. Clients resend in order, so that producer resends nothing that is stored.
    #[cold]
    pub(super) fn begin_with(&mut self, entry: &SequenceIds<'_>) {
        // A delayed message does not tell with which id the open batches begin.
        if entry.first > self.last && (entry.is_delayed() || self.contains(entry.first)) {
            self.floor = self.floor.min(self.last);
            self.runs.retain(|run| run.0 <= self.last);
            if let Some(run) = self.runs.last_mut() {
                run.1 = run.1.min(self.last);
            }
        }
    }

    /// Records an entry that was read from the log.
    pub(super) fn replay(known: &mut Option<Self>, entry: &SequenceIds<'_>) {
        if entry.is_continued {
            return;
        }
        // The log does not show where a connection began, so nothing proves that the batches which this message has
        // overtaken have unused ids.
        if let Some(ids) = known.as_mut().filter(|_| entry.is_delayed()) {
            ids.begin_with(entry);
        }
        // The log has what seems a duplicate if a forgotten producer has restarted its sequence.
        if known.as_ref().is_some_and(|ids| entry.first <= ids.last && ids.contains(entry.lowest())) {
            *known = Some(Self {
                published_ms: entry.published_ms,
                stored_ms: entry.stored_ms,
                ..Self::new(entry.last, entry.lowest().saturating_sub(1), &[])
            });
        }
        Self::add(known, entry);
    }

    pub(super) fn raise_floor(&mut self, floor: i64) {
        self.floor = self.floor.max(floor);
        let reached = self.runs.partition_point(|run| run.0 <= self.floor.saturating_add(1));
        if reached > 0 {
            self.floor = self.floor.max(self.runs[reached - 1].1);
            self.runs.drain(..reached);
        }
    }

    fn insert(&mut self, runs: &[Run]) {
        let Some(lowest) = runs.iter().map(|run| run.0).min() else { return };
        let untouched = self.runs.partition_point(|run| run.1.saturating_add(1) < lowest);
        self.runs.extend_from_slice(&runs[..runs.len().min(MAX_RUNS)]);
        merge_from(&mut self.runs, untouched);
        // Old gaps are closed many at a time, because that moves all runs.
        let past = self.runs.partition_point(|run| run.1 <= self.last);
        self.raise_floor(if past > 2 * PAST_RUNS { self.runs[past - PAST_RUNS].1 } else { self.floor });
        self.runs.truncate(MAX_RUNS);
    }
}
