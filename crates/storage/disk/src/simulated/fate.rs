//! Decides at random which changes that were not fsynced survive a simulated crash.

use rand::Rng;
use rand::rngs::SmallRng;

/// How much data that was not fsynced survives one crash. The model is drawn once per crash, because purely independent
/// choices would almost never produce the extreme cases (nothing survives, everything survives) that expose most
/// missing fsyncs.
pub(super) enum Fate {
    LoseAll,
    KeepAll,
    /// Each block, file length and directory keeps a prefix of its changes.
    Prefix,
    /// Each change is kept with this probability.
    Scatter(f64),
}

impl Fate {
    pub(super) fn draw(rng: &mut SmallRng) -> Fate {
        match rng.random_range(0..8) {
            0 | 1 => Fate::LoseAll,
            2 => Fate::KeepAll,
            3 => Fate::Prefix,
            4 => Fate::Scatter(0.1),
            5 => Fate::Scatter(0.9),
            _ => Fate::Scatter(0.5),
        }
    }

    /// Picks which of `changes` successive states survives. 0 is the last durable state.
    pub(super) fn pick(&self, changes: usize, rng: &mut SmallRng) -> usize {
        match self {
            Fate::LoseAll => 0,
            Fate::KeepAll => changes,
            Fate::Prefix => rng.random_range(0..=changes),
            Fate::Scatter(_) if changes == 0 => 0,
            Fate::Scatter(keep) => {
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
            Fate::Scatter(keep) => rng.random_bool(*keep),
            Fate::LoseAll | Fate::KeepAll | Fate::Prefix => in_prefix,
        }
    }

    pub(super) fn tears(&self, rng: &mut SmallRng) -> bool {
        match self {
            Fate::LoseAll | Fate::KeepAll => false,
            Fate::Prefix | Fate::Scatter(_) => rng.random_bool(0.25),
        }
    }
}
