//! Our BookKeeper client on a running cluster, whoever serves its bookies.
//!
//! Read first: [`Case`], the list of what is asked of a client. Cases lie by subject in `written`, `ends`, `single` and `crashes`;
//! `cluster` has clients for them and the way to whoever runs the bookies. `exchange` shares ledgers with another client, `outage`
//! measures adds while a bookie goes, `replication` while its data are copied; `takeover` has a writer for tests that cut it off.

mod cases;
mod cluster;
mod crashes;
mod ends;
mod entries;
mod exchange;
mod load;
mod outage;
mod outcome;
mod replication;
mod single;
mod takeover;
mod written;

use bookkeeper_proto::LedgerId;
use clap::{Parser, Subcommand};
use metadata::ServiceUri;

use self::cases::Case;
use self::cluster::{Cluster, Keeper};
use self::outcome::Ended;
use crate::bench::bookie::Version;
use crate::run::{Failed, block_on};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// What is asked of a client, case by case: PASS, FAIL or SKIP, and why; needs four bookies
    Cases(Cases),
    /// Writes a closed ledger and an open one, prints their ids, and reads a line: by then another client has recovered the second
    Write { uri: ServiceUri },
    /// Recovers and reads ledgers that another client has written in the same way
    Read {
        uri: ServiceUri,
        #[arg(required = true)]
        ledgers: Vec<i64>,
    },
    /// Writes a ledger until a line tells it to stop, or it cannot go on; says what is confirmed, and how long that took
    Append { uri: ServiceUri },
    /// Recovers such a ledger, whoever writes it, prints the last entry, and reads all of them
    TakeOver { uri: ServiceUri, ledger: i64 },
    /// Adds at a fixed rate; half-way a bookie of the ledger is killed
    Outage {
        uri: ServiceUri,
        #[command(flatten)]
        keeper: Keeper,
    },
    /// Writes closed ledgers, has a bookie killed, and measures how auto-recovery copies its data, and adds meanwhile
    Replication {
        uri: ServiceUri,
        /// How much is written before (10^6 bytes); the bookies hold it three times
        #[arg(long, default_value_t = 1000)]
        megabytes: u64,
    },
}

#[derive(Parser)]
pub(crate) struct Cases {
    /// `metadataServiceUri` of the cluster
    uri: ServiceUri,
    /// None: all
    cases: Vec<Case>,
    /// Versions of the protocol that ordinary requests are spoken in
    #[arg(long, value_delimiter = ',', default_value = "v2,v3")]
    protocols: Vec<Version>,
    #[command(flatten)]
    keeper: Keeper,
}

pub(crate) fn run(command: Command) -> Result<(), Failed> {
    block_on(async {
        let done = match command {
            Command::Cases(Cases { uri, cases, protocols, keeper }) => {
                return cases::run(&uri, &cases, &protocols, &keeper).await;
            }
            Command::Write { uri } => exchange::write(&Cluster::new(&uri, Version::V2, &Keeper::default())).await,
            Command::Read { uri, ledgers } => {
                exchange::read(&Cluster::new(&uri, Version::V2, &Keeper::default()), &ledgers).await
            }
            Command::Append { uri } => takeover::write(&Cluster::new(&uri, Version::V2, &Keeper::default())).await,
            Command::TakeOver { uri, ledger } => {
                takeover::take(&Cluster::new(&uri, Version::V2, &Keeper::default()), LedgerId(ledger)).await
            }
            Command::Outage { uri, keeper } => outage::measure(&Cluster::new(&uri, Version::V2, &keeper)).await,
            Command::Replication { uri, megabytes } => {
                replication::measure(&Cluster::new(&uri, Version::V2, &Keeper::default()), megabytes).await
            }
        };
        done.map_err(|(Ended::Failed(why) | Ended::Skipped(why))| Failed(why))
    })
}
