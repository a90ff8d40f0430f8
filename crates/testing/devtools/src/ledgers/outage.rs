//! What a writer feels of a bookie that goes.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::cluster::Cluster;
use super::entries::members;
use super::load::Load;
use super::outcome::Outcome;

// The program with the original's client does the same.
pub(super) const WARMUP: Duration = Duration::from_secs(5);
/// Before the bookie is killed, and again after it.
pub(super) const MEASURED: Duration = Duration::from_secs(10);

pub(super) async fn measure(cluster: &Cluster) -> Outcome {
    let ledgers = Arc::new(cluster.client().await?.ledgers((3, 3, 2)));
    let mut load = Load::begin(ledgers.clone()).await?;
    load.beside(sleep(WARMUP)).await?;
    let (felt, ()) = load.beside(sleep(MEASURED)).await?;
    println!("with all bookies: {felt}");
    let lost = members(&ledgers, load.ledger()).await?.remove(1);
    let (felt, (killed, ())) = load.beside(async { tokio::join!(cluster.kill(&lost), sleep(MEASURED)) }).await?;
    killed?;
    println!("while one is killed: {felt}");
    Ok(())
}
