//! The ledger of one cursor: writes its state as snapshots and deltas, and replays them. A snapshot holds all
//! acknowledgements, and a delta holds those since the previous entry.

use bookkeeper_proto::{EntryId, LedgerId};
use bytes::Bytes;
use prost::{DecodeError, Message};

use crate::ack_groups::AckGroup;
use crate::acks::{Acks, Changes, StoredAcks, partial_info};
use crate::appender::{Appender, WriterResponse};
use crate::config::ManagedLedgerConfig;
use crate::cursor::CursorCounts;
use crate::effect::{Effects, Now};
use crate::formats::{CursorDelta, LongProperty, ManagedCursorInfo, PositionInfo};
use crate::ledger_list::LedgerList;
use crate::position::Position;
use crate::unknown::POSITION_INFO;

/// A cursor ledger that is open for writing.
pub(crate) struct CursorLedger {
    pub appender: Appender,
    /// When the ledger was created, in monotonic milliseconds.
    opened_ms: u64,
    pub(crate) opened_unix_ms: u64,
    entries: u64,
    /// Number of entries of the ledger's first snapshot.
    first_snapshot_entries: u64,
    /// Entry where the last complete snapshot begins.
    snapshot: i64,
    /// Encoded size of the last snapshot.
    snapshot_bytes: usize,
    /// Encoded size of the deltas since the last snapshot.
    delta_bytes: usize,
    /// Encoded size of the append in flight.
    flight_bytes: u64,
    /// Whether the last entry holds only changes, so that Pulsar would find no acknowledged ranges in it.
    pub ends_with_changes: bool,
    pub in_flight: Option<InFlight>,
}

/// The fields that every entry repeats in addition to the acknowledgement state.
#[derive(Clone, Debug, Default)]
pub(crate) struct EntryExtras {
    pub properties: Vec<LongProperty>,
    /// Protobuf fields that another version wrote into the last entry; see [`unknown`](crate::unknown).
    pub unknown: Vec<u8>,
}

/// The append in flight; there is one at a time.
pub(crate) struct InFlight {
    /// The last entry that the append wrote.
    pub last: EntryId,
    /// The caller's identifiers of the acknowledgements that are durable once that entry is confirmed.
    pub tokens: Vec<u64>,
}

/// The state of the append in flight after a response. A finished append carries the tokens of its [`InFlight`].
pub(crate) enum Progress {
    Pending,
    Durable(Vec<u64>),
    Failed(Vec<u64>),
}

impl CursorLedger {
    pub(crate) fn new(mut appender: Box<Appender>, now: Now) -> Box<CursorLedger> {
        // Without bookies, a cursor is stored in its metadata node.
        appender.never_wait();
        Box::new(CursorLedger {
            appender: *appender,
            opened_ms: now.monotonic_ms,
            opened_unix_ms: now.unix_ms,
            entries: 0,
            first_snapshot_entries: 0,
            snapshot: 0,
            snapshot_bytes: 0,
            delta_bytes: 0,
            flight_bytes: 0,
            ends_with_changes: false,
            in_flight: None,
        })
    }

    pub(crate) fn is_full(&self, now: Now, config: &ManagedLedgerConfig) -> bool {
        let age_ms = now.monotonic_ms.saturating_sub(self.opened_ms);
        // The first snapshot does not count, or one larger than the limit would cause endless rollovers.
        let since = self.entries - self.first_snapshot_entries;
        let max_bytes = match self.appender.uses_reserve() {
            true => RESERVE_LEDGER_BYTES + 2 * self.snapshot_bytes as u64,
            false => config.max_cursor_ledger_bytes + (2 * DELTA_TO_SNAPSHOT_RATIO * self.snapshot_bytes) as u64,
        };
        since >= config.max_entries_per_cursor_ledger
            || self.appender.has_many_fragments()
            || self.appender.should_widen
            || self.appender.length() >= max_bytes && since > 0
            || age_ms >= config.cursor_rollover_time.as_millis() as u64 && since > 0
    }

    /// Appends the cursor's state. A state that fits into one entry is written there in full, because Pulsar reads only
    /// the last entry. A larger state is written as snapshots of several entries followed by deltas. In their last
    /// entry Pulsar finds the oldest ranges, as many as it would have stored itself. Without
    /// [`ManagedLedgerConfig::repeats_cursor_state`], and in the reserve, the deltas begin at a few ranges and hold
    /// nothing for Pulsar.
    pub(crate) fn append_state(
        &mut self,
        state: &State<'_>,
        config: &ManagedLedgerConfig,
        owner: u64,
        tokens: Vec<u64>,
        out: &mut Effects,
    ) {
        let (State { acks, extras, .. }, is_first) = (state, self.entries == 0);
        let small = SMALL_STATE_RANGES.min(config.max_ranges_per_cursor_entry);
        self.ends_with_changes = (!config.repeats_cursor_state || self.appender.uses_reserve())
            && state.reset.is_none()
            && !self.needs_snapshot(state)
            && acks.count_ranges(small + 1) + acks.partial().len() > small;
        if self.ends_with_changes {
            let delta = Some(state.changes.since(self.snapshot, acks));
            let info = PositionInfo { delta, ..position_info(acks.mark_delete(), &extras.properties) };
            self.delta_bytes += self.append(&info, extras, owner, out);
            self.in_flight = Some(InFlight { last: EntryId(self.entries as i64 - 1), tokens });
            return;
        }
        let mut parts = parts(acks, &extras.properties, config.max_ranges_per_cursor_entry);
        let (oldest, is_all) = parts.next().expect("there is at least one");
        if is_all {
            self.snapshot = self.entries as i64;
            self.snapshot_bytes = self.append(&oldest, extras, owner, out);
            self.delta_bytes = 0;
        } else if self.needs_snapshot(state) {
            self.append_parts(oldest, parts.map(|(part, _)| part), extras, owner, out);
        } else {
            if let Some(mark_delete) = state.reset {
                // Write only the target of the reset, so that earlier acknowledgements cannot mix with later ones.
                self.snapshot = self.entries as i64;
                self.snapshot_bytes = self.append(&position_info(mark_delete, &extras.properties), extras, owner, out);
                self.delta_bytes = 0;
            }
            let delta = Some(state.changes.since(self.snapshot, acks));
            self.delta_bytes += self.append(&PositionInfo { delta, ..oldest }, extras, owner, out);
        }
        if is_first {
            self.first_snapshot_entries = self.entries;
        }
        self.in_flight = Some(InFlight { last: EntryId(self.entries as i64 - 1), tokens });
    }

    /// Returns whether a new snapshot is needed. This bounds a replay to a multiple of the size of the state.
    fn needs_snapshot(&self, state: &State<'_>) -> bool {
        let is_due = state.needs_snapshot || self.delta_bytes >= DELTA_TO_SNAPSHOT_RATIO * self.snapshot_bytes;
        self.entries == 0 || state.reset.is_none() && is_due
    }

    /// Appends a snapshot of several entries. All but the last refer to the previous snapshot, so that nothing is lost
    /// if the rest is never written. The last entry holds the oldest ranges.
    fn append_parts(
        &mut self,
        oldest: PositionInfo,
        rest: impl Iterator<Item = PositionInfo>,
        extras: &EntryExtras,
        owner: u64,
        out: &mut Effects,
    ) {
        let first = self.entries as i64;
        let refers = |part: PositionInfo, snapshot| PositionInfo {
            delta: Some(CursorDelta { snapshot, ..CursorDelta::default() }),
            ..part
        };
        let before = rest.map(|part| refers(part, self.snapshot));
        let parts: Vec<PositionInfo> = before.chain([refers(oldest, first)]).collect();
        self.snapshot_bytes = parts.iter().map(|part| self.append(part, extras, owner, out)).sum();
        self.snapshot = first;
        self.delta_bytes = 0;
    }

    fn append(&mut self, info: &PositionInfo, extras: &EntryExtras, owner: u64, out: &mut Effects) -> usize {
        let bytes = Bytes::from(POSITION_INFO.with_unknown(info.encode_to_vec(), &extras.unknown));
        let (len, crc) = (bytes.len(), crc32c::crc32c(&bytes));
        // Only a recovery reads a cursor's ledger, and only its last entries.
        self.appender.is_caught_up = true;
        self.appender.append(&[], bytes, crc, owner, out);
        self.entries += 1;
        self.flight_bytes += len as u64;
        len
    }

    pub(crate) fn on_answer(
        &mut self,
        answer: WriterResponse,
        counts: &mut CursorCounts,
        out: &mut Effects,
    ) -> Progress {
        let result = self.appender.on_answer(answer, out, |_, _, _| {});
        let last = self.in_flight.as_ref().map(|flight| flight.last);
        let mut tokens = || self.in_flight.take().map(|flight| flight.tokens).unwrap_or_default();
        match (result, last) {
            (Err(_), _) => {
                counts.ledger_errors = counts.ledger_errors.saturating_add(1);
                Progress::Failed(tokens())
            }
            (Ok(()), Some(last)) if self.appender.last_confirmed() >= last => {
                counts.ledger_writes += 1;
                counts.replicated_bytes += self.flight_bytes * self.appender.replicas() as u64;
                counts.written_bytes += std::mem::take(&mut self.flight_bytes);
                Progress::Durable(tokens())
            }
            (Ok(()), _) => Progress::Pending,
        }
    }
}

/// The state to write to a cursor ledger next.
pub(crate) struct State<'a> {
    pub acks: &'a Acks,
    pub extras: &'a EntryExtras,
    /// The changes since the previous entry.
    pub changes: &'a Changes,
    /// The target of the reset with which the changes began, if any.
    pub reset: Option<Position>,
    /// Whether the changes are incomplete, so that a full snapshot is needed.
    pub needs_snapshot: bool,
}

/// A state of up to this many ranges and partly acknowledged batches is always written in full.
const SMALL_STATE_RANGES: usize = 64;

/// A ledger in the [reserve](ledger::reserve) is rolled over at this size, on top of twice that of its snapshot.
const RESERVE_LEDGER_BYTES: u64 = 64 << 10;

/// A new snapshot is due when the deltas since the last one add up to this many times its size.
const DELTA_TO_SNAPSHOT_RATIO: usize = 8;

impl Changes {
    /// Converts the changes to a delta on top of the snapshot that begins at entry `snapshot`.
    fn since(&self, snapshot: i64, acks: &Acks) -> CursorDelta {
        let ranges =
            self.acked.iter().flat_map(|(&ledger, set)| set.ranges().map(move |(first, last)| (ledger, first, last)));
        let acked = ranges.filter(|&(ledger, _, last)| Position::new(ledger.0, last) > acks.mark_delete());
        let partial = self.partial.iter().filter_map(|&at| Some(partial_info((at, acks.remaining(at)?))));
        CursorDelta {
            snapshot,
            acked: acked.flat_map(|(ledger, first, last)| [ledger.0, first, last]).collect(),
            partial: partial.collect(),
        }
    }
}

fn position_info(mark_delete: Position, properties: &[LongProperty]) -> PositionInfo {
    PositionInfo {
        ledger_id: mark_delete.ledger.0,
        entry_id: mark_delete.entry.0,
        properties: properties.to_vec(),
        ..PositionInfo::default()
    }
}

/// Splits the acknowledgements after the mark-delete position, oldest first, into entries of about `max_ranges` ranges
/// and batches each. The flag marks the last entry.
fn parts(acks: &Acks, properties: &[LongProperty], max_ranges: usize) -> impl Iterator<Item = (PositionInfo, bool)> {
    let (mut groups, mut partial) = (acks.groups(max_ranges), acks.partial().map(partial_info).peekable());
    let mut is_last = false;
    std::iter::from_fn(move || {
        if is_last {
            return None;
        }
        let mut part = position_info(acks.mark_delete(), properties);
        part.batched_entry_deletion_index_info = partial.by_ref().take(max_ranges.max(1)).collect();
        let (group, no_more) = groups.next().unwrap_or_else(|| (AckGroup::default(), true));
        group.write_into(&mut part);
        is_last = no_more && partial.peek().is_none();
        Some((part, is_last))
    })
}

/// Rebuilds a cursor from the entries of its ledger: the last entry first, then the others in any order.
pub(crate) struct Replay<'a> {
    ledger_list: &'a LedgerList,
    acks: Acks,
    /// Id of the first entry that the replay needs.
    pub begins_at: i64,
    pub read_bytes: usize,
    /// The properties and unknown fields of the last entry.
    extras: EntryExtras,
}

impl<'a> Replay<'a> {
    /// Starts the replay with the ledger's last entry, whose id is `entry`.
    pub(crate) fn new(entry: i64, last: &[u8], ledger_list: &'a LedgerList) -> Result<Replay<'a>, DecodeError> {
        let info = PositionInfo::decode(last)?;
        let mut replay = Replay {
            ledger_list,
            acks: Acks::new(Position::new(info.ledger_id, info.entry_id)),
            read_bytes: last.len(),
            begins_at: info.delta.as_ref().map_or(entry, |delta| delta.snapshot.clamp(0, entry)),
            extras: EntryExtras { properties: info.properties.clone(), unknown: POSITION_INFO.unknown(last) },
        };
        replay.add(&info);
        Ok(replay)
    }

    /// Applies an entry between [`Replay::begins_at`] and the last one.
    pub(crate) fn add(&mut self, info: &PositionInfo) {
        let stored = StoredAcks {
            ranges: &info.individual_deleted_messages,
            bitmaps: &info.individual_deleted_message_ranges,
            partial: &info.batched_entry_deletion_index_info,
        };
        self.acks.restore_all(&stored, self.ledger_list);
        if let Some(delta) = &info.delta {
            for &[ledger, first, last] in delta.acked.as_chunks().0 {
                self.acks.restore(LedgerId(ledger), first, last);
            }
            self.acks.restore_all(&StoredAcks { ranges: &[], bitmaps: &[], partial: &delta.partial }, self.ledger_list);
        }
    }

    /// Returns the acknowledgements, and the properties and unknown fields of the last entry.
    pub(crate) fn finish(mut self) -> (Acks, EntryExtras) {
        self.acks.normalize(self.ledger_list);
        (self.acks, self.extras)
    }
}

/// Returns the acknowledgements stored in a cursor's node, for a cursor without a usable ledger.
pub(crate) fn acks_of_info(info: &ManagedCursorInfo, ledger_list: &LedgerList) -> Acks {
    let start = ledger_list.start();
    let mut acks = Acks::new(Position::new(
        info.mark_delete_ledger_id.unwrap_or(start.ledger.0),
        info.mark_delete_entry_id.unwrap_or(start.entry.0),
    ));
    let stored = StoredAcks {
        ranges: &info.individual_deleted_messages,
        bitmaps: &[],
        partial: &info.batched_entry_deletion_index_info,
    };
    acks.restore_all(&stored, ledger_list);
    acks.normalize(ledger_list);
    acks
}
