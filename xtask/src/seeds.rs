//! The steps of the whole check that try a new seed. All other steps use the seeds that the tests have fixed.

use xtask::compute;
use xtask::run::{self, Failed};

use crate::lanes::Lane;
use crate::steps::Step;

/// The name of a step, the number of new seeds that it plays, and its test below the module `simulation`.
///
/// By themselves, these tests play only their first seeds and those that have failed.
#[rustfmt::skip]
const HISTORIES: [(&str, u64, &str); 9] = [
    ("platform", 12, "clients_lose_nothing_whatever_fails"),
    ("schedules", 1, "schedules::all_schedules_keep_every_guarantee"),
    ("full disks", 20, "scripted::full_disks::history::full_disks_have_a_way_out"),
    ("conditions", 20, "scripted::conditions::history::conditions_stay_closed_after_the_faults"),
    ("final answers", 20, "scripted::final_answers::no_final_answer_contradicts_what_was_confirmed"),
    ("held tenants", 20, "scripted::neighbours::a_quiet_tenant_never_waits_a_second_for_held_ones"),
    ("fifty held tenants", 5, "scripted::neighbours::giving_way::a_quiet_tenant_never_waits_a_second_for_fifty_held_ones"),
    ("slow consumers", 5, "scripted::stalled_consumers::history::slow_consumers_of_many_tenants_delay_no_other"),
    ("late steps", 1, "scripted::late_steps::drawn_steps_spare_the_successors"),
];

/// Returns the steps for the properties and the simulations of the first workspace.
pub(crate) fn first_workspace(seed: u64) -> Vec<Step> {
    let mut steps = vec![
        step("properties", format!("PROPTEST_RNG_SEED={seed} cargo test --no-fail-fast -- --skip=simulation::")),
        step("state machines", format!("cargo run --package=sim --example=clusters -- --seed={seed}"))
            .in_lane(Lane::Background),
    ];
    steps.extend(HISTORIES.map(|(name, count, test)| {
        let test = format!("cargo test --package=hulse --lib simulation::{test} -- --exact --include-ignored");
        step(name, format!("SIM_SEEDS={seed}..{} {test}", seed + count)).in_lane(Lane::Background)
    }));
    steps
}

pub(crate) fn second_workspace(seed: u64) -> Step {
    let test = format!("cargo test {} --locked --workspace properties", compute::MANIFEST);
    step("compute", format!("PROPTEST_RNG_SEED={seed} CARGO_TARGET_DIR='{}' {test}", compute::target()))
}

/// Makes a step of a shell command, which is printed so that the developer can repeat it.
fn step(name: &str, command: String) -> Step {
    Step::new(format!("new seeds: {name}"), &[], move || {
        eprintln!("To repeat this step, run: {command}");
        run::command("sh", &["-c", &command], &[]).map_err(|_| Failed(format!("`{command}` failed")))
    })
}

#[cfg(test)]
mod tests {
    /// Cargo succeeds if a filter selects no test.
    #[test]
    fn each_history_names_a_test() {
        for (_, _, test) in super::HISTORIES {
            let path = format!("simulation::{test}");
            let (module, name) = path.rsplit_once("::").unwrap();
            let file = format!("../crates/hulse/src/{}.rs", module.replace("::", "/"));
            assert!(
                std::fs::read_to_string(&file).unwrap().contains(&format!("fn {name}() {{")),
                "{file} lacks {name}"
            );
        }
    }
}
