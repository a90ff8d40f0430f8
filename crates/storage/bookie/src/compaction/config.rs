//! The settings of compaction, which copies the *live* entries (those of ledgers that are not deleted) out of the log's
//! segment files so that the files can be freed. One *merge* rewrites several segments into one segment of the *sorted
//! tier*, ordered by ledger and entry.

use std::time::Duration;

/// When and how fast live entries are moved out of mostly dead segments. The names in parentheses are BookKeeper's
/// configuration keys.
#[derive(Clone, Debug, PartialEq)]
pub struct CompactionConfig {
    /// The frequent compaction of nearly dead segments (`minorCompactionThreshold`, `minorCompactionInterval`,
    /// `minorCompactionMaxTimeMillis`).
    pub minor: Option<PeriodicCompaction>,
    /// The infrequent compaction of partly dead segments (`majorCompactionThreshold`, `majorCompactionInterval`,
    /// `majorCompactionMaxTimeMillis`).
    pub major: Option<PeriodicCompaction>,
    /// The rate limit (`isThrottleByBytes`, `compactionRateByBytes`, `compactionRateByEntries`). It does not apply to
    /// [`CompactionConfig::sort_immediately`].
    pub rate: CompactionRate,
    /// Whether every log segment is sorted as soon as it is sealed. This is meant for a sorted tier on other disks than
    /// the log (`ledgerDirectories` separate from `journalDirectories`), so that the log's disks can be small.
    pub sort_immediately: bool,
    /// A log segment whose ledgers are interleaved is sorted when it has not grown for this long. With `None`, or while
    /// minor and major compaction are both disabled or suspended, no live segment is rewritten.
    pub sort_after: Option<Duration>,
    /// Some ledgers move out of a segment without the others only if they have this many entries there. Fewer cost their
    /// readers less than a merge costs.
    pub min_part_entries: u64,
    /// Whether compaction continues while the disk is full, using the space that is [kept
    /// free](crate::BookieConfig::reserve_bytes) for it (`isForceGCAllowWhenNoSpace`). Dead segments are freed in any
    /// case.
    pub when_full: bool,
    /// The maximum live bytes per merge, exceeded only if a single segment holds more. A merge temporarily needs this
    /// much disk space. Capped at 2 GiB, and at a 32nd of the disk.
    pub batch_bytes: u64,
    /// Memory for one merge, in bytes. A merge may read its sources once for each time that their live bytes fill this
    /// memory.
    pub memory_bytes: usize,
    /// Sorting may leave a ledger in stretches of this many bytes if it then reads its sources less often. With the
    /// default, a stretch is read at the bandwidth of a disk, and with few bytes of its neighbours.
    pub stretch_bytes: u64,
}

/// The settings of minor or major compaction.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PeriodicCompaction {
    /// Segments whose live fraction is below this value (0 to 1) are compacted.
    pub threshold: f64,
    /// The time from the end of one run to the start of the next.
    pub interval: Duration,
    /// A run starts no further merge after this time.
    pub max_run_time: Option<Duration>,
}

impl PeriodicCompaction {
    /// Converts BookKeeper's configuration values. A threshold or interval of 0 or less disables the compaction, and a
    /// maximum time of 0 or less means unlimited. A threshold above 1 counts as 1.
    pub fn from_keys(threshold: f64, interval_seconds: i64, max_time_ms: i64) -> Option<PeriodicCompaction> {
        let interval = u64::try_from(interval_seconds).ok().filter(|seconds| *seconds > 0)?;
        let max_time = u64::try_from(max_time_ms).ok().filter(|ms| *ms > 0);
        (threshold > 0.0).then(|| PeriodicCompaction {
            threshold: threshold.min(1.0),
            interval: Duration::from_secs(interval),
            max_run_time: max_time.map(Duration::from_millis),
        })
    }
}

/// The rate limit of compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionRate {
    /// Compaction always has the share of the disk that it otherwise gets only when the disk is full.
    Unlimited,
    /// The disk's scheduler gives compaction a share, which grows as the disk fills.
    Adaptive,
    BytesPerSecond(u64),
    EntriesPerSecond(u64),
}

impl CompactionRate {
    /// Returns the rate for each of `n` compactors that share this limit.
    pub(crate) fn shared_by(self, n: usize) -> CompactionRate {
        let share = |rate: u64| (rate / n.max(1) as u64).max(1);
        match self {
            CompactionRate::Unlimited | CompactionRate::Adaptive => self,
            CompactionRate::BytesPerSecond(rate) => CompactionRate::BytesPerSecond(share(rate)),
            CompactionRate::EntriesPerSecond(rate) => CompactionRate::EntriesPerSecond(share(rate)),
        }
    }
}

impl Default for CompactionConfig {
    /// BookKeeper's schedule: threshold 0.2 every hour, and 0.8 every day. With its rate and its pause on a full disk,
    /// dead bytes could grow until writes fail for good.
    fn default() -> CompactionConfig {
        CompactionConfig {
            minor: PeriodicCompaction::from_keys(0.2, 3600, -1),
            major: PeriodicCompaction::from_keys(0.8, 86_400, -1),
            rate: CompactionRate::Adaptive,
            sort_immediately: false,
            sort_after: Some(Duration::from_secs(30)),
            min_part_entries: 32,
            when_full: true,
            batch_bytes: 1 << 30,
            memory_bytes: 128 << 20,
            stretch_bytes: 96 << 10,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_positive_values_disable_compaction() {
        for (threshold, interval, expected) in [
            (0.2, 3600, Some((0.2, 3600))),
            (0.0, 3600, None),
            (-1.0, 3600, None),
            (0.2, 0, None),
            (0.2, -1, None),
            (1.5, 1, Some((1.0, 1))),
            (f64::NAN, 1, None),
        ] {
            let found = PeriodicCompaction::from_keys(threshold, interval, -1);
            assert_eq!(
                found.map(|found| (found.threshold, found.interval.as_secs())),
                expected,
                "{threshold} {interval}"
            );
        }
        let limited = PeriodicCompaction::from_keys(0.2, 1, 30).and_then(|found| found.max_run_time);
        assert_eq!(limited, Some(Duration::from_millis(30)));
    }
}
