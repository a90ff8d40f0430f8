//! Test cases for ledgers that their writer has not closed: reading, recovery and fencing.

use bookkeeper_proto::{EntryId, LedgerState};
use ledger::LedgerError;

use super::cluster::Cluster;
use super::entries::{append, expect_entries, expect_fenced};
use super::outcome::{Outcome, equal, holds, refused};

pub(super) async fn unclosed(cluster: &Cluster) -> Outcome {
    let (writing, reading) = (cluster.client().await?.ledgers((3, 2, 2)), cluster.client().await?.ledgers((3, 2, 2)));
    let mut writer = writing.write(Vec::new()).await?;
    let ledger = writer.ledger();
    append(&mut writer, 0..49).await?;
    // This add carries the LAC of the earlier entries to the bookies.
    append(&mut writer, 49..50).await?;
    let found = reading.open_read_only(ledger).await?;
    equal(
        (found.metadata.state, found.last_confirmed),
        (LedgerState::Open, EntryId(48)),
        "the state and LAC that a reader sees",
    )?;
    expect_entries(&reading, ledger, 0..49).await?;
    let is_absence =
        |error: &LedgerError| matches!(error, LedgerError::Bookie { source, .. } if source.proves_absence());
    let beyond = reading.read(ledger, EntryId(50), EntryId(50), 1).await;
    refused(beyond, is_absence, "reading an entry that does not exist")?;

    append(&mut writer, 50..60).await?;
    writer.close().await?;
    let found = reading.open_read_only(ledger).await?;
    holds(matches!(found.metadata.state, LedgerState::Closed { .. }), "the ledger is closed")?;
    equal(found.last_confirmed, EntryId(59), "the end")?;
    expect_entries(&reading, ledger, 0..60).await?;
    Ok(reading.delete(ledger).await?)
}

pub(super) async fn fencing(cluster: &Cluster) -> Outcome {
    let (writing, reading) = (cluster.client().await?.ledgers((3, 2, 2)), cluster.client().await?.ledgers((3, 2, 2)));
    let mut writer = writing.write(Vec::new()).await?;
    let ledger = writer.ledger();
    append(&mut writer, 0..101).await?;
    equal(reading.open_recover(ledger).await?.last_confirmed, EntryId(100), "the end after recovery")?;
    expect_fenced(writer).await?;
    equal(writing.open_recover(ledger).await?.last_confirmed, EntryId(100), "the end, opened again")?;
    expect_entries(&reading, ledger, 0..101).await?;
    Ok(reading.delete(ledger).await?)
}

pub(super) async fn empty(cluster: &Cluster) -> Outcome {
    let (writing, reading) = (cluster.client().await?.ledgers((3, 3, 2)), cluster.client().await?.ledgers((3, 3, 2)));
    let writer = writing.write(Vec::new()).await?;
    let ledger = writer.ledger();
    let found = reading.open_recover(ledger).await?;
    equal(
        found.metadata.state,
        LedgerState::Closed { last_entry: EntryId::NONE, length: 0 },
        "the state of a recovered empty ledger",
    )?;
    expect_fenced(writer).await?;
    Ok(reading.delete(ledger).await?)
}

pub(super) async fn racing_recoveries(cluster: &Cluster) -> Outcome {
    let writing = cluster.client().await?.ledgers((3, 2, 2));
    let (one, other) = (cluster.client().await?.ledgers((3, 2, 2)), cluster.client().await?.ledgers((3, 2, 2)));
    for entries in 30..35 {
        let mut writer = writing.write(Vec::new()).await?;
        let ledger = writer.ledger();
        append(&mut writer, 0..entries).await?;
        let (found, also_found) = tokio::join!(one.open_recover(ledger), other.open_recover(ledger));
        let ends = (found?.last_confirmed, also_found?.last_confirmed);
        equal(ends, (EntryId(entries - 1), EntryId(entries - 1)), "the last entries that both recoveries find")?;
        expect_entries(&one, ledger, 0..entries).await?;
        writing.delete(ledger).await?;
    }
    Ok(())
}
