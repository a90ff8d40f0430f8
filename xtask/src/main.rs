//! Developer commands. `cargo xtask test` runs everything that must pass; `cargo xtask` lists the others.
//!
//! This program only starts other programs. Commands that link product crates or large libraries, such as benchmarks
//! and packaging, are in `crates/testing/devtools`. To add a command, start in [`cli`].

mod cli;
mod end_to_end;
mod fuzz;
mod lint;
mod prerequisites;
mod python;
mod site;
mod steps;
mod tiers;

use std::path::Path;
use std::process::ExitCode;

use xtask::build;
use xtask::run::{self, Failed, cargo};

use crate::cli::{Action, Request};
use crate::steps::{IfMissing, Steps};

fn main() -> ExitCode {
    // The variable is read at run time because one build directory may serve several checkouts.
    let own = std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    let root = Path::new(&own).parent().expect("xtask is inside the workspace");
    std::env::set_current_dir(root).expect("the workspace exists");
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match dispatch(&arguments.iter().map(String::as_str).collect::<Vec<_>>()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failed(what)) => {
            eprintln!("xtask: {what}");
            ExitCode::FAILURE
        }
    }
}

fn dispatch(command_line: &[&str]) -> Result<(), Failed> {
    let (action, arguments) = match cli::parse(command_line)? {
        Request::Help(text) => {
            print!("{text}");
            return Ok(());
        }
        Request::Run(action, arguments) => (action, arguments),
    };
    match (action, arguments) {
        (Action::Test, parts) => with_step_table(|steps| tiers::run(steps, parts)),
        (Action::Lint, []) => with_step_table(|steps| lint::quick(steps).and_then(|()| lint::clippy(steps))),
        (Action::Docs, []) => site::build(),
        (Action::SimPlatform(test), [seeds]) => {
            let test = [
                "test",
                "--profile=simulation",
                "--package=hulse",
                "--lib",
                test,
                "--",
                "--include-ignored",
                "--nocapture",
            ];
            run::command(&run::cargo_program(), &test, &[("SIM_SEEDS", seeds)])
        }
        (Action::PlainScript(script), []) => python::script(script, &[]),
        (Action::Lint | Action::Docs | Action::SimPlatform(_) | Action::PlainScript(_), _) => {
            let name = command_line[..command_line.len() - arguments.len()].join(" ");
            Err(Failed(format!("wrong arguments: see `cargo xtask {name} --help`")))
        }
        (Action::EndToEnd, _) => end_to_end::command(arguments),
        (Action::Fuzz, _) => fuzz::command(arguments),
        (Action::Sim, _) => {
            cargo(&[&["run", "--release", "--package", "sim", "--example", "clusters", "--"], arguments].concat())
        }
        (Action::Platforms, _) => python::platforms(arguments),
        (Action::TryPackages, _) => python::try_packages(arguments),
        (Action::Script(script), _) => python::script(script, arguments),
        (Action::Devtools(name), _) => {
            run::command(&build::dev_binary("devtools")?, &[&[name], arguments].concat(), &[])
        }
    }
}

/// Runs `command` and then prints how long each of its steps took and what was skipped, also if one failed.
fn with_step_table(command: impl FnOnce(&mut Steps) -> Result<(), Failed>) -> Result<(), Failed> {
    let mut steps = Steps::new(std::env::var_os("HULSE_TEST_ALL_SERVERS").map_or(IfMissing::Skip, |_| IfMissing::Fail));
    let result = command(&mut steps);
    eprint!("\n{}{}", steps.table(), steps.skipped());
    result
}

/// Returns the number of cores that this process may use.
fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}
