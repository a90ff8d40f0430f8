//! Decides at random which changes that were not fsynced survive a simulated crash.

use rand::RngExt;
use rand::rngs::SmallRng;

/// How much data that was not fsynced survives one crash. The model is drawn once per crash, because purely independent
/// choices would almost never produce the extreme cases (nothing survives, everything survives) that expose most
/// missing fsyncs.
pub(super) enum CrashModel {
    LoseAll,
    KeepAll,
    /// Each block, file length and directory keeps a prefix of its changes.
    Prefix,
    /// Each change is kept with this probability.
    Scatter(f64),
}

impl CrashModel {
    pub(super) fn draw(rng: &mut SmallRng) -> CrashModel {
        match rng.random_range(0..8) {
            0 | 1 => CrashModel::LoseAll,
            2 => CrashModel::KeepAll,
            3 => CrashModel::Prefix,
            4 => CrashModel::Scatter(0.1),
            5 => CrashModel::Scatter(0.9),
            _ => CrashModel::Scatter(0.5),
        }
    }

    /// Picks which of `changes` successive states survives. 0 is the last durable state.
    pub(super) fn pick(&self, changes: usize, rng: &mut SmallRng) -> usize {
        match self {
            CrashModel::LoseAll => 0,
            CrashModel::KeepAll => changes,
            CrashModel::Prefix => rng.random_range(0..=changes),
            CrashModel::Scatter(_) if changes == 0 => 0,
            CrashModel::Scatter(keep) => {
                if rng.random_bool(*keep) {
                    rng.random_range(1..=changes)
                } else {
                    0
                }
            }
        }
    }

    /// Whether one directory change survives. `in_prefix` says whether the change is in the prefix that `pick` chose.
    pub(super) fn keeps(&self, in_prefix: bool, rng: &mut SmallRng) -> bool {
        match self {
            CrashModel::Scatter(keep) => rng.random_bool(*keep),
            CrashModel::LoseAll | CrashModel::KeepAll | CrashModel::Prefix => in_prefix,
        }
    }

    /// Whether a block is torn, so that it survives as a mix of sectors from two of its versions.
    pub(super) fn tears(&self, rng: &mut SmallRng) -> bool {
        match self {
            CrashModel::LoseAll | CrashModel::KeepAll => false,
            CrashModel::Prefix | CrashModel::Scatter(_) => rng.random_bool(0.25),
        }
    }
}
