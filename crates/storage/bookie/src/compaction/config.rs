use std::time::Duration;

/// When and how fast live data is moved out of segments that are mostly dead. The names of the original's keys are in brackets.
#[derive(Clone, Debug, PartialEq)]
pub struct CompactionConfig {
    /// Frequent, of segments that are nearly dead (`minorCompactionThreshold`, `minorCompactionInterval`, `minorCompactionMaxTimeMillis`).
    pub minor: Option<Rewriting>,
    /// Rare, of segments that are dead in part (`majorCompactionThreshold`, `majorCompactionInterval`, `majorCompactionMaxTimeMillis`).
    pub major: Option<Rewriting>,
    /// `isThrottleByBytes`, `compactionRateByBytes`, `compactionRateByEntries`. Does not hold back [`CompactionConfig::at_once`].
    pub rate: CompactionRate,
    /// Every sealed segment of the log is sorted at once: for a sorted tier on other disks than the log (`ledgerDirectories` apart from
    /// `journalDirectories`), where the log's disks need hold little.
    pub at_once: bool,
    /// Also sort old segments whose ledgers are strewn; `None`: only what is mostly dead is rewritten.
    pub strewn: Option<Strewn>,
    /// Whether minor and major compaction go on while the disk is full, out of half of [`crate::BookieConfig::reserve_bytes`]
    /// (`isForceGCAllowWhenNoSpace`). Dead segments are freed in any case.
    pub when_full: bool,
    /// Live bytes that are merged at a time, at most; more only if a single segment holds more. What a merge needs in space for a while.
    /// At most 2 GiB.
    pub batch_bytes: u64,
    /// Memory for one merge, in bytes. A merge of a batch reads its sources once for each time its live bytes fill the memory.
    pub memory_bytes: usize,
}

/// One of the two periodic compactions.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rewriting {
    /// Segments whose live share is below, from 0 to 1.
    pub threshold: f64,
    /// From the end of one to the start of the next.
    pub interval: Duration,
    /// No merge begins after so long.
    pub max_run_time: Option<Duration>,
}

impl Rewriting {
    /// From the numbers of the original's configuration, where a threshold or an interval of 0 or less means "off", and so does a maximal
    /// time mean "unlimited". A threshold above 1 counts as 1.
    pub fn from_keys(threshold: f64, interval_seconds: i64, max_time_ms: i64) -> Option<Rewriting> {
        let interval = u64::try_from(interval_seconds).ok().filter(|seconds| *seconds > 0)?;
        let max_time = u64::try_from(max_time_ms).ok().filter(|ms| *ms > 0);
        (threshold > 0.0).then(|| Rewriting {
            threshold: threshold.min(1.0),
            interval: Duration::from_secs(interval),
            max_run_time: max_time.map(Duration::from_millis),
        })
    }
}

/// How fast records are moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionRate {
    Unlimited,
    BytesPerSecond(u64),
    EntriesPerSecond(u64),
}

impl CompactionRate {
    /// What each of so many gets.
    pub(crate) fn shared_by(self, n: usize) -> CompactionRate {
        let share = |rate: u64| (rate / n.max(1) as u64).max(1);
        match self {
            CompactionRate::Unlimited => CompactionRate::Unlimited,
            CompactionRate::BytesPerSecond(rate) => CompactionRate::BytesPerSecond(share(rate)),
            CompactionRate::EntriesPerSecond(rate) => CompactionRate::EntriesPerSecond(share(rate)),
        }
    }
}

/// When a segment is sorted although it lives: reading one of its ledgers back would be a seek for every few entries. Each segment of the log
/// is rewritten for this reason at most once, since sorted ones are not strewn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Strewn {
    /// Time since it was sealed, or since the start, after which what is short-lived has died.
    pub min_age: Duration,
    /// Its live ledgers have fewer live bytes than this in it, on average.
    pub max_run_bytes: u64,
}

impl Default for CompactionConfig {
    /// The original's: 0.2 every hour, 0.8 every day, 1000 entries a second.
    fn default() -> CompactionConfig {
        CompactionConfig {
            minor: Rewriting::from_keys(0.2, 3600, -1),
            major: Rewriting::from_keys(0.8, 86_400, -1),
            rate: CompactionRate::EntriesPerSecond(1000),
            at_once: false,
            strewn: None,
            when_full: false,
            batch_bytes: 1 << 30,
            memory_bytes: 128 << 20,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_that_switch_off() {
        for (threshold, interval, expected) in [
            (0.2, 3600, Some((0.2, 3600))),
            (0.0, 3600, None),
            (-1.0, 3600, None),
            (0.2, 0, None),
            (0.2, -1, None),
            (1.5, 1, Some((1.0, 1))),
            (f64::NAN, 1, None),
        ] {
            let found = Rewriting::from_keys(threshold, interval, -1);
            assert_eq!(
                found.map(|found| (found.threshold, found.interval.as_secs())),
                expected,
                "{threshold} {interval}"
            );
        }
        let limited = Rewriting::from_keys(0.2, 1, 30).and_then(|found| found.max_run_time);
        assert_eq!(limited, Some(Duration::from_millis(30)));
    }
}
