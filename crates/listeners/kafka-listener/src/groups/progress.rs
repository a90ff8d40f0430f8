//! Asks the owner of a partition how far its log goes, how many records follow some offsets, and since when they have been
//! waiting.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use authorization::Caller;
use broker::api::{BrokerError, BrokerErrorKind, Fetch, FetchError, Fetched, IsolationLevel, LogHandle, TopicName};
use network::Question;
use parking_lot::Mutex;
use runtime::HashMap;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::Shared;
use crate::inspection::{INSPECTOR, to_broker_error};

/// No REST route has this verb. The broker that asks has checked the permission.
pub(crate) const VERB: &str = "progress";

const MAX_KNOWN_TIMES: usize = 8192;

/// One question reads at most this much after each offset to tell records from the markers of transactions.
const MAX_READ_ENTRIES: usize = 2000;
const MAX_READ_BYTES: usize = 1 << 20;

/// What has been read after an offset, by topic id, partition and that offset. It keeps a group that stands still from
/// causing the same reads again.
pub(super) type KnownTimes = Mutex<HashMap<(Uuid, Option<u32>, u64), Waiting>>;

/// The records from some offset on, as far as they have been read.
#[derive(Clone, Copy)]
pub(super) struct Waiting {
    /// When the first one was stored.
    stored_ms: Option<u64>,
    counted: Counted,
    /// An entry belongs to a transaction, so later offsets may be markers.
    has_markers: bool,
}

/// The number of records between some offset and `to`.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Counted {
    pub(super) records: u64,
    pub(super) to: u64,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Progress {
    pub(super) start: u64,
    /// The first offset of the oldest open transaction, or else `end`.
    pub(super) stable: u64,
    pub(super) end: u64,
    /// When the first record from an offset on was stored, or `None` if there is none. Unknown times are missing.
    pub(super) stored_ms: BTreeMap<u64, Option<u64>>,
    /// The first offset that was stored at or after the time in the question.
    pub(super) at_time: Option<u64>,
    /// The offsets that were skipped after a loss. Brokers of 0.4.0 do not send them.
    #[serde(default)]
    pub(super) skipped: Vec<Range<u64>>,
    /// What has been counted from each offset of the question on. Brokers of 0.7.0 send neither this nor the next field.
    #[serde(default)]
    pub(super) counted: BTreeMap<u64, Counted>,
    /// The log has transactions, so some of the offsets that have not been counted may be markers.
    #[serde(default)]
    pub(super) has_markers: bool,
}

impl Progress {
    /// Returns the number of records from `offset` on. Where they have not been counted, each offset is taken for one,
    /// unless it was deleted or skipped.
    pub(super) fn lag(&self, offset: u64) -> u64 {
        let Counted { records, to } = self.counted_from(offset);
        let skipped = self.skipped.iter().map(|gap| gap.end.min(self.end).saturating_sub(gap.start.max(to)));
        records + skipped.fold(self.end.saturating_sub(to), u64::saturating_sub)
    }

    /// Whether [`Self::lag`] may include markers.
    pub(super) fn is_estimate(&self, offset: u64) -> bool {
        self.has_markers && self.counted_from(offset).to < self.end
    }

    fn counted_from(&self, offset: u64) -> Counted {
        self.counted.get(&offset).copied().unwrap_or(Counted { records: 0, to: offset.max(self.start) })
    }

    fn add(&mut self, offset: u64, waiting: Waiting) {
        if waiting.stored_ms.is_some() || waiting.counted.records == 0 && waiting.counted.to >= self.end {
            self.stored_ms.insert(offset, waiting.stored_ms);
        }
        self.counted.insert(offset, waiting.counted);
        self.has_markers |= waiting.has_markers;
    }
}

impl Waiting {
    fn unread(offset: u64) -> Self {
        Self { stored_ms: None, counted: Counted { records: 0, to: offset }, has_markers: false }
    }

    /// Whether more is to be read before `end`. Without transactions, the first record is enough.
    fn needs_read(self, end: u64) -> bool {
        self.counted.to < end && (self.has_markers || self.counted.records == 0)
    }

    /// Reads on towards `end`, until a limit is reached or a read fails.
    async fn read_on(&mut self, log: &mut LogHandle, end: u64) {
        let mut entries_left = MAX_READ_ENTRIES;
        let mut bytes_left = MAX_READ_BYTES;
        while self.needs_read(end) && entries_left > 0 && bytes_left > 0 {
            let from = self.counted.to;
            let read =
                if self.has_markers { log.scan(from, entries_left, bytes_left).await } else { first(log, from).await };
            // A dispatch rate limit lets a read return nothing.
            let Some(fetched) = read.ok().filter(|fetched| fetched.next_offset > from) else { return };
            self.counted.to = fetched.next_offset.min(end);
            for entry in &fetched.entries {
                entries_left = entries_left.saturating_sub(1);
                bytes_left = bytes_left.saturating_sub(entry.payload.len());
                self.has_markers |= entry.facts.is_marker || entry.facts.is_transactional;
                let records = entry.next_offset().min(end).saturating_sub(entry.first_offset.max(from));
                if !entry.facts.is_marker && records > 0 {
                    self.stored_ms = self.stored_ms.or(entry.stored_ms);
                    self.counted.records += records;
                }
            }
        }
    }
}

async fn first(log: &mut LogHandle, offset: u64) -> Result<Fetched, FetchError> {
    log.fetch(Fetch { offset, max_bytes: 1, isolation: IsolationLevel::ReadUncommitted }).await
}

pub(super) async fn ask(
    shared: &Shared,
    partition: &TopicName,
    offsets: &BTreeSet<u64>,
    time_ms: Option<u64>,
) -> Result<Progress, BrokerError> {
    let question = Question::new(INSPECTOR, VERB, &Caller::default())
        .with("topic", partition)
        .with("offsets", Vec::from_iter(offsets.iter().map(u64::to_string)).join(","))
        .with("time", time_ms.map(|ms| ms.to_string()).unwrap_or_default());
    shared.network.inspect_owner(partition, &question).await
}

pub(crate) async fn answer(shared: &Arc<Shared>, question: &Question) -> Result<Progress, BrokerError> {
    let failed = |error: FetchError| BrokerError::new(BrokerErrorKind::ServiceNotReady, error.to_string());
    let name = question.topic("topic")?;
    let id = shared.topic(&name.partitioned_topic()).await.map_err(to_broker_error)?.id;
    let offsets = question.text("offsets").unwrap_or_default().split(',').filter_map(|text| text.parse::<u64>().ok());
    let (offsets, time_ms) = (Vec::from_iter(offsets), question.number("time")?);
    if time_ms.is_none()
        && let Some(progress) = of_closed(shared, &name, id, &offsets).await
    {
        return Ok(progress);
    }
    let mut log = shared.broker.internal_session().inspect_log(&name).await?.without_expired();
    // This only refreshes the start. The end is known even if the oldest entry cannot be read.
    let _ = log.earliest().await;
    let bounds = log.offsets().map_err(failed)?;
    let mut progress = Progress { start: bounds.start, stable: bounds.stable, end: bounds.end, ..Progress::default() };
    progress.skipped = log.history().skipped().to_vec();
    if let Some(time_ms) = time_ms {
        progress.at_time = log.offset_at_time(time_ms).await.map_err(failed)?;
    }
    progress.has_markers = log.has_markers();
    let known_times = &shared.areas.groups.known_times;
    for offset in offsets {
        let first = offset.max(bounds.start);
        let key = (id, name.partition_index(), first);
        let mut waiting = known_times.lock().get(&key).copied().unwrap_or(Waiting::unread(first));
        waiting.has_markers |= progress.has_markers;
        waiting.read_on(&mut log, bounds.end).await;
        progress.add(offset, waiting);
        let mut times = known_times.lock();
        if times.len() >= MAX_KNOWN_TIMES {
            times.clear();
        }
        times.extend((waiting.counted.to > first).then_some((key, waiting)));
    }
    Ok(progress)
}

/// Answers for a closed partition, unless something has yet to be read.
async fn of_closed(shared: &Shared, name: &TopicName, id: Uuid, offsets: &[u64]) -> Option<Progress> {
    let ends = shared.broker.closed_topics().ends(name).await?;
    let (start, end, known) = (ends.unexpired_start?, ends.end, shared.areas.groups.known_times.lock());
    let mut progress =
        Progress { start, stable: end, end, skipped: ends.history.skipped().to_vec(), ..Progress::default() };
    for &offset in offsets {
        let first = offset.max(start);
        let waiting = known.get(&(id, name.partition_index(), first)).copied().unwrap_or(Waiting::unread(first));
        if waiting.needs_read(end) {
            return None;
        }
        progress.add(offset, waiting);
    }
    Some(progress)
}
