//! Determines which entries each bookie of a ledger should hold, and which repairs restore all replicas.
//!
//! Here a *segment* is a range of a ledger's entries with one ensemble, as in BookKeeper's ledger metadata. It is not a
//! file of a bookie's log.

use std::collections::BTreeMap;

use bookkeeper_proto::{BookieId, EntryId, LedgerMetadata, LedgerState};
use ledger::Quorums;

#[cfg(test)]
mod tests;

/// Identifies a fragment of a ledger: one position in the ensemble of a segment that receives no more entries.
///
/// The last segment of a ledger that is not closed has no fragments, because its writer or its recovery is responsible
/// for its bookies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Fragment {
    /// The index of the segment.
    pub segment: usize,
    /// The index in the segment's ensemble.
    pub position: usize,
}

/// Whether a bookie is registered, and as what.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Presence {
    Writable,
    ReadOnly,
    /// The bookie is not registered.
    Gone,
}

/// The result of reading the first and last entry of a fragment from its registered bookie.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Probe {
    /// The bookie holds both entries intact.
    Holds,
    /// The bookie proved that it lacks one of the entries.
    Lacks,
    /// The bookie had one of the entries, but it is now corrupt or lost.
    Corrupt,
    /// The bookie did not answer, or its answer proves nothing.
    Unknown,
}

/// How a fragment is repaired.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Repair {
    /// Copy the entries to another bookie, which replaces this one.
    Replace,
    /// Copy the entries back to the same bookie, which is running but has lost them.
    Refill,
}

/// The repairs that a ledger needs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Assessment {
    pub repairs: BTreeMap<Fragment, Repair>,
    /// Fragments whose state is unknown and must be probed again.
    pub uncertain: Vec<Fragment>,
    /// The ledger is not closed, and its last segment has lost bookies that the writer should have replaced.
    pub is_open_with_lost_bookies: bool,
}

impl Assessment {
    /// Whether the ledger is known to be fully replicated.
    pub fn is_complete(&self) -> bool {
        self.repairs.is_empty() && self.uncertain.is_empty() && !self.is_open_with_lost_bookies
    }
}

/// Returns all fragments of a ledger.
pub fn all_fragments(metadata: &LedgerMetadata) -> impl Iterator<Item = Fragment> + '_ {
    let finished = match metadata.state {
        LedgerState::Closed { .. } => metadata.segments.len(),
        LedgerState::Open | LedgerState::InRecovery => metadata.segments.len() - 1,
    };
    let positions = metadata.ensemble_size as usize;
    (0..finished).flat_map(move |segment| (0..positions).map(move |position| Fragment { segment, position }))
}

/// Returns the bookie that the metadata assigns to a fragment.
pub fn bookie_at(metadata: &LedgerMetadata, fragment: Fragment) -> &BookieId {
    &metadata.segments[fragment.segment].bookies[fragment.position]
}

/// Returns the entry ids of a segment. The result is empty for the last segment of a ledger that is not closed, whose
/// end is unknown. Entries that are [given up](ledger::given_up_entries) are left out.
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
    let given_up = ledger::given_up_entries(metadata).unwrap_or_default();
    (first.0..end.0).map(EntryId).filter(move |entry| !given_up.contains(*entry))
}

/// Returns the entries of a fragment in ascending order.
pub fn entries_at(
    metadata: &LedgerMetadata,
    fragment: Fragment,
) -> impl DoubleEndedIterator<Item = EntryId> + Clone + use<> {
    let quorums = Quorums::of(metadata);
    let is_there = move |entry: &EntryId| {
        quorums.is_some_and(|quorums| quorums.write_set(*entry).any(|position| position == fragment.position))
    };
    entries_of(metadata, fragment.segment).filter(is_there)
}

/// Returns the first and last entry of a fragment, or `None` if it is empty.
pub fn first_and_last_entry(metadata: &LedgerMetadata, fragment: Fragment) -> Option<(EntryId, EntryId)> {
    let mut entries = entries_at(metadata, fragment);
    let first = entries.next()?;
    Some((first, entries.next_back().unwrap_or(first)))
}

/// Determines the repairs from the bookies' registrations and from `probes`. A fragment on a registered bookie without
/// a probe counts as intact.
pub fn assess(
    metadata: &LedgerMetadata,
    presence: impl Fn(&BookieId) -> Presence,
    probes: &BTreeMap<Fragment, Probe>,
) -> Assessment {
    let mut found = Assessment::default();
    for fragment in all_fragments(metadata) {
        let probe = probes.get(&fragment).copied().unwrap_or(Probe::Holds);
        let repair = match (presence(bookie_at(metadata, fragment)), probe) {
            (Presence::Gone, _) => Repair::Replace,
            (Presence::Writable | Presence::ReadOnly, Probe::Holds) => continue,
            (Presence::Writable, Probe::Lacks) => Repair::Refill,
            (Presence::ReadOnly, Probe::Lacks) => Repair::Replace,
            // Corrupt data is not overwritten; a copy on another bookie is certain to be good.
            (Presence::Writable | Presence::ReadOnly, Probe::Corrupt) => Repair::Replace,
            (Presence::Writable | Presence::ReadOnly, Probe::Unknown) => {
                found.uncertain.push(fragment);
                continue;
            }
        };
        found.repairs.insert(fragment, repair);
    }
    if !matches!(metadata.state, LedgerState::Closed { .. }) {
        let is_gone = |bookie: &BookieId| presence(bookie) == Presence::Gone;
        found.is_open_with_lost_bookies = metadata.last_segment().bookies.iter().any(is_gone);
    }
    found
}

/// The replacement of one bookie by another in one segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Takeover {
    /// The first entry of the segment, which identifies it.
    pub segment_at: EntryId,
    pub position: usize,
    pub from: BookieId,
    pub to: BookieId,
}

/// Applies the takeovers to a copy of the metadata. Returns `None` if the metadata has changed so that they no longer
/// apply.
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
