//! Shrinks a failing plan by removing the parts that it does not need to fail.

use super::history::play;
use super::plan::{Plan, Work};

/// Maximum number of histories run while shrinking one plan.
const MOST_PLAYS: u32 = 1_500;

/// Returns the plan with as few steps and faults as possible. If the given plan fails, the result fails too, though
/// possibly for another reason.
pub(super) fn shrink(plan: Plan) -> Plan {
    Smallest::new(plan, |plan| play(plan, false).0.is_err()).shrink(|smallest| {
        let mut has_shrunk = smallest.calm_down();
        has_shrunk |= smallest.leave_out(|plan| plan.faults.len(), |plan, range| drop(plan.faults.drain(range)));
        has_shrunk |= smallest.leave_out(|plan| plan.steps.len(), |plan, range| drop(plan.steps.drain(range)));
        has_shrunk |= smallest.add_less();
        has_shrunk
    })
}

pub(super) struct Smallest<P> {
    plan: P,
    fails: fn(&P) -> bool,
    plays: u32,
}

impl<P: Clone> Smallest<P> {
    pub(super) fn new(plan: P, fails: fn(&P) -> bool) -> Smallest<P> {
        Smallest { plan, fails, plays: 0 }
    }

    /// Applies `change` repeatedly until it no longer shrinks the plan or the limit of runs is reached.
    pub(super) fn shrink(mut self, change: fn(&mut Smallest<P>) -> bool) -> P {
        loop {
            let before = self.plays;
            if !change(&mut self) || self.plays >= MOST_PLAYS || self.plays == before {
                return self.plan;
            }
        }
    }

    /// Keeps the change if the history still fails.
    fn try_change(&mut self, change: impl FnOnce(&mut P)) -> bool {
        if self.plays >= MOST_PLAYS {
            return false;
        }
        let mut plan = self.plan.clone();
        change(&mut plan);
        self.plays += 1;
        let fails = (self.fails)(&plan);
        if fails {
            self.plan = plan;
        }
        fails
    }

    /// Tries to remove ranges of elements: halves first, then ever smaller ranges, down to single elements.
    pub(super) fn leave_out(&mut self, len: fn(&P) -> usize, remove: fn(&mut P, std::ops::Range<usize>)) -> bool {
        let mut has_shrunk = false;
        let mut piece = len(&self.plan).div_ceil(2);
        while piece > 0 {
            // Start at the end, because late elements are the least likely to be needed.
            let mut end = len(&self.plan);
            while end > 0 {
                let start = end.saturating_sub(piece);
                has_shrunk |= self.try_change(|plan| remove(plan, start..end));
                end = start;
            }
            piece /= 2;
        }
        has_shrunk
    }
}

impl Smallest<Plan> {
    /// Tries to turn off each kind of random network fault.
    fn calm_down(&mut self) -> bool {
        let weather = self.plan.weather;
        let mut has_shrunk = weather.breaks > 0.0 && self.try_change(|plan| plan.weather.breaks = 0.0);
        has_shrunk |= weather.stragglers > 0.0 && self.try_change(|plan| plan.weather.stragglers = 0.0);
        has_shrunk |= weather.metadata_failures > 0.0 && self.try_change(|plan| plan.weather.metadata_failures = 0.0);
        has_shrunk
    }

    /// Tries to reduce each add step to one small entry.
    fn add_less(&mut self) -> bool {
        let mut has_shrunk = false;
        for place in 0..self.plan.steps.len() {
            let Work::Add { ledger, entries, .. } = self.plan.steps[place].work else { continue };
            has_shrunk |= entries > 1
                && self.try_change(|plan| plan.steps[place].work = Work::Add { ledger, entries: 1, bytes: 10 });
        }
        has_shrunk
    }
}
