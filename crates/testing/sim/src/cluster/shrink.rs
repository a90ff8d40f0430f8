//! Shrinks the plan (workload and faults) of a failing simulation by removing the parts that it does not need to fail.
//! A *history* is one run of a plan.

use super::history::play;
use super::plan::{Plan, Work};

/// Maximum number of histories run while shrinking one plan.
const MAX_RUNS: u32 = 1_500;

/// Returns the plan with as few steps and faults as possible. If the given plan fails, the result fails too, though
/// possibly for another reason.
pub(super) fn shrink(plan: Plan) -> Plan {
    Shrinker::new(plan, |plan| play(plan, false).0.is_err()).shrink(|shrinker| {
        let mut has_shrunk = shrinker.disable_random_faults();
        has_shrunk |= shrinker.leave_out(|plan| plan.faults.len(), |plan, range| drop(plan.faults.drain(range)));
        has_shrunk |= shrinker.leave_out(|plan| plan.steps.len(), |plan, range| drop(plan.steps.drain(range)));
        has_shrunk |= shrinker.add_less();
        has_shrunk
    })
}

/// Holds the smallest failing plan found so far, and tries changes to it.
pub(super) struct Shrinker<P> {
    plan: P,
    /// Runs a plan and returns whether it violates an invariant.
    fails: fn(&P) -> bool,
    /// Number of histories run so far.
    runs: u32,
}

impl<P: Clone> Shrinker<P> {
    pub(super) fn new(plan: P, fails: fn(&P) -> bool) -> Shrinker<P> {
        Shrinker { plan, fails, runs: 0 }
    }

    /// Applies `change` repeatedly until it no longer shrinks the plan or the limit of runs is reached.
    pub(super) fn shrink(mut self, change: fn(&mut Shrinker<P>) -> bool) -> P {
        loop {
            let before = self.runs;
            if !change(&mut self) || self.runs >= MAX_RUNS || self.runs == before {
                return self.plan;
            }
        }
    }

    /// Keeps the change if the history still fails.
    fn try_change(&mut self, change: impl FnOnce(&mut P)) -> bool {
        if self.runs >= MAX_RUNS {
            return false;
        }
        let mut plan = self.plan.clone();
        change(&mut plan);
        self.runs += 1;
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

impl Shrinker<Plan> {
    /// Tries to turn off each kind of random network fault.
    fn disable_random_faults(&mut self) -> bool {
        let conditions = self.plan.conditions;
        let mut has_shrunk = conditions.breaks > 0.0 && self.try_change(|plan| plan.conditions.breaks = 0.0);
        has_shrunk |= conditions.stragglers > 0.0 && self.try_change(|plan| plan.conditions.stragglers = 0.0);
        has_shrunk |=
            conditions.metadata_failures > 0.0 && self.try_change(|plan| plan.conditions.metadata_failures = 0.0);
        has_shrunk
    }

    /// Tries to reduce each add step to one small entry.
    fn add_less(&mut self) -> bool {
        let mut has_shrunk = false;
        for index in 0..self.plan.steps.len() {
            let Work::Add { ledger, entries, .. } = self.plan.steps[index].work else { continue };
            has_shrunk |= entries > 1
                && self.try_change(|plan| plan.steps[index].work = Work::Add { ledger, entries: 1, bytes: 10 });
        }
        has_shrunk
    }
}
