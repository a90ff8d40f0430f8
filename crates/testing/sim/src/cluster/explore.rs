//! Many histories, and what they showed together.

use std::fmt;

use super::history::{Outcome, play};
use super::plan::Plan;
use super::planted::Planted;
use super::shrink::shrink;
use crate::broken::Broken;
use crate::harness::Counts;

/// A history that broke a promise, without what it did not need for that.
#[derive(Clone, Debug)]
pub struct Violation<P = Plan> {
    pub seed: u64,
    pub plan: P,
    pub broken: Broken,
    pub story: Vec<String>,
}

impl<P: fmt::Debug> fmt::Display for Violation<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.story {
            writeln!(f, "{line}")?;
        }
        writeln!(f, "\n{:#?}\n", self.plan)?;
        write!(f, "seed {}: {}", self.seed, self.broken)
    }
}

/// Plays a history, and tells its story if that is wanted.
type Play<P> = fn(&P, bool) -> (Result<Outcome, Broken>, Vec<String>);

impl<P: Clone> Violation<P> {
    /// Plays what is left of a history that fails, to tell its story.
    pub(super) fn tell(seed: u64, plan: P, play: Play<P>) -> Box<Violation<P>> {
        let (played, story) = play(&plan, true);
        let broken = played.err().unwrap_or_else(|| Broken("the same plan does not fail again".to_owned()));
        Box::new(Violation { seed, plan, broken, story })
    }
}

/// What many histories showed together.
#[derive(Clone, Debug)]
pub struct Survey {
    /// A history counts in which one of these happened.
    troubles: &'static [&'static str],
    /// These have to happen at least once, too.
    others: &'static [&'static str],
    pub histories: u64,
    /// The others: they prove nothing.
    pub idle: u64,
    pub counts: Counts,
}

impl fmt::Display for Survey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} histories with trouble, {} without", self.histories, self.idle)?;
        self.counts.iter().try_for_each(|(what, times)| writeln!(f, "{times:>10}  {what}"))
    }
}

impl Survey {
    /// Of histories of ledgers: a writer was fenced, a ledger was recovered or an ensemble changed.
    pub fn of_ledgers() -> Survey {
        Survey::new(&["add fenced", "recovered", "ensemble changed"], &[])
    }

    pub(super) fn new(troubles: &'static [&'static str], others: &'static [&'static str]) -> Survey {
        Survey { troubles, others, histories: 0, idle: 0, counts: Counts::new() }
    }

    pub fn add(&mut self, outcome: &Outcome) {
        let counts = self.troubles.iter().any(|what| outcome.counts.contains_key(what));
        *(if counts { &mut self.histories } else { &mut self.idle }) += 1;
        for (what, times) in &outcome.counts {
            *self.counts.entry(what).or_default() += times;
        }
    }

    /// Whatever should have happened at least once and did not.
    pub fn missing(&self) -> Vec<&'static str> {
        let all = self.troubles.iter().chain(self.others).copied();
        all.filter(|what| !self.counts.contains_key(what)).collect()
    }
}

/// Plays the history of a seed; with a mistake in it, if one is planted.
///
/// # Errors
/// A promise was broken: what is left of the history, with its story.
pub fn explore(seed: u64, planted: Option<Planted>) -> Result<Outcome, Box<Violation>> {
    let plan = Plan { planted, ..Plan::draw(seed) };
    play(&plan, false).0.map_err(|_| Violation::tell(seed, shrink(plan), play))
}
