//! The graph of a scalable topic's segments, in the JSON of Pulsar 5.0.1, and its changes.

use std::collections::BTreeMap;

use broker_types::{BrokerError, BrokerErrorKind};
use pulsar_proto::TopicName;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

/// The most entry buckets that a segment can have.
pub const MAX_BUCKETS: u32 = 1024;

/// The most segments of a layout, with the sealed ones.
pub const MAX_SEGMENTS: usize = 2048;

/// The largest layout that is written. ZooKeeper accepts a little more.
const MAX_STORED_BYTES: usize = 900_000;

const HASHES: u32 = 1 << 16;

pub type SegmentId = u64;

/// The segments of a topic. A parent has a lower id than its children.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Layout {
    pub epoch: u64,
    pub next_segment_id: SegmentId,
    pub segments: BTreeMap<SegmentId, Segment>,
    #[serde(default)]
    pub properties: BTreeMap<String, String>,
    /// Whether the deletion of the topic has begun.
    #[serde(default)]
    pub deleted: bool,
    /// The change that has begun, and that any controller must finish. The member's name has its format's version.
    #[serde(default, rename = "hulseChange1", skip_serializing_if = "Option::is_none")]
    pub pending: Option<Change>,
    /// The other members, such as `autoScalePolicy`.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// One segment. Its parents may have been removed from the layout, which means that they were drained.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Segment {
    #[serde(rename = "segmentId")]
    pub id: SegmentId,
    pub hash_range: HashRange,
    pub state: SegmentState,
    pub parent_ids: Vec<SegmentId>,
    pub child_ids: Vec<SegmentId>,
    pub created_at_epoch: u64,
    /// This and `sealed_at_ms` are -1 while the segment is active.
    pub sealed_at_epoch: i64,
    pub created_at_ms: u64,
    pub sealed_at_ms: i64,
    /// The classic topic or partition that has the messages of this segment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub legacy_topic_name: Option<String>,
    /// The first hash of every entry bucket but the first.
    #[serde(default)]
    pub entry_bucket_splits: Vec<u16>,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

/// A range of the upper or of the lower halves of key hashes. Both bounds are inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HashRange {
    pub start: u16,
    pub end: u16,
}

/// Whether a segment takes messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum SegmentState {
    Active,
    Sealed,
}

/// A step from one layout to the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Change {
    /// Creates and seals the segments of a new, migrated or restored layout. Clients do not see the layout before.
    Create,
    Split(SegmentId),
    Merge(SegmentId, SegmentId),
    Rebucket {
        segment: SegmentId,
        buckets: u32,
    },
}

/// Why a stored layout cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum InvalidLayout {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("its segments contradict each other")]
    Contradictory,
}

impl Layout {
    /// Returns a first layout of `count` segments, from 1 to 65 536, which share `buckets` entry buckets.
    pub fn new(count: u32, buckets: u32, now_ms: u64) -> Layout {
        let mut layout = Layout::default();
        HashRange::divided(count).for_each(|range| layout.add(range, buckets / count, &[], now_ms));
        layout
    }

    /// Returns a classic topic as the V5 client sees it. `parts` is the topic, or its at most 65 536 partitions.
    pub fn of_classic(parts: &[TopicName], now_ms: u64) -> Layout {
        let mut layout = Layout::new(parts.len() as u32, 1, now_ms);
        for (segment, part) in layout.segments.values_mut().zip(parts) {
            segment.legacy_topic_name = Some(part.to_string());
        }
        layout
    }

    /// Returns the first layout of a migrated topic. Any partition may hold any key, so each is a parent of all segments.
    pub fn migrated(parts: &[TopicName], buckets: u32, now_ms: u64) -> Layout {
        let (mut layout, count) = (Layout::of_classic(parts, now_ms), parts.len() as u32);
        layout.segments.values_mut().for_each(|segment| segment.hash_range = HashRange { start: 0, end: u16::MAX });
        let parents: Vec<_> = layout.segments.keys().copied().collect();
        HashRange::divided(count).for_each(|range| layout.add(range, buckets / count, &parents, now_ms));
        layout
    }

    /// Reads a stored layout, and checks its invariants.
    pub fn decode(bytes: &[u8]) -> Result<Layout, InvalidLayout> {
        let layout: Layout = serde_json::from_slice(bytes)?;
        let covered = layout.active().iter().try_fold(0, |next, Segment { hash_range: range, .. }| {
            (u32::from(range.start) == next && range.start <= range.end).then_some(u32::from(range.end) + 1)
        });
        let is_sound = |(id, segment): (&SegmentId, &Segment)| {
            *id == segment.id
                && *id < layout.next_segment_id
                && segment.parent_ids.iter().all(|parent| parent < id)
                && [0].iter().chain(&segment.entry_bucket_splits).is_sorted_by(|low, high| low < high)
                && segment.legacy_topic_name.as_deref().is_none_or(|name| TopicName::parse(name).is_ok())
        };
        let fits = i64::try_from(layout.epoch.max(layout.next_segment_id)).is_ok();
        let is_impossible = |change| layout.changed(change, 0).is_err();
        if covered != Some(HASHES)
            || !fits
            || !layout.segments.iter().all(is_sound)
            || layout.pending.is_some_and(is_impossible)
        {
            return Err(InvalidLayout::Contradictory);
        }
        Ok(layout)
    }

    /// Returns the stored form, with the members that Pulsar derives from the others.
    pub fn to_json(&self) -> Value {
        let mut json = json!(self);
        for (id, segment) in &self.segments {
            let stored = &mut json["segments"][id.to_string()];
            stored["active"] = segment.is_active().into();
            stored["sealed"] = (!segment.is_active()).into();
            stored["root"] = segment.parent_ids.is_empty().into();
            stored["leaf"] = segment.child_ids.is_empty().into();
            stored["legacy"] = segment.legacy_topic_name.is_some().into();
        }
        json
    }

    /// Fails with `PreconditionFailed` if the layout is too large for the metadata store.
    pub fn check_size(&self) -> Result<(), BrokerError> {
        if self.segments.len() > MAX_SEGMENTS || self.to_json().to_string().len() > MAX_STORED_BYTES {
            return Err(refused(format!(
                "a layout of {} segments would be too large: a sealed segment stays until it is drained and its retention is over",
                self.segments.len()
            )));
        }
        Ok(())
    }

    /// Returns the active segments in the order of their ranges.
    pub fn active(&self) -> Vec<&Segment> {
        let mut active: Vec<_> = self.segments.values().filter(|segment| segment.is_active()).collect();
        active.sort_unstable_by_key(|segment| segment.hash_range);
        active
    }

    /// Returns the topics of all segments, parents first.
    pub fn topics(&self, parent: &TopicName) -> Vec<TopicName> {
        self.segments.values().map(|segment| segment.topic(parent)).collect()
    }

    /// Whether a migrated topic or one of its partitions is among the segments.
    pub fn has_classic_parts(&self) -> bool {
        self.segments.values().any(|segment| segment.legacy_topic_name.is_some())
    }

    /// Returns the active segment for the Murmur3 hash of a key, with its sign bit.
    pub fn route(&self, key_hash: u32) -> &Segment {
        let takes = |segment: &&Segment| segment.is_active() && segment.hash_range.contains((key_hash >> 16) as u16);
        self.segments.values().rfind(takes).expect("the active segments cover all hashes")
    }

    /// Returns a segment, or fails with `NotFound`.
    pub fn segment(&self, id: SegmentId) -> Result<&Segment, BrokerError> {
        let missing = || BrokerError::new(BrokerErrorKind::NotFound, format!("the topic has no segment {id}"));
        self.segments.get(&id).ok_or_else(missing)
    }

    /// Returns the layout after a change. The names of its new segments depend on nothing but `self` and `change`.
    ///
    /// # Errors
    /// `NotFound` for an unknown segment, `AlreadyExists` for a sealed one, and otherwise `PreconditionFailed`.
    pub fn changed(&self, change: Change, now_ms: u64) -> Result<Layout, BrokerError> {
        let active = |id| match self.segment(id)? {
            segment if segment.is_active() => Ok((segment.hash_range, segment.buckets())),
            _ => Err(BrokerError::new(BrokerErrorKind::AlreadyExists, format!("segment {id} is sealed already"))),
        };
        let mut next = Layout { epoch: self.epoch + 1, pending: None, ..self.clone() };
        match change {
            Change::Create => next.epoch = self.epoch,
            Change::Split(id) => {
                let (HashRange { start, end }, buckets) = active(id)?;
                if start == end {
                    return Err(refused(format!("segment {id} has a single hash, so it cannot be split")));
                }
                let middle = start.midpoint(end);
                next.add(HashRange { start, end: middle }, buckets / 2, &[id], now_ms);
                next.add(HashRange { start: middle + 1, end }, buckets / 2, &[id], now_ms);
            }
            Change::Merge(first, second) => {
                let (one, other) = (active(first)?, active(second)?);
                let (low, high) = (one.0.min(other.0), one.0.max(other.0));
                if low.end.checked_add(1) != Some(high.start) {
                    return Err(refused(format!("the ranges of segments {first} and {second} are not adjacent")));
                }
                next.add(HashRange { start: low.start, end: high.end }, one.1 + other.1, &[first, second], now_ms);
            }
            Change::Rebucket { segment, buckets } => {
                if !(1..=MAX_BUCKETS).contains(&buckets) {
                    return Err(refused(format!("bucketCount must be between 1 and {MAX_BUCKETS}")));
                }
                next.add(active(segment)?.0, buckets, &[segment], now_ms);
            }
        }
        Ok(next)
    }

    /// Fails with `PreconditionFailed`, as Pulsar does, for a rebucket that has no active segment or would change nothing.
    pub(crate) fn check_requested(&self, change: Change) -> Result<(), BrokerError> {
        let Change::Rebucket { segment: id, buckets } = change else { return Ok(()) };
        match self.segments.get(&id).filter(|segment| segment.is_active()) {
            None => Err(refused(format!("the topic has no active segment {id}"))),
            Some(segment) if segment.buckets() == buckets => {
                Err(refused(format!("segment {id} has {buckets} entry buckets already")))
            }
            Some(_) => Ok(()),
        }
    }

    /// Adds the segments that a restore has found and that are newer than this layout. Returns whether there are any.
    ///
    /// A segment without messages leaves no trace, so the changes cannot be replayed. Instead each segment follows the
    /// earlier ones that it overlaps, and new segments follow them all.
    pub fn recover(&mut self, found: &BTreeMap<SegmentId, HashRange>, now_ms: u64) -> bool {
        let newer = Vec::from_iter(found.range(self.next_segment_id..).map(|(id, range)| (*id, *range)));
        let Some(&(last, _)) = newer.last() else { return false };
        let count = self.active().len().max(1) as u32;
        // Clients ignore a lower epoch than they know. Each segment has added at most two.
        self.epoch += 2 * (last + MAX_SEGMENTS as u64);
        for (id, range) in newer.into_iter().chain((last + 1..).zip(HashRange::divided(count))) {
            let overlaps =
                |other: &&Segment| other.hash_range.start <= range.end && range.start <= other.hash_range.end;
            let parents = Vec::from_iter(self.segments.values().filter(overlaps).map(|parent| parent.id));
            self.next_segment_id = id;
            self.add(range, 1, &parents, now_ms);
        }
        self.pending = Some(Change::Create);
        true
    }

    /// Removes a segment and returns it, if it is sealed.
    pub fn remove(&mut self, id: SegmentId) -> Option<Segment> {
        self.segments.get(&id).filter(|segment| !segment.is_active())?;
        self.segments.values_mut().for_each(|segment| segment.parent_ids.retain(|parent| *parent != id));
        self.epoch += 1;
        self.segments.remove(&id)
    }

    /// Adds an active segment, and seals its parents.
    fn add(&mut self, hash_range: HashRange, buckets: u32, parents: &[SegmentId], now_ms: u64) {
        let (id, buckets) = (self.next_segment_id, buckets.clamp(1, MAX_BUCKETS));
        self.next_segment_id += 1;
        for parent in parents {
            let parent = self.segments.get_mut(parent).expect("the caller has found the parents");
            parent.state = SegmentState::Sealed;
            (parent.sealed_at_epoch, parent.sealed_at_ms) = (self.epoch as i64, now_ms as i64);
            parent.child_ids.push(id);
        }
        let segment = Segment {
            id,
            hash_range,
            state: SegmentState::Active,
            parent_ids: parents.to_vec(),
            child_ids: Vec::new(),
            created_at_epoch: self.epoch,
            sealed_at_epoch: -1,
            created_at_ms: now_ms,
            sealed_at_ms: -1,
            legacy_topic_name: None,
            entry_bucket_splits: (1..buckets).map(|index| (index * HASHES / buckets) as u16).collect(),
            rest: Map::new(),
        };
        self.segments.insert(id, segment);
    }
}

impl Segment {
    pub fn is_active(&self) -> bool {
        self.state == SegmentState::Active
    }

    /// Returns the topic that has the segment's messages: a `segment://` name, or the classic one.
    pub fn topic(&self, parent: &TopicName) -> TopicName {
        let legacy = self.legacy_topic_name.as_deref().and_then(|name| TopicName::parse(name).ok());
        legacy.unwrap_or_else(|| parent.segment(self.hash_range.start..=self.hash_range.end, self.id))
    }

    /// Returns the number of entry buckets.
    pub fn buckets(&self) -> u32 {
        self.entry_bucket_splits.len() as u32 + 1
    }

    /// Returns the ranges of the entry buckets, in order.
    pub fn bucket_ranges(&self) -> Vec<HashRange> {
        let splits = self.entry_bucket_splits.iter().copied();
        let ends = splits.clone().map(|next| next - 1).chain([u16::MAX]);
        std::iter::once(0).chain(splits).zip(ends).map(|(start, end)| HashRange { start, end }).collect()
    }
}

impl HashRange {
    /// Reads the range from the name of a segment.
    pub fn of_segment(name: &TopicName) -> Option<HashRange> {
        let mut bounds = name.local_name().split_once('/')?.1.split('-').map(|hex| u16::from_str_radix(hex, 16).ok());
        Some(HashRange { start: bounds.next()??, end: bounds.next()?? })
    }

    pub fn contains(self, hash: u16) -> bool {
        (self.start..=self.end).contains(&hash)
    }

    /// Divides all hashes into equal ranges. The last one takes the rest.
    fn divided(count: u32) -> impl Iterator<Item = HashRange> {
        let start = move |index| if index == count { HASHES } else { index * (HASHES / count) };
        (0..count).map(move |index| HashRange { start: start(index) as u16, end: (start(index + 1) - 1) as u16 })
    }
}

fn refused(message: String) -> BrokerError {
    BrokerError::new(BrokerErrorKind::PreconditionFailed, message)
}
