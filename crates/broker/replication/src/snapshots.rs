//! Pulsar's protocol for carrying a mark-delete position to other clusters.
//!
//! A cluster writes a request into the topic. Each other cluster responds with the position of its last entry. The
//! response travels behind that cluster's earlier messages, so when it is stored here, they are too. A subscription
//! that has acknowledged everything up to the response has therefore acknowledged everything that the other cluster had
//! up to the position in it.
//!
//! With three or more clusters, that position may also cover messages of a third cluster that have not arrived here. A
//! second round of requests waits for those. It has an id of its own, so that a repeated response to the first round
//! cannot be taken for a response to the second.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use managed_ledger::Position;

use crate::markers::Marker;

/// How often a snapshot is tried again without new messages. A cluster that does not replicate back never responds.
const MAX_RETRIES: u32 = 3;

/// A local position, and the positions in the other clusters that a subscription may pass once it has passed that one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    pub local: Position,
    pub remote: BTreeMap<String, Position>,
}

/// The settings of the snapshot protocol.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotSettings {
    /// The minimum time between the starts of two snapshots.
    pub interval_ms: u64,
    /// A snapshot that is not complete after this time is abandoned.
    pub timeout_ms: u64,
    /// The number of completed snapshots to keep for each subscription.
    pub max_cached: usize,
}

/// What has become of a topic's snapshots since they were last counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotCounts {
    /// The snapshots that are started and not complete now.
    pub pending: u64,
    /// The snapshots that have timed out, or that a later one has overtaken.
    pub abandoned: u64,
    /// When the snapshot that was completed last had been started, in monotonic milliseconds.
    pub completed_since_ms: Option<u64>,
}

/// The snapshots that this cluster has started and not completed.
pub(crate) struct Rounds {
    settings: SnapshotSettings,
    open: VecDeque<Round>,
    /// Distinguishes the ids from those of the topic's earlier owners.
    id_prefix: String,
    started: u64,
    /// The earliest monotonic time for the next start.
    next_ms: u64,
    /// Whether there are messages that no started snapshot covers.
    is_wanted: bool,
    retries: u32,
    counts: SnapshotCounts,
}

struct Round {
    id: String,
    started_ms: u64,
    /// The clusters whose response to `id` is missing.
    missing: BTreeSet<String>,
    /// The positions from the first round.
    remote: BTreeMap<String, Position>,
    needs_second: bool,
}

impl Rounds {
    pub(crate) fn new(settings: SnapshotSettings, id_prefix: String) -> Self {
        let (open, counts) = Default::default();
        Self { settings, open, id_prefix, started: 0, next_ms: 0, is_wanted: false, retries: 0, counts }
    }

    pub(crate) fn take_counts(&mut self) -> SnapshotCounts {
        SnapshotCounts { pending: self.open.len() as u64, ..std::mem::take(&mut self.counts) }
    }

    /// Notes that the topic has messages that no snapshot covers.
    pub(crate) fn want(&mut self) {
        (self.is_wanted, self.retries) = (true, 0);
    }

    /// When the next snapshot is to be started, in monotonic milliseconds.
    pub(crate) fn due_ms(&self) -> Option<u64> {
        let timeout = self.open.front().map(|round| round.started_ms + self.settings.timeout_ms);
        self.is_wanted.then_some(self.next_ms).or(timeout)
    }

    /// Abandons old snapshots, and returns the request of a new one if that is due.
    pub(crate) fn start(&mut self, now_ms: u64, local: &str, remotes: &[String]) -> Option<Marker> {
        while self.open.pop_front_if(|round| now_ms >= round.started_ms + self.settings.timeout_ms).is_some() {
            self.counts.abandoned += 1;
            if self.open.is_empty() && self.retries < MAX_RETRIES {
                (self.is_wanted, self.retries) = (true, self.retries + 1);
            }
        }
        if !self.is_wanted || now_ms < self.next_ms || remotes.is_empty() {
            return None;
        }
        (self.is_wanted, self.next_ms, self.started) = (false, now_ms + self.settings.interval_ms, self.started + 1);
        let id = format!("{}-{}", self.id_prefix, self.started);
        self.open.push_back(Round {
            id: id.clone(),
            started_ms: now_ms,
            missing: remotes.iter().cloned().collect(),
            remote: BTreeMap::new(),
            needs_second: remotes.len() > 1,
        });
        Some(Marker::Request { id, cluster: local.to_owned() })
    }

    /// Handles a response that is stored at `at`. Returns the marker to write next, if it was the last one missing.
    pub(crate) fn on_response(
        &mut self,
        id: &str,
        (cluster, position): (String, Position),
        at: Position,
        local: &str,
    ) -> Option<Marker> {
        let index = self.open.iter().position(|round| round.id == id)?;
        let round = &mut self.open[index];
        if !round.missing.remove(&cluster) {
            return None;
        }
        round.remote.entry(cluster).or_insert(position);
        if !round.missing.is_empty() {
            return None;
        }
        if std::mem::take(&mut round.needs_second) {
            round.id.push_str("-2");
            round.missing = round.remote.keys().cloned().collect();
            return Some(Marker::Request { id: round.id.clone(), cluster: local.to_owned() });
        }
        // Earlier snapshots that are still open have lost a marker.
        let Round { id, remote, started_ms, .. } = self.open.drain(..=index).next_back()?;
        self.counts.abandoned += index as u64;
        self.counts.completed_since_ms = Some(started_ms);
        Some(Marker::Snapshot { id, snapshot: Snapshot { local: at, remote } })
    }
}

/// The snapshots that a subscription has not passed yet, in order.
///
/// A full cache is thinned out evenly. Dropping the oldest snapshots would leave none for a subscription that lags.
#[derive(Default)]
pub(crate) struct SnapshotCache {
    /// Each snapshot, with the number of snapshots that it stands for: itself and those dropped just before it.
    cached: Vec<(Snapshot, u64)>,
}

impl SnapshotCache {
    pub(crate) fn insert(&mut self, snapshot: Snapshot, max: usize) {
        let Err(index) = self.cached.binary_search_by_key(&snapshot.local, |(cached, _)| cached.local) else { return };
        self.cached.insert(index, (snapshot, 1));
        if self.cached.len() > max.max(3) {
            // The first is needed next, and the last covers the newest messages.
            let inner = 1..self.cached.len() - 1;
            let dropped = inner.min_by_key(|index| self.cached[*index].1 + self.cached[index + 1].1).unwrap_or(1);
            let (_, count) = self.cached.remove(dropped);
            self.cached[dropped].1 += count;
        }
    }

    /// Removes the snapshots up to `mark_delete`, and returns the newest of them.
    pub(crate) fn take_passed(&mut self, mark_delete: Position) -> Option<Snapshot> {
        let passed = self.cached.partition_point(|(snapshot, _)| snapshot.local <= mark_delete);
        self.cached.drain(..passed).next_back().map(|(snapshot, _)| snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: SnapshotSettings = SnapshotSettings { interval_ms: 1000, timeout_ms: 30_000, max_cached: 10 };

    fn at(entry: i64) -> Position {
        Position::new(1, entry)
    }

    #[test]
    fn a_repeated_response_does_not_count_for_the_second_round() {
        let mut rounds = Rounds::new(SETTINGS, "x".into());
        rounds.want();
        rounds.start(0, "a", &["b".into(), "c".into()]).unwrap();
        let mut respond =
            |id: &str, cluster: &str, entry| rounds.on_response(id, (cluster.into(), at(entry)), at(10 * entry), "a");
        assert_eq!(respond("x-1", "b", 1), None);
        assert_eq!(respond("x-1", "b", 2), None);
        assert_eq!(respond("x-1", "c", 3), Some(Marker::Request { id: "x-1-2".into(), cluster: "a".into() }));
        assert_eq!(respond("x-1-2", "b", 4), None);
        assert_eq!(respond("x-1", "c", 5), None);
        let snapshot = Snapshot { local: at(60), remote: [("b".into(), at(1)), ("c".into(), at(3))].into() };
        assert_eq!(respond("x-1-2", "c", 6), Some(Marker::Snapshot { id: "x-1-2".into(), snapshot }));
    }

    #[test]
    fn each_snapshot_is_counted_once() {
        let mut rounds = Rounds::new(SETTINGS, "x".into());
        let (step, late) = (SETTINGS.interval_ms, SETTINGS.timeout_ms);
        for now_ms in [0, late, late + step] {
            rounds.want();
            rounds.start(now_ms, "a", &["b".into()]).unwrap();
        }
        assert_eq!(rounds.take_counts(), SnapshotCounts { pending: 2, abandoned: 1, completed_since_ms: None });
        rounds.on_response("x-3", ("b".into(), at(1)), at(2), "a").unwrap();
        let completed_since_ms = Some(late + step);
        assert_eq!(rounds.take_counts(), SnapshotCounts { pending: 0, abandoned: 1, completed_since_ms });
        assert_eq!(rounds.take_counts(), SnapshotCounts::default());
    }

    #[test]
    fn requests_end_when_nobody_responds() {
        let mut rounds = Rounds::new(SETTINGS, "x".into());
        rounds.want();
        let starts = (0..600).filter(|second| rounds.start(second * 1000, "a", &["b".into()]).is_some());
        assert_eq!(starts.collect::<Vec<_>>(), [0, 30, 60, 90]);
        assert_eq!(rounds.due_ms(), None);
    }

    #[test]
    fn a_subscription_that_lags_finds_snapshots_all_along_its_backlog() {
        let mut cache = SnapshotCache::default();
        (0..1000).for_each(|entry| cache.insert(Snapshot { local: at(entry), remote: BTreeMap::new() }, 10));
        let found: Vec<i64> = (0..1000).filter(|entry| cache.take_passed(at(*entry)).is_some()).collect();
        assert_eq!((found.len(), found[0], found[9]), (10, 0, 999));
        assert!(found.windows(2).all(|pair| pair[1] - pair[0] <= 250), "{found:?}");
    }
}
