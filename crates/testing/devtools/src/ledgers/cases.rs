//! The list of client test cases, and the runner that reports their results.

use std::time::Duration;

use clap::ValueEnum;
use metadata::ServiceUri;
use tokio::time::{Instant, timeout};

use super::cluster::{BookieControl, Cluster};
use super::outcome::{NotPassed, Outcome, skipped};
use super::{crashes, single, unclosed, written};
use crate::bench::bookie::Version;
use crate::run::Failed;

/// The timeout for a hanging case. Cases that wait for a bookie to be replaced take the longest.
const CASE_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Case {
    /// Entries, length and custom metadata are read back, and the ledger is deleted
    WriteAndRead,
    /// Every digest type, with and without a password
    Digests,
    /// Entry sizes from zero to the largest frame
    Sizes,
    /// Several entries in one response
    BatchReads,
    /// Readers that do not fence the writer see the confirmed entries
    Unclosed,
    /// Recovery closes a ledger at the last acknowledged entry and fences its writer
    Fencing,
    /// Recovery and fencing of a ledger without entries
    Empty,
    /// Two clients recover a ledger concurrently and find the same last entry
    RacingRecoveries,
    /// A long-polling reader is woken by the next entry
    LongPoll,
    /// An explicit LAC makes the last entry visible to readers without another add
    ExplicitLac,
    /// Ledgers whose ids the caller chooses
    OwnIds,
    /// Adds that are confirmed before they are durable
    DeferredSync,
    /// Free disk space of all bookies
    DiskSpace,
    /// The list of entries that each bookie holds
    ListsOfEntries,
    /// A bookie is killed during writing and replaced; another client recovers the ledger without it
    LostBookie,
    /// All bookies of a ledger are killed during writing; no acknowledged entry is lost
    AllCrash,
    /// The entries of a lost bookie are re-replicated; needs auto-recovery
    ReReplication,
}

impl Case {
    async fn run(self, cluster: &Cluster) -> Outcome {
        match self {
            Case::WriteAndRead => written::write_and_read(cluster).await,
            Case::Digests => written::digests(cluster).await,
            Case::Sizes => written::sizes(cluster).await,
            Case::BatchReads => written::batch_reads(cluster).await,
            Case::Unclosed => unclosed::unclosed(cluster).await,
            Case::Fencing => unclosed::fencing(cluster).await,
            Case::Empty => unclosed::empty(cluster).await,
            Case::RacingRecoveries => unclosed::racing_recoveries(cluster).await,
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

/// Runs the cases and prints one line for each. Returns an error if any case failed.
pub(super) async fn run(
    uri: &ServiceUri,
    cases: &[Case],
    versions: &[Version],
    bookie_control: &BookieControl,
) -> Result<(), Failed> {
    let cases = if cases.is_empty() { Case::value_variants() } else { cases };
    let (mut passed, mut failed, mut skipped) = (0, 0, 0);
    for version in versions {
        let cluster = Cluster::new(uri, *version, bookie_control);
        for case in cases {
            let began = Instant::now();
            let ended = timeout(CASE_TIMEOUT, case.run(&cluster)).await;
            let name = case.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
            let name = format!("{name} over {version:?}");
            match ended.unwrap_or_else(|late| Err(late.into())) {
                Ok(()) => {
                    passed += 1;
                    println!("PASS {name} {:.2} s", began.elapsed().as_secs_f64());
                }
                Err(NotPassed::Failed(why)) => {
                    failed += 1;
                    println!("FAIL {name}: {why}");
                }
                Err(NotPassed::Skipped(why)) => {
                    skipped += 1;
                    println!("SKIP {name}: {why}");
                }
            }
        }
    }
    println!("{passed} passed, {failed} failed, {skipped} skipped");
    if failed == 0 { Ok(()) } else { Err(Failed(format!("{failed} cases failed"))) }
}
