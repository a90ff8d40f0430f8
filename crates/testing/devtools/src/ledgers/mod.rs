//! Tests and benchmarks Hulse's BookKeeper client against a running cluster of Hulse or Java bookies.
//!
//! Read first: [`Case`], the list of test cases, which is also the place to add one. The cases are implemented by
//! subject in `written`, `unclosed`, `single` and `crashes`. `cluster` creates clients and kills and restarts bookies.
//! `exchange` shares ledgers with another client. `outage` measures add latency while a bookie is killed, and
//! `replication` while its data is re-replicated. `takeover` provides a writer for tests that cut it off.

mod cases;
mod cluster;
mod crashes;
mod entries;
mod exchange;
mod load;
mod outage;
mod outcome;
mod replication;
mod single;
mod takeover;
mod unclosed;
mod written;

use bookkeeper_proto::LedgerId;
use clap::{Parser, Subcommand};
use metadata::ServiceUri;

use self::cases::Case;
use self::cluster::{BookieControl, Cluster};
use self::outcome::NotPassed;
use crate::bench::bookie::Version;
use crate::run::{Failed, block_on};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Run the client test cases and print PASS, FAIL or SKIP with the reason for each; needs four bookies
    Cases(Cases),
    /// Write a closed and an open ledger, print their ids, and wait for an input line that signals that another client
    /// has recovered the open one
    Write { uri: ServiceUri },
    /// Recover and read ledgers that another client has written with the same entries
    Read {
        uri: ServiceUri,
        #[arg(required = true)]
        ledgers: Vec<i64>,
    },
    /// Write a ledger until an input line arrives or the writer fails; print the confirmed entries and their latency
    Append { uri: ServiceUri },
    /// Recover a ledger written by `append`, fencing its writer, then print its last entry and read all entries
    TakeOver { uri: ServiceUri, ledger: i64 },
    /// Measure add latency at a fixed rate; a bookie of the ledger is killed halfway through
    Outage {
        uri: ServiceUri,
        #[command(flatten)]
        keeper: BookieControl,
    },
    /// Write closed ledgers, kill a bookie, and measure the re-replication rate and the add latency during it
    Replication {
        uri: ServiceUri,
        /// MB (10^6 bytes) to write in advance; the bookies store three copies
        #[arg(long, default_value_t = 1000)]
        megabytes: u64,
    },
}

#[derive(Parser)]
pub(crate) struct Cases {
    /// `metadataServiceUri` of the cluster
    uri: ServiceUri,
    /// Cases to run [default: all]
    cases: Vec<Case>,
    /// Protocol versions to use for ordinary requests
    #[arg(long, value_delimiter = ',', default_value = "v2,v3")]
    protocols: Vec<Version>,
    #[command(flatten)]
    keeper: BookieControl,
}

pub(crate) fn run(command: Command) -> Result<(), Failed> {
    block_on(async {
        let done = match command {
            Command::Cases(Cases { uri, cases, protocols, keeper }) => {
                return cases::run(&uri, &cases, &protocols, &keeper).await;
            }
            Command::Write { uri } => {
                exchange::write(&Cluster::new(&uri, Version::V2, &BookieControl::default())).await
            }
            Command::Read { uri, ledgers } => {
                exchange::read(&Cluster::new(&uri, Version::V2, &BookieControl::default()), &ledgers).await
            }
            Command::Append { uri } => {
                takeover::write(&Cluster::new(&uri, Version::V2, &BookieControl::default())).await
            }
            Command::TakeOver { uri, ledger } => {
                takeover::take(&Cluster::new(&uri, Version::V2, &BookieControl::default()), LedgerId(ledger)).await
            }
            Command::Outage { uri, keeper } => outage::measure(&Cluster::new(&uri, Version::V2, &keeper)).await,
            Command::Replication { uri, megabytes } => {
                replication::measure(&Cluster::new(&uri, Version::V2, &BookieControl::default()), megabytes).await
            }
        };
        done.map_err(|(NotPassed::Failed(why) | NotPassed::Skipped(why))| Failed(why))
    })
}
