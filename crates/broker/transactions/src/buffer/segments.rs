//! Segmented snapshots of a transaction buffer, for a topic with more aborted transactions than one record can hold.
//!
//! The snapshot then consists of segments, each a record with a fixed number of aborted transaction ids, and one index
//! record. The index lists the segments and holds the remainder: the ids that do not fill a segment yet.

use pulsar_proto::TxnId;

use crate::Position;

/// A group of aborted transactions that is written once, and deleted when the log no longer holds any of their entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    /// Identifies the segment's record. It is never reused within a topic.
    pub sequence: u64,
    /// The position of the last transaction's abort marker.
    pub last_marker: Position,
    pub aborted: Vec<TxnId>,
}

/// The index entry of a segment that has been written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrittenSegment {
    pub sequence: u64,
    pub last_marker: Position,
    /// The position of the segment's record.
    pub record: Position,
}

/// Tracks which aborted transactions are in which segment. The remainder is rewritten with every index.
///
/// | event | consequence |
/// |---|---|
/// | a transaction is aborted | it joins the remainder; a full remainder becomes a segment to be written |
/// | the segment is written | the index lists it, and has to be written |
/// | the segment cannot be written | its transactions are in no record: [`Segments::unwritten`] must be written again |
/// | the log is trimmed | segments with no entry left are removed from the index, and deleted once that is written |
///
/// Invariant: an index lists only segments that are written, and no segment is deleted while an index lists it. Until a
/// segment is written, the index holds its transactions together with the remainder.
#[derive(Clone, Debug)]
pub struct Segments {
    /// Number of transactions per segment.
    capacity: usize,
    next_sequence: u64,
    /// The written segments, oldest first.
    listed: Vec<WrittenSegment>,
    /// The segments that are being written, oldest first.
    unwritten: Vec<Segment>,
    /// The aborted transactions that do not fill a segment yet.
    remainder: Vec<TxnId>,
}

impl Segments {
    /// Creates an empty set of segments. `capacity` is the number of transactions per segment, at least 1.
    pub fn new(capacity: usize) -> Segments {
        Segments {
            capacity: capacity.max(1),
            next_sequence: 0,
            listed: Vec::new(),
            unwritten: Vec::new(),
            remainder: Vec::new(),
        }
    }

    /// Restores the state from the contents of an index.
    pub fn restore(capacity: usize, listed: Vec<WrittenSegment>, remainder: Vec<TxnId>) -> Segments {
        let next_sequence = listed.iter().map(|one| one.sequence + 1).max().unwrap_or(0);
        Segments { next_sequence, listed, remainder, ..Segments::new(capacity) }
    }

    /// Records an aborted transaction; call this once for each. Returns a segment to write if one has just become full.
    pub fn aborted(&mut self, id: TxnId, marker: Position) -> Option<&Segment> {
        self.remainder.push(id);
        if self.remainder.len() < self.capacity {
            return None;
        }
        let aborted = std::mem::take(&mut self.remainder);
        self.unwritten.push(Segment { sequence: self.next_sequence, last_marker: marker, aborted });
        self.next_sequence += 1;
        self.unwritten.last()
    }

    /// Records that a segment was written at `record`. The index must be written next.
    pub fn written(&mut self, sequence: u64, record: Position) {
        let Some(at) = self.unwritten.iter().position(|segment| segment.sequence == sequence) else { return };
        let segment = self.unwritten.remove(at);
        let listed = WrittenSegment { sequence, last_marker: segment.last_marker, record };
        let index = self.listed.partition_point(|other| other.sequence < sequence);
        self.listed.insert(index, listed);
    }

    /// Returns the full segments that no index lists yet.
    pub fn unwritten(&self) -> &[Segment] {
        &self.unwritten
    }

    /// Records that all ledgers before `first_ledger` have been deleted. Returns the segments to delete once an index
    /// without them is written.
    pub fn trimmed(&mut self, first_ledger: i64) -> Vec<WrittenSegment> {
        let is_gone = |listed: &mut WrittenSegment| listed.last_marker.ledger < first_ledger;
        self.listed.extract_if(.., is_gone).collect()
    }

    /// Returns the contents of the index: the written segments, and the transactions that are in none of them.
    pub fn index(&self) -> (&[WrittenSegment], impl Iterator<Item = TxnId>) {
        let unwritten = self.unwritten.iter().flat_map(|segment| &segment.aborted);
        (&self.listed, unwritten.chain(&self.remainder).copied())
    }
}
