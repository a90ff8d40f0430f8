//! What the ledgers of a cluster have promised so far, and whether what they show keeps the promises.

use std::collections::BTreeMap;

use bookkeeper_proto::{BookieId, EntryId, EntryView, LedgerId, LedgerMetadata, LedgerState};
use bytes::Bytes;
use ledger::{LedgerHandle, Quorums};
use rand::RngCore;

use crate::broken::{Broken, promise};
use crate::streams::stream;

#[derive(Default)]
pub(super) struct Promises {
    ledgers: BTreeMap<LedgerId, Ledger>,
    /// Whose metadata were written since somebody looked.
    changed: Vec<LedgerId>,
    /// Somebody else counts what is sent: only what is confirmed is known here.
    lengths_are_unknown: bool,
}

/// What is known about one ledger.
struct Ledger {
    /// Payload bytes up to and including each entry that was sent.
    lengths: Vec<u64>,
    /// Up to here its writer was told that entries are written.
    confirmed: EntryId,
    /// Where the metadata say that it ends: last entry and length.
    end: Option<(EntryId, u64)>,
    /// As they were written last.
    metadata: LedgerMetadata,
    is_deleted: bool,
}

impl Promises {
    /// For ledgers whose writers are not the history's own.
    pub(super) fn of_strangers() -> Promises {
        Promises { lengths_are_unknown: true, ..Promises::default() }
    }

    /// The payload of the entry that the ledger's writer sends next.
    pub(super) fn new_entry(&mut self, id: LedgerId, len: usize) -> Bytes {
        let Some(ledger) = self.ledgers.get_mut(&id) else { return Bytes::new() };
        let entry = EntryId(ledger.lengths.len() as i64);
        let before = ledger.lengths.last().copied().unwrap_or(0);
        ledger.lengths.push(before + len as u64);
        payload(id, entry, len)
    }

    /// A ledger's metadata were written. Returns what is interesting about that.
    pub(super) fn metadata(&mut self, id: LedgerId, metadata: &LedgerMetadata) -> Result<&'static str, Broken> {
        let Some(ledger) = self.ledgers.get_mut(&id) else {
            let (lengths, confirmed, metadata) = (Vec::new(), EntryId::NONE, metadata.clone());
            self.ledgers.insert(id, Ledger { lengths, confirmed, end: None, metadata, is_deleted: false });
            return Ok("created");
        };
        promise!(!ledger.is_deleted, "ledger {id} is deleted and comes back");
        let end = match metadata.state {
            LedgerState::Closed { last_entry, length } => Some((last_entry, length)),
            LedgerState::Open | LedgerState::InRecovery => None,
        };
        promise!(
            ledger.end.is_none() || ledger.end == end,
            "the end of ledger {id} moves from {:?} to {end:?}",
            ledger.end
        );
        if let Some((last_entry, length)) = end {
            promise!(
                ledger.confirmed <= last_entry,
                "ledger {id} is closed at entry {last_entry}, but entry {} was confirmed",
                ledger.confirmed
            );
            let expected = ledger.length_to(last_entry);
            promise!(
                expected == Some(length) || self.lengths_are_unknown,
                "ledger {id} is closed at entry {last_entry} with {length} bytes, of {expected:?} that were sent"
            );
        }
        ledger.end = end;
        self.changed.push(id);
        let before = std::mem::replace(&mut ledger.metadata, metadata.clone());
        Ok(match (before.state, metadata.state) {
            (LedgerState::Closed { .. }, _) => "replicas moved",
            (LedgerState::InRecovery, LedgerState::Closed { .. }) => "recovered",
            (LedgerState::Open, LedgerState::Closed { .. }) => "closed by its writer",
            (_, LedgerState::InRecovery) => "taken over",
            (_, LedgerState::Open) => "ensemble changed",
        })
    }

    pub(super) fn deleted(&mut self, id: LedgerId) {
        if let Some(ledger) = self.ledgers.get_mut(&id) {
            ledger.is_deleted = true;
        }
    }

    /// Somebody was told that an entry is written, and so are all before it.
    pub(super) fn vouched(&mut self, id: LedgerId, entry: EntryId) -> Result<(), Broken> {
        let Some(ledger) = self.ledgers.get_mut(&id) else { return Err(Broken(format!("nobody knows ledger {id}"))) };
        if let Some((last_entry, _)) = ledger.end {
            promise!(
                entry <= last_entry,
                "somebody is told that entry {entry} of ledger {id} is written, but the ledger is closed at entry {last_entry}"
            );
        }
        ledger.confirmed = ledger.confirmed.max(entry);
        Ok(())
    }

    /// The writer was told that an entry is written.
    pub(super) fn confirmed(&mut self, id: LedgerId, entry: EntryId) -> Result<(), Broken> {
        let Some(ledger) = self.ledgers.get_mut(&id) else { return Err(Broken(format!("nobody knows ledger {id}"))) };
        promise!(
            entry == ledger.confirmed.next(),
            "entry {entry} of ledger {id} is confirmed behind entry {}",
            ledger.confirmed
        );
        if let Some((last_entry, _)) = ledger.end {
            promise!(
                entry <= last_entry,
                "entry {entry} of ledger {id} is confirmed, but the ledger is closed at entry {last_entry}"
            );
        }
        ledger.confirmed = entry;
        Ok(())
    }

    /// The bookies that should hold an entry, by what the metadata say, and how many of them it may lack at most: with one more, a
    /// recovery would take it for one that was never confirmed. `None`: the ledger is deleted.
    pub(super) fn holders(&self, id: LedgerId, entry: EntryId) -> Option<(Vec<&BookieId>, usize)> {
        let Ledger { metadata, .. } = self.ledgers.get(&id).filter(|ledger| !ledger.is_deleted)?;
        let quorums = Quorums::of(metadata)?;
        let segment = metadata.segments.iter().rfind(|segment| segment.first_entry <= entry)?;
        let holders = quorums.write_set(entry).map(|position| &segment.bookies[position]);
        Some((holders.collect(), quorums.write() - quorums.ack()))
    }

    /// Ledgers whose metadata were written since the last call.
    pub(super) fn take_changed(&mut self) -> Vec<LedgerId> {
        std::mem::take(&mut self.changed)
    }

    /// The last entry that must not be lost.
    pub(super) fn last_written(&self, id: LedgerId) -> EntryId {
        let Some(ledger) = self.ledgers.get(&id) else { return EntryId::NONE };
        ledger.end.map_or(ledger.confirmed, |(last_entry, _)| last_entry)
    }

    /// A reader was told how far it may read.
    pub(super) fn opened(&self, handle: &LedgerHandle) -> Result<(), Broken> {
        let id = handle.ledger;
        let Some(ledger) = self.ledgers.get(&id) else { return Err(Broken(format!("nobody knows ledger {id}"))) };
        let told = handle.last_confirmed;
        if ledger.is_deleted {
            return Ok(());
        }
        match handle.metadata.state {
            LedgerState::Closed { last_entry, length } => promise!(
                told == last_entry && ledger.end == Some((last_entry, length)),
                "a reader is told that ledger {id} ends at entry {told}, but its end is {:?}",
                ledger.end
            ),
            LedgerState::Open | LedgerState::InRecovery => promise!(
                told <= ledger.confirmed || ledger.end.is_some_and(|(last_entry, _)| told <= last_entry),
                "a reader is let up to entry {told} of ledger {id}, but only entry {} is confirmed",
                ledger.confirmed
            ),
        }
        Ok(())
    }

    /// A reader got this as entry number `entry`.
    pub(super) fn read(&self, id: LedgerId, entry: EntryId, view: &EntryView) -> Result<(), Broken> {
        let lengths = self.ledgers.get(&id).map(|ledger| (ledger.length_to(entry.previous()), ledger.length_to(entry)));
        let Some((Some(before), Some(length))) = lengths else {
            return Err(Broken(format!("entry {entry} of ledger {id} was never sent, and is read")));
        };
        promise!(
            (view.header.ledger, view.header.entry, view.header.length) == (id, entry, length),
            "entry {entry} of ledger {id} has header {:?}",
            view.header
        );
        let expected = payload(id, entry, (length - before) as usize);
        promise!(view.payload() == expected, "entry {entry} of ledger {id} is not what was sent");
        Ok(())
    }

    /// All replicas prove that they lack an entry that a reader may have.
    pub(super) fn lost(&self, id: LedgerId, entry: EntryId) -> Result<(), Broken> {
        promise!(self.is_deleted(id), "entry {entry} of ledger {id} is lost: no bookie has it");
        Ok(())
    }

    pub(super) fn is_deleted(&self, id: LedgerId) -> bool {
        self.ledgers.get(&id).is_some_and(|ledger| ledger.is_deleted)
    }

    /// Ledgers that are not deleted.
    pub(super) fn existing(&self) -> Vec<LedgerId> {
        self.ledgers.iter().filter(|(_, ledger)| !ledger.is_deleted).map(|(id, _)| *id).collect()
    }
}

impl Ledger {
    /// Payload bytes up to and including an entry; `None`: it was never sent.
    fn length_to(&self, entry: EntryId) -> Option<u64> {
        if entry.is_none() { Some(0) } else { self.lengths.get(entry.0 as usize).copied() }
    }
}

/// Bytes that follow from the entry's place, so that any mistake shows.
fn payload(id: LedgerId, entry: EntryId, len: usize) -> Bytes {
    let mut bytes = vec![0; len];
    stream(id.0 as u64, entry.0).fill_bytes(&mut bytes);
    bytes.into()
}
