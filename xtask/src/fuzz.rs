//! Builds the fuzz targets with coverage instrumentation and runs them under libFuzzer.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Parser;
use xtask::run::{self, Failed, failed};
use xtask::{compute, fuzz_targets};

/// The instrumentation that libFuzzer needs: edge counters and the operands of comparisons. It works on stable Rust.
const RUSTFLAGS: [&str; 5] = [
    "-Cpasses=sancov-module",
    "-Cllvm-args=-sanitizer-coverage-level=4",
    "-Cllvm-args=-sanitizer-coverage-inline-8bit-counters",
    "-Cllvm-args=-sanitizer-coverage-pc-table",
    "-Cllvm-args=-sanitizer-coverage-trace-compares",
];

/// An input that needs more memory or more seconds than this is a finding.
const LIMITS: [&str; 2] = ["-rss_limit_mb=1024", "-timeout=10"];

/// Run the fuzz targets of the parsers under libFuzzer, one after another.
///
/// A panic, more than 1 GiB of memory or more than 10 seconds for one input is a finding, and the exit code is then 1.
/// Each target keeps its corpus, findings and last log in `fuzzing/TARGET` of the build directory, so a run continues
/// where the last one ended. The first build takes several minutes and needs a C++ compiler. The targets of the
/// second workspace have a build of their own.
#[derive(Parser)]
#[command(name = "cargo xtask fuzz", no_binary_name = true)]
struct Options {
    /// The targets to run [default: all]
    #[arg(value_name = "TARGET")]
    targets: Vec<String>,
    /// How long to run each target
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// List the targets and exit
    #[arg(long, exclusive = true)]
    list: bool,
    /// Run one TARGET once on a saved input, with a backtrace. A relative path starts at the root of the workspace
    #[arg(long, value_name = "FILE", conflicts_with = "seconds")]
    replay: Option<PathBuf>,
}

/// The build of the fuzzer that a target is in.
#[derive(Clone, Copy, PartialEq)]
enum Build {
    Main,
    Compute,
}

pub(crate) fn command(arguments: &[&str]) -> Result<(), Failed> {
    let options = Options::parse_from(arguments);
    let mut known = Vec::new();
    for (build, root) in [(Build::Main, "."), (Build::Compute, "compute")] {
        known.extend(fuzz_targets::find(Path::new(root))?.into_iter().map(|target| (build, target)));
    }
    let list: String = known.iter().map(|(_, target)| format!("{:<25}{}\n", target.name, target.about)).collect();
    if options.list {
        print!("{list}");
        return Ok(());
    }
    if let Some(unknown) = options.targets.iter().find(|name| known.iter().all(|(_, target)| target.name != **name)) {
        return Err(Failed(format!("unknown fuzz target `{unknown}`; the targets are:\n{}", list.trim_end())));
    }
    known.retain(|(_, target)| options.targets.is_empty() || options.targets.contains(&target.name));
    let chosen: Vec<(Build, String)> = known.into_iter().map(|(build, target)| (build, target.name)).collect();
    match (&options.replay, &chosen[..]) {
        (Some(input), [(build, name)]) => replay(*build, name, input),
        (Some(_), _) => Err(Failed("`--replay` needs exactly one target".to_owned())),
        (None, _) => fuzz_all(&chosen, options.seconds),
    }
}

/// Runs all of `targets`, which are grouped by build, also after one has failed.
fn fuzz_all(targets: &[(Build, String)], seconds: u32) -> Result<(), Failed> {
    let mut failures = Vec::new();
    for group in targets.chunk_by(|one, other| one.0 == other.0) {
        let fuzzer = build(group[0].0)?;
        for (_, name) in group {
            if !fuzz(&fuzzer, name, seconds)? {
                failures.push(name.as_str());
            }
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(Failed(format!("fuzzing failed in {}", failures.join(", ")))) }
}

/// Runs one target and prints its summary. Returns whether it passed.
fn fuzz(fuzzer: &Path, name: &str, seconds: u32) -> Result<bool, Failed> {
    let directory = run::target().join("fuzzing").join(name);
    let (corpus, log_path) = (directory.join("corpus"), directory.join("log"));
    fs::create_dir_all(&corpus).map_err(failed)?;
    let status = prepare(fuzzer, name)
        .env("FUZZ_SEEDS", &corpus)
        .args([format!("-max_total_time={seconds}"), format!("-artifact_prefix={}/", directory.display())])
        // Printing the names of newly covered functions would start a symbolizer.
        .args(["-print_final_stats=1", "-print_funcs=0"])
        .arg(&corpus)
        .stderr(File::create(&log_path).map_err(failed)?)
        .status()
        .map_err(failed)?;
    let log = String::from_utf8_lossy(&fs::read(&log_path).map_err(failed)?).into_owned();
    println!("{name:<25}{:<7}{}", if status.success() { "ok" } else { "FAILED" }, summary(&log));
    if !status.success() {
        cause(&log).for_each(|line| println!("    {line:.200}"));
        println!("    log: {}", log_path.display());
        if let Some(input) = words_after(&log, "Test unit written to ").next() {
            println!("    input: {input}\n    replay: cargo xtask fuzz {name} --replay {input}");
        }
    }
    Ok(status.success())
}

fn replay(which: Build, name: &str, input: &Path) -> Result<(), Failed> {
    // libFuzzer would take a directory for a corpus and fuzz without end.
    if !input.is_file() {
        return Err(Failed(format!("cannot replay {}: not a file", input.display())));
    }
    let status = prepare(&build(which)?, name).env("RUST_BACKTRACE", "1").arg(input).status().map_err(failed)?;
    if status.success() { Ok(()) } else { Err(Failed(format!("{name} fails on {}", input.display()))) }
}

fn prepare(fuzzer: &Path, name: &str) -> Command {
    let mut command = run::child(fuzzer);
    command.env("FUZZ_TARGET", name).args(LIMITS);
    command
}

/// Builds the instrumented program and returns its path.
fn build(which: Build) -> Result<PathBuf, Failed> {
    let flags = RUSTFLAGS.join(" ");
    if which == Build::Compute {
        let wrapper = std::path::absolute("compute/crates/fuzz/instrument.sh").map_err(failed)?.display().to_string();
        let arguments = ["--workspace", "--example", "fuzzer", "--features", "compute-fuzz/libfuzzer"];
        compute::cargo("build", &arguments, &[("RUSTC_WORKSPACE_WRAPPER", &wrapper), ("FUZZ_RUSTFLAGS", &flags)])?;
        return Ok(Path::new(&compute::target()).join("debug/examples/fuzzer"));
    }
    // With an explicit `--target`, RUSTFLAGS does not apply to build scripts, which cannot link the instrumentation.
    let host = String::from_utf8_lossy(&run::output("rustc", &["--print", "host-tuple"])?).trim().to_owned();
    let arguments = ["build", "--profile", "fuzz", "--target", &host, "--package", "fuzz", "--features", "libfuzzer"];
    run::command(&run::cargo_program(), &arguments, &[("RUSTFLAGS", &flags)])?;
    Ok(run::target().join(host).join("fuzz/fuzzer"))
}

/// Formats the number of runs in libFuzzer's log, and the covered edges at the start and at the end.
fn summary(log: &str) -> String {
    let runs = words_after(log, "stat::number_of_executed_units:").next().unwrap_or("0");
    let edges: Vec<&str> = words_after(log, " cov: ").collect();
    format!("{runs:>9} runs, coverage {} -> {} edges", edges.first().unwrap_or(&"0"), edges.last().unwrap_or(&"0"))
}

/// Returns the first lines of the panic message or of libFuzzer's error.
fn cause(log: &str) -> impl Iterator<Item = &str> {
    log.lines().skip_while(|line| !line.contains("panicked at") && !line.contains("ERROR")).take(2)
}

/// Returns the word that follows `marker` in each line that contains it.
fn words_after<'a>(log: &'a str, marker: &'a str) -> impl Iterator<Item = &'a str> {
    log.lines().filter_map(move |line| line.split_once(marker)?.1.split_whitespace().next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_and_the_cause_come_from_libfuzzers_log() {
        let log = "#3\tINITED cov: 10 ft: 11\n#9\tNEW    cov: 25 ft: 30\nthread '<unnamed>' panicked at a.rs:1:1:\nwhy\n\
                   ==1== ERROR: libFuzzer: deadly signal\nstat::number_of_executed_units: 12\n";
        assert_eq!(summary(log).trim(), "12 runs, coverage 10 -> 25 edges");
        assert_eq!(cause(log).collect::<Vec<_>>(), ["thread '<unnamed>' panicked at a.rs:1:1:", "why"]);
    }
}
