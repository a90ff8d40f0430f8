//! The referee: starts servers, offers each the same load, and says what it costs them.
//!
//! Read first: [`case::Case`] (what is offered), [`referee`] (who runs when), [`flow`] (one run), [`figures`] (the table).
//! [`floor`] is the limit that servers are held against. [`bookie`] measures bookies over their own wire protocol.
//! Absent on purpose: every claim about another machine.

mod backlog;
pub(crate) mod bare;
pub(crate) mod bookie;
mod case;
mod disturbance;
mod figures;
pub(crate) mod floor;
mod flow;
mod footprint;
mod kafka;
pub(crate) mod latencies;
mod load;
mod peers;
mod plot;
mod process;
mod pulsar;
mod referee;
pub(crate) mod server;
mod startup;
mod suites;
mod target;

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use clap::Parser;
use rand::{RngCore, SeedableRng};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use self::case::Case;
use self::figures::Versus;
use self::load::Plan;
use self::referee::{Contestant, Entry};
use self::suites::{Subject, Suite};
use self::target::{Kind, Target};
use crate::run::{self, Failed, block_on, failed};

pub(crate) use self::startup::{StartupArgs, startup};

#[derive(Parser)]
pub(crate) struct Args {
    /// Which servers are started. None: all for a suite, else Hulse; beside a --target only what --hulse names
    #[arg(long, value_delimiter = ',')]
    servers: Vec<Kind>,
    /// A binary of Hulse; may be repeated to compare builds. None: built for release
    #[arg(long, value_name = "[LABEL=]PATH")]
    hulse: Vec<String>,
    /// A configuration key for Hulse; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// A running server: LABEL=pulsar://HOST:PORT@PID[,PID], or pulsar+ssl://; may be repeated. Credentials and certificates: in the file
    /// that $PULSAR_CLIENT_CONF names
    #[arg(long = "target", value_name = "TARGET")]
    targets: Vec<Target>,
    /// `rate-N`: N messages a second; `full`: as many as it takes; more, such as `full+size-100+partitions-16`, in docs/benchmarks.md
    #[arg(long, value_delimiter = ',', default_value = "rate-10000,full")]
    cases: Vec<Case>,
    /// Sets of cases, with a table for each subject
    #[arg(long = "suite", value_delimiter = ',', conflicts_with = "cases")]
    suites: Vec<Suite>,
    /// Where a plot of latency over time is written for each case
    #[arg(long, value_name = "FOLDER")]
    plots: Option<PathBuf>,
    /// Seconds of load on a Java server before its first case
    #[arg(long, default_value_t = 24)]
    java_warmup: u64,
    /// Length of the measured window
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Load before the window
    #[arg(long, default_value_t = 3)]
    warmup: u64,
    /// How often every case is run; the table shows medians
    #[arg(long, default_value_t = 1)]
    rounds: u32,
    /// Bytes of a message
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=1_048_576))]
    size: u32,
    /// Messages of a batch at full load (None: 100 KiB, 1000 at most); at a fixed rate a batch is what is due within 1 ms
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1000))]
    batch_messages: Option<u32>,
    /// Messages without a receipt yet, at most
    #[arg(long, default_value_t = 10_000)]
    window: u32,
    /// Messages the consumer lets come before it has taken the ones before
    #[arg(long, default_value_t = 1000)]
    receiver_queue: u32,
    /// Whether the consumer acknowledges each entry (sent in groups, as official clients do) or up to the last one
    #[arg(long, value_enum, default_value_t)]
    acks: load::Acks,
}

const BATCH_BYTES: u64 = 100 << 10;
const LARGEST_BATCH_BYTES: u64 = 4 << 20;
/// A step that takes longer is taken for stuck.
const PATIENCE: Duration = Duration::from_secs(300);

pub(crate) fn run(args: &Args) -> Result<(), Failed> {
    let subjects = args.subjects();
    for (size, messages) in subjects.iter().flat_map(|subject| &subject.cases).map(|case| args.batch(case)) {
        if size * messages > LARGEST_BATCH_BYTES {
            return Err(Failed(format!("a batch of {messages} x {size} bytes is larger than 4 MiB")));
        }
        if u64::from(args.window) < messages {
            return Err(Failed("--window must hold a batch at least".to_owned()));
        }
    }
    if let Some(done) = again_optimised("referee") {
        return done;
    }
    // Thousands of clients take a socket each.
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).map_err(failed)?;
    let contestants = args.contestants()?;
    println!("Machine: {}.", process::machine());
    println!("Command: `cargo xtask {}`", std::env::args().skip(1).collect::<Vec<_>>().join(" "));
    referee::run(args, &subjects, &contestants)
}

impl Args {
    fn subjects(&self) -> Vec<Subject> {
        match &self.suites[..] {
            [] => vec![Subject {
                title: "Cases",
                servers: suites::ALL,
                versus: Versus::FirstServer,
                cases: self.cases.clone(),
            }],
            suites => suites.iter().flat_map(|suite| suite.subjects()).collect(),
        }
    }

    fn contestants(&self) -> Result<Vec<Contestant>, Failed> {
        let kinds = match (&self.servers[..], &self.targets[..]) {
            ([], []) if self.suites.is_empty() => &[Kind::Hulse],
            ([], []) => suites::ALL,
            (named, _) => named,
        };
        let mut all = Vec::new();
        let mut enter = |label: &str, entry| all.push(Contestant { label: label.to_owned(), entry });
        for named in &self.hulse {
            let (label, binary) = named.split_once('=').unwrap_or((named, named));
            enter(label, Entry::Hulse { binary: binary.to_owned() });
        }
        for kind in kinds {
            match kind {
                Kind::Hulse if self.hulse.is_empty() => enter("Hulse", Entry::Hulse { binary: run::release_binary()? }),
                Kind::Hulse | Kind::Running => {}
                Kind::Floor => enter("floor", Entry::Floor),
                Kind::Pulsar => enter("Pulsar", Entry::Java(*kind)),
                Kind::Kafka => enter("Kafka", Entry::Java(*kind)),
                Kind::KafkaNoSync => enter("Kafka, no sync", Entry::Java(*kind)),
            }
        }
        self.targets.iter().for_each(|target| enter(&target.label, Entry::Running(target.clone())));
        Ok(all)
    }

    /// Bytes of a message, and messages of a batch at full load.
    fn batch(&self, case: &Case) -> (u64, u64) {
        let size = case.size.unwrap_or(self.size.into());
        let fitting = (BATCH_BYTES / size).min(self.window.into()).clamp(1, 1000);
        (size, self.batch_messages.map_or(fitting, u64::from))
    }

    /// Every run has topics of its own.
    fn plan(&self, case: &Case, target: Target) -> Plan {
        let (size, batch_messages) = self.batch(case);
        Plan {
            target,
            name: format!("bench-{}", wall_clock_ms()),
            shape: case.shape,
            warmup: Duration::from_secs(self.warmup),
            measured: Duration::from_secs(self.seconds.max(1)),
            size,
            batch_messages,
            window: self.window.into(),
            receiver_queue: self.receiver_queue.max(1),
            acks: self.acks,
            read_bytes_per_second: None,
        }
    }
}

pub(crate) async fn patiently<T>(what: &str, work: impl Future<Output = Result<T, Failed>>) -> Result<T, Failed> {
    tokio::time::timeout(PATIENCE, work).await.map_err(|_| Failed(format!("{what} took more than {PATIENCE:?}")))?
}

/// A generator that was built without optimisation would take the server's CPU: the same command again, built with this profile.
fn again_optimised(profile: &str) -> Option<Result<(), Failed>> {
    if !cfg!(debug_assertions) {
        return None;
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let mut all = vec!["run", "--quiet", "--profile", profile, "--package", "devtools", "--"];
    all.extend(arguments.iter().map(String::as_str));
    Some(run::cargo(&all))
}

#[expect(clippy::disallowed_methods, reason = "measuring is reading the clock")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

#[expect(clippy::disallowed_methods, reason = "a message carries the time of its publication")]
pub(crate) fn wall_clock_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// A payload that no codec and no disk can shrink.
pub(crate) fn incompressible(bytes: usize) -> Bytes {
    let mut payload = vec![0; bytes];
    rand::rngs::SmallRng::seed_from_u64(0).fill_bytes(&mut payload);
    payload.into()
}

/// A thread that panicked has said so already.
pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
