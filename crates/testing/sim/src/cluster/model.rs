//! The model of what the ledgers of a cluster have confirmed so far, and the invariants checked against it.

use std::collections::BTreeMap;

use bookkeeper_proto::{BookieId, EntryId, EntryView, LedgerId, LedgerMetadata, LedgerState};
use bytes::Bytes;
use ledger::{LedgerHandle, Quorums};
use rand::Rng;

use crate::invariant::{InvariantError, ensure_invariant};
use crate::streams::stream;

/// What is known about all ledgers of one history (one simulated execution).
#[derive(Default)]
pub(super) struct Model {
    ledgers: BTreeMap<LedgerId, Ledger>,
    /// Ledgers whose metadata was written since the last [`Model::take_changed`].
    changed: Vec<LedgerId>,
    /// Set if the model does not see the entries that are sent, but only those that are confirmed.
    lengths_are_unknown: bool,
}

/// What is known about one ledger.
struct Ledger {
    /// Payload bytes up to and including each entry that was sent.
    lengths: Vec<u64>,
    /// The last entry that was confirmed to the writer, and is synced.
    confirmed: EntryId,
    /// The last entry that was confirmed from memory, or `None` once a bookie has lost an entry that it held.
    cached: Option<EntryId>,
    /// The last entry and the length according to the metadata, once the ledger is closed.
    end: Option<(EntryId, u64)>,
    /// The metadata as it was last written.
    metadata: LedgerMetadata,
    is_deleted: bool,
}

impl Model {
    /// Creates a model for ledgers that brokers write, rather than the history's own writers.
    pub(super) fn for_external_writers() -> Model {
        Model { lengths_are_unknown: true, ..Model::default() }
    }

    /// The payload of the entry that the ledger's writer sends next.
    pub(super) fn new_entry(&mut self, id: LedgerId, len: usize) -> Bytes {
        let Some(ledger) = self.ledgers.get_mut(&id) else { return Bytes::new() };
        let entry = EntryId(ledger.lengths.len() as i64);
        let before = ledger.lengths.last().copied().unwrap_or(0);
        ledger.lengths.push(before + len as u64);
        payload(id, entry, len)
    }

    /// Checks a write of a ledger's metadata, and returns the name of the event for the coverage counts.
    pub(super) fn metadata(&mut self, id: LedgerId, metadata: &LedgerMetadata) -> Result<&'static str, InvariantError> {
        let Some(ledger) = self.ledgers.get_mut(&id) else {
            let (lengths, confirmed, metadata) = (Vec::new(), EntryId::NONE, metadata.clone());
            self.ledgers.insert(
                id,
                Ledger { lengths, confirmed, cached: Some(confirmed), end: None, metadata, is_deleted: false },
            );
            return Ok("created");
        };
        ensure_invariant!(!ledger.is_deleted, "ledger {id} is deleted and comes back");
        let end = match metadata.state {
            LedgerState::Closed { last_entry, length } => Some((last_entry, length)),
            LedgerState::Open | LedgerState::InRecovery => None,
        };
        ensure_invariant!(
            ledger.end.is_none() || ledger.end == end,
            "the end of ledger {id} moves from {:?} to {end:?}",
            ledger.end
        );
        if let Some((last_entry, length)) = end {
            ensure_invariant!(
                ledger.confirmed <= last_entry,
                "ledger {id} is closed at entry {last_entry}, but entry {} was confirmed",
                ledger.confirmed
            );
            ensure_invariant!(
                ledger.cached <= Some(last_entry),
                "ledger {id} is closed at entry {last_entry}, but entry {:?} was confirmed from memory",
                ledger.cached
            );
            let expected = ledger.length_to(last_entry);
            ensure_invariant!(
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

    /// Records that a client was told that this entry, and so every earlier one, is written.
    pub(super) fn reported_written(&mut self, id: LedgerId, entry: EntryId) -> Result<(), InvariantError> {
        let Some(ledger) = self.ledgers.get_mut(&id) else {
            return Err(InvariantError(format!("ledger {id} is unknown to the model")));
        };
        if let Some((last_entry, _)) = ledger.end {
            ensure_invariant!(
                entry <= last_entry,
                "a client is told that entry {entry} of ledger {id} is written, but the ledger is closed at entry {last_entry}"
            );
        }
        ledger.confirmed = ledger.confirmed.max(entry);
        Ok(())
    }

    /// Checks the confirmation of an entry to its writer.
    pub(super) fn confirmed(&mut self, id: LedgerId, entry: EntryId) -> Result<(), InvariantError> {
        let Some(ledger) = self.ledgers.get_mut(&id) else {
            return Err(InvariantError(format!("ledger {id} is unknown to the model")));
        };
        ensure_invariant!(
            entry == ledger.confirmed.next(),
            "entry {entry} of ledger {id} is confirmed directly after entry {}",
            ledger.confirmed
        );
        if let Some((last_entry, _)) = ledger.end {
            ensure_invariant!(
                entry <= last_entry,
                "entry {entry} of ledger {id} is confirmed, but the ledger is closed at entry {last_entry}"
            );
        }
        ledger.confirmed = entry;
        Ok(())
    }

    /// Checks the confirmation of an entry that need not be synced yet.
    pub(super) fn confirmed_from_memory(&mut self, id: LedgerId, entry: EntryId) -> Result<(), InvariantError> {
        if let Some(Ledger { cached: Some(cached), end, .. }) = self.ledgers.get_mut(&id) {
            *cached = entry;
            ensure_invariant!(
                end.is_none_or(|(last_entry, _)| entry <= last_entry),
                "entry {entry} of ledger {id} is confirmed from memory, but the ledger is closed at {end:?}"
            );
        }
        Ok(())
    }

    pub(super) fn lost_from_memory(&mut self, id: LedgerId) {
        if let Some(ledger) = self.ledgers.get_mut(&id) {
            ledger.cached = None;
        }
    }

    /// Returns the bookies that should store an entry according to the metadata, and how many of them may lack it. If
    /// one more lacked it, a recovery would treat it as never confirmed. Returns `None` if the ledger is deleted.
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

    /// Checks the last readable entry that was reported to a reader.
    pub(super) fn opened(&self, handle: &LedgerHandle) -> Result<(), InvariantError> {
        let id = handle.ledger;
        let Some(ledger) = self.ledgers.get(&id) else {
            return Err(InvariantError(format!("ledger {id} is unknown to the model")));
        };
        let reported = handle.last_confirmed;
        if ledger.is_deleted {
            return Ok(());
        }
        match handle.metadata.state {
            LedgerState::Closed { last_entry, length } => ensure_invariant!(
                reported == last_entry && ledger.end == Some((last_entry, length)),
                "a reader is told that ledger {id} ends at entry {reported}, but its end is {:?}",
                ledger.end
            ),
            LedgerState::Open | LedgerState::InRecovery => ensure_invariant!(
                reported <= ledger.confirmed || ledger.end.is_some_and(|(last_entry, _)| reported <= last_entry),
                "a reader is allowed to read up to entry {reported} of ledger {id}, but only entry {} is confirmed",
                ledger.confirmed
            ),
        }
        Ok(())
    }

    /// Checks the content that a reader received for `entry`.
    pub(super) fn read(&self, id: LedgerId, entry: EntryId, view: &EntryView) -> Result<(), InvariantError> {
        let lengths = self.ledgers.get(&id).map(|ledger| (ledger.length_to(entry.previous()), ledger.length_to(entry)));
        let Some((Some(before), Some(length))) = lengths else {
            return Err(InvariantError(format!("entry {entry} of ledger {id} was never sent, and is read")));
        };
        ensure_invariant!(
            (view.header.ledger, view.header.entry, view.header.length) == (id, entry, length),
            "entry {entry} of ledger {id} has header {:?}",
            view.header
        );
        let expected = payload(id, entry, (length - before) as usize);
        ensure_invariant!(view.payload() == expected, "entry {entry} of ledger {id} is not what was sent");
        Ok(())
    }

    /// Handles an entry within the readable range that all replicas report as absent, which is allowed only if the
    /// ledger is deleted.
    pub(super) fn lost(&self, id: LedgerId, entry: EntryId) -> Result<(), InvariantError> {
        ensure_invariant!(self.is_deleted(id), "entry {entry} of ledger {id} is lost: no bookie has it");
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
    /// Returns the payload bytes up to and including an entry, or `None` if it was never sent.
    fn length_to(&self, entry: EntryId) -> Option<u64> {
        if entry.is_none() { Some(0) } else { self.lengths.get(entry.0 as usize).copied() }
    }
}

/// Returns pseudo-random bytes derived from the ledger id and entry id, so that any mix-up is detected.
fn payload(id: LedgerId, entry: EntryId, len: usize) -> Bytes {
    let mut bytes = vec![0; len];
    stream(id.0 as u64, entry.0).fill_bytes(&mut bytes);
    bytes.into()
}
