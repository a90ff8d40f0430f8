//! Figures of bookies over their wire protocol, ours or others: adds at several sizes and numbers of writers, reads that catch
//! up, and what both cost the server.
//!
//! Read first: [`Args`], then `adds` (the generator: one thread, every answer sends the next add) and `table`.
//! Absent on purpose: metadata and ensembles. Bookies take adds for ledgers that no metadata knows; their garbage collection
//! deletes them later.

mod adds;
mod fio;
mod reads;
mod table;
mod target;

use std::time::Duration;

use clap::{Parser, ValueEnum};
use ledger::remote::{Protocol, RemoteConfig};

use self::adds::{Load, Outcome};
use self::reads::{CatchUp, Readers};
use self::target::Target;
use super::process::{Usage, device_written_bytes};
use crate::run::Failed;

#[derive(Parser)]
pub(crate) struct Args {
    /// A running bookie: LABEL=HOST:PORT@PID[,PID]; the first one is compared with each other one
    #[arg(long = "target", value_name = "TARGET", required = true)]
    targets: Vec<Target>,
    /// Bytes of an entry's payload
    #[arg(long, value_delimiter = ',', default_value = "1024")]
    sizes: Vec<u32>,
    /// Adds without an answer yet
    #[arg(long, value_delimiter = ',', default_value = "1,8,64")]
    writers: Vec<u32>,
    /// Connections; a ledger uses one of them
    #[arg(long, default_value_t = 1)]
    connections: u16,
    /// Ledgers that the entries go to in turn
    #[arg(long, default_value_t = 1)]
    ledgers: u32,
    /// Adds per second instead of as many as the writers get through; latency then counts from when an add was due
    #[arg(long)]
    rate: Option<u64>,
    /// Length of the measured window
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Load before the window
    #[arg(long, default_value_t = 2)]
    warmup: u64,
    /// How often everything is run, all targets in turn; the table shows medians
    #[arg(long, default_value_t = 1)]
    rounds: u32,
    #[arg(long, value_enum, default_value_t)]
    protocol: Version,
    /// Readers that catch up while the adds go on
    #[arg(long, default_value_t = 0)]
    readers: u32,
    /// What all readers together read, in MB (10^6 bytes) a second
    #[arg(long, default_value_t = 100)]
    read_rate: u64,
    /// MB written before, for the readers
    #[arg(long, default_value_t = 1000)]
    read_from: u64,
    /// Read so many of the ledgers back afterwards, one after the other, each from its first entry to its last
    #[arg(long, value_name = "LEDGERS", num_args = 0..=1, default_missing_value = "1")]
    catch_up: Option<u32>,
    /// Seconds before that, in which the bookie can sort what was written
    #[arg(long, requires = "catch_up", default_value_t = 0)]
    settle: u64,
    /// Before that, drop the page cache (needs root)
    #[arg(long, requires = "catch_up")]
    drop_caches: bool,
    /// Count also what a block device was made to write, by anybody: its name in /sys/block
    #[arg(long)]
    device: Option<String>,
    /// A folder on the bookies' disk: `fio --fdatasync=1` writes as much per sync there, into a file that is already written
    #[arg(long)]
    fio: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum Version {
    #[default]
    V2,
    V3,
}

impl Version {
    pub(crate) fn protocol(self) -> Protocol {
        match self {
            Version::V2 => Protocol::V2,
            Version::V3 => Protocol::V3,
        }
    }

    fn config(self, connections: u16) -> RemoteConfig {
        RemoteConfig {
            protocol: self.protocol(),
            channels: usize::from(connections),
            // The number of writers is the bound.
            max_add_bytes: usize::MAX,
            ..RemoteConfig::default()
        }
    }
}

/// One line of the table: what is offered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Case {
    size: u32,
    writers: u32,
}

/// What one run of a case has shown.
#[derive(Debug, Clone)]
struct Figures {
    adds: Outcome,
    server: Usage,
    generator: Usage,
    rss_bytes: u64,
    device_bytes: Option<u64>,
    read_bytes: u64,
    catch_up: Option<CatchUp>,
}

pub(crate) fn run(args: &Args) -> Result<(), Failed> {
    if let Some(done) = super::again_optimised("release") {
        return done;
    }
    let cases: Vec<Case> = args
        .sizes
        .iter()
        .flat_map(|size| args.writers.iter().map(|writers| Case { size: *size, writers: *writers }))
        .collect();
    let labels: Vec<&str> = args.targets.iter().map(|target| target.label.as_str()).collect();
    let mut rows = Vec::new();
    for case in cases {
        let mut runs = vec![Vec::new(); args.targets.len()];
        let mut syncs = Vec::new();
        for round in 1..=args.rounds.max(1) {
            if let Some(folder) = &args.fio {
                syncs.extend(fio::run(folder, case, args.seconds)?);
            }
            for (target, runs) in args.targets.iter().zip(&mut runs) {
                let figures = one(args, case, target)
                    .map_err(|Failed(why)| Failed(format!("{case:?} against {}: {why}", target.label)))?;
                eprintln!(
                    "{} x {} B round {round} {}: {}",
                    case.writers,
                    case.size,
                    target.label,
                    table::line(&figures)
                );
                runs.push(figures);
            }
        }
        rows.push(table::Row { case, runs, syncs });
    }
    println!("{}", table::table(&labels, &rows));
    Ok(())
}

fn one(args: &Args, case: Case, target: &Target) -> Result<Figures, Failed> {
    super::block_on(async {
        let config = args.protocol.config(args.connections);
        let load =
            |size, writers, ledgers, rate| Load::new(&target.address, config.clone(), size, writers, ledgers, rate);
        let readers = match args.readers {
            0 => None,
            count => {
                let filled = load(case.size, 64, u64::from(count), None);
                filled.until(args.read_from * 1_000_000 / u64::from(case.size)).await?;
                Some(Readers::start(&target.address, &config, filled.written(), args.read_rate * 1_000_000)?)
            }
        };
        let load = load(case.size, case.writers, u64::from(args.ledgers), args.rate);
        load.start();
        load.for_a_while(Duration::from_secs(args.warmup)).await?;
        let before = Snapshot::take(args, target, readers.as_ref())?;
        load.measure(true);
        load.for_a_while(Duration::from_secs(args.seconds.max(1))).await?;
        load.measure(false);
        let after = Snapshot::take(args, target, readers.as_ref())?;
        load.stop().await?;
        if let Some(readers) = readers {
            readers.stop()?;
        }
        let catch_up = match args.catch_up {
            Some(ledgers) => {
                tokio::time::sleep(Duration::from_secs(args.settle)).await;
                if args.drop_caches {
                    reads::drop_caches()?;
                }
                Some(reads::catch_up(&target.address, &config, load.written(), ledgers, &target.pids).await?)
            }
            None => None,
        };
        Ok(Figures {
            adds: load.outcome(),
            server: after.server - before.server,
            generator: after.generator - before.generator,
            rss_bytes: super::process::rss_bytes(&target.pids)?,
            device_bytes: after.device.zip(before.device).map(|(after, before)| after - before),
            read_bytes: after.read_bytes - before.read_bytes,
            catch_up,
        })
    })
}

struct Snapshot {
    server: Usage,
    generator: Usage,
    device: Option<u64>,
    read_bytes: u64,
}

impl Snapshot {
    fn take(args: &Args, target: &Target, readers: Option<&Readers>) -> Result<Snapshot, Failed> {
        Ok(Snapshot {
            server: Usage::of(&target.pids)?,
            generator: Usage::of(&[std::process::id()])?,
            device: args.device.as_deref().map(device_written_bytes).transpose()?,
            read_bytes: readers.map_or(0, Readers::read_bytes),
        })
    }
}
