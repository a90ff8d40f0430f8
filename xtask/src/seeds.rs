//! The steps of the whole check that try a new seed. All other steps use the seeds that the tests have fixed.

use xtask::compute;
use xtask::run::{self, Failed};

use crate::steps::Step;

/// Returns the steps for the properties and the simulations of the first workspace.
pub(crate) fn first_workspace(seed: u64) -> [Step; 6] {
    let histories = |count: u64, test: &str| {
        format!("SIM_SEEDS={seed}..{} cargo test --package=hulse --lib {test} -- --ignored", seed + count)
    };
    [
        step("properties", format!("PROPTEST_RNG_SEED={seed} cargo test --no-fail-fast -- --skip=simulation::")),
        step("state machines", format!("cargo run --package=sim --example=clusters -- --seed={seed}")),
        step("platform", histories(12, "clients_lose_nothing")),
        step("schedules", histories(1, "all_schedules")),
        step("full disks", histories(40, "full_disks_have_a_way_out_in_many_histories")),
        step("conditions", histories(20, "conditions_stay_closed_after_the_faults")),
    ]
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
