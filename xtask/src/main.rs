//! Developer commands. `cargo xtask test` is everything that must pass; the others are longer or print figures.

mod bench;
mod documents;
mod instructions;
mod ledgers;
mod licences;
mod package;
mod rooms;
mod run;
mod schedules;
mod venv;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::run::{Failed, cargo, step};

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Developer commands of the project")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Everything that must pass before a change lands: format, lints, rooms, licences, tests, end to end
    Test,
    /// Format, lints, rooms and licences only
    Lint,
    /// The real binary with the official clients only (Python; Java and Go where installed); arguments go to pytest
    EndToEnd {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// kill -9 under load with the official client, again and again on the same data
    CrashTest {
        /// How many kills
        #[arg(long, default_value_t = 100)]
        kills: u32,
    },
    /// Transactions with the Java client: `exactly-once [--rounds 1000]` under kill -9, `costs`, `handover` to the original and back, or
    /// `frameworks` (Spring and Flink)
    Transactions {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// One million messages of 1 KB: every subscription type, single and batched, receiver queues from 0 to 50 000
    Million {
        /// Messages of each run (a tenth with a receiver queue of 0 or 1)
        #[arg(long, default_value_t = 1_000_000)]
        messages: u64,
    },
    /// Ten million delayed messages over a kill -9, and the cost of a message beside a million unacknowledged ones
    Waiting {
        /// Those of tests/e2e/waiting.py
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Loads whose cost must grow no faster than they do: limits for many producers, many backlogs on one connection, holes
    Cliffs {
        /// Those of tests/e2e/cliffs.py
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// 10 000 producers and 10 000 consumers on 1 000 topics over 200 connections: time to connect, memory of each
    Crowd,
    /// Whether the original's administration client makes the requests that `hulse admin` is tested with
    AdminRequests,
    /// Every verb of pulsar-admin against this server and the original, prepared alike; writes docs/verbs.md
    AdminVerbs,
    /// Which queries of Grafana dashboards about brokers return data; needs `prometheus`
    Dashboards {
        /// With dashboards as *.json
        #[arg(required = true)]
        folders: Vec<String>,
    },
    /// How long it takes from an archive of `package` to the first message
    FirstMessage { archive: String },
    /// How long lists and statistics take with 100 000 open topics
    ManyTopics,
    /// Topics are created and deleted, twice: how fast, and whether the memory comes back
    Churn {
        /// How many
        #[arg(long, default_value_t = 100_000)]
        topics: u32,
    },
    /// Clusters of bookies, brokers, their users and a metadata store in simulated time, with whatever may break: until a promise is
    /// broken
    Sim {
        /// How many histories
        #[arg(long, default_value_t = 20_000)]
        seeds: u64,
        /// The first one's seed
        #[arg(long, default_value_t = 0)]
        seed: u64,
        /// Only brokers and their topics; else they get a history for every twenty of ledgers
        #[arg(long)]
        brokers: bool,
        /// Make mistakes on purpose instead, and say in which history each was found
        #[arg(long)]
        mistakes: bool,
    },
    /// Random schedules on the real server: consumers come and go, topics move, the server is killed; until a promise is broken
    Schedules(schedules::Args),
    /// Server CPU, written bytes, memory, throughput and latency under load, of Hulse, the original, Kafka and the floor in turn
    Bench(bench::Args),
    /// The server that only receives, syncs and sends; `bench` starts it
    #[command(hide = true)]
    Floor(bench::floor::Args),
    /// Whether a message takes more instructions than it did; needs valgrind
    Instructions(instructions::Args),
    /// Latency, throughput, CPU and written bytes of bookies over the BookKeeper protocol, side by side, and their reads
    BenchBookie(bench::bookie::Args),
    /// Our BookKeeper client on a running cluster, whoever serves its bookies
    #[command(subcommand)]
    Ledgers(ledgers::Command),
    /// How long adds take while a bookie is killed, by our client and by the original's
    Outage {
        /// With three, nobody can take over
        #[arg(long, default_value_t = 4)]
        bookies: u32,
    },
    /// How fast auto-recovery copies what a killed bookie had, and how long adds take meanwhile
    Replication {
        /// How much is written before (10^6 bytes); the bookies hold it three times
        #[arg(long, default_value_t = 1000)]
        megabytes: u64,
        /// Entries that are copied at once: `rereplicationEntryBatchSize`
        #[arg(long, default_value_t = 10)]
        batch: u32,
    },
    /// Lists anew the functions that a server runs, which the linker puts together; needs valgrind
    Order,
    /// What users install: a static binary as an archive, a Debian package and a container image
    Package(package::Args),
    /// Time from the start of the process until it serves, idle memory, size of the binary
    Startup(bench::StartupArgs),
}

fn main() -> ExitCode {
    // Cargo says at run time, too, where this is: a build folder may serve several checkouts.
    let own = std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    let root = Path::new(&own).parent().expect("xtask lies in the workspace");
    std::env::set_current_dir(root).expect("the workspace exists");
    let done = match Cli::parse().command {
        Command::Test => test(),
        Command::Lint => lint(),
        Command::EndToEnd { arguments } => end_to_end(&arguments),
        Command::CrashTest { kills } => script("tests/e2e/crash.py", &["--kills", &kills.to_string()]),
        Command::Transactions { arguments } => {
            script("tests/e2e/transactions.py", &arguments.iter().map(String::as_str).collect::<Vec<_>>())
        }
        Command::Waiting { arguments } => {
            script("tests/e2e/waiting.py", &arguments.iter().map(String::as_str).collect::<Vec<_>>())
        }
        Command::Cliffs { arguments } => {
            script("tests/e2e/cliffs.py", &arguments.iter().map(String::as_str).collect::<Vec<_>>())
        }
        Command::Million { messages } => script("tests/e2e/million.py", &["--messages", &messages.to_string()]),
        Command::Crowd => script("tests/e2e/crowd.py", &[]),
        Command::AdminRequests => script("tests/e2e/admin_requests.py", &[]),
        Command::AdminVerbs => script("tests/e2e/admin_verbs.py", &[]),
        Command::Dashboards { folders } => {
            script("tests/e2e/dashboards.py", &folders.iter().map(String::as_str).collect::<Vec<_>>())
        }
        Command::FirstMessage { archive } => run::command("python3", &["tests/e2e/first_message.py", &archive], &[]),
        Command::ManyTopics => script("tests/e2e/many_topics.py", &[]),
        Command::Churn { topics } => script("tests/e2e/churn.py", &["--topics", &topics.to_string()]),
        Command::Sim { seeds, seed, brokers, mistakes } => {
            let (seeds, seed) = (seeds.to_string(), seed.to_string());
            let program = ["run", "--release", "--package", "sim", "--example", "clusters", "--"];
            let options = [(brokers, "--brokers"), (mistakes, "--mistakes")];
            let options: Vec<&str> = options.iter().filter(|(is_on, _)| *is_on).map(|(_, option)| *option).collect();
            cargo(&[&program[..], &["--seeds", &seeds, "--seed", &seed], &options[..]].concat())
        }
        Command::Schedules(args) => schedules::run(&args),
        Command::Bench(args) => bench::run(&args),
        Command::Floor(args) => bench::floor::run(&args).map_err(run::failed),
        Command::Instructions(args) => instructions::run(&args),
        Command::BenchBookie(args) => bench::bookie::run(&args),
        Command::Ledgers(command) => ledgers::run(command),
        Command::Outage { bookies } => script("tests/e2e/outage.py", &["--bookies", &bookies.to_string()]),
        Command::Replication { megabytes, batch } => {
            let (megabytes, batch) = (megabytes.to_string(), batch.to_string());
            script("tests/e2e/replication.py", &["--megabytes", &megabytes, "--batch", &batch])
        }
        Command::Order => order(),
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

fn lint() -> Result<(), Failed> {
    step("format", || cargo(&["fmt", "--all", "--check"]))?;
    step("rooms", rooms::check)?;
    step("licences", licences::check)?;
    step("documents", documents::check)?;
    step("lints", || cargo(&["clippy", "--workspace", "--all-targets", "--", "--deny", "warnings"]))
}

fn test() -> Result<(), Failed> {
    let _release = run::HeadStart::begin();
    lint()?;
    step("tests", || cargo(&["test", "--workspace", "--no-fail-fast"]))?;
    step("release build", || run::release_binary().map(drop))?;
    step("instructions", || instructions::run(&instructions::Args::default()))?;
    let flaky = end_to_end_with_second_try()?;
    step("kill -9 (short; `cargo xtask crash-test` for the full run)", || {
        script("tests/e2e/crash.py", &["--kills", "8"])
    })?;
    for test in flaky {
        eprintln!("FLAKY, failed once and then passed by itself: {test}");
    }
    Ok(())
}

/// Tests that fail are run once more by themselves. Returns those that pass then: each is a defect to mend.
fn end_to_end_with_second_try() -> Result<Vec<String>, Failed> {
    let cache = run::target().join("e2e-cache");
    let _ = std::fs::remove_dir_all(&cache);
    let option = format!("cache_dir={}", std::path::absolute(&cache).map_err(run::failed)?.display());
    let arguments = ["-o".to_owned(), option];
    let Err(first) = end_to_end(&arguments) else { return Ok(Vec::new()) };
    let Ok(failed) = std::fs::read(cache.join("v/cache/lastfailed")) else { return Err(first) };
    let failed: BTreeMap<String, bool> = serde_json::from_slice(&failed).map_err(run::failed)?;
    // More than a few have a common cause.
    if failed.is_empty() || failed.len() > 5 {
        return Err(first);
    }
    let again = ["-n", "0", "--last-failed", "--last-failed-no-failures", "none"];
    end_to_end(&[&arguments[..], &again.map(str::to_owned)].concat())?;
    Ok(failed.into_keys().collect())
}

fn end_to_end(arguments: &[String]) -> Result<(), Failed> {
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    step("end to end", || {
        // Most of their time they wait. Skipped ones are named with their reason.
        let mut all = vec!["-m", "pytest", "-q", "-rs", "-n", "2", "--dist", "worksteal", "tests/e2e"];
        all.extend(arguments);
        python(&all)
    })
}

fn order() -> Result<(), Failed> {
    let binary = run::release_binary_with_symbols()?;
    run::command("python3", &["tests/e2e/order.py"], &[("HULSE_BIN", &binary)])
}

fn script(path: &str, arguments: &[&str]) -> Result<(), Failed> {
    let mut all = vec![path];
    all.extend(arguments);
    python(&all)
}

/// Runs what needs the server, the official clients or this program.
fn python(arguments: &[&str]) -> Result<(), Failed> {
    let python = venv::python()?;
    let binary = run::release_binary()?;
    let own = std::env::current_exe().map_err(run::failed)?.display().to_string();
    let variables = [("HULSE_BIN", &*binary), ("HULSE_XTASK", &own), ("HULSE_E2E_BUILD", &run::clients())];
    run::command(&python, arguments, &variables)
}
