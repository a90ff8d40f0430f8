//! An in-memory bookie with fault injection.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use async_trait::async_trait;
use bookkeeper_proto::{AddDone, AddOp, AddSink, BookieError, EntryHeader, EntryId, Fenced, LedgerId, MasterKey};
use bytes::Bytes;
use ledger::BookieAccess;
use parking_lot::Mutex;

type PendingAdd = (AddOp, Arc<dyn AddSink>);

#[derive(Default)]
pub(crate) struct MemoryBookie {
    state: Mutex<Stored>,
    /// Number of upcoming adds that fail.
    pub(crate) failing: AtomicU32,
    /// Adds that are held without an answer. With `None`, adds are answered immediately.
    pub(crate) unanswered: Mutex<Option<Vec<PendingAdd>>>,
    /// Number of reads that hit a corrupt entry.
    pub(crate) corrupt_reads: AtomicU32,
    /// Reads of this ledger block until the value changes.
    pub(crate) slow: tokio::sync::watch::Sender<Option<LedgerId>>,
    /// Number of reads that were answered.
    pub(crate) reads: AtomicU32,
}

impl MemoryBookie {
    /// Resumes answering, starting with the adds that were held.
    pub(crate) fn answer(&self) {
        let unanswered = self.unanswered.lock().take();
        unanswered.into_iter().flatten().for_each(|(op, sink)| self.add(op, &sink));
    }

    pub(crate) fn corrupt(&self, ledger: LedgerId, entry: EntryId) {
        self.state.lock().corrupt_entries.insert((ledger, entry));
    }
}

#[derive(Default)]
struct Stored {
    entries: BTreeMap<(LedgerId, EntryId), Bytes>,
    fenced: HashSet<LedgerId>,
    corrupt_entries: HashSet<(LedgerId, EntryId)>,
}

#[async_trait]
impl BookieAccess for MemoryBookie {
    fn add(&self, op: AddOp, sink: &Arc<dyn AddSink>) {
        if let Some(unanswered) = &mut *self.unanswered.lock() {
            return unanswered.push((op, sink.clone()));
        }
        let mut stored = self.state.lock();
        let fails = self.failing.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_ok();
        let result = if fails {
            Err(BookieError::Gone { ledger: op.ledger })
        } else if stored.fenced.contains(&op.ledger) && !op.recovery {
            Err(BookieError::Fenced { ledger: op.ledger })
        } else {
            let bytes = op.bytes.to_bytes();
            stored.entries.insert((op.ledger, op.entry), bytes.clone());
            Ok(bytes)
        };
        sink.added(vec![AddDone { ledger: op.ledger, entry: op.entry, owner: op.owner, slot: op.slot, result }]);
    }

    async fn read(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Bytes>, BookieError> {
        self.slow.subscribe().wait_for(|slow| *slow != Some(ledger)).await.unwrap();
        self.reads.fetch_add(1, Ordering::SeqCst);
        let stored = self.state.lock();
        let mut entries: Vec<Bytes> = Vec::new();
        let mut bytes = 0;
        if stored.corrupt_entries.contains(&(ledger, first)) {
            self.corrupt_reads.fetch_add(1, Ordering::SeqCst);
            let (file, detail) = ("1.seg".into(), "the test says so".into());
            return Err(BookieError::Corrupt { ledger, entry: first, file, offset: 0, detail });
        }
        for entry in first.0..=last.0 {
            if stored.corrupt_entries.contains(&(ledger, EntryId(entry))) {
                break;
            }
            let Some(found) = stored.entries.get(&(ledger, EntryId(entry))) else { break };
            bytes += found.len();
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(found.clone());
        }
        if entries.is_empty() { Err(BookieError::NoEntry { ledger, entry: first }) } else { Ok(entries) }
    }

    async fn fence(&self, ledger: LedgerId, _: MasterKey) -> Result<Fenced, BookieError> {
        let mut stored = self.state.lock();
        stored.fenced.insert(ledger);
        let range = (ledger, EntryId(0))..=(ledger, EntryId(i64::MAX));
        let last = stored.entries.range(range.clone()).next_back();
        let last_entry = last.filter(|(at, _)| !stored.corrupt_entries.contains(at)).map(|(_, bytes)| bytes.clone());
        let lac = |(_, bytes): (_, &Bytes)| EntryHeader::decode(bytes).unwrap().last_add_confirmed;
        let last_add_confirmed = stored.entries.range(range).map(lac).max().unwrap_or(EntryId::NONE);
        Ok(Fenced { last_add_confirmed, last_entry })
    }

    async fn read_lac(&self, _: LedgerId) -> Result<EntryId, BookieError> {
        Ok(EntryId::NONE)
    }

    async fn forget(&self, ledger: LedgerId) -> Result<(), BookieError> {
        self.state.lock().entries.retain(|(of, _), _| *of != ledger);
        Ok(())
    }
}
