//! Developer commands. `cargo xtask test` runs everything that must pass; `cargo xtask` lists the others.
//!
//! This program only starts other programs. Commands that link product crates or large libraries, such as benchmarks
//! and packaging, are in `crates/testing/devtools`. To add a command, start in [`cli`].

mod changes;
mod cli;
mod end_to_end;
mod fuzz;
mod git;
mod journal;
mod lanes;
mod lint;
mod prerequisites;
mod python;
mod seeds;
mod site;
mod steps;
mod tiers;

use std::path::Path;
use std::process::ExitCode;

use xtask::build;
use xtask::run::{self, Failed, cargo};

use crate::cli::{Action, Request};
use crate::steps::{IfMissing, Runner};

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
        (Action::Test, [order, parts @ ..]) if order.starts_with(lanes::OPTION) => {
            tiers::run_lane(&mut new_runner(), &order[lanes::OPTION.len()..], parts)
        }
        (Action::Test, _) => with_summary(|runner| tiers::run(runner, arguments), tiers::progress),
        (Action::Lint, _) => with_summary(|runner| lint::run(runner, arguments), |_| String::new()),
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
        (Action::Docs | Action::SimPlatform(_) | Action::PlainScript(_), _) => {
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
fn with_summary(
    command: impl FnOnce(&mut Runner) -> Result<(), Failed>,
    conclusion: fn(&Runner) -> String,
) -> Result<(), Failed> {
    let mut runner = new_runner();
    let (result, took) = steps::timed(|| command(&mut runner));
    eprintln!("\n{}The run took {:.1} minutes.", runner.table(), took.as_secs_f64() / 60.0);
    eprint!("{}{}", runner.skipped(), conclusion(&runner));
    result
}

fn new_runner() -> Runner {
    Runner::new(std::env::var_os("HULSE_TEST_ALL_SERVERS").map_or(IfMissing::Skip, |_| IfMissing::Fail))
}

/// Returns the number of cores that this process may use.
fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}
