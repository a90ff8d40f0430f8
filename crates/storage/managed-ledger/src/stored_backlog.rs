//! Reads a cursor and the entries after it without opening the managed ledger, so its owner is not disturbed.

use bookkeeper_proto::{EntryId, LedgerId};
use ledger::LedgerError;

use crate::entry::Entry;
use crate::formats::{LongProperty, ManagedCursorInfo, PositionInfo, decode_node};
use crate::offload::StorageError;
use crate::offload::deletions::unavailable;
use crate::source::LedgerSource;
use crate::task::Context;
use crate::{ManagedLedger, Position};

const READ_BYTES: usize = 1 << 20;

/// Returns a cursor's properties, and passes the entries after its mark-delete position to `visit`, in order. The
/// cursor may lack its last write. A missing cursor has neither, and ledgers that have left the bookies are skipped.
///
/// # Errors
/// The metadata or an entry cannot be read.
pub async fn read(
    context: &Context,
    name: &str,
    cursor: &str,
    visit: &mut (dyn FnMut(&Entry) + Send),
) -> Result<Vec<LongProperty>, StorageError> {
    let stored = ManagedLedger::stored(&*context.metadata, name).await.map_err(|error| unavailable(&error))?;
    let Some(stored) = stored else { return Ok(Vec::new()) };
    let Some(cursor) = stored.cursors.into_iter().find(|one| one.name == cursor) else { return Ok(Vec::new()) };
    let (mark_delete, properties) = state_of(context, cursor.info).await?;
    for info in &stored.info.ledger_info {
        let ledger = LedgerId(info.ledger_id);
        if ledger < mark_delete.ledger {
            continue;
        }
        let mut next = if ledger == mark_delete.ledger { mark_delete.entry.0.saturating_add(1).max(0) } else { 0 };
        let last = last_entry(context, ledger).await?;
        while next <= last.0 {
            let read = context.ledgers.read_entries(ledger, EntryId(next), last, READ_BYTES).await;
            for entry in read.map_err(|error| unavailable(&error))? {
                visit(&entry);
                next += 1;
            }
        }
    }
    Ok(properties)
}

async fn state_of(context: &Context, node: ManagedCursorInfo) -> Result<(Position, Vec<LongProperty>), StorageError> {
    let ledger = LedgerId(node.cursors_ledger_id);
    let last = if ledger.0 < 0 { EntryId(-1) } else { last_entry(context, ledger).await? };
    if last.0 < 0 {
        let position = Position::new(node.mark_delete_ledger_id.unwrap_or(-1), node.mark_delete_entry_id.unwrap_or(-1));
        return Ok((position, node.properties));
    }
    let read = context.ledgers.read(ledger, last, last, 1).await.map_err(|error| unavailable(&error))?;
    let info: PositionInfo = decode_node(&read[0].payload()).map_err(|error| unavailable(&error))?;
    Ok((Position::new(info.ledger_id, info.entry_id), info.properties))
}

/// It is -1 for a ledger that has been deleted.
async fn last_entry(context: &Context, ledger: LedgerId) -> Result<EntryId, StorageError> {
    match context.ledgers.open_read_only(ledger).await {
        Ok(handle) => Ok(handle.last_confirmed),
        Err(LedgerError::NotFound { .. }) => Ok(EntryId(-1)),
        Err(error) => Err(unavailable(&error)),
    }
}
