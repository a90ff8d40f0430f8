//! Reading a ledger while somebody else writes it.

use std::time::Duration;

use bookkeeper_proto::ledger_path::ledger_path;
use bookkeeper_proto::{BookieId, EntryId, LedgerId, LedgerState};
use tokio::time::{sleep, timeout};

use super::{LedgerHandle, Ledgers};
use crate::LedgerError;
use crate::requests::Requests;

/// Before a bookie is asked again that could not wait: it is down, or has heard nothing of the ledger yet.
const PAUSE: Duration = Duration::from_millis(100);

impl Ledgers {
    /// Waits until more of an open ledger may be read, or it is closed; not longer than `patience`. Returns whether `handle` tells
    /// anything new. Of a closed ledger there never is.
    ///
    /// Disturbs nobody. Readers hear of an entry with the next one, unless its writer tells its LAC explicitly. Needs a tokio runtime.
    /// # Errors
    /// The metadata cannot be read. Bookies that fail are asked again.
    pub async fn follow(&self, handle: &mut LedgerHandle, patience: Duration) -> Result<bool, LedgerError> {
        if matches!(handle.metadata.state, LedgerState::Closed { .. }) {
            return Ok(false);
        }
        let next = timeout(patience, self.next_state(handle, patience)).await;
        let Ok(next) = next else { return Ok(false) };
        *handle = next?;
        Ok(true)
    }

    async fn next_state(&self, before: &LedgerHandle, patience: Duration) -> Result<LedgerHandle, LedgerError> {
        let LedgerHandle { ledger, last_confirmed, .. } = *before;
        // Before the metadata are read, so that no change is missed.
        let mut changes = self.store.watch(&ledger_path(ledger));
        loop {
            let metadata = self.metadata_of(ledger).await?.metadata;
            self.remember(ledger, &metadata)?;
            if let LedgerState::Closed { last_entry, .. } = metadata.state {
                return Ok(LedgerHandle { ledger, metadata, last_confirmed: last_entry });
            }
            let segment = metadata.last_segment();
            let before_segment = segment.first_entry.previous();
            if before_segment > last_confirmed {
                return Ok(LedgerHandle { ledger, metadata, last_confirmed: before_segment });
            }
            let mut news = Requests::new();
            for bookie in &segment.bookies {
                news.push(async move { Some(self.next_lac(ledger, bookie, last_confirmed, patience).await) });
            }
            news.push(async {
                changes.next().await;
                None
            });
            let lac = news.next().await;
            drop(news);
            if let Some(last_confirmed) = lac {
                return Ok(LedgerHandle { ledger, metadata, last_confirmed });
            }
        }
    }

    /// A higher LAC, as soon as the bookie has one.
    async fn next_lac(&self, ledger: LedgerId, bookie: &BookieId, previous: EntryId, patience: Duration) -> EntryId {
        loop {
            if let Some(bookie) = self.bookies.reach(bookie).await
                && let Ok((lac, _)) = bookie.next_confirmed(ledger, previous, patience).await
                && lac > previous
            {
                return lac;
            }
            sleep(PAUSE).await;
        }
    }
}
