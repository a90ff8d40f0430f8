//! Decides by measurement whether filling segments with zeros ahead of the commits pays. This module has no I/O.
//!
//! On most file systems, the fsync of blocks that were written before is faster, because it allocates nothing. On others,
//! such as those with copy-on-write, the zeros only double the bytes. A *trial* compares some commits of each kind.

use std::time::Duration;

/// The number of commits of each kind in a trial.
const SAMPLES: usize = 64;
/// A verdict holds until this many bytes have been committed.
const VERDICT_BYTES: u64 = 512 << 20;

#[derive(Debug, Default)]
pub(crate) struct PrefillTrial {
    phase: Phase,
    /// The length and the time of the latest commits into filled blocks, and of those into new ones.
    filled: Vec<(u64, Duration)>,
    unfilled: Vec<(u64, Duration)>,
    /// The bytes of zeros in this trial, and the time that they took.
    zeros: (u64, Duration),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Filling,
    /// The filled blocks are used up, and then commits go into new ones.
    Pausing,
    Decided {
        pays: bool,
        left_bytes: u64,
    },
}

impl PrefillTrial {
    pub(crate) fn wants_zeros(&self) -> bool {
        self.pays().unwrap_or(self.phase == Phase::Filling)
    }

    /// Returns `None` during a trial.
    pub(crate) fn pays(&self) -> Option<bool> {
        match self.phase {
            Phase::Decided { pays, .. } => Some(pays),
            Phase::Filling | Phase::Pausing => None,
        }
    }

    pub(crate) fn on_zeros(&mut self, bytes: u64, took: Duration) {
        self.zeros = (self.zeros.0 + bytes, self.zeros.1 + took);
    }

    /// `took` is the time of the write and the fsync.
    pub(crate) fn on_commit(&mut self, bytes: u64, took: Duration, was_filled: bool) {
        match (self.phase, was_filled) {
            (Phase::Filling, false) => {}
            (Phase::Filling | Phase::Pausing, true) => {
                if self.filled.len() == SAMPLES {
                    self.filled.remove(0);
                    self.phase = Phase::Pausing;
                }
                self.filled.push((bytes, took));
            }
            (Phase::Pausing, false) => {
                self.unfilled.push((bytes, took));
                if self.unfilled.len() == SAMPLES {
                    *self = PrefillTrial { phase: self.verdict(), ..PrefillTrial::default() };
                }
            }
            (Phase::Decided { pays, left_bytes }, _) => match left_bytes.checked_sub(bytes) {
                Some(left_bytes) => self.phase = Phase::Decided { pays, left_bytes },
                None => *self = PrefillTrial::default(),
            },
        }
    }

    /// Filling pays if it saves a commit a tenth of its time, and more than its zeros take.
    fn verdict(&self) -> Phase {
        let ((filled_bytes, filled), (bytes, unfilled)) = (medians(&self.filled), medians(&self.unfilled));
        if filled_bytes.max(bytes) > 2 * filled_bytes.min(bytes) {
            // The load has changed during the trial.
            return Phase::Filling;
        }
        let cost = self.zeros.1.mul_f64(bytes as f64 / self.zeros.0.max(1) as f64);
        let pays = unfilled.saturating_sub(filled) > cost.max(unfilled / 10);
        tracing::debug!(?filled, ?unfilled, ?cost, pays, "measured whether prefilling segments pays");
        Phase::Decided { pays, left_bytes: VERDICT_BYTES }
    }
}

fn medians(commits: &[(u64, Duration)]) -> (u64, Duration) {
    let (mut bytes, mut times): (Vec<u64>, Vec<Duration>) = commits.iter().copied().unzip();
    let middle = commits.len() / 2;
    (*bytes.select_nth_unstable(middle).1, *times.select_nth_unstable(middle).1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the percentage of 2 GB of commits that went into filled blocks.
    fn filled_percent(commit_kb: u64, filled_us: u64, unfilled_us: u64, zeros_mb_per_second: u64) -> u64 {
        let (mut trial, bytes) = (PrefillTrial::default(), commit_kb << 10);
        let (commits, mut ahead, mut filled) = ((2 << 30) / bytes, 0, 0);
        for commit in 0..commits {
            if trial.wants_zeros() && ahead < 2 << 20 {
                ahead += 2 << 20;
                trial.on_zeros(2 << 20, Duration::from_micros((2 << 20) / zeros_mb_per_second));
            }
            let was_filled = ahead >= bytes;
            (ahead, filled) = (ahead.saturating_sub(bytes), filled + u64::from(was_filled));
            let stall_us = if commit % 20 == 0 { 50_000 } else { 0 };
            let took = Duration::from_micros(stall_us + if was_filled { filled_us } else { unfilled_us });
            trial.on_commit(bytes, took, was_filled);
        }
        100 * filled / commits
    }

    #[test]
    fn segments_are_filled_only_where_commits_gain_more_than_the_zeros_take() {
        assert_eq!(filled_percent(12, 85, 140, 1000), 99, "ext4 on a local disk");
        assert_eq!(filled_percent(12, 830, 2500, 125), 99, "a journal on a cloud volume");
        assert_eq!(filled_percent(12, 830, 850, 125), 0, "no difference, as with copy-on-write");
        assert_eq!(filled_percent(64, 600, 900, 125), 1, "the zeros take longer than they save");
    }
}
