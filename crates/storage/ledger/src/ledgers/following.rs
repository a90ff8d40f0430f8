//! Tailing a ledger that another client is writing: waits, with long polls to its bookies, for the LAC (last add
//! confirmed) to advance.

use std::time::Duration;

use bookkeeper_proto::ledger_path::ledger_path;
use bookkeeper_proto::{BookieId, EntryId, LedgerId, LedgerState};
use tokio::time::{sleep, timeout};

use super::{LedgerHandle, Ledgers};
use crate::LedgerError;
use crate::requests::Requests;

/// Delay before repeating a failed long poll, as when the bookie is down or does not know the ledger yet.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Ledgers {
    /// Waits until more entries of an open ledger are readable or the ledger is closed, for at most `max_wait`. Returns
    /// whether `handle` was updated, which never happens if it already describes a closed ledger.
    ///
    /// Does not fence the ledger. Readers learn of an entry when the next one is written, unless the writer sends an
    /// explicit LAC. Needs a tokio runtime.
    /// # Errors
    /// The metadata cannot be read. Requests to bookies are retried and do not cause an error.
    pub async fn follow(&self, handle: &mut LedgerHandle, max_wait: Duration) -> Result<bool, LedgerError> {
        if matches!(handle.metadata.state, LedgerState::Closed { .. }) {
            return Ok(false);
        }
        let next = timeout(max_wait, self.next_state(handle, max_wait)).await;
        let Ok(next) = next else { return Ok(false) };
        *handle = next?;
        Ok(true)
    }

    async fn next_state(&self, before: &LedgerHandle, max_wait: Duration) -> Result<LedgerHandle, LedgerError> {
        let LedgerHandle { ledger, last_confirmed, .. } = *before;
        // The watch is set before the metadata is read, so that no change is missed.
        let mut changes = self.store.watch(&ledger_path(ledger));
        loop {
            let metadata = self.metadata_of(ledger).await?.metadata;
            self.cache_layout(ledger, &metadata)?;
            if let LedgerState::Closed { last_entry, .. } = metadata.state {
                return Ok(LedgerHandle { ledger, metadata, last_confirmed: last_entry });
            }
            let segment = metadata.last_segment();
            let before_segment = segment.first_entry.previous();
            if before_segment > last_confirmed {
                return Ok(LedgerHandle { ledger, metadata, last_confirmed: before_segment });
            }
            let mut updates = Requests::new();
            for bookie in &segment.bookies {
                updates.push(async move { Some(self.next_lac(ledger, bookie, last_confirmed, max_wait).await) });
            }
            updates.push(async {
                changes.next().await;
                None
            });
            let lac = updates.next().await;
            drop(updates);
            if let Some(last_confirmed) = lac {
                return Ok(LedgerHandle { ledger, metadata, last_confirmed });
            }
        }
    }

    /// Waits until the bookie reports a LAC above `previous`, and returns that LAC.
    async fn next_lac(&self, ledger: LedgerId, bookie: &BookieId, previous: EntryId, max_wait: Duration) -> EntryId {
        loop {
            if let Some(bookie) = self.bookies.reach(bookie).await
                && let Ok((lac, _)) = bookie.next_confirmed(ledger, previous, max_wait).await
                && lac > previous
            {
                return lac;
            }
            sleep(RETRY_DELAY).await;
        }
    }
}
