//! Asks the owner of a partition how far its log goes, and since when the records at some offsets have been waiting.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use authorization::Caller;
use broker::api::{BrokerError, BrokerErrorKind, Fetch, FetchError, IsolationLevel, LogHandle, TopicName};
use network::Question;
use parking_lot::Mutex;
use pulsar_proto::transaction::Role;
use runtime::HashMap;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::Shared;
use crate::inspection::{INSPECTOR, to_broker_error};

/// No REST route has this verb. The broker that asks has checked the permission.
pub(crate) const VERB: &str = "progress";

const MAX_KNOWN_TIMES: usize = 8192;

/// The most reads that look for a record behind the markers of transactions.
const MAX_READS: usize = 16;

/// When records were stored, by topic id, partition and offset. It keeps a group that stands still from causing reads.
pub(super) type KnownTimes = Mutex<HashMap<(Uuid, Option<u32>, u64), u64>>;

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
}

impl Progress {
    /// Counts the offsets from `offset` to the end, except for the skipped ones.
    pub(super) fn lag(&self, offset: u64) -> u64 {
        let skipped = self.skipped.iter().map(|gap| gap.end.min(self.end).saturating_sub(gap.start.max(offset)));
        skipped.fold(self.end.saturating_sub(offset), u64::saturating_sub)
    }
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
    let known_times = &shared.areas.groups.known_times;
    for offset in offsets {
        let first = offset.max(bounds.start);
        let key = (id, name.partition_index(), first);
        let known = known_times.lock().get(&key).copied();
        let stored_ms = if known.is_some() { Some(known) } else { read_time(&mut log, first, bounds.end).await };
        progress.stored_ms.extend(stored_ms.map(|ms| (offset, ms)));
        let mut times = known_times.lock();
        if times.len() >= MAX_KNOWN_TIMES {
            times.clear();
        }
        times.extend(stored_ms.flatten().map(|ms| (key, ms)));
    }
    Ok(progress)
}

/// Answers for a closed partition, unless the time of a waiting record has yet to be read.
async fn of_closed(shared: &Shared, name: &TopicName, id: Uuid, offsets: &[u64]) -> Option<Progress> {
    let ends = shared.broker.closed_topics().ends(name).await?;
    let (start, end, known) = (ends.unexpired_start?, ends.end, shared.areas.groups.known_times.lock());
    let time_of = |offset: &u64| match start.max(*offset) {
        first if first >= end => Some((*offset, None)),
        first => Some((*offset, Some(*known.get(&(id, name.partition_index(), first))?))),
    };
    let stored_ms = offsets.iter().map(time_of).collect::<Option<_>>()?;
    Some(Progress { start, stable: end, end, stored_ms, at_time: None, skipped: ends.history.skipped().to_vec() })
}

/// Returns a value of [`Progress::stored_ms`], if it can be read. Consumers do not commit past a last marker, so a
/// marker must not count as waiting.
async fn read_time(log: &mut LogHandle, mut offset: u64, end: u64) -> Option<Option<u64>> {
    for _ in 0..MAX_READS {
        if offset >= end {
            return Some(None);
        }
        let fetched =
            log.fetch(Fetch { offset, max_bytes: 1, isolation: IsolationLevel::ReadUncommitted }).await.ok()?;
        if let Some(entry) = fetched.entries.iter().find(|one| matches!(one.transaction, None | Some(Role::Message(_))))
        {
            return entry.stored_ms.map(Some);
        }
        offset = fetched.next_offset;
    }
    None
}
