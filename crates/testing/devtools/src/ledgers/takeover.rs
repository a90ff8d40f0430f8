//! A writer that runs until it is told to stop, and a client that recovers its ledger.

use std::io::stdin;
use std::thread;
use std::time::Duration;

use bookkeeper_proto::LedgerId;
use ledger::{NotOpen, OpenLedger};
use tokio::time::{Instant, sleep_until};

use super::cluster::Cluster;
use super::entries::{entry, expect_entries};
use super::outcome::Outcome;

/// The number of entries sent in one round.
const ENTRIES_PER_ROUND: usize = 10;
/// The interval between rounds, provided that the previous round is confirmed by then.
const ROUND_INTERVAL: Duration = Duration::from_millis(10);

/// Writes a ledger. Prints `ledger ID`, and then `confirmed ENTRY MS` with the last confirmed entry and the time since
/// it was sent.
pub(super) async fn write(cluster: &Cluster) -> Outcome {
    let ledgers = cluster.client().await?.ledgers((3, 3, 2));
    let mut writer = ledgers.write(Vec::new()).await?;
    println!("ledger {}", writer.ledger());
    // The thread is never joined, because the writer may be fenced before any input arrives.
    let stop_request = thread::spawn(|| stdin().read_line(&mut String::new()));
    let mut due = Instant::now();
    while !stop_request.is_finished() && write_round(&mut writer, due).await.is_ok() {
        due = Instant::now().max(due + ROUND_INTERVAL);
    }
    println!("closed at {}", writer.close().await?);
    Ok(())
}

/// Writes one round. On return no add is pending: all are confirmed or the writer has failed.
async fn write_round(writer: &mut OpenLedger<'_>, due: Instant) -> Result<(), NotOpen> {
    sleep_until(due).await;
    let (mut confirmed, sent) = (writer.last_confirmed(), Instant::now());
    for id in (confirmed.next().0..).take(ENTRIES_PER_ROUND) {
        writer.add(entry(id))?;
    }
    while writer.pending() > 0 {
        writer.progress().await;
        if writer.last_confirmed() > confirmed {
            confirmed = writer.last_confirmed();
            println!("confirmed {confirmed} {:.1}", sent.elapsed().as_secs_f64() * 1e3);
        }
    }
    Ok(())
}

/// Recovers the ledger, prints its last entry, and reads all of it.
pub(super) async fn take(cluster: &Cluster, ledger: LedgerId) -> Outcome {
    let ledgers = cluster.client().await?.ledgers((3, 3, 2));
    let last = ledgers.open_recover(ledger).await?.last_confirmed;
    println!("{last}");
    expect_entries(&ledgers, ledger, 0..last.next().0).await
}
