//! A writer that goes on until it is told to stop, and whoever takes its ledger from it.

use std::io::stdin;
use std::thread;
use std::time::Duration;

use bookkeeper_proto::LedgerId;
use ledger::{NotOpen, OpenLedger};
use tokio::time::{Instant, sleep_until};

use super::cluster::Cluster;
use super::entries::{entry, expect};
use super::outcome::Outcome;

/// Entries that are sent at once.
const TOGETHER: usize = 10;
/// From one such round to the next, if all are confirmed by then.
const EVERY: Duration = Duration::from_millis(10);

/// Prints `ledger ID`, then `confirmed ENTRY MS`: the last one that is confirmed, and the time since it was sent.
pub(super) async fn write(cluster: &Cluster) -> Outcome {
    let ledgers = cluster.client().await?.ledgers((3, 3, 2));
    let mut writer = ledgers.write(Vec::new()).await?;
    println!("ledger {}", writer.ledger());
    // Its thread ends with the process: nobody may have said anything when the writer is out.
    let told = thread::spawn(|| stdin().read_line(&mut String::new()));
    let mut due = Instant::now();
    while !told.is_finished() && write_round(&mut writer, due).await.is_ok() {
        due = Instant::now().max(due + EVERY);
    }
    println!("closed at {}", writer.close().await?);
    Ok(())
}

/// On return nothing is pending: all is confirmed, or the writer has ended.
async fn write_round(writer: &mut OpenLedger<'_>, due: Instant) -> Result<(), NotOpen> {
    sleep_until(due).await;
    let (mut confirmed, sent) = (writer.last_confirmed(), Instant::now());
    for id in (confirmed.next().0..).take(TOGETHER) {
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
    expect(&ledgers, ledger, 0..last.next().0).await
}
