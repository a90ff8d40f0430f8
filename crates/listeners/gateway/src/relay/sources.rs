//! Decides which entries a consumer's relay may pass on, so that each key stays in order across segments. No I/O.
//!
//! An entry waits while an ancestor of its segment may have an earlier message of one of its keys that this client has
//! not been sent, and that nobody has acknowledged. A sealed segment's owner tells that with its [`Progress`], or at the
//! latest with the end of the topic.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use broker::api::{Outbox, OutgoingMessage, wire};
use broker::scalable::{Layout, SegmentId};
use broker::stats::Progress;

const ALL_HASHES: [u16; 2] = [0, u16::MAX];

/// The consumer on a segment that is not drained.
pub(super) struct Source {
    pub segment: SegmentId,
    pub permits: i64,
    /// The number of requests for all entries. An entry with a lower consumer epoch will come again.
    pub epoch: u64,
    /// The number of entries that have come.
    pub received: u64,
    /// The entries that wait for the client's permits or for an ancestor, and the sum of their weights.
    pub held: VecDeque<Held>,
    pub held_bytes: usize,
    /// The bucket hashes for which the descendants wait.
    awaited: Vec<[u16; 2]>,
}

/// An entry that the client has not been sent. It counts as spilled in the relay's outbox, and so holds none of the
/// memory for consumers.
pub(super) struct Held {
    pub entry: OutgoingMessage,
    pub messages: i64,
    /// False for a chunk other than the last.
    pub ends_messages: bool,
    pub weight: usize,
    /// Whether the weight has left the relay's outbox, so that it does not keep the ancestors from sending.
    pub is_parked: bool,
}

/// For each segment, the bucket hashes that must wait for its ancestors.
#[derive(Default)]
pub(super) struct Barriers(BTreeMap<SegmentId, BTreeSet<[u16; 2]>>);

impl Source {
    pub(super) fn new(segment: SegmentId) -> Source {
        let (held, awaited) = (VecDeque::new(), vec![ALL_HASHES]);
        Source { segment, permits: 0, epoch: 0, received: 0, held, held_bytes: 0, awaited }
    }

    pub(super) fn is_awaited(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Returns whether there is news. A report is ignored if it has overtaken entries or a request for redelivery.
    pub(super) fn on_progress(&mut self, Progress { epoch, entries, awaited }: Progress) -> bool {
        epoch == Some(self.epoch)
            && entries <= self.received
            && std::mem::replace(&mut self.awaited, awaited) != self.awaited
    }

    /// Begins the next epoch.
    pub(super) fn rewind(&mut self) {
        (self.epoch, self.awaited) = (self.epoch + 1, vec![ALL_HASHES]);
    }

    pub(super) fn park(&mut self, own: &Outbox) {
        for held in self.held.iter_mut().rev().take_while(|held| !held.is_parked) {
            held.is_parked = true;
            own.written_from_spill(held.weight);
        }
    }

    pub(super) fn discard_held(&mut self, own: &Outbox) {
        own.written_from_spill(self.held.drain(..).filter(|held| !held.is_parked).map(|held| held.weight).sum());
        self.held_bytes = 0;
    }
}

impl Barriers {
    pub(super) fn new<'a>(layout: &Layout, sources: impl Iterator<Item = &'a Source>) -> Barriers {
        let sealed = sources.filter(|source| is_sealed(layout, source));
        let sealed: BTreeMap<_, _> = sealed.map(|source| (source.segment, source)).collect();
        let mut barriers = Barriers::default();
        let Some(oldest) = sealed.keys().next() else { return barriers };
        // Parents have lower ids, and a drained segment passes on what its own parents hold back.
        for (id, segment) in layout.segments.range(oldest..) {
            let mut hashes = BTreeSet::new();
            for parent in &segment.parent_ids {
                hashes.extend(barriers.0.get(parent).into_iter().flatten().copied());
                match sealed.get(parent) {
                    Some(source) if source.held.is_empty() => hashes.extend(source.awaited.iter().copied()),
                    Some(_) => _ = hashes.insert(ALL_HASHES),
                    None => {}
                }
            }
            if !hashes.is_empty() {
                barriers.0.insert(*id, hashes);
            }
        }
        barriers
    }

    /// Whether the source could pass on any entry at all.
    pub(super) fn may_read(&self, source: &Source) -> bool {
        self.0.get(&source.segment).is_none_or(|hashes| !hashes.contains(&ALL_HASHES))
    }

    /// Whether the source holds an entry that may be passed on now.
    pub(super) fn may_deliver(&self, source: &Source) -> bool {
        let Some(next) = source.held.front() else { return false };
        self.0.get(&source.segment).is_none_or(|hashes| {
            let [min, max] = wire::entry_hashes(&next.entry.entry).unwrap_or(ALL_HASHES);
            hashes.iter().all(|[first, last]| max < *first || *last < min)
        })
    }
}

pub(super) fn is_sealed(layout: &Layout, source: &Source) -> bool {
    layout.segments.get(&source.segment).is_some_and(|segment| !segment.is_active())
}
