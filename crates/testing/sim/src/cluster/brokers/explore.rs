//! Runs the history of a seed with brokers, and shrinks it if it violates an invariant.

use super::super::explore::{Survey, Violation};
use super::super::history::Outcome;
use super::super::shrink::Smallest;
use super::history::play;
use super::plan::Plan;
use super::planted::Planted;

impl Survey {
    /// Creates the coverage summary for histories with brokers. A history counts if a topic moved or an owner was
    /// fenced.
    pub fn of_brokers() -> Survey {
        Survey::new(
            &["topic moved to another broker", "writer hears that it is fenced"],
            &["session expired", "broker killed", "bundle unloaded", "published", "acknowledged with a receipt"],
        )
    }
}

/// Runs the history of a seed, optionally with an injected bug.
///
/// # Errors
/// An invariant was violated. The error has the shrunk plan and its event log.
pub fn explore(seed: u64, planted: Option<Planted>) -> Result<Outcome, Box<Violation<Plan>>> {
    let plan = Plan::draw(seed).with(planted);
    play(&plan, false).0.map_err(|_| Violation::tell(seed, shrink(plan), play))
}

fn shrink(plan: Plan) -> Plan {
    Smallest::new(plan, |plan| play(plan, false).0.is_err()).shrink(|smallest| {
        let mut has_shrunk =
            smallest.leave_out(|plan| plan.around.faults.len(), |plan, range| drop(plan.around.faults.drain(range)));
        has_shrunk |= smallest.leave_out(|plan| plan.steps.len(), |plan, range| drop(plan.steps.drain(range)));
        has_shrunk
    })
}
