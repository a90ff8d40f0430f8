//! Decides when dead bytes cannot wait for a periodic compaction. This module has no I/O and no state.

use std::time::Duration;

use super::{CompactionKind, PeriodicCompaction};

/// Returns the live fractions below which segments are merged when space is short, and when entries are already refused.
/// With 0.9, that writes at most nine bytes for one. A threshold below every default was set to limit the rewriting, and
/// holds.
pub(super) fn shortage_thresholds(major: PeriodicCompaction) -> [f64; 2] {
    if major.threshold < 0.5 { [major.threshold; 2] } else { [0.9, 0.99] }
}

/// Whether a compaction may start ahead of its schedule. It may not if it was given less time than by default.
pub(super) fn may_start_early(kind: CompactionKind, periodic: PeriodicCompaction) -> bool {
    let default_seconds = match kind {
        CompactionKind::Minor => 3600,
        CompactionKind::Major => 86_400,
    };
    periodic.interval <= Duration::from_secs(default_seconds) && periodic.max_run_time.is_none()
}

/// The disk of the sorted tier.
#[derive(Clone, Copy, Debug)]
pub(super) struct Space {
    /// The bytes that can be added before entries are refused.
    pub(super) spare_bytes: u64,
    pub(super) total_bytes: u64,
    pub(super) segment_bytes: u64,
}

impl Space {
    /// Whether a shortage is possible, whatever the segments hold.
    pub(super) fn is_low(self) -> bool {
        self.pressure() > 0.0
    }

    /// Rises from 0 to 1 while the last fifth of the disk, or its last four segments, are used up.
    pub(super) fn pressure(self) -> f64 {
        (1.0 - self.spare_bytes as f64 / (self.total_bytes / 5).max(4 * self.segment_bytes) as f64).max(0.0)
    }

    pub(super) fn is_nearly_gone(self) -> bool {
        self.spare_bytes < 4 * self.segment_bytes
    }

    /// Whether compaction must reclaim some of `dead_bytes` now. The later it begins, the less it has to copy, and the
    /// earlier, the longer a burst of writes can be. So the two get equal shares. The compactor looks once per segment.
    pub(super) fn is_short(self, dead_bytes: u64) -> bool {
        dead_bytes > 0 && self.is_low() && self.spare_bytes < dead_bytes + self.segment_bytes
    }
}

/// Whether the `dead_bytes` that a minor compaction would reclaim are too many to wait for it. Ledgers that are deleted
/// one after the other leave fewer than this in segments that are about to die anyway.
pub(super) fn is_excess(dead_bytes: u64, live_bytes: u64, segment_bytes: u64) -> bool {
    dead_bytes > (live_bytes / 2).max(2 * segment_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_limit_compaction_hold() {
        let of = |threshold, seconds, ms| PeriodicCompaction::from_keys(threshold, seconds, ms).unwrap();
        let thresholds = [0.3, 0.5, 0.8].map(|threshold| shortage_thresholds(of(threshold, 1, -1)));
        assert_eq!(thresholds, [[0.3, 0.3], [0.9, 0.99], [0.9, 0.99]]);
        let settings = [of(0.2, 3600, -1), of(0.2, 86_400, -1), of(0.2, 86_401, -1), of(0.2, 3600, 60_000)];
        assert_eq!(settings.map(|it| may_start_early(CompactionKind::Minor, it)), [true, false, false, false]);
        assert_eq!(settings.map(|it| may_start_early(CompactionKind::Major, it)), [true, true, false, false]);
    }

    #[test]
    fn space_is_short_when_little_is_left_and_more_is_dead() {
        // In megabytes: total, spare, dead.
        for (total_bytes, spare_bytes, dead_bytes, expected) in [
            (2000, 300, 200, false),
            (2000, 250, 200, true),
            (2000, 0, 0, false),
            (2000, 450, 1000, false),
            (300, 150, 100, true),
            (1_000_000, 150_000, 1000, false),
            (1_000_000, 150_000, 160_000, true),
        ] {
            let space = Space { spare_bytes, total_bytes, segment_bytes: 64 };
            assert_eq!(space.is_short(dead_bytes), expected, "{space:?} {dead_bytes}");
        }
    }
}
