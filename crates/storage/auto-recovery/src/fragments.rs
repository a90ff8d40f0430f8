//! Which entries a bookie should hold, and what it takes to have every entry on enough bookies again.

use std::collections::BTreeMap;

use bookkeeper_proto::{BookieId, EntryId, LedgerMetadata, LedgerState};
use ledger::Quorums;

#[cfg(test)]
mod tests;

/// A place in a ledger: a position in the ensemble of a segment that nobody adds to any more.
///
/// The last segment of a ledger that is not closed has no places: its bookies are its writer's business, or its recovery's.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Place {
    /// Of the segment, counted from 0.
    pub segment: usize,
    /// In its ensemble, counted from 0.
    pub position: usize,
}

/// Whether a bookie is registered, and as what.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Presence {
    Writable,
    ReadOnly,
    /// In neither list.
    Gone,
}

/// What a bookie that is registered said about the first and the last entry that it should hold at a place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Probe {
    /// Both are there and as their writer wrote them.
    Holds,
    /// It proved that it does not have one of them.
    Lacks,
    /// It had one of them, and no longer has it as it was.
    Damaged,
    /// Neither way: it did not answer, or could not tell.
    Unknown,
}

/// How a place gets its entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Repair {
    /// Another bookie takes them, and the place.
    Replace,
    /// The bookie is there and has lost them: it gets them again.
    Refill,
}

/// What is missing of a ledger.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Assessment {
    pub repairs: BTreeMap<Place, Repair>,
    /// Places of which nobody knows: to be looked at again.
    pub uncertain: Vec<Place>,
    /// The ledger is not closed, and bookies of its last segment are gone: its writer should have replaced them.
    pub is_open_without_bookies: bool,
}

impl Assessment {
    pub fn is_complete(&self) -> bool {
        self.repairs.is_empty() && self.uncertain.is_empty() && !self.is_open_without_bookies
    }
}

/// All places of a ledger.
pub fn places(metadata: &LedgerMetadata) -> impl Iterator<Item = Place> + '_ {
    let finished = match metadata.state {
        LedgerState::Closed { .. } => metadata.segments.len(),
        LedgerState::Open | LedgerState::InRecovery => metadata.segments.len() - 1,
    };
    let positions = metadata.ensemble_size as usize;
    (0..finished).flat_map(move |segment| (0..positions).map(move |position| Place { segment, position }))
}

pub fn bookie_at(metadata: &LedgerMetadata, place: Place) -> &BookieId {
    &metadata.segments[place.segment].bookies[place.position]
}

/// The entries of a segment, as far as it is known where it ends: none where somebody still adds.
pub fn entries_of(
    metadata: &LedgerMetadata,
    segment: usize,
) -> impl DoubleEndedIterator<Item = EntryId> + Clone + use<> {
    let first = metadata.segments[segment].first_entry;
    let end = match (metadata.segments.get(segment + 1), metadata.state) {
        (Some(next), _) => next.first_entry,
        (None, LedgerState::Closed { last_entry, .. }) => last_entry.next(),
        (None, LedgerState::Open | LedgerState::InRecovery) => first,
    };
    (first.0..end.0).map(EntryId)
}

/// The entries that the bookie at a place should hold, ascending.
pub fn entries_at(metadata: &LedgerMetadata, place: Place) -> impl DoubleEndedIterator<Item = EntryId> + Clone + use<> {
    let quorums = Quorums::of(metadata);
    let is_there = move |entry: &EntryId| {
        quorums.is_some_and(|quorums| quorums.write_set(*entry).any(|position| position == place.position))
    };
    entries_of(metadata, place.segment).filter(is_there)
}

/// The first and the last of them; `None`: the bookie need not hold anything.
pub fn edges_at(metadata: &LedgerMetadata, place: Place) -> Option<(EntryId, EntryId)> {
    let mut entries = entries_at(metadata, place);
    let first = entries.next()?;
    Some((first, entries.next_back().unwrap_or(first)))
}

/// What is missing, as far as the bookies that are there told in `probes`; a place without a probe counts as in order.
pub fn assess(
    metadata: &LedgerMetadata,
    presence: impl Fn(&BookieId) -> Presence,
    probes: &BTreeMap<Place, Probe>,
) -> Assessment {
    let mut found = Assessment::default();
    for place in places(metadata) {
        let probe = probes.get(&place).copied().unwrap_or(Probe::Holds);
        let repair = match (presence(bookie_at(metadata, place)), probe) {
            (Presence::Gone, _) => Repair::Replace,
            (Presence::Writable | Presence::ReadOnly, Probe::Holds) => continue,
            (Presence::Writable, Probe::Lacks) => Repair::Refill,
            (Presence::ReadOnly, Probe::Lacks) => Repair::Replace,
            // What it has is not overwritten: a copy elsewhere is certain.
            (Presence::Writable | Presence::ReadOnly, Probe::Damaged) => Repair::Replace,
            (Presence::Writable | Presence::ReadOnly, Probe::Unknown) => {
                found.uncertain.push(place);
                continue;
            }
        };
        found.repairs.insert(place, repair);
    }
    if !matches!(metadata.state, LedgerState::Closed { .. }) {
        let is_gone = |bookie: &BookieId| presence(bookie) == Presence::Gone;
        found.is_open_without_bookies = metadata.last_segment().bookies.iter().any(is_gone);
    }
    found
}

/// A bookie that takes over from another one, in one segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Takeover {
    pub segment_at: EntryId,
    pub position: usize,
    pub from: BookieId,
    pub to: BookieId,
}

/// The metadata after takeovers; `None`: it has changed so that they make no sense any more.
pub fn with_takeovers(metadata: &LedgerMetadata, takeovers: &[Takeover]) -> Option<LedgerMetadata> {
    let mut changed = metadata.clone();
    for Takeover { segment_at, position, from, to } in takeovers {
        let segment = changed.segments.iter_mut().find(|segment| segment.first_entry == *segment_at)?;
        if segment.bookies.contains(to) {
            return None;
        }
        let bookie = segment.bookies.get_mut(*position).filter(|bookie| *bookie == from)?;
        *bookie = to.clone();
    }
    Some(changed)
}
