//! Measures how fast auto-recovery re-replicates a lost bookie's data, and the add latency during that time.

use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{BookieId, LedgerId};
use ledger::Ledgers;
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use super::entries::{ensemble, segments};
use super::load::{BYTES, Load};
use super::outage::{MEASURED, WARMUP};
use super::outcome::{NotPassed, Outcome, holds};
use crate::bench::incompressible;

/// The number of entries in each ledger that is to be re-replicated.
const ENTRIES: u64 = 10_000;
const LEDGER_BYTES: u64 = ENTRIES * BYTES as u64;
/// The number of adds in flight while those ledgers are written.
const MAX_ADDS_IN_FLIGHT: usize = 1000;
/// The interval between checks of the ledgers' ensembles.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) async fn measure(cluster: &Cluster, megabytes: u64) -> Outcome {
    let ledgers = Arc::new(cluster.client().await?.ledgers((3, 3, 2)));
    let mut written = Vec::new();
    for _ in 0..(megabytes * 1_000_000).div_ceil(LEDGER_BYTES) {
        written.push(fill(&ledgers).await?);
    }
    let mut load = Load::begin(ledgers.clone()).await?;
    load.run_during(sleep(WARMUP)).await?;
    let (stats, ()) = load.run_during(sleep(MEASURED)).await?;
    println!("with all bookies: {stats}");

    let lost = ensemble(&ledgers, load.ledger()).await?.remove(1);
    let held = ledgers_using(&ledgers, &lost, written).await?;
    let begins = async {
        cluster.kill(&lost).await?;
        let killed = Instant::now();
        Ok::<_, NotPassed>((until_fewer(&ledgers, &lost, held).await?, killed.elapsed()))
    };
    let (stats, begun) = load.run_during(begins).await?;
    let (mut left, after) = begun?;
    println!("until the first ledgers are copied, {:.1} s: {stats}", after.as_secs_f64());

    holds(!left.is_empty(), "enough data was written to measure its re-replication")?;
    let (count, began) = (left.len() as u64, Instant::now());
    let ends = async {
        while !left.is_empty() {
            left = until_fewer(&ledgers, &lost, left).await?;
        }
        Ok::<_, NotPassed>(began.elapsed().as_secs_f64())
    };
    let (stats, seconds) = load.run_during(ends).await?;
    let seconds = seconds?;
    println!("while {count} more are: {stats}");
    let (rate, entries) = ((count * LEDGER_BYTES) as f64 / seconds / 1e6, (count * ENTRIES) as f64 / seconds);
    println!("copied in {seconds:.1} s: {rate:.1} MB/s, {entries:.0} entries/s");
    Ok(())
}

async fn fill(ledgers: &Ledgers) -> Outcome<LedgerId> {
    let mut writer = ledgers.write(Vec::new()).await?;
    let (ledger, payload) = (writer.ledger(), incompressible(BYTES));
    for _ in 0..ENTRIES {
        writer.add(payload.clone())?;
        while writer.pending() >= MAX_ADDS_IN_FLIGHT {
            writer.progress().await;
        }
    }
    writer.close().await?;
    Ok(ledger)
}

/// Waits until `bookie` has been replaced in at least one of the ledgers `held`, and returns those that still use it.
async fn until_fewer(ledgers: &Ledgers, bookie: &BookieId, held: Vec<LedgerId>) -> Outcome<Vec<LedgerId>> {
    loop {
        let left = ledgers_using(ledgers, bookie, held.clone()).await?;
        if left.len() < held.len() {
            return Ok(left);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the ledgers among `candidates` that still have `bookie` in one of their ensembles.
async fn ledgers_using(ledgers: &Ledgers, bookie: &BookieId, candidates: Vec<LedgerId>) -> Outcome<Vec<LedgerId>> {
    let mut held = Vec::new();
    for ledger in candidates {
        if segments(ledgers, ledger).await?.iter().any(|segment| segment.bookies.contains(bookie)) {
            held.push(ledger);
        }
    }
    Ok(held)
}
