//! The comparison benchmark: starts servers, puts the same load on each, and reports throughput, latency and resource
//! use.
//!
//! Read first: [`case::Case`] (the workload), [`runner`] (the order of runs), [`flow`] (one run) and [`figures`] (the
//! result table). [`baseline`] is the baseline server, called `floor` in commands and tables, which only receives,
//! fsyncs and sends. [`bookie`] benchmarks bookies over their own wire protocol. The results describe only the machine
//! on which they were measured.
//!
//! - To change which cases a suite runs, start in `suites`.
//! - To change the generated load, start in `load`, which uses `entries`, `pulsar` or `kafka`.
//! - To change what is measured, start in `flow`; to change how it is shown, in `figures`.

mod backlog;
pub(crate) mod baseline;
pub(crate) mod bookie;
mod case;
pub(crate) mod cluster;
mod disk_rate;
mod disturbance;
mod entries;
mod failover;
mod figures;
mod flow;
mod followers;
mod footprint;
mod java_servers;
mod kafka;
pub(crate) mod latencies;
mod load;
mod placement;
mod plot;
mod process;
mod pulsar;
pub(crate) mod raw_connection;
mod read_floor;
mod refill;
mod runner;
mod secured;
pub(crate) mod server;
mod settling;
mod startup;
mod suites;
mod target;
mod volume;

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use clap::Parser;
use rand::{Rng, SeedableRng};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use self::case::{Case, Disturbance, PublishMode, Workload};
use self::figures::{RatioReference, Row};
use self::load::Plan;
use self::runner::{ServerSource, ServerUnderTest};
use self::suites::{Panel, Subject, Suite};
use self::target::{Kind, Target};
use crate::run::{self, Failed, block_on, failed};

pub(crate) use self::startup::{StartupArgs, startup};

#[derive(Parser)]
pub(crate) struct Args {
    /// Servers to start [default: all for a suite, else Hulse; with --target, only the binaries given by --hulse]
    #[arg(long, value_delimiter = ',')]
    servers: Vec<Kind>,
    /// Hulse binary; may be repeated to compare builds [default: a release build]
    #[arg(long, value_name = "[LABEL=]PATH")]
    hulse: Vec<String>,
    /// Hulse binary to run as three nodes; may be repeated to compare builds [default: a release build]
    #[arg(long, value_name = "[LABEL=]PATH", requires = "replicated")]
    nodes: Vec<String>,
    /// Hulse binary to run as three nodes and to use through Kafka's protocol; may be repeated
    #[arg(long, value_name = "[LABEL=]PATH", requires = "replicated")]
    nodes_kafka: Vec<String>,
    /// Hulse binary to use through Kafka's protocol; may be repeated to compare builds [default: a release build]
    #[arg(long, value_name = "[LABEL=]PATH")]
    hulse_kafka: Vec<String>,
    /// Start each system as a cluster that keeps three replicas
    #[arg(long)]
    replicated: bool,
    /// Configuration key for Hulse; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// Running server to benchmark: LABEL=pulsar://HOST:PORT@PID[,PID], or pulsar+ssl://; may be repeated. Credentials
    /// and certificates are read from the file in $PULSAR_CLIENT_CONF
    #[arg(long = "target", value_name = "TARGET")]
    targets: Vec<Target>,
    /// Cases to run. `rate-N`: N messages per second; `full`: maximum rate; docs/contributing/running-benchmarks.md lists more, such as
    /// `full+size-100+partitions-16`
    #[arg(long, value_delimiter = ',', default_value = "rate-10000,full")]
    cases: Vec<Case>,
    /// Predefined sets of cases to run; prints one table per subject
    #[arg(long = "suite", value_delimiter = ',', conflicts_with = "cases")]
    suites: Vec<Suite>,
    #[command(flatten)]
    sizes: Sizes,
    /// Seconds for which a backlog with the detail `aged` rests, so that Hulse begins to sort it
    #[arg(long, value_name = "SECONDS", default_value_t = 90)]
    backlog_age: u64,
    /// Also run each Hulse with the policy that confirms a message from a quorum's memory
    #[arg(long, requires = "replicated")]
    from_memory: bool,
    /// Use a client of Pulsar's protocol that handles each message and reconnects; it takes more CPU time
    #[arg(long)]
    full_client: bool,
    /// Try the cases with a generator of the dev build, which saves its release build; the figures then mean nothing
    #[arg(long)]
    unoptimized: bool,
    /// Directory in which to write plots of latency, over time and by percentile, for each case
    #[arg(long, value_name = "FOLDER")]
    plots: Option<PathBuf>,
    /// Seconds of one round of warm-up load on a Java server. Rounds are repeated until its CPU cost is steady;
    /// 0 skips them
    #[arg(long, default_value_t = 24)]
    java_warmup: u64,
    /// Length of the measured window in seconds
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Seconds of warm-up load before the measured window
    #[arg(long, default_value_t = 3)]
    warmup: u64,
    /// Number of runs of each case; the table shows medians and ranges [default: 5 for `headline`, `readme` and the `catch-up` suites, else 1]
    #[arg(long)]
    rounds: Option<u32>,
    /// Message size in bytes
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=1_048_576))]
    size: u32,
    /// Messages per batch at full load [default: 100 KiB, at most 1000]; at a fixed rate, a batch holds the messages
    /// due within 1 ms
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1000))]
    batch_messages: Option<u32>,
    /// Maximum number of messages awaiting a receipt
    #[arg(long, default_value_t = 10_000)]
    window: u32,
    /// Receiver queue size of each consumer, in messages
    #[arg(long, default_value_t = 1000)]
    receiver_queue: u32,
    /// Whether consumers acknowledge individually (in groups, as official clients do) or cumulatively
    #[arg(long, value_enum, default_value_t)]
    acks: load::Acks,
}

// The sizes of the suites' cases. A doc comment here would become the description of the command.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Sizes {
    /// Stored megabytes in the suites `comparison`, `readme`, `reads`, `growth` and `catch-up`
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(10..=1_000_000))]
    megabytes: u32,
    /// Messages per second in the latency test of the suites `comparison` and `headline` [default: 20000; for
    /// `headline`, half the maximum throughput of the slowest system, for which the Java servers are started twice]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    latency_rate: Option<u32>,
    /// Messages in the latency test of the suite `comparison`
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..))]
    latency_messages: u32,
}

const BATCH_BYTES: u64 = 100 << 10;
const LARGEST_BATCH_BYTES: u64 = 4 << 20;
/// The timeout after which a step is considered stuck.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) fn run(args: &Args) -> Result<(), Failed> {
    let mut subjects = args.subjects();
    let is_headline = args.suites.contains(&Suite::Headline);
    match args.sizes.latency_rate {
        Some(rate) if is_headline => subjects.push(suites::headline_latency(rate.into())),
        Some(_) if !args.suites.contains(&Suite::Comparison) => {
            return Err(Failed("--latency-rate needs --suite headline or comparison".to_owned()));
        }
        Some(_) | None => {}
    }
    for (size, messages) in subjects.iter().flat_map(|subject| &subject.cases).map(|case| args.batch(case)) {
        if size * messages > LARGEST_BATCH_BYTES {
            return Err(Failed(format!("a batch of {messages} x {size} bytes is larger than 4 MiB")));
        }
        if u64::from(args.window) < messages {
            return Err(Failed("--window must be at least the number of messages in a batch".to_owned()));
        }
    }
    if !args.unoptimized
        && let Some(done) = rerun_optimized()
    {
        return done;
    }
    // Raise the file descriptor limit, because thousands of clients each need a socket.
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).map_err(failed)?;
    if let Some(folder) = &args.plots {
        std::fs::create_dir_all(folder)
            .map_err(|error| Failed(format!("cannot create {}: {error}", folder.display())))?;
    }
    let servers_under_test = args.servers_under_test()?;
    keep_freed_memory();
    println!("Machine: {}.", process::machine());
    println!("Command: `cargo xtask {}`", std::env::args().skip(1).collect::<Vec<_>>().join(" "));
    let mut failures = Vec::new();
    let rows = runner::run(args, &subjects, &servers_under_test, &mut failures)?;
    if let Some(folder) = args.plots.as_ref().filter(|_| args.suites == [Suite::Readme]) {
        std::fs::write(folder.join("readme.svg"), readme_chart(&servers_under_test, &rows)).map_err(failed)?;
    }
    if is_headline && args.sizes.latency_rate.is_none() {
        let at_maximum = rows.iter().filter(|row| row.case == suites::MAXIMUM_LOAD);
        let slowest = at_maximum.map(|row| row.median("msg/s in")).fold(f64::INFINITY, f64::min);
        if slowest.is_finite() && slowest > 0.0 {
            let latency = suites::headline_latency((slowest / 2.0).ceil() as u64);
            runner::run(args, &[latency], &servers_under_test, &mut failures)?;
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(Failed(failures.join("\n"))) }
}

fn readme_chart(servers: &[ServerUnderTest], rows: &[Row]) -> String {
    let labels = Vec::from_iter(servers.iter().map(|server| &*server.label));
    let panels = suites::README_CHART.map(|Panel { title, case, column }| {
        let row_of = |label| rows.iter().find(|row| row.case.starts_with(case) && row.server == label);
        (title, labels.iter().map(|label| row_of(*label).map_or(f64::NAN, |row| row.median(column))).collect())
    });
    plot::bars(&labels, &panels)
}

/// Makes glibc keep freed receive buffers for reuse. It keeps twice the size of the largest block below 32 MiB that was
/// freed. Otherwise the load generator's page faults would depend on the protocol and on the runs before.
fn keep_freed_memory() {
    drop(std::hint::black_box(Vec::<u8>::with_capacity(31 << 20)));
}

impl Args {
    fn rounds(&self) -> u32 {
        let has_medians =
            |suite: &Suite| matches!(suite, Suite::Headline | Suite::Readme | Suite::CatchUp | Suite::CatchUpNodes);
        self.rounds.unwrap_or(if self.suites.iter().any(has_medians) { 5 } else { 1 })
    }

    /// Returns the groups of cases to run. Each is printed as one result table.
    fn subjects(&self) -> Vec<Subject> {
        match &self.suites[..] {
            [] => vec![Subject {
                title: "Cases",
                servers: suites::SELECTABLE,
                versus: RatioReference::FirstServer,
                cases: self.cases.clone(),
            }],
            suites => suites.iter().flat_map(|suite| suite.subjects(self.sizes)).collect(),
        }
    }

    fn servers_under_test(&self) -> Result<Vec<ServerUnderTest>, Failed> {
        let kinds: &[Kind] = match (&self.servers[..], &self.targets[..]) {
            ([], []) if self.suites.is_empty() && !self.nodes.is_empty() => &[Kind::Nodes],
            ([], []) if self.suites.is_empty() && !self.nodes_kafka.is_empty() => &[],
            ([], []) if self.suites.is_empty() && !self.hulse_kafka.is_empty() => &[Kind::HulseKafka],
            ([], []) if self.suites.is_empty() => &[Kind::Hulse],
            ([], []) => suites::ALL,
            (named, _) => named,
        };
        let mut all = Vec::new();
        let mut add = |label: &str, source: ServerSource| {
            let variant = (self.from_memory && matches!(source.kind(), Kind::Hulse | Kind::HulseKafka)).then(|| {
                ServerUnderTest { label: format!("{label}, memory"), source: source.clone(), from_memory: true }
            });
            all.push(ServerUnderTest { label: label.to_owned(), source, from_memory: false });
            all.extend(variant);
        };
        if kinds.contains(&Kind::Nodes) && !self.replicated {
            return Err(Failed("--servers nodes needs --replicated".to_owned()));
        }
        if self.nodes.is_empty() && (kinds.contains(&Kind::Nodes) || self.replicated && kinds == suites::ALL) {
            add("Hulse nodes", ServerSource::Nodes { binary: run::release_binary()?, kind: Kind::Hulse });
        }
        for (binaries, kind) in [(&self.nodes, Kind::Hulse), (&self.nodes_kafka, Kind::HulseKafka)] {
            for named in binaries {
                let (label, binary) = named.split_once('=').unwrap_or((named, named));
                add(label, ServerSource::Nodes { binary: binary.to_owned(), kind });
            }
        }
        for named in &self.hulse {
            let (label, binary) = named.split_once('=').unwrap_or((named, named));
            add(label, ServerSource::Hulse { binary: binary.to_owned() });
        }
        for named in &self.hulse_kafka {
            let (label, binary) = named.split_once('=').unwrap_or((named, named));
            add(label, ServerSource::HulseKafka { binary: binary.to_owned() });
        }
        for kind in kinds {
            match kind {
                Kind::Hulse if self.hulse.is_empty() => {
                    add("Hulse", ServerSource::Hulse { binary: run::release_binary()? })
                }
                Kind::HulseKafka if self.hulse_kafka.is_empty() => {
                    add("Hulse, Kafka's protocol", ServerSource::HulseKafka { binary: run::release_binary()? })
                }
                Kind::Hulse | Kind::HulseKafka | Kind::Nodes | Kind::Running => {}
                Kind::Floor => add("floor", ServerSource::Floor),
                Kind::Pulsar => add("Pulsar", ServerSource::Java(*kind)),
                Kind::PulsarNoJournal => add("Pulsar, no journal", ServerSource::Java(*kind)),
                Kind::Kafka => add("Kafka", ServerSource::Java(*kind)),
                Kind::KafkaNoSync => add("Kafka, no sync", ServerSource::Java(*kind)),
            }
        }
        self.targets.iter().for_each(|target| add(&target.label, ServerSource::Running(target.clone())));
        Ok(all)
    }

    /// Returns the message size in bytes and the number of messages per batch at full load.
    fn batch(&self, case: &Case) -> (u64, u64) {
        let size = case.size.unwrap_or(self.size.into());
        let fitting = (BATCH_BYTES / size).min(self.window.into()).clamp(1, 1000);
        (size, case.batch_messages.unwrap_or(self.batch_messages.map_or(fitting, u64::from)))
    }

    /// Builds the plan for one run. Every run gets its own topic names.
    fn plan(&self, case: &Case, target: Target) -> Plan {
        let (size, batch_messages) = self.batch(case);
        Plan {
            target,
            name: format!("bench-{}", wall_clock_ms()),
            topic_numbers: Vec::new(),
            topology: case.topology,
            backlog_messages: 0,
            warmup: Duration::from_secs(self.warmup),
            measured: Duration::from_secs(case.seconds.unwrap_or(self.seconds).max(1)),
            size,
            batch_messages,
            batch_messages_beside: case.batch_messages_beside,
            tick_us: match case.workload {
                Workload::Flow(PublishMode::Rate { messages_per_second }) if case.is_even => {
                    1_000_000 / messages_per_second
                }
                _ => load::TICK_US,
            },
            keeps_messages_apart: case.batch_messages == Some(1),
            max_in_flight: self.window.into(),
            receiver_queue: self.receiver_queue.max(1),
            acks: self.acks,
            read_bytes_per_second: None,
            catch_up_bytes_per_second: Some(case.catch_up_megabytes_per_second * 1_000_000).filter(|rate| *rate > 0),
            catch_up_topics: case.catch_up_topics,
            reading_client: case.reading_client,
            backlog_age: Duration::from_secs(if case.is_aged { self.backlog_age } else { 0 }),
            needs_full_client: self.full_client
                || matches!(case.disturbance, Some(Disturbance::Unload | Disturbance::UnloadBundles)),
            waits_for_all_replicas: self.replicated && case.waits_for_all_replicas,
            first_timestamp_ms: None,
        }
    }
}

pub(crate) async fn with_timeout<T>(what: &str, work: impl Future<Output = Result<T, Failed>>) -> Result<T, Failed> {
    tokio::time::timeout(STEP_TIMEOUT, work)
        .await
        .map_err(|_| Failed(format!("{what} took more than {STEP_TIMEOUT:?}")))?
}

/// In a debug build, reruns the same command in a release build and returns its result. An unoptimized load generator
/// would take CPU time from the server.
fn rerun_optimized() -> Option<Result<(), Failed>> {
    if !cfg!(debug_assertions) {
        return None;
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let mut all = vec!["run", "--quiet", "--release", "--package", "devtools", "--"];
    all.extend(arguments.iter().map(String::as_str));
    Some(run::cargo(&all))
}

#[expect(clippy::disallowed_methods, reason = "a benchmark must read the clock")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

#[expect(clippy::disallowed_methods, reason = "a message carries the time of its publication")]
pub(crate) fn wall_clock_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Returns a random payload that neither a codec nor a disk can compress.
pub(crate) fn incompressible(bytes: usize) -> Bytes {
    let mut payload = vec![0; bytes];
    rand::rngs::SmallRng::seed_from_u64(0).fill_bytes(&mut payload);
    payload.into()
}

/// Locks `mutex`, ignoring poisoning: a thread that panicked has already reported it.
pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
