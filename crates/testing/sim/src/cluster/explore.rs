//! Runs the history (the simulated execution) of a seed, and summarizes which interesting events many histories
//! covered.

use std::fmt;

use super::history::{Outcome, play};
use super::injected_bug::InjectedBug;
use super::plan::Plan;
use super::shrink::shrink;
use crate::harness::Counts;
use crate::invariant::InvariantError;

/// A history that violated an invariant, shrunk to what is needed to reproduce that.
#[derive(Clone, Debug)]
pub struct Violation<P = Plan> {
    pub seed: u64,
    pub plan: P,
    pub error: InvariantError,
    pub log: Vec<String>,
}

impl<P: fmt::Debug> fmt::Display for Violation<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.log {
            writeln!(f, "{line}")?;
        }
        writeln!(f, "\n{:#?}\n", self.plan)?;
        write!(f, "seed {}: {}", self.seed, self.error)
    }
}

/// A function that runs a plan and, if the flag is set, returns its event log.
type Play<P> = fn(&P, bool) -> (Result<Outcome, InvariantError>, Vec<String>);

impl<P: Clone> Violation<P> {
    /// Runs a shrunk, failing plan again to record its event log.
    pub(super) fn explain(seed: u64, plan: P, play: Play<P>) -> Box<Violation<P>> {
        let (played, log) = play(&plan, true);
        let error = played.err().unwrap_or_else(|| InvariantError("the same plan does not fail again".to_owned()));
        Box::new(Violation { seed, plan, error, log })
    }
}

/// Coverage summary of many histories: how often each interesting event happened.
#[derive(Clone, Debug)]
pub struct Coverage {
    /// A history counts as useful if one of these events happened in it.
    key_events: &'static [&'static str],
    /// Further events that must happen at least once across all histories.
    others: &'static [&'static str],
    /// Number of histories in which a key event happened.
    pub histories: u64,
    /// Number of histories without a key event, which prove nothing.
    pub idle: u64,
    pub counts: Counts,
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} histories with key events, {} without", self.histories, self.idle)?;
        self.counts.iter().try_for_each(|(what, times)| writeln!(f, "{times:>10}  {what}"))
    }
}

impl Coverage {
    /// Creates the coverage summary for ledger histories. A history counts if a writer was fenced, a ledger was
    /// recovered or an ensemble changed.
    pub fn of_ledgers() -> Coverage {
        Coverage::new(&["add fenced", "recovered", "ensemble changed"], &[])
    }

    pub(super) fn new(key_events: &'static [&'static str], others: &'static [&'static str]) -> Coverage {
        Coverage { key_events, others, histories: 0, idle: 0, counts: Counts::new() }
    }

    /// Adds the event counts of one history.
    pub fn add(&mut self, outcome: &Outcome) {
        let counts = self.key_events.iter().any(|what| outcome.counts.contains_key(what));
        *(if counts { &mut self.histories } else { &mut self.idle }) += 1;
        for (what, times) in &outcome.counts {
            *self.counts.entry(what).or_default() += times;
        }
    }

    /// Returns the required events that happened in no history.
    pub fn missing(&self) -> Vec<&'static str> {
        let all = self.key_events.iter().chain(self.others).copied();
        all.filter(|what| !self.counts.contains_key(what)).collect()
    }
}

/// Runs the history of a seed, optionally with an injected bug.
///
/// # Errors
/// An invariant was violated. The error has the shrunk plan and its event log.
pub fn explore(seed: u64, injected_bug: Option<InjectedBug>) -> Result<Outcome, Box<Violation>> {
    let plan = Plan { injected_bug, ..Plan::draw(seed) };
    play(&plan, false).0.map_err(|_| Violation::explain(seed, shrink(plan), play))
}
