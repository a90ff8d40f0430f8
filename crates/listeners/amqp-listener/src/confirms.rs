//! Decides when the publishes of one channel are confirmed. No I/O.

use std::collections::VecDeque;

/// The publishes of a channel that are not confirmed yet. They are numbered from 1.
///
/// Invariant: publishes are confirmed in order, each once, and positively only if all its copies are stored.
#[derive(Default)]
pub(crate) struct Confirms {
    /// The number of the last publish that has been confirmed.
    confirmed: u64,
    pending: VecDeque<Pending>,
}

struct Pending {
    unanswered: usize,
    is_stored: bool,
}

/// One `basic.ack` or `basic.nack`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Confirm {
    pub(crate) through: u64,
    pub(crate) is_multiple: bool,
    pub(crate) is_stored: bool,
}

impl Confirms {
    /// Adds a publish that goes to `copies` queues, and returns its number.
    pub(crate) fn add(&mut self, copies: usize) -> u64 {
        self.pending.push_back(Pending { unanswered: copies, is_stored: true });
        self.confirmed + self.pending.len() as u64
    }

    /// Records the outcome of one copy.
    pub(crate) fn answer(&mut self, number: u64, is_stored: bool) {
        let pending = &mut self.pending[(number - self.confirmed - 1) as usize];
        pending.unanswered = pending.unanswered.checked_sub(1).expect("each copy is answered once");
        pending.is_stored &= is_stored;
    }

    /// Returns the next confirm that is due. It covers all leading publishes with the same outcome.
    pub(crate) fn next(&mut self) -> Option<Confirm> {
        let is_stored = self.pending.front()?.is_stored;
        let run = self.pending.iter().take_while(|one| one.unanswered == 0 && one.is_stored == is_stored).count();
        self.pending.drain(..run);
        self.confirmed += run as u64;
        (run > 0).then_some(Confirm { through: self.confirmed, is_multiple: run > 1, is_stored })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn a_client_learns_each_outcome_once_in_order_and_never_early() {
        let mut multiple_nacks = 0;
        for seed in 0..300 {
            let mut random = StdRng::seed_from_u64(seed);
            let (mut confirms, mut copies) = (Confirms::default(), Vec::new());
            let (mut outcomes, mut told) = (Vec::new(), Vec::new());
            while outcomes.len() < 50 || !copies.is_empty() {
                if outcomes.len() < 50 && (copies.is_empty() || random.random_bool(0.4)) {
                    let count = random.random_range(0..4);
                    copies.extend(vec![confirms.add(count); count]);
                    outcomes.push(true);
                } else {
                    let number = copies.swap_remove(random.random_range(0..copies.len()));
                    let is_stored = random.random_bool(0.8);
                    outcomes[number as usize - 1] &= is_stored;
                    confirms.answer(number, is_stored);
                }
                while let Some(Confirm { through, is_multiple, is_stored }) = confirms.next() {
                    assert!(copies.iter().all(|number| *number > through), "seed {seed}");
                    assert_eq!(is_multiple, through as usize > told.len() + 1, "seed {seed}");
                    multiple_nacks += usize::from(is_multiple && !is_stored);
                    told.resize(through as usize, is_stored);
                }
            }
            assert_eq!(told, outcomes, "seed {seed}");
        }
        assert!(multiple_nacks > 0);
    }
}
