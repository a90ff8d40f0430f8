//! Measures the add latency while a bookie is killed.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::cluster::Cluster;
use super::entries::ensemble;
use super::load::Load;
use super::outcome::Outcome;

// The test program that uses BookKeeper's Java client has the same durations.
pub(super) const WARMUP: Duration = Duration::from_secs(5);
/// The length of the measured windows before and after the bookie is killed.
pub(super) const MEASURED: Duration = Duration::from_secs(10);

pub(super) async fn measure(cluster: &Cluster) -> Outcome {
    let ledgers = Arc::new(cluster.client().await?.ledgers((3, 3, 2)));
    let mut load = Load::begin(ledgers.clone()).await?;
    load.run_during(sleep(WARMUP)).await?;
    let (stats, ()) = load.run_during(sleep(MEASURED)).await?;
    println!("with all bookies: {stats}");
    let lost = ensemble(&ledgers, load.ledger()).await?.remove(1);
    let (stats, (killed, ())) = load.run_during(async { tokio::join!(cluster.kill(&lost), sleep(MEASURED)) }).await?;
    killed?;
    println!("while one is killed: {stats}");
    Ok(())
}
