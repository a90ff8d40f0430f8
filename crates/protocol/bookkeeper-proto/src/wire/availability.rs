//! A compact encoding of which entries of a ledger a bookie holds. A *run* is a range of consecutive entries, and a
//! *group* is a series of equally long runs at equal distances.
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 4 | version, 0 |
//! | 4 | 4 | number of groups |
//! | 8 | 56 | zeros |
//! | 64 + 24 i | 8 | first entry of the group's first run |
//! | | 8 | first entry of its last run |
//! | | 4 | length of each run |
//! | | 4 | distance between the starts of two runs, 0 if there is one |
//!
//! Striping over an ensemble produces runs of equal length at equal distances, so one group usually describes all
//! entries.

use bytes::{BufMut, Bytes, BytesMut};

use crate::EntryId;

const HEADER_LEN: usize = 64;
const GROUP_LEN: usize = 24;

/// One group: equal runs of consecutive entries at equal distances.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntryRuns {
    /// Where the first run begins.
    pub first: i64,
    /// Where the last run begins.
    pub last: i64,
    /// Entries in each run, at least 1.
    pub len: i32,
    /// The distance from the start of one run to the start of the next: 0 if there is only one run, otherwise at least
    /// `len`.
    pub period: i32,
}

/// The entries of one ledger that a bookie holds.
///
/// Invariant: each group is valid (see [`EntryRuns`]), and the groups are sorted by their first entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Availability {
    groups: Vec<EntryRuns>,
}

/// Why some bytes are not a valid list of entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AvailabilityError {
    #[error("list of entries has {len} bytes, {expected} expected")]
    WrongLength { len: usize, expected: usize },
    #[error("list of entries has version {version}, 0 expected")]
    OtherVersion { version: u32 },
    #[error("group {index} of the list of entries is invalid or out of order")]
    BadGroup { index: usize },
}

impl Availability {
    /// Builds the list from non-negative entry ids in ascending order. An id that is not higher than its predecessor is
    /// skipped.
    pub fn of(entries: impl IntoIterator<Item = EntryId>) -> Availability {
        let mut found = Availability::default();
        let mut run: Option<(i64, i32)> = None;
        for EntryId(entry) in entries {
            run = match run {
                Some((start, len)) if entry < start.saturating_add(i64::from(len)) => Some((start, len)),
                Some((start, len)) if entry == start.saturating_add(i64::from(len)) && len < i32::MAX => {
                    Some((start, len + 1))
                }
                Some((start, len)) => {
                    found.push(start, len);
                    Some((entry, 1))
                }
                None => Some((entry, 1)),
            };
        }
        if let Some((start, len)) = run {
            found.push(start, len);
        }
        found
    }

    /// Builds the list from inclusive ranges (first, last), which must be non-negative, ascending and not adjacent.
    pub fn of_runs(runs: impl IntoIterator<Item = (EntryId, EntryId)>) -> Availability {
        let mut found = Availability::default();
        for (EntryId(first), EntryId(last)) in runs {
            let mut start = first;
            // A run that is too long for one group's length field is split.
            while start <= last {
                let len = i32::try_from((last - start).saturating_add(1)).unwrap_or(i32::MAX);
                found.push(start, len);
                let Some(next) = start.checked_add(i64::from(len)) else { break };
                start = next;
            }
        }
        found
    }

    /// The groups, sorted by their first entry.
    pub fn groups(&self) -> &[EntryRuns] {
        &self.groups
    }

    /// Whether the list contains the entry.
    pub fn contains(&self, EntryId(entry): EntryId) -> bool {
        self.groups.iter().any(|group| group.contains(entry))
    }

    /// How many entries there are.
    pub fn count(&self) -> u64 {
        self.groups.iter().map(EntryRuns::count).fold(0, u64::saturating_add)
    }

    /// Iterates over all entries, group by group. There may be very many: a few bytes can claim 2^60 entries.
    pub fn iter(&self) -> impl Iterator<Item = EntryId> {
        self.groups.iter().flat_map(|group| {
            let group = *group;
            let runs = (0..group.runs()).map(move |run| group.first + run as i64 * i64::from(group.period));
            runs.flat_map(move |start| (0..i64::from(group.len)).map(move |i| EntryId(start + i)))
        })
    }

    /// Encodes the list as in BookKeeper's response to GET_LIST_OF_ENTRIES.
    pub fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(HEADER_LEN + self.groups.len() * GROUP_LEN);
        bytes.put_u32(0);
        bytes.put_u32(self.groups.len() as u32);
        bytes.put_bytes(0, HEADER_LEN - 8);
        for group in &self.groups {
            bytes.put_i64(group.first);
            bytes.put_i64(group.last);
            bytes.put_i32(group.len);
            bytes.put_i32(group.period);
        }
        bytes.freeze()
    }

    /// Decodes and validates a list of entries.
    ///
    /// # Errors
    /// See [`AvailabilityError`].
    pub fn decode(bytes: &[u8]) -> Result<Availability, AvailabilityError> {
        let wrong_length = |expected| AvailabilityError::WrongLength { len: bytes.len(), expected };
        let (header, rest) = bytes.split_first_chunk::<HEADER_LEN>().ok_or_else(|| wrong_length(HEADER_LEN))?;
        let word = |at: usize| u32::from_be_bytes(std::array::from_fn(|i| header[at + i]));
        if word(0) != 0 {
            return Err(AvailabilityError::OtherVersion { version: word(0) });
        }
        let (groups, left) = rest.as_chunks::<GROUP_LEN>();
        if !left.is_empty() || groups.len() != word(4) as usize {
            return Err(wrong_length(HEADER_LEN.saturating_add((word(4) as usize).saturating_mul(GROUP_LEN))));
        }
        let mut found = Availability { groups: Vec::with_capacity(groups.len()) };
        for (index, group) in groups.iter().enumerate() {
            let long = |at: usize| i64::from_be_bytes(std::array::from_fn(|i| group[at + i]));
            let int = |at: usize| i32::from_be_bytes(std::array::from_fn(|i| group[at + i]));
            let group = EntryRuns { first: long(0), last: long(8), len: int(16), period: int(20) };
            let is_sorted = found.groups.last().is_none_or(|before| before.first < group.first);
            if !is_sorted || !group.is_valid() {
                return Err(AvailabilityError::BadGroup { index });
            }
            found.groups.push(group);
        }
        Ok(found)
    }

    /// Appends a run after all others.
    fn push(&mut self, start: i64, len: i32) {
        if let Some(group) = self.groups.last_mut()
            && group.len == len
            && let Ok(distance @ 1..) = i32::try_from(start.saturating_sub(group.last))
            && (group.period == 0 || group.period == distance)
        {
            group.period = distance;
            group.last = start;
            return;
        }
        self.groups.push(EntryRuns { first: start, last: start, len, period: 0 });
    }
}

impl EntryRuns {
    fn is_valid(&self) -> bool {
        let spread = self.last.checked_sub(self.first);
        let runs_fit = match (spread, self.period) {
            (Some(0), 0) => true,
            (Some(spread @ 1..), period @ 1..) => period >= self.len && spread % i64::from(period) == 0,
            _ => false,
        };
        runs_fit && self.first >= 0 && self.len > 0 && self.last.checked_add(i64::from(self.len)).is_some()
    }

    fn contains(&self, entry: i64) -> bool {
        let Some(into) = entry.checked_sub(self.first).filter(|into| *into >= 0) else { return false };
        if entry >= self.last {
            return entry - self.last < i64::from(self.len);
        }
        self.period > 0 && into % i64::from(self.period) < i64::from(self.len)
    }

    fn runs(&self) -> u64 {
        match self.period {
            0 => 1,
            period => (self.last - self.first) as u64 / period as u64 + 1,
        }
    }

    fn count(&self) -> u64 {
        self.runs().saturating_mul(self.len as u64)
    }
}
