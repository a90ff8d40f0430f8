//! Reports the instances that are stopped, do not work, or throw many exceptions.

use std::collections::BTreeMap;

use conditions::{Condition, Findings, list};

use crate::Worker;
use crate::logs::Function;

impl Worker {
    /// Each worker judges the instances that it runs, and the leader those that no worker does.
    ///
    /// The errors of instances are left out, because they may contain secrets.
    pub fn judge_instances(&self, found: &mut Findings) {
        let Some(member) = self.member.get() else { return };
        let functions = Vec::from_iter(member.logs.tables.borrow().functions.values().cloned());
        let slots = BTreeMap::clone(&member.slots.lock());
        let is_leader = member.leader.borrow().as_ref().is_some_and(|it| it.worker_id == member.own().worker_id);
        for function in functions {
            if function.deleted_creator().is_some() {
                judge(found, &list::FUNCTION_USER_DELETED, &function, is_leader.into());
                continue;
            }
            let (mut stopped, mut failing) = (0u32, 0u32);
            let mut errors_per_second = 0.0;
            for instance in function.instances() {
                if function.stored.is_stopped(instance.id) {
                    stopped += u32::from(is_leader);
                } else if let Some(slot) = slots.get(&instance) {
                    let (status, metrics) = slot.report();
                    let errors =
                        metrics.total.user_exceptions_total.saturating_add(metrics.total.system_exceptions_total);
                    errors_per_second += slot.exceptions.per_second(errors);
                    // Only a connector of Hulse withdraws its error. Others keep that of their last end.
                    let is_stuck = function.details.native_connector().is_some() && !status.error.is_empty();
                    failing += u32::from(!status.running || is_stuck);
                } else {
                    failing += u32::from(is_leader && member.worker_of(&instance).is_none());
                }
            }
            judge(found, &list::FUNCTION_STOPPED, &function, stopped.into());
            judge(found, &list::FUNCTION_FAILING, &function, failing.into());
            judge(found, &list::FUNCTION_ERRORS, &function, errors_per_second);
        }
    }
}

fn judge(found: &mut Findings, condition: &Condition, Function { name, details, .. }: &Function, value: f64) {
    let labels = [("tenant", name.tenant()), ("kind", details.kind().word()), ("fqfn", &name.to_string())];
    found.judge(condition, value, &labels);
}
