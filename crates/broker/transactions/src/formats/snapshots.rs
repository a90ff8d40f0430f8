//! Transaction buffer snapshots, which store a topic's aborted transactions so that its next owner need not replay the
//! whole log. A large snapshot may be split into an index and segments, each a message with a group of aborted
//! transactions. The values are Avro, with a hand-written codec because a topic may have a million aborted
//! transactions.
//!
//! The last message with a given key is the valid one. A message without a value is a tombstone.

use pulsar_proto::TxnId;

use super::FormatError;
use crate::Position;
use crate::buffer::{Segment, WrittenSegment};

/// The topic of a namespace that holds unsegmented snapshots, keyed by topic name.
pub const SNAPSHOTS: &str = "__transaction_buffer_snapshot";
/// The topic that holds the indexes of segmented snapshots (`transactionBufferSegmentedSnapshotEnabled`), keyed by
/// topic name.
pub const INDEXES: &str = "__transaction_buffer_snapshot_indexes";
/// The topic that holds the segments of segmented snapshots, keyed by [`segment_key`].
pub const SEGMENTS: &str = "__transaction_buffer_snapshot_segments";

/// The Avro schema of [`SNAPSHOTS`], byte for byte as Pulsar 4.0 registers it.
pub const SNAPSHOT_SCHEMA: &str = include_str!("snapshot.avsc");
/// The Avro schema of [`INDEXES`], byte for byte as Pulsar 4.0 registers it.
pub const INDEX_SCHEMA: &str = include_str!("index.avsc");
/// The Avro schema of [`SEGMENTS`], byte for byte as Pulsar 4.0 registers it.
pub const SEGMENT_SCHEMA: &str = include_str!("segment.avsc");

/// Returns the message key of a segment in [`SEGMENTS`].
pub fn segment_key(topic: &str, sequence: u64) -> String {
    format!("multiple-{sequence}-{topic}")
}

/// The transaction state that a topic's next owner needs about the log up to a position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    pub topic: String,
    /// All entries up to this position were readable. The log is replayed from the next one.
    pub read_limit: Position,
    /// The aborted transactions, each with the position of its marker.
    pub aborted: Vec<(TxnId, Position)>,
}

/// The index of a segmented snapshot: like [`Snapshot`], but most aborted transactions are in segments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Index {
    pub topic: String,
    pub read_limit: Position,
    pub segments: Vec<WrittenSegment>,
    /// The aborted transactions that are in no segment.
    pub aborted: Vec<TxnId>,
}

/// Encodes a `TransactionBufferSnapshot`.
pub fn write_snapshot(
    topic: &str,
    read_limit: Position,
    aborted: impl ExactSizeIterator<Item = (TxnId, Position)>,
) -> Vec<u8> {
    let mut writer = Writer(Vec::with_capacity(topic.len() + 32 + 12 * aborted.len()));
    writer.array(aborted, |writer, (id, marker)| {
        writer.position(marker);
        writer.id(id);
    });
    writer.position(read_limit);
    writer.text(topic);
    writer.0
}

/// Decodes a `TransactionBufferSnapshot`.
///
/// # Errors
/// [`FormatError::Snapshot`] if the value is truncated or corrupt.
pub fn read_snapshot(value: &[u8]) -> Result<Snapshot, FormatError> {
    let mut reader = Reader(value);
    let aborted = reader.array(4, |reader| {
        let marker = reader.position()?;
        Ok((reader.id()?, marker))
    })?;
    let (read_limit, topic) = (reader.position()?, reader.text()?);
    reader.end()?;
    Ok(Snapshot { topic, read_limit, aborted })
}

/// Encodes a `TransactionBufferSnapshotSegment`.
pub fn write_segment(topic: &str, segment: &Segment) -> Vec<u8> {
    let mut writer = Writer(Vec::with_capacity(topic.len() + 32 + 6 * segment.aborted.len()));
    writer.array(segment.aborted.iter().copied(), Writer::id);
    writer.position(segment.last_marker);
    writer.long(segment.sequence as i64);
    writer.text(topic);
    writer.0
}

/// Decodes a segment, and returns it with the name of its topic.
///
/// # Errors
/// [`FormatError::Snapshot`] if the value is truncated or corrupt.
pub fn read_segment(value: &[u8]) -> Result<(Segment, String), FormatError> {
    let mut reader = Reader(value);
    let aborted = reader.array(2, Reader::id)?;
    let (last_marker, sequence, topic) = (reader.position()?, reader.long()? as u64, reader.text()?);
    reader.end()?;
    Ok((Segment { sequence, last_marker, aborted }, topic))
}

/// Encodes a `TransactionBufferSnapshotIndexes`.
pub fn write_index(index: &Index) -> Vec<u8> {
    let mut writer = Writer(Vec::new());
    writer.array(index.segments.iter(), |writer, listed| {
        writer.position(listed.last_marker);
        writer.position(listed.record);
        writer.long(listed.sequence as i64);
    });
    writer.long(PRESENT);
    writer.array(index.aborted.iter().copied(), Writer::id);
    writer.position(index.read_limit);
    writer.text(&index.topic);
    writer.0
}

/// Decodes a `TransactionBufferSnapshotIndexes`.
///
/// # Errors
/// [`FormatError::Snapshot`] if the value is truncated or corrupt; [`FormatError::NoField`] if it has no read limit,
/// which Pulsar always writes.
pub fn read_index(value: &[u8]) -> Result<Index, FormatError> {
    let mut reader = Reader(value);
    let segments = reader.array(5, |reader| {
        let (last_marker, record) = (reader.position()?, reader.position()?);
        Ok(WrittenSegment { sequence: reader.long()? as u64, last_marker, record })
    })?;
    if !reader.is_present()? {
        return Err(FormatError::NoField { field: "snapshot" });
    }
    let aborted = reader.array(2, Reader::id)?;
    let (read_limit, topic) = (reader.position()?, reader.text()?);
    reader.end()?;
    Ok(Index { topic, read_limit, segments, aborted })
}

/// The index of the non-null branch in the Avro union of every optional value.
const PRESENT: i64 = 1;

/// Appends values in Avro's binary encoding.
struct Writer(Vec<u8>);

impl Writer {
    fn long(&mut self, number: i64) {
        // Zigzag encoding makes numbers near 0 short, whatever their sign.
        let mut rest = ((number << 1) ^ (number >> 63)) as u64;
        while rest >= 0x80 {
            self.0.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        self.0.push(rest as u8);
    }

    /// Writes a position. The schema's fields are in alphabetical order, so the entry comes first.
    fn position(&mut self, position: Position) {
        self.long(position.entry);
        self.long(position.ledger);
    }

    fn id(&mut self, id: TxnId) {
        self.long(id.sequence as i64);
        self.long(id.coordinator as i64);
    }

    fn text(&mut self, text: &str) {
        self.long(PRESENT);
        self.long(text.len() as i64);
        self.0.extend_from_slice(text.as_bytes());
    }

    fn array<T>(&mut self, items: impl ExactSizeIterator<Item = T>, mut write: impl FnMut(&mut Writer, T)) {
        self.long(PRESENT);
        if items.len() > 0 {
            self.long(items.len() as i64);
            items.for_each(|item| write(self, item));
        }
        self.long(0);
    }
}

/// Decodes Avro's binary encoding from the bytes that remain.
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn long(&mut self) -> Result<i64, FormatError> {
        let mut number = 0u64;
        for shift in (0..64).step_by(7) {
            let (byte, rest) = self.0.split_first().ok_or(FormatError::Snapshot)?;
            self.0 = rest;
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok((number >> 1) as i64 ^ -((number & 1) as i64));
            }
        }
        Err(FormatError::Snapshot)
    }

    fn is_present(&mut self) -> Result<bool, FormatError> {
        match self.long()? {
            0 => Ok(false),
            PRESENT => Ok(true),
            _ => Err(FormatError::Snapshot),
        }
    }

    fn position(&mut self) -> Result<Position, FormatError> {
        let entry = self.long()?;
        Ok(Position { ledger: self.long()?, entry })
    }

    fn id(&mut self) -> Result<TxnId, FormatError> {
        let sequence = self.long()? as u64;
        Ok(TxnId { coordinator: self.long()? as u64, sequence })
    }

    fn text(&mut self) -> Result<String, FormatError> {
        if !self.is_present()? {
            return Ok(String::new());
        }
        let length = usize::try_from(self.long()?).map_err(|_| FormatError::Snapshot)?;
        let (text, rest) = self.0.split_at_checked(length).ok_or(FormatError::Snapshot)?;
        self.0 = rest;
        String::from_utf8(text.to_vec()).map_err(|_| FormatError::Snapshot)
    }

    /// Reads an optional array. `min_bytes` is the smallest encoded size of an item.
    fn array<T>(
        &mut self,
        min_bytes: usize,
        read: impl Fn(&mut Self) -> Result<T, FormatError>,
    ) -> Result<Vec<T>, FormatError> {
        let mut items = Vec::new();
        if !self.is_present()? {
            return Ok(items);
        }
        loop {
            let count = match self.long()? {
                0 => return Ok(items),
                // A negative count is followed by the block's size in bytes, for readers that want to skip it.
                count if count < 0 => {
                    self.long()?;
                    count.unsigned_abs()
                }
                count => count as u64,
            };
            let count = usize::try_from(count).ok().filter(|count| *count <= self.0.len() / min_bytes);
            let count = count.ok_or(FormatError::Snapshot)?;
            items.reserve(count);
            for _ in 0..count {
                items.push(read(self)?);
            }
        }
    }

    fn end(&self) -> Result<(), FormatError> {
        if self.0.is_empty() { Ok(()) } else { Err(FormatError::Snapshot) }
    }
}
