//! Test cases for requests to individual bookies, and for how readers learn a writer's LAC.

use std::time::Duration;

use bookkeeper_proto::{BookieError, EntryId};
use ledger::Quorums;

use super::cluster::Cluster;
use super::entries::{append, ensemble, expect_entries};
use super::outcome::{NotPassed, Outcome, equal, holds};

pub(super) async fn long_poll(cluster: &Cluster) -> Outcome {
    let client = cluster.client().await?;
    let ledgers = client.ledgers((3, 3, 3));
    let mut writer = ledgers.write(Vec::new()).await?;
    append(&mut writer, 0..5).await?;
    let mut reader = ledgers.open_read_only(writer.ledger()).await?;
    let known = reader.last_confirmed;
    let has_advanced = ledgers.follow(&mut reader, Duration::from_millis(200)).await?;
    holds(!has_advanced, "a reader waits while nothing is added")?;
    let timeout = Duration::from_secs(10);
    let (has_advanced, appended) = tokio::join!(ledgers.follow(&mut reader, timeout), append(&mut writer, 5..8));
    appended?;
    holds(has_advanced? && reader.last_confirmed > known, "the next entry wakes it")?;
    let last = writer.close().await?;
    let has_advanced = ledgers.follow(&mut reader, timeout).await?;
    holds(has_advanced && reader.last_confirmed == last, "the reader learns that the ledger is closed")?;
    Ok(ledgers.delete(reader.ledger).await?)
}

pub(super) async fn explicit_lac(cluster: &Cluster) -> Outcome {
    let client = cluster.client().await?;
    let ledgers = client.ledgers((3, 2, 2));
    let mut writer = ledgers.write(Vec::new()).await?;
    let ledger = writer.ledger();
    append(&mut writer, 0..5).await?;
    writer.send_explicit_lac().await;
    equal(ledgers.open_read_only(ledger).await?.last_confirmed, EntryId(4), "the LAC that a reader sees")?;
    expect_entries(&ledgers, ledger, 0..5).await?;
    writer.close().await?;
    Ok(ledgers.delete(ledger).await?)
}

pub(super) async fn disk_space(cluster: &Cluster) -> Outcome {
    let client = cluster.client().await?;
    let writable = client.bookies.registered().writable;
    holds(writable.len() >= 3, "three bookies are registered")?;
    for id in writable {
        let info = client.bookie(&id).await?.info().await?;
        let (total, free) = (info.total_disk_bytes.unwrap_or(0), info.free_disk_bytes.unwrap_or(0));
        holds(total > 0 && (1..=total).contains(&free), &format!("{free} of {total} bytes are free at {id}"))?;
    }
    Ok(())
}

pub(super) async fn lists_of_entries(cluster: &Cluster) -> Outcome {
    let client = cluster.client().await?;
    let ledgers = client.ledgers((3, 2, 2));
    let mut writer = ledgers.write(Vec::new()).await?;
    let ledger = writer.ledger();
    append(&mut writer, 0..30).await?;
    writer.close().await?;
    let quorums = Quorums::new(3, 2, 2).expect("the ledger has these");
    for (position, id) in ensemble(&ledgers, ledger).await?.iter().enumerate() {
        let held = match client.bookie(id).await?.list_entries(ledger).await {
            Err(BookieError::Gone { .. }) => {
                return Err(NotPassed::Skipped(format!(
                    "{id} does not answer: Java bookies with DbLedgerStorage never do"
                )));
            }
            held => held?,
        };
        let expected: Vec<EntryId> =
            (0..30).map(EntryId).filter(|entry| quorums.write_set(*entry).any(|index| index == position)).collect();
        equal(held.iter().collect(), expected, &format!("the entries on {id}"))?;
    }
    Ok(ledgers.delete(ledger).await?)
}
