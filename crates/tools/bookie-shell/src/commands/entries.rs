//! The `readledger` command, which prints the entries of a ledger.

use std::sync::Arc;

use bookkeeper_proto::{BookieError, BookieId, EntryHeader, EntryId, LedgerId};
use ledger::BookieAccess;
use metadata::MetadataStore;

use super::{CommandContext, ledgers};
use crate::formats::EntryFormat;
use crate::{Failure, client};

/// The maximum number of entry bytes held in memory at once.
const READ_BYTES: usize = 4 << 20;

/// `readledger`: prints the entries up to the LAC using quorum reads, or the entries that one bookie holds.
pub(super) async fn read(call: &mut CommandContext<'_, '_>, store: &Arc<dyn MetadataStore>) -> Result<(), Failure> {
    let ledger = call.formats.ledger.read(call.args.required("ledgerid")?)?;
    let first = EntryId(call.args.number("firstentryid")?.unwrap_or(0).max(0));
    // As in BookKeeper's shell, -1 means "to the end".
    let last = call.args.number("lastentryid")?.filter(|last| *last >= 0).map(EntryId);
    let recovered = match call.args.has("force-recovery") {
        true => Some(recover(call, store, ledger).await?),
        false => None,
    };
    match call.args.value("bookie") {
        None => through_quorums(call, store, ledger, first, last).await,
        Some(bookie) => {
            let bookie = BookieId::parse(bookie).map_err(|error| Failure::Usage(error.to_string()))?;
            let last = [last, recovered].into_iter().flatten().min();
            from_bookie(call, &**store, &bookie, ledger, first, last).await
        }
    }
}

/// Recovers and closes the ledger if it is open, and returns its last entry.
async fn recover(
    call: &mut CommandContext<'_, '_>,
    store: &Arc<dyn MetadataStore>,
    ledger: LedgerId,
) -> Result<EntryId, Failure> {
    let node = ledgers::read(&**store, ledger).await?.ok_or(Failure::NoLedger { ledger })?;
    let client = client::for_ledger(store, call.settings, &node.metadata).await?;
    Ok(client.open_recover(ledger).await?.last_confirmed)
}

async fn through_quorums(
    call: &mut CommandContext<'_, '_>,
    store: &Arc<dyn MetadataStore>,
    ledger: LedgerId,
    first: EntryId,
    last: Option<EntryId>,
) -> Result<(), Failure> {
    let node = ledgers::read(&**store, ledger).await?.ok_or(Failure::NoLedger { ledger })?;
    let client = client::for_ledger(store, call.settings, &node.metadata).await?;
    let confirmed = client.open_read_only(ledger).await?.last_confirmed;
    let last = last.map_or(confirmed, |last| last.min(confirmed));
    let mut next = first;
    while next <= last {
        for entry in client.read(ledger, next, last, READ_BYTES).await? {
            let payload = entry.payload();
            let (id, size) = (call.formats.ledger.show(ledger), payload.len());
            call.console
                .print_line(format!("--------- Lid={id}, Eid={}, EntrySize={size} ---------", entry.header.entry))?;
            if call.args.has("msg") {
                call.console.print_line(call.formats.entry.show(&payload))?;
            }
            next = entry.header.entry.next();
        }
    }
    Ok(())
}

async fn from_bookie(
    call: &mut CommandContext<'_, '_>,
    store: &dyn MetadataStore,
    bookie: &BookieId,
    ledger: LedgerId,
    first: EntryId,
    last: Option<EntryId>,
) -> Result<(), Failure> {
    let access = client::bookie(store, call.settings, bookie).await?;
    let failed = |source| Failure::Bookie { bookie: bookie.clone(), source };
    let last = match last {
        Some(last) => last,
        None => {
            let bytes = access.last_entry(ledger).await.map_err(failed)?;
            let header = EntryHeader::decode(&bytes);
            header.map_err(|error| Failure::Refused(format!("bookie {bookie}: {error}")))?.entry
        }
    };
    let mut unread = 0u64;
    for entry in first.0..=last.0 {
        match access.read(ledger, EntryId(entry), EntryId(entry), READ_BYTES).await {
            Ok(entries) => {
                let id = call.formats.ledger.show(ledger);
                call.console.print_line(format!("--------- Lid={id}, Eid={entry} ---------"))?;
                for bytes in entries.iter().filter(|_| call.args.has("msg")) {
                    call.console.print_line(format!("Data:\n{}", EntryFormat::Hex.show(bytes)))?;
                }
            }
            Err(error) => {
                call.console.print_line(format!("Failed to read entry {entry} -- {error}"))?;
                match error {
                    // With striping, the entry may be stored only on other bookies.
                    BookieError::NoEntry { .. } => {}
                    BookieError::Gone { .. } => return Err(failed(error)),
                    _ => unread += 1,
                }
            }
        }
    }
    if unread > 0 {
        return Err(Failure::Refused(format!("bookie {bookie} could not read {unread} entries of ledger {ledger}")));
    }
    Ok(())
}
