//! Test cases that write ledgers and read them back.

use bookkeeper_proto::{DigestType, EntryId, LedgerId, LedgerState};
use bytes::Bytes;
use ledger::{LedgerError, LedgersConfig};

use super::cluster::Cluster;
use super::entries::{append, entry, expect_entries};
use super::outcome::{Outcome, equal, holds, refused};
use crate::bench::incompressible;

pub(super) async fn write_and_read(cluster: &Cluster) -> Outcome {
    let (writing, reading) = (cluster.client().await?.ledgers((3, 2, 2)), cluster.client().await?.ledgers((3, 2, 2)));
    let custom = vec![("application".to_owned(), Bytes::from_static(b"cases"))];
    let mut writer = writing.write(custom.clone()).await?;
    let ledger = writer.ledger();
    append(&mut writer, 0..300).await?;
    expect_entries(&writing, ledger, 0..300).await?;
    equal(writer.close().await?, EntryId(299), "the last entry")?;

    let found = reading.open_recover(ledger).await?;
    let length = (0..300).map(|id| entry(id).len() as u64).sum();
    equal(found.metadata.state, LedgerState::Closed { last_entry: EntryId(299), length }, "the end")?;
    equal(found.metadata.custom, custom, "the custom metadata")?;
    expect_entries(&reading, ledger, 0..300).await?;

    reading.delete(ledger).await?;
    let is_gone = |error: &LedgerError| matches!(error, LedgerError::NotFound { .. });
    refused(writing.open_recover(ledger).await, is_gone, "opening a deleted ledger")
}

pub(super) async fn digests(cluster: &Cluster) -> Outcome {
    let client = cluster.client().await?;
    for digest in [DigestType::Crc32, DigestType::Hmac, DigestType::Crc32c, DigestType::Dummy] {
        for password in ["", "another"] {
            let config = LedgersConfig { digest, password: password.into(), ..LedgersConfig::default() };
            let ledgers = client.ledgers_with((3, 2, 2), config);
            let mut writer = ledgers.write(Vec::new()).await?;
            let ledger = writer.ledger();
            append(&mut writer, 0..20).await?;
            writer.close().await?;
            // A client configured with another digest type detects the ledger's type.
            let config = LedgersConfig { password: password.into(), ..LedgersConfig::default() };
            expect_entries(&client.ledgers_with((3, 2, 2), config), ledger, 0..20).await?;
            let is_wrong = |error: &LedgerError| matches!(error, LedgerError::WrongPassword { .. });
            let opened = client.ledgers((3, 2, 2)).open_recover(ledger).await;
            refused(opened, is_wrong, "opening with a wrong password")?;
            ledgers.delete(ledger).await?;
        }
    }
    Ok(())
}

pub(super) async fn own_ids(cluster: &Cluster) -> Outcome {
    let client = cluster.client().await?;
    let ledgers = client.ledgers((3, 2, 2));
    // The id is above all allocated ids and differs on every run.
    let ledger = LedgerId((1 << 40) + ledgers.allocate_id().await?.0);
    let mut writer = ledgers.write_as(ledger, Vec::new()).await?;
    append(&mut writer, 0..20).await?;
    let is_taken = |error: &LedgerError| matches!(error, LedgerError::Exists { .. });
    refused(ledgers.write_as(ledger, Vec::new()).await, is_taken, "taking the id of another ledger")?;
    writer.close().await?;
    equal(ledgers.open_recover(ledger).await?.last_confirmed, EntryId(19), "the last entry")?;
    expect_entries(&ledgers, ledger, 0..20).await?;
    Ok(ledgers.delete(ledger).await?)
}

pub(super) async fn sizes(cluster: &Cluster) -> Outcome {
    let client = cluster.client().await?;
    let ledgers = client.ledgers((3, 3, 2));
    let mut writer = ledgers.write(Vec::new()).await?;
    let ledger = writer.ledger();
    // The largest size leaves space in a 5 MiB frame for the headers around an entry.
    let sizes = [0, 1, 15, 16, 17, 4095, 4096, 4097, 1 << 16, 1 << 20, (5 << 20) - 200];
    for size in sizes {
        writer.add(incompressible(size))?;
    }
    let last = writer.close().await?;
    equal(last, EntryId(sizes.len() as i64 - 1), "the last entry")?;
    for (id, size) in (0..).zip(sizes) {
        let found = ledgers.read(ledger, EntryId(id), EntryId(id), usize::MAX).await?;
        equal(found.len(), 1, "entries read")?;
        holds(found[0].payload() == incompressible(size), &format!("an entry of {size} bytes is as it was written"))?;
    }
    Ok(ledgers.delete(ledger).await?)
}

pub(super) async fn batch_reads(cluster: &Cluster) -> Outcome {
    let client = cluster.client().await?;
    // Each bookie holds every entry.
    let ledgers = client.ledgers((3, 3, 2));
    let mut writer = ledgers.write(Vec::new()).await?;
    let ledger = writer.ledger();
    append(&mut writer, 0..100).await?;
    writer.close().await?;
    for (first, max_bytes, expected) in
        [(0, 1 << 20, 100..=100), (40, 2000, 1..=10), (95, 1 << 20, 5..=5), (0, 0, 1..=1)]
    {
        let found = ledgers.read(ledger, EntryId(first), EntryId(99), max_bytes).await?;
        holds(
            expected.contains(&found.len()),
            &format!("one read returned {} entries, expected {expected:?}", found.len()),
        )?;
        for (id, found) in (first..).zip(found) {
            equal((found.header.entry, found.payload()), (EntryId(id), entry(id)), "an entry of a batch read")?;
        }
    }
    Ok(ledgers.delete(ledger).await?)
}
