//! Snapshots in parts: the aborted transactions of a topic with so many that one record cannot hold them.

use pulsar_proto::TxnId;

use crate::Position;

/// Some aborted transactions that are written once, and deleted when the log has nothing of them any more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    /// Names the record; never used twice for a topic.
    pub sequence: u64,
    /// The marker of the last of them.
    pub last_marker: Position,
    pub aborted: Vec<TxnId>,
}

/// A segment that is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listed {
    pub sequence: u64,
    pub last_marker: Position,
    /// Where its record lies.
    pub record: Position,
}

/// Which aborted transactions are in which segment. The rest is written with the index, each time anew.
///
/// | event | what follows |
/// |---|---|
/// | a transaction is aborted | it is among the rest; a full rest becomes a segment, to be written |
/// | the segment is written | the index lists it, and has to be written |
/// | the segment cannot be written | its transactions are in no record: [`Segments::unwritten`] is to be written again |
/// | the log is trimmed | segments without any entry left leave the index; when that is written they are deleted |
///
/// Invariant: an index names only segments that are written, and none is deleted that an index names. Until a segment is written
/// the index holds its transactions with the rest.
#[derive(Clone, Debug)]
pub struct Segments {
    capacity: usize,
    next_sequence: u64,
    /// Oldest first.
    listed: Vec<Listed>,
    /// On its way, oldest first.
    unwritten: Vec<Segment>,
    rest: Vec<TxnId>,
}

impl Segments {
    /// `capacity`: transactions in a segment, at least 1.
    pub fn new(capacity: usize) -> Segments {
        Segments {
            capacity: capacity.max(1),
            next_sequence: 0,
            listed: Vec::new(),
            unwritten: Vec::new(),
            rest: Vec::new(),
        }
    }

    /// What an index says.
    pub fn restore(capacity: usize, listed: Vec<Listed>, rest: Vec<TxnId>) -> Segments {
        let next_sequence = listed.iter().map(|one| one.sequence + 1).max().unwrap_or(0);
        Segments { next_sequence, listed, rest, ..Segments::new(capacity) }
    }

    /// To be called once for each. A segment that is full now is to be written.
    pub fn aborted(&mut self, id: TxnId, marker: Position) -> Option<&Segment> {
        self.rest.push(id);
        if self.rest.len() < self.capacity {
            return None;
        }
        let aborted = std::mem::take(&mut self.rest);
        self.unwritten.push(Segment { sequence: self.next_sequence, last_marker: marker, aborted });
        self.next_sequence += 1;
        self.unwritten.last()
    }

    /// The record of a segment lies at `record`. The index is to be written.
    pub fn written(&mut self, sequence: u64, record: Position) {
        let Some(at) = self.unwritten.iter().position(|segment| segment.sequence == sequence) else { return };
        let segment = self.unwritten.remove(at);
        let listed = Listed { sequence, last_marker: segment.last_marker, record };
        let place = self.listed.partition_point(|other| other.sequence < sequence);
        self.listed.insert(place, listed);
    }

    /// Full segments that no index names yet.
    pub fn unwritten(&self) -> &[Segment] {
        &self.unwritten
    }

    /// Everything before the ledger is gone from the log. These segments are to be deleted, once an index without them is written.
    pub fn trimmed(&mut self, first_ledger: i64) -> Vec<Listed> {
        let is_gone = |listed: &mut Listed| listed.last_marker.ledger < first_ledger;
        self.listed.extract_if(.., is_gone).collect()
    }

    /// For the index: the segments, and what is in none of them.
    pub fn index(&self) -> (&[Listed], impl Iterator<Item = TxnId>) {
        let unwritten = self.unwritten.iter().flat_map(|segment| &segment.aborted);
        (&self.listed, unwritten.chain(&self.rest).copied())
    }
}
