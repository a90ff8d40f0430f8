//! The `cargo xtask` commands that link product crates or large libraries: benchmarks, checkers and packaging.
//!
//! `xtask` builds this program and passes the command line on, so that it stays quick to compile itself. No other crate
//! may depend on this one. Tests are beside the code; `tests/e2e` runs `ledgers` and `package`.
//!
//! | to change | start in |
//! |---|---|
//! | a benchmark or one of its figures | [`bench`](mod@bench) |
//! | the number of instructions that a message may take | `instructions.json`; they are counted in [`instructions`] |
//! | what a BookKeeper client is tested for on a running cluster | [`ledgers`] |
//! | what users install | [`package`], and the files in `packaging/` |
//! | the container images | `Dockerfile` and `package::image`; `tests/e2e/test_package.py` and `cargo xtask try-packages` test them |
//! | the Python wheel | `packaging/python` and `package::wheel`; `tests/e2e/operations/test_wheel.py` tests it |
//! | the Helm chart, the compose files | `packaging/helm`, `packaging/cluster`; `tests/e2e/operations/test_deployments.py` tests them |
//! | the Grafana dashboard | `packaging/helm/monitoring`; `tests/e2e/operations/test_alerts.py` tests it with the alert rules |

mod bench;
mod instructions;
mod ledgers;
mod package;
mod run;

use std::process::ExitCode;

use clap::Parser;

use crate::run::Failed;
#[cfg(test)]
use unified_features as _;

#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
enum Command {
    /// Measure CPU, disk writes, memory, throughput and latency of Hulse, Pulsar, Kafka and a baseline server
    #[command(override_usage = "cargo xtask bench [compare] [OPTIONS]")]
    Bench(bench::Args),
    /// Run the baseline server, which only receives, fsyncs and sends; `bench` starts it
    #[command(hide = true)]
    Floor(bench::baseline::Args),
    /// Count the instructions per message and compare with the recorded counts; needs valgrind
    #[command(override_usage = "cargo xtask bench instructions [OPTIONS]")]
    Instructions(instructions::Args),
    /// Measure latency, throughput, CPU and disk writes of bookies over the BookKeeper protocol
    #[command(override_usage = "cargo xtask bench bookie [OPTIONS] --target <TARGET>")]
    BenchBookie(bench::bookie::Args),
    /// Test Hulse's BookKeeper client against a running cluster of Hulse or Java bookies
    #[command(subcommand)]
    Ledgers(ledgers::Command),
    /// Build a static binary and pack it as an archive, a Debian package and a container image
    Package(package::Args),
    /// Measure start-up time, idle memory and the size of the binary
    #[command(override_usage = "cargo xtask bench startup [OPTIONS]")]
    Startup(bench::StartupArgs),
}

fn main() -> ExitCode {
    let done = match Command::parse() {
        Command::Bench(args) => bench::run(&args),
        Command::Floor(args) => bench::baseline::run(&args).map_err(run::failed),
        Command::Instructions(args) => instructions::run(&args),
        Command::BenchBookie(args) => bench::bookie::run(&args),
        Command::Ledgers(command) => ledgers::run(command),
        Command::Package(args) => package::run(&args),
        Command::Startup(args) => bench::startup(&args),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failed(what)) => {
            eprintln!("xtask: {what}");
            ExitCode::FAILURE
        }
    }
}
