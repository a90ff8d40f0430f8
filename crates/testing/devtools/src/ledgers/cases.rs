//! The list of cases, and how they are told of.

use std::time::Duration;

use clap::ValueEnum;
use metadata::ServiceUri;
use tokio::time::{Instant, timeout};

use super::cluster::{Cluster, Keeper};
use super::outcome::{Ended, Outcome, skipped};
use super::{crashes, ends, single, written};
use crate::bench::bookie::Version;
use crate::run::Failed;

/// For one that hangs; those that wait for a bookie to be replaced take the longest.
const PATIENCE: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Case {
    /// Entries, length and what the owner says about a ledger, until it is deleted
    WriteAndRead,
    /// Every kind of digest, with and without a password
    Digests,
    /// From nothing to the largest frame
    Sizes,
    /// Several entries in one answer
    BatchReads,
    /// Readers that do not disturb the writer see what is confirmed
    Unclosed,
    /// Recovery closes a ledger behind what was acknowledged, and its writer is out
    Fencing,
    /// The same without any entry
    Empty,
    /// Two clients recover a ledger at once and find the same end
    RacingRecoveries,
    /// A reader is woken by the next entry
    LongPoll,
    /// The last entry is known to readers without another add
    ExplicitLac,
    /// Ledgers whose ids the caller chooses
    OwnIds,
    /// Adds that are confirmed before they are durable
    DeferredSync,
    /// What is free on the disks of all bookies
    DiskSpace,
    /// Which entries each bookie holds
    ListsOfEntries,
    /// A bookie is killed under a writer and replaced; another client recovers the ledger without it
    LostBookie,
    /// All bookies of a ledger are killed under its writer: nothing acknowledged is lost
    AllCrash,
    /// What a lost bookie had is copied to another one; needs auto-recovery
    ReReplication,
}

impl Case {
    async fn run(self, cluster: &Cluster) -> Outcome {
        match self {
            Case::WriteAndRead => written::write_and_read(cluster).await,
            Case::Digests => written::digests(cluster).await,
            Case::Sizes => written::sizes(cluster).await,
            Case::BatchReads => written::batch_reads(cluster).await,
            Case::Unclosed => ends::unclosed(cluster).await,
            Case::Fencing => ends::fencing(cluster).await,
            Case::Empty => ends::empty(cluster).await,
            Case::RacingRecoveries => ends::racing_recoveries(cluster).await,
            Case::LongPoll => single::long_poll(cluster).await,
            Case::ExplicitLac => single::explicit_lac(cluster).await,
            Case::OwnIds => written::own_ids(cluster).await,
            Case::DeferredSync => skipped("absent: every add is durable before it is confirmed"),
            Case::DiskSpace => single::disk_space(cluster).await,
            Case::ListsOfEntries => single::lists_of_entries(cluster).await,
            Case::LostBookie => crashes::lost_bookie(cluster).await,
            Case::AllCrash => crashes::all_crash(cluster).await,
            Case::ReReplication => crashes::re_replication(cluster).await,
        }
    }
}

/// Prints a line for each case, and fails if one has failed.
pub(super) async fn run(uri: &ServiceUri, cases: &[Case], versions: &[Version], keeper: &Keeper) -> Result<(), Failed> {
    let cases = if cases.is_empty() { Case::value_variants() } else { cases };
    let (mut passed, mut failed, mut skipped) = (0, 0, 0);
    for version in versions {
        let cluster = Cluster::new(uri, *version, keeper);
        for case in cases {
            let began = Instant::now();
            let ended = timeout(PATIENCE, case.run(&cluster)).await;
            let name = case.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
            let name = format!("{name} over {version:?}");
            match ended.unwrap_or_else(|late| Err(late.into())) {
                Ok(()) => {
                    passed += 1;
                    println!("PASS {name} {:.2} s", began.elapsed().as_secs_f64());
                }
                Err(Ended::Failed(why)) => {
                    failed += 1;
                    println!("FAIL {name}: {why}");
                }
                Err(Ended::Skipped(why)) => {
                    skipped += 1;
                    println!("SKIP {name}: {why}");
                }
            }
        }
    }
    println!("{passed} passed, {failed} failed, {skipped} skipped");
    if failed == 0 { Ok(()) } else { Err(Failed(format!("{failed} cases failed"))) }
}
