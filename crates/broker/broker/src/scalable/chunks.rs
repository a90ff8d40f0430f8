//! Reads the chunks of a message from the end of a segment, without its owner. It checks no permission.

use std::collections::BTreeMap;

use broker_types::BrokerError;
use bytes::Bytes;
use ledger::ErrorChain;
use managed_ledger::{Entry, LedgerSource as _, Position};
use pulsar_proto::TopicName;

use super::ScalableTopics;
use crate::owners::not_ready;

/// The search goes back by this many entries at a time.
const STEP_ENTRIES: i64 = 64;
const READ_BYTES: usize = 1 << 20;

impl ScalableTopics {
    /// Returns the positions of a message's chunks by their indexes, which `index_of` reads from an entry. The search
    /// goes back to the first chunk. No time bounds it, because a producer may pause for any time between two chunks.
    ///
    /// `confirmed` is the last confirmed entry of an active segment, and `None` for a sealed one.
    pub async fn find_chunks(
        &self,
        segment: &TopicName,
        confirmed: Option<Position>,
        index_of: impl Fn(Bytes) -> Option<i32>,
    ) -> Result<BTreeMap<i32, Position>, BrokerError> {
        let (stored, mut found) = (self.tenancy.stored_info(segment).await?.unwrap_or_default(), BTreeMap::new());
        for ledger in stored.ledgers.unwrap_or_default().into_iter().rev() {
            let last = stored.terminated_position.as_ref().filter(|last| last.ledger_id == ledger.ledger_id);
            let entries = match confirmed {
                Some(confirmed) if confirmed.ledger.0 < ledger.ledger_id => continue,
                Some(confirmed) if confirmed.ledger.0 == ledger.ledger_id => Some(confirmed.entry.0 + 1),
                Some(_) | None => last.map(|last| last.entry_id + 1).or(ledger.entries),
            };
            // A segment that was sealed with open transactions is terminated after the last of them.
            let mut end = entries.ok_or_else(|| not_ready(format!("{segment} is still being written")))?;
            while end > 0 {
                let start = (end - STEP_ENTRIES).max(0);
                let mut next = Position::new(ledger.ledger_id, start);
                while next.entry.0 < end {
                    for entry in self.read(next, Position::new(ledger.ledger_id, end - 1)).await? {
                        found.extend(index_of(entry.payload()).map(|index| (index, entry.position)));
                        next = entry.position.next_entry();
                    }
                }
                if found.contains_key(&0) {
                    return Ok(found);
                }
                end = start;
            }
        }
        Ok(found)
    }

    /// Returns an entry that [`Self::find_chunks`] has found, without its broker entry metadata.
    pub async fn stored_entry(&self, position: Position) -> Result<Bytes, BrokerError> {
        Ok(self.read(position, position).await?[0].payload())
    }

    /// Returns at least the first entry.
    async fn read(&self, first: Position, last: Position) -> Result<Vec<Entry>, BrokerError> {
        let read = self.storage.ledgers.read_entries(first.ledger, first.entry, last.entry, READ_BYTES).await;
        read.map_err(|error| not_ready(format!("cannot read entry {first} of a segment: {}", ErrorChain(&error))))
    }
}
