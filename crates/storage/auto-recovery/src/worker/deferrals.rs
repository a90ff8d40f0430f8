//! Decides what happens to a ledger after a repair attempt, and when it is tried again.

use std::collections::BTreeMap;
use std::time::Duration;

use bookkeeper_proto::LedgerId;
use runtime::Backoff;

use crate::auditor::Now;

/// How long a ledger is deferred before the next attempt.
#[derive(Clone, Copy, Debug)]
pub struct DeferralConfig {
    /// `openLedgerRereplicationGracePeriod`: how long the writer of an open ledger has to replace lost bookies.
    pub open_ledger: Duration,
    /// `rwRereplicateBackoffMs`: the backoff after a ledger's first failure. It doubles with each further failure.
    pub initial_backoff: Duration,
    /// `lockReleaseOfFailedLedgerGracePeriod`: the maximum backoff.
    pub max_backoff: Duration,
}

/// The result of an attempt to repair a ledger.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// Nothing is missing, or the ledger is gone.
    Complete,
    /// The ledger is open, and its current ensemble has lost bookies.
    OpenWithLostBookies,
    /// Something is missing and cannot be copied now.
    Incomplete,
}

/// What to do with a ledger's lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockAction {
    /// Remove the under-replication marker and release the lock.
    Finish,
    /// Keep the lock, so that no other worker tries the ledger before it is due.
    Hold,
}

/// What to do with a ledger that is due.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Due {
    /// The writer's grace period is over: check again, and recover the ledger if it is still open with lost bookies.
    Recover(LedgerId),
    /// Release the lock, so that any worker may try again.
    Release(LedgerId),
}

/// The locked ledgers that wait for a later attempt, and the failure count of each ledger.
pub struct Deferrals {
    waits: DeferralConfig,
    /// For each deferred ledger, when it is due and why it waits.
    waiting: BTreeMap<LedgerId, (Now, Wait)>,
    failures: BTreeMap<LedgerId, u32>,
}

/// Why a ledger is deferred.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wait {
    /// The writer gets a grace period to replace the lost bookies itself.
    ForWriter,
    AfterFailure,
}

impl Deferrals {
    pub fn new(waits: DeferralConfig) -> Self {
        Self { waits, waiting: BTreeMap::new(), failures: BTreeMap::new() }
    }

    /// Records the outcome of a repair attempt, defers the ledger if it is not complete, and returns what to do with
    /// its lock.
    pub fn decide(&mut self, now: Now, ledger: LedgerId, outcome: Outcome) -> LockAction {
        match outcome {
            Outcome::Complete => {
                self.failures.remove(&ledger);
                self.waiting.remove(&ledger);
                LockAction::Finish
            }
            Outcome::OpenWithLostBookies => {
                self.waiting.insert(ledger, (now + self.waits.open_ledger, Wait::ForWriter));
                LockAction::Hold
            }
            Outcome::Incomplete => {
                let failures = self.failures.entry(ledger).or_default();
                let delay = Backoff::new(self.waits.initial_backoff, self.waits.max_backoff).delay(*failures);
                *failures += 1;
                let until = now + delay;
                self.waiting.insert(ledger, (until, Wait::AfterFailure));
                LockAction::Hold
            }
        }
    }

    /// Ends the backoff of all failed ledgers, because a bookie has registered that may be their target or their source.
    pub fn end_backoffs(&mut self, now: Now) {
        self.waiting.values_mut().filter(|(_, wait)| *wait == Wait::AfterFailure).for_each(|(at, _)| *at = now);
        self.failures.clear();
    }

    /// Removes and returns a ledger whose wait is over.
    pub fn due(&mut self, now: Now) -> Option<Due> {
        let first = self.waiting.iter().find(|(_, (at, _))| *at <= now);
        let (ledger, wait) = first.map(|(ledger, (_, wait))| (*ledger, *wait))?;
        self.waiting.remove(&ledger);
        Some(match wait {
            Wait::ForWriter => Due::Recover(ledger),
            Wait::AfterFailure => Due::Release(ledger),
        })
    }

    /// When the next ledger is due.
    pub fn next_at(&self) -> Option<Now> {
        self.waiting.values().map(|(at, _)| *at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ledgers_wait_for_their_writer_or_after_a_failure() {
        let seconds = Duration::from_secs;
        let waits = DeferralConfig { open_ledger: seconds(30), initial_backoff: seconds(5), max_backoff: seconds(60) };
        let mut deferrals = Deferrals::new(waits);
        let (a, b) = (LedgerId(1), LedgerId(2));
        assert_eq!(deferrals.decide(seconds(0), a, Outcome::OpenWithLostBookies), LockAction::Hold);
        assert_eq!(deferrals.decide(seconds(10), b, Outcome::Incomplete), LockAction::Hold);
        assert_eq!((deferrals.next_at(), deferrals.due(seconds(14))), (Some(seconds(15)), None));
        assert_eq!(deferrals.due(seconds(40)), Some(Due::Recover(a)));
        assert_eq!(deferrals.due(seconds(40)), Some(Due::Release(b)));
        assert_eq!((deferrals.next_at(), deferrals.due(seconds(99))), (None, None));
        // Each further failure doubles the backoff up to the limit, until a repair completes the ledger.
        for (now, until) in [(100, 110), (200, 220), (300, 340), (400, 460), (500, 560)] {
            deferrals.decide(seconds(now), b, Outcome::Incomplete);
            assert_eq!(deferrals.next_at(), Some(seconds(until)));
        }
        assert_eq!(deferrals.decide(seconds(600), b, Outcome::Complete), LockAction::Finish);
        assert_eq!(deferrals.next_at(), None);
        deferrals.decide(seconds(700), b, Outcome::Incomplete);
        assert_eq!(deferrals.next_at(), Some(seconds(705)));
    }
}
