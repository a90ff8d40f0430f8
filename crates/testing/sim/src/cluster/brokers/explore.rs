//! Runs the history (the simulated execution) of a seed with brokers. If it violates an invariant, its plan is shrunk
//! to the steps and faults that are needed to reproduce that.

use super::super::explore::{Coverage, Violation};
use super::super::history::Outcome;
use super::super::shrink::Shrinker;
use super::history::play;
use super::injected_bug::InjectedBug;
use super::plan::Plan;

impl Coverage {
    /// Creates the coverage summary for histories with brokers. A history counts if a topic moved or an owner was
    /// fenced.
    pub fn of_brokers() -> Coverage {
        Coverage::new(
            &["topic moved to another broker", "writer hears that it is fenced"],
            &[
                "session expired",
                "bundle kept without a session",
                "broker killed",
                "bundle unloaded",
                "published",
                "acknowledged with a receipt",
                "bundle of a killed broker freed",
                "live broker challenged",
                "bundle taken from a live broker",
            ],
        )
    }
}

/// Runs the history of a seed, optionally with an injected bug.
///
/// # Errors
/// An invariant was violated. The error has the shrunk plan and its event log.
pub fn explore(seed: u64, injected_bug: Option<InjectedBug>) -> Result<Outcome, Box<Violation<Plan>>> {
    let plan = Plan::draw(seed).with(injected_bug);
    play(&plan, false).0.map_err(|_| Violation::explain(seed, shrink(plan), play))
}

fn shrink(plan: Plan) -> Plan {
    Shrinker::new(plan, |plan| play(plan, false).0.is_err()).shrink(|smallest| {
        let mut has_shrunk =
            smallest.leave_out(|plan| plan.cluster.faults.len(), |plan, range| drop(plan.cluster.faults.drain(range)));
        has_shrunk |= smallest.leave_out(|plan| plan.steps.len(), |plan, range| drop(plan.steps.drain(range)));
        has_shrunk
    })
}
