//! The stored ledgers, and the rules by which a bookie accepts or refuses a request. The rules are those of
//! `state_machine/plan.rs` and `reader.rs` in the `bookie` crate.

use std::collections::btree_map::{Entry, OccupiedEntry};
use std::collections::{BTreeMap, BTreeSet};

use bookkeeper_proto::{AddOp, BookieError, EntryId, Fenced, LedgerId, MasterKey};
use bytes::Bytes;
use ledger::ExplicitLac;

#[derive(Default)]
pub(crate) struct Storage {
    /// Whether adds are refused, other than those for the reserve. Fences, explicit LACs and deletions are still accepted.
    pub(crate) is_read_only: bool,
    ledgers: BTreeMap<LedgerId, StoredLedger>,
    /// The deleted ledgers, which a late request must not create again.
    tombstones: BTreeSet<LedgerId>,
}

pub(crate) struct StoredEntry {
    pub(crate) bytes: Bytes,
    pub(crate) is_corrupt: bool,
    /// The LAC in the entry's header when it was added.
    lac: EntryId,
}

struct StoredLedger {
    /// The master key of the request that created the ledger on this bookie.
    key: MasterKey,
    is_fenced: bool,
    explicit_lac: EntryId,
    entries: BTreeMap<EntryId, StoredEntry>,
}

impl Storage {
    pub(crate) fn add(&mut self, op: &AddOp) -> Result<Bytes, BookieError> {
        let ledger = op.ledger;
        self.authorize(ledger, op.key)?;
        if !op.recovery && self.ledgers.get(&ledger).is_some_and(|stored| stored.is_fenced) {
            return Err(BookieError::Fenced { ledger });
        }
        if self.is_read_only && !op.bytes.uses_reserve() {
            return Err(BookieError::ReadOnly { ledger, reason: "the disk is full".into() });
        }
        let bytes = op.bytes.to_bytes();
        // The real bookie stores this checksum without computing it, so a wrong one would make the entry unreadable.
        assert_eq!(op.bytes.crc32c(), crc32c::crc32c(&bytes), "checksum of the whole entry");
        let entry = StoredEntry { bytes: bytes.clone(), is_corrupt: false, lac: op.bytes.header().last_add_confirmed };
        self.get_or_create(ledger, op.key).entries.insert(op.entry, entry);
        Ok(bytes)
    }

    pub(crate) fn fence(&mut self, ledger: LedgerId, key: MasterKey) -> Result<Fenced, BookieError> {
        self.authorize(ledger, key)?;
        let stored = self.get_or_create(ledger, key);
        stored.is_fenced = true;
        // A corrupt last entry is omitted: recovery reads it and gets the error then.
        let last = stored.entries.values().next_back().filter(|entry| !entry.is_corrupt);
        let last_entry = last.map(|entry| entry.bytes.clone());
        Ok(Fenced { last_add_confirmed: self.lac(ledger)?, last_entry })
    }

    pub(crate) fn write_lac(&mut self, lac: &ExplicitLac) -> Result<(), BookieError> {
        self.authorize(lac.ledger, lac.key)?;
        self.get_or_create(lac.ledger, lac.key).explicit_lac = lac.lac;
        Ok(())
    }

    pub(crate) fn delete(&mut self, ledger: LedgerId) {
        if self.ledgers.remove(&ledger).is_some() {
            self.tombstones.insert(ledger);
        }
    }

    pub(crate) fn read(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Bytes>, BookieError> {
        let mut entries = vec![self.entry(ledger, first)?];
        let mut total_bytes = entries[0].len();
        for bytes in (first.next().0..=last.0).map_while(|entry| self.entry(ledger, EntryId(entry)).ok()) {
            total_bytes += bytes.len();
            if total_bytes > max_bytes {
                break;
            }
            entries.push(bytes);
        }
        Ok(entries)
    }

    pub(crate) fn entry(&self, ledger: LedgerId, entry: EntryId) -> Result<Bytes, BookieError> {
        let stored = self.get(ledger)?.entries.get(&entry).ok_or(BookieError::NoEntry { ledger, entry })?;
        if stored.is_corrupt {
            let (file, detail) = ("memory".into(), "injected by the test".into());
            return Err(BookieError::Corrupt { ledger, entry, file, offset: 0, detail });
        }
        Ok(stored.bytes.clone())
    }

    /// Returns the highest LAC, whether it is explicit or from the header of an entry.
    pub(crate) fn lac(&self, ledger: LedgerId) -> Result<EntryId, BookieError> {
        let stored = self.get(ledger)?;
        Ok(stored.entries.values().map(|entry| entry.lac).fold(stored.explicit_lac, EntryId::max))
    }

    pub(crate) fn ledger_count(&self) -> usize {
        self.ledgers.len()
    }

    /// Returns an entry for fault injection. Panics if it is not stored.
    pub(crate) fn existing(&mut self, ledger: LedgerId, entry: EntryId) -> OccupiedEntry<'_, EntryId, StoredEntry> {
        match self.ledgers.get_mut(&ledger).map(|stored| stored.entries.entry(entry)) {
            Some(Entry::Occupied(found)) => found,
            Some(Entry::Vacant(_)) | None => panic!("entry {entry} of ledger {ledger} is not stored"),
        }
    }

    /// Checks that a request with this key may create or change the ledger.
    fn authorize(&self, ledger: LedgerId, key: MasterKey) -> Result<(), BookieError> {
        if self.tombstones.contains(&ledger) {
            return Err(BookieError::NoLedger { ledger });
        }
        if self.ledgers.get(&ledger).is_some_and(|stored| stored.key != key) {
            return Err(BookieError::Unauthorized { ledger });
        }
        Ok(())
    }

    fn get(&self, ledger: LedgerId) -> Result<&StoredLedger, BookieError> {
        self.ledgers.get(&ledger).ok_or(BookieError::NoLedger { ledger })
    }

    fn get_or_create(&mut self, ledger: LedgerId, key: MasterKey) -> &mut StoredLedger {
        let empty = StoredLedger { key, is_fenced: false, explicit_lac: EntryId::NONE, entries: BTreeMap::new() };
        self.ledgers.entry(ledger).or_insert(empty)
    }
}
