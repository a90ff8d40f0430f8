//! Interoperability test that exchanges closed and open ledgers with another BookKeeper client.

use bookkeeper_proto::{EntryId, LedgerId};
use tokio::task::spawn_blocking;

use super::cluster::{Cluster, prompt};
use super::entries::{append, expect_entries, expect_fenced};
use super::outcome::{Outcome, equal};

/// The number of entries per ledger, which must match the other client's.
const ENTRIES: i64 = 100;

pub(super) async fn write(cluster: &Cluster) -> Outcome {
    let ledgers = cluster.client().await?.ledgers((3, 2, 2));
    let (mut closed, mut open) = (ledgers.write(Vec::new()).await?, ledgers.write(Vec::new()).await?);
    append(&mut closed, 0..ENTRIES).await?;
    append(&mut open, 0..ENTRIES).await?;
    let ids = format!("{} {}", closed.ledger(), open.ledger());
    closed.close().await?;
    spawn_blocking(move || prompt(&ids)).await??;
    expect_fenced(open).await
}

pub(super) async fn read(cluster: &Cluster, ids: &[i64]) -> Outcome {
    // These quorums are unused; existing ledgers have their own.
    let ledgers = cluster.client().await?.ledgers((1, 1, 1));
    for ledger in ids.iter().copied().map(LedgerId) {
        equal(ledgers.open_recover(ledger).await?.last_confirmed, EntryId(ENTRIES - 1), "the end")?;
        expect_entries(&ledgers, ledger, 0..ENTRIES).await?;
    }
    Ok(())
}
