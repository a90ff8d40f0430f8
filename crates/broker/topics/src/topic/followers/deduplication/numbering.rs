//! Reads the sequence ids of an entry. Clients agree only in that the `sequence_id` of their entries ascends:
//!
//! | Client | `sequence_id` of a batch | `highest_sequence_id` |
//! |---|---|---|
//! | Java | The first message's | The last message's |
//! | Java with key-based batches, and V5 | The highest | The same, or none |
//! | Go; C++ and Python since 2026 | The first message's | None |
//! | Earlier C++ and Python | The last message's | None |
//! | A relay that divides a batch | The first message's | The same; in the last piece, the highest of all pieces |
//!
//! The ids in key-based batches interleave, and applications may leave gaps, so the number of messages does not tell
//! where a batch ends. The C++ client also sends a delayed message ahead of the open batch. All chunks of a message
//! have its id.

use bytes::{Buf, Bytes};
use prost::Message as _;
use pulsar_proto::compression::decompress;
use pulsar_proto::message_metadata::MetadataPeek;

/// The first and the last of consecutive sequence ids.
pub(super) type Run = (i64, i64);

/// The producer and sequence ids of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SequenceIds<'a> {
    pub producer: &'a str,
    /// The entry's `sequence_id`.
    pub first: i64,
    /// The id after which the producer's next entry is expected.
    pub last: i64,
    /// The ids of the messages, in ascending order, if lower ones may still follow. It is empty if they are `first` to
    /// `last`, and the producer has sent all lower ones.
    pub runs: Vec<Run>,
    /// The entry is a chunk other than the last. Its message counts as stored only with the last chunk.
    pub is_continued: bool,
    /// The publish time of a copy whose id is its position in another cluster.
    pub published_ms: Option<i64>,
    /// When that cluster stored the original, if the copy tells.
    pub stored_ms: Option<i64>,
}

impl<'a> SequenceIds<'a> {
    /// Returns `None` for markers, which are internal to brokers. `unpack` returns the ids inside a batch, and is called
    /// only if the metadata leaves them open.
    pub(super) fn of(metadata: &MetadataPeek<'a>, unpack: impl FnOnce() -> Option<Vec<Run>>) -> Option<Self> {
        if metadata.marker_type.is_some() {
            return None;
        }
        let first = metadata.sequence_id as i64;
        let highest = metadata.highest_sequence_id.map(|id| id as i64).filter(|id| *id >= first);
        let counted = first.saturating_add(i64::from(metadata.messages()) - 1);
        let is_consecutive = counted > first && highest == Some(counted);
        let mut last = highest.unwrap_or(first);
        let mut runs = match (metadata.is_batch() && !is_consecutive).then(unpack).flatten() {
            Some(runs) if runs == [(first, first)] && last == first => Vec::new(),
            Some(runs) => {
                last = highest.or(runs.first().filter(|run| run.0 == first).map(|run| run.1)).unwrap_or(first);
                runs
            }
            // The count tells a resend from a longer batch with the same id. It does not affect batches with higher ids.
            None if highest.is_none() && counted > first => vec![(first, counted)],
            None => Vec::new(),
        };
        if runs.is_empty() && metadata.deliver_at_time_ms.is_some() {
            runs.push((first, last));
        }
        let is_continued = match (metadata.chunk_id, metadata.num_chunks_from_msg) {
            (Some(index), Some(count)) => index < count.saturating_sub(1),
            _ => false,
        };
        Some(Self {
            producer: metadata.producer_name,
            first,
            last,
            runs,
            is_continued,
            published_ms: None,
            stored_ms: None,
        })
    }

    /// Returns the ids of an entry that follows all lower ones.
    pub(super) fn in_order(producer: &'a str, first: i64, last: i64) -> Self {
        Self { producer, first, last, runs: Vec::new(), is_continued: false, published_ms: None, stored_ms: None }
    }

    pub(super) fn with_producer(self, producer: &str) -> SequenceIds<'_> {
        let Self { first, last, runs, is_continued, published_ms, stored_ms, .. } = self;
        SequenceIds { producer, first, last, runs, is_continued, published_ms, stored_ms }
    }

    /// The ids of the messages, in ascending order.
    pub(super) fn messages(&self) -> impl Iterator<Item = Run> {
        self.runs.iter().copied().chain(self.runs.is_empty().then_some((self.first, self.last)))
    }

    /// Whether this is a single message that may have overtaken lower ids.
    pub(super) fn is_delayed(&self) -> bool {
        self.runs == [(self.first, self.first)] && self.last == self.first
    }

    pub(super) fn lowest(&self) -> i64 {
        self.runs.first().map_or(self.first, |run| run.0)
    }

    /// Whether a message of `later` is a duplicate once this entry is stored.
    pub(super) fn overlaps(&self, later: &SequenceIds<'_>) -> bool {
        if self.runs.is_empty() {
            return later.lowest() <= self.last;
        }
        let whole = [(later.first, later.last)];
        let runs = if later.runs.is_empty() { &whole[..] } else { &later.runs };
        self.runs.iter().any(|run| first_overlap(runs, *run).is_some())
    }
}

/// The fields of a `SingleMessageMetadata` that decode without an allocation and lead to the next message.
#[derive(prost::Message)]
struct NumberedMessage {
    #[prost(int32, tag = "3")]
    payload_size: i32,
    #[prost(uint64, optional, tag = "8")]
    sequence_id: Option<u64>,
}

/// Returns the ids inside a batch, or `None` if it is encrypted, corrupt, larger than `max_bytes`, or lacks one.
pub(super) fn unpack(metadata: &MetadataPeek<'_>, payload: &Bytes, max_bytes: usize) -> Option<Vec<Run>> {
    if metadata.encrypted {
        return None;
    }
    let batch = decompress(metadata.compression, payload, metadata.uncompressed_size_bytes as usize, max_bytes).ok()?;
    let (mut rest, mut runs) = (&batch[..], Vec::<Run>::new());
    for _ in 0..metadata.messages() {
        let size = rest.try_get_u32().ok()? as usize;
        let message = NumberedMessage::decode(rest.get(..size)?).ok()?;
        rest = rest[size..].get(usize::try_from(message.payload_size).ok()?..)?;
        let id = message.sequence_id? as i64;
        match runs.last_mut() {
            Some(run) if run.1.checked_add(1) == Some(id) => run.1 = id,
            Some(_) | None => runs.push((id, id)),
        }
    }
    merge_from(&mut runs, 0);
    Some(runs)
}

/// Sorts the runs from this index on, and joins those that overlap or touch.
pub(super) fn merge_from(runs: &mut Vec<Run>, index: usize) {
    runs[index..].sort_unstable();
    let mut last = index;
    for next in index + 1..runs.len() {
        if runs[next].0 <= runs[last].1.saturating_add(1) {
            runs[last].1 = runs[last].1.max(runs[next].1);
        } else {
            last += 1;
            runs[last] = runs[next];
        }
    }
    runs.truncate(last + 1);
}

/// Returns the first of the merged `runs` that shares an id with `with`.
pub(super) fn first_overlap(runs: &[Run], with: Run) -> Option<Run> {
    runs.get(runs.partition_point(|run| run.1 < with.0)).copied().filter(|run| run.0 <= with.1)
}
