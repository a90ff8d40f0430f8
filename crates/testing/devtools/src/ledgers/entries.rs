//! Writes and verifies the deterministic entries that the test cases use.

use std::ops::Range;

use bookkeeper_proto::{BookieId, EntryId, LedgerId, Segment};
use bytes::Bytes;
use ledger::{AddError, Ledgers, OpenLedger, WriteError};

use super::outcome::{NotPassed, Outcome, equal, refused};

/// Returns the payload of entry `id`. The test programs of other clients write the same payloads.
pub(super) fn entry(id: i64) -> Bytes {
    format!("entry {id} ").repeat(1 + (id % 50) as usize).into()
}

/// Adds the entries concurrently and waits until all are confirmed.
pub(super) async fn append(writer: &mut OpenLedger<'_>, entries: Range<i64>) -> Outcome {
    for id in entries.clone() {
        equal(writer.add(entry(id))?, EntryId(id), "id of an entry")?;
    }
    while writer.pending() > 0 {
        writer.progress().await;
    }
    equal(writer.last_confirmed(), EntryId(entries.end - 1), "last add confirmed")
}

/// Reads the entries and checks their ids and payloads.
pub(super) async fn expect_entries(ledgers: &Ledgers, ledger: LedgerId, entries: Range<i64>) -> Outcome {
    let mut next = entries.start;
    while next < entries.end {
        for found in ledgers.read(ledger, EntryId(next), EntryId(entries.end - 1), 1 << 20).await? {
            equal(found.header.entry, EntryId(next), "id of a read entry")?;
            equal(found.payload(), entry(next), "a read entry")?;
            next += 1;
        }
    }
    Ok(())
}

/// Checks that the next add fails because another client has recovered the ledger.
pub(super) async fn expect_fenced(mut writer: OpenLedger<'_>) -> Outcome {
    writer.add(entry(writer.last_confirmed().0 + 1))?;
    let is_fenced = |error: &WriteError| matches!(error, WriteError::Add(AddError::Fenced { .. }));
    refused(writer.close().await, is_fenced, "an add to a recovered ledger")
}

/// Returns the ledger's segments from its metadata. A segment, which BookKeeper also calls a fragment, is a range of
/// entries with one ensemble.
pub(super) async fn segments(ledgers: &Ledgers, ledger: LedgerId) -> Outcome<Vec<Segment>> {
    let metadata = ledgers.metadata(ledger).await?;
    Ok(metadata.ok_or_else(|| NotPassed::Failed(format!("no ledger {ledger}")))?.segments)
}

/// Returns the bookies of a ledger whose ensemble has not changed.
pub(super) async fn ensemble(ledgers: &Ledgers, ledger: LedgerId) -> Outcome<Vec<BookieId>> {
    Ok(segments(ledgers, ledger).await?.remove(0).bookies)
}
