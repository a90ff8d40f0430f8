//! The lag of groups, in offsets and in time, and the reason why one stands still.
//!
//! For metrics it is measured in the background, and only while somebody asks for them. So the first scrape has no lag.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use broker::api::TopicName;
use futures_util::{FutureExt, StreamExt as _, stream};
use kafka_groups::{Answer, Call, Coordinator, Listing, Partition, Request, Resolved, StoredOffset, TopicId};
use parking_lot::Mutex;
use policies::acls::{Kind, Operation};
use runtime::clock::unix_ms;
use serde::Serialize;
use tokio::sync::Notify;

use super::machine::{self, Tenure};
use super::progress::{self, Progress};
use super::{mismatch, to_group};
use crate::{Cx, Refusal, Sample, Shared};

/// The state of a group without members.
pub(super) const EMPTY: &str = "Empty";

const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The number of refreshes that follow a scrape.
const REFRESHES: u32 = 30;

/// A group stands still if a record has waited for this long without a commit.
const COMMIT_PATIENCE_MS: u64 = 60_000;

/// The lag in time takes a read, so a coordinator finds it only for the lowest offsets of each partition.
const MAX_TIMED_OFFSETS: usize = 16;

const CONCURRENT_PARTITIONS: usize = 4;

/// The id of each partition's topic and the state of its log, if they are known.
type Ends = BTreeMap<Partition, Option<(TopicId, Progress)>>;

/// The rows by group and topic.
type Rows = BTreeMap<(String, String), TopicLag>;

/// What to measure. The default is everything.
#[derive(Clone, Default)]
pub(super) struct Selection {
    /// The rows of a single group also list their partitions.
    pub(super) group: Option<String>,
    pub(super) topic: Option<String>,
    pub(super) partition: Option<i32>,
    /// Text in lower case that the name of the group or the topic contains.
    pub(super) text: String,
}

/// The lag of a group on a topic. A figure that is not known for all partitions is `None`, because a value that is too
/// low would hide a problem. The serialized names are a public interface.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TopicLag {
    tenant: String,
    pub(super) group: String,
    pub(super) topic: String,
    pub(super) state: &'static str,
    pub(super) lag: Option<u64>,
    /// For how long the oldest record after the commits has been stored.
    lag_seconds: Option<u64>,
    stall: Option<&'static str>,
    committed_at: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    partitions: Vec<PartitionLag>,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct PartitionLag {
    partition: i32,
    offset: u64,
    end: Option<u64>,
    lag: Option<u64>,
    lag_seconds: Option<u64>,
    stall: Option<&'static str>,
    committed_at: u64,
}

/// The lag of the groups of one coordinator.
#[derive(Default)]
pub(super) struct Lag {
    scraped: Notify,
    samples: Mutex<Vec<Sample>>,
}

impl Lag {
    pub(super) fn samples(&self, out: &mut Vec<Sample>) {
        out.extend_from_slice(&self.samples.lock());
        self.scraped.notify_one();
    }
}

/// Keeps the lag of a coordinator's groups up to date.
pub(super) async fn follow(shared: &Arc<Shared>, tenure: &Tenure) -> Infallible {
    let lag = &tenure.view().lag;
    loop {
        lag.scraped.notified().await;
        let mut left = REFRESHES;
        while left > 0 {
            let samples = samples(shared, tenure).await;
            *lag.samples.lock() = samples;
            tokio::time::sleep(REFRESH_INTERVAL).await;
            left = if lag.scraped.notified().now_or_never().is_some() { REFRESHES } else { left - 1 };
        }
        *lag.samples.lock() = Vec::new();
    }
}

async fn samples(shared: &Arc<Shared>, tenure: &Tenure) -> Vec<Sample> {
    let mut samples = Vec::new();
    for row in measure(shared, tenure, Selection::default(), None).await.unwrap_or_default() {
        let labels = vec![("tenant", row.tenant), ("group", row.group), ("topic", row.topic)];
        let gauge =
            |name, labels, value: Option<u64>| Some(Sample { name, kind: "gauge", labels, value: value? as f64 });
        samples.extend(gauge("kop_server_GROUP_LAG", labels.clone(), row.lag));
        samples.extend(gauge("hulse_kafka_group_lag_seconds", labels.clone(), row.lag_seconds));
        if let Some(reason) = row.stall {
            let labels = [labels, vec![("reason", reason.to_owned())]].concat();
            samples.extend(gauge("hulse_kafka_group_stalled_seconds", labels, row.lag_seconds));
        }
    }
    samples
}

/// Returns a row for each group and each topic that it has offsets for. With a `viewer`, it leaves out the groups and
/// topics which that may not see, and adds the topics that members subscribe to and have not committed for.
pub(super) async fn measure(
    shared: &Arc<Shared>,
    tenure: &Tenure,
    selection: Selection,
    viewer: Option<&Cx>,
) -> Result<Vec<TopicLag>, Refusal> {
    let Answer::Groups(listings) = machine::ask(tenure, Request::List).await? else { return Err(mismatch()) };
    let (mut groups, mut rows) = (Vec::new(), Rows::new());
    let tenant = tenure.log().tenant().to_owned();
    for listing in listings {
        if selection.group.as_ref().is_some_and(|group| *group != listing.group) {
            continue;
        }
        if let Some(viewer) = viewer {
            if viewer.admission(Operation::Describe, Kind::Group, &listing.group).await?.is_none() {
                continue;
            }
            for topic in subscribed_topics(tenure, &listing).await {
                if selection.has(&listing.group, &topic) && viewer.may_see_clients(&topic).await? {
                    rows.insert((listing.group.clone(), topic.clone()), TopicLag::new(&tenant, &listing, topic));
                }
            }
        }
        groups.push(listing);
    }
    let (groups, selection, committed) = machine::inspect(tenure, move |all| {
        let committed = lowest_offsets(all, &groups, &selection);
        (groups, selection, committed)
    })
    .await?;
    let mut asking = Vec::new();
    for (partition, offsets) in committed {
        if let Some(viewer) = viewer
            && !viewer.may_see_clients(&partition.topic).await?
        {
            continue;
        }
        asking.push((partition, offsets));
    }
    let shared = Arc::clone(shared);
    let asking = stream::iter(asking).map(move |(partition, offsets)| {
        let shared = Arc::clone(&shared);
        async move {
            let end = end_of(&shared, &partition, &offsets).await;
            (partition, end)
        }
    });
    let ends: Ends = asking.buffer_unordered(CONCURRENT_PARTITIONS).boxed().collect().await;
    let rows = machine::inspect(tenure, move |all| {
        let now_ms = unix_ms();
        for listing in &groups {
            for (partition, stored) in selection.offsets(all, &listing.group) {
                let Some(end) = ends.get(&partition) else { continue };
                if end.as_ref().is_some_and(|(id, _)| ![0, *id].contains(&stored.offset.topic_id)) {
                    continue;
                }
                let lag =
                    PartitionLag::new(listing, partition.index, &stored, end.as_ref().map(|(_, log)| log), now_ms);
                let row = rows.entry((listing.group.clone(), partition.topic.clone()));
                let row = row.or_insert_with(|| TopicLag::new(&tenant, listing, partition.topic));
                row.add(&lag);
                row.partitions.extend(selection.group.is_some().then_some(lag));
            }
        }
        rows
    });
    Ok(rows.await?.into_values().collect())
}

async fn subscribed_topics(tenure: &Tenure, listing: &Listing) -> BTreeSet<String> {
    if listing.state != EMPTY
        && let Ok(Answer::Topics(topics)) =
            machine::ask(tenure, to_group(&listing.group, Call::Topics, Resolved::default())).await
    {
        return topics;
    }
    BTreeSet::new()
}

fn lowest_offsets(all: &Coordinator, groups: &[Listing], selection: &Selection) -> BTreeMap<Partition, BTreeSet<u64>> {
    let mut lowest = BTreeMap::<Partition, BTreeSet<u64>>::new();
    for (partition, stored) in groups.iter().flat_map(|listing| selection.offsets(all, &listing.group)) {
        let offsets = lowest.entry(partition).or_default();
        offsets.insert(u64::try_from(stored.offset.offset).unwrap_or(0));
        if offsets.len() > MAX_TIMED_OFFSETS {
            offsets.pop_last();
        }
    }
    lowest
}

/// Returns the id of the partition's topic and the state of its log, from whichever broker owns it.
async fn end_of(shared: &Arc<Shared>, partition: &Partition, offsets: &BTreeSet<u64>) -> Option<(TopicId, Progress)> {
    let topic = shared.topic(&TopicName::parse(&partition.topic).ok()?).await.ok()?;
    let name = topic.partition(partition.index).ok()?;
    if let Ok(progress) = progress::ask(shared, &name, offsets, None).await {
        return Some((topic.id.as_u128(), progress));
    }
    // An owner of an earlier release, or one without a Kafka port, tells only the end.
    let end = shared.broker.topic_internal_stats(&name).await.ok()?.end_offset?;
    Some((topic.id.as_u128(), Progress { stable: end, end, ..Progress::default() }))
}

impl Selection {
    fn has(&self, group: &str, topic: &str) -> bool {
        let has_text =
            self.text.is_empty() || [group, topic].iter().any(|name| name.to_lowercase().contains(&self.text));
        has_text && self.topic.as_ref().is_none_or(|wanted| wanted == topic)
    }

    fn offsets(&self, all: &Coordinator, group: &str) -> impl Iterator<Item = (Partition, StoredOffset)> {
        let is_wanted =
            move |at: &Partition| self.has(group, &at.topic) && self.partition.is_none_or(|one| one == at.index);
        all.offsets_of(group).filter(move |(at, _)| is_wanted(at))
    }
}

impl TopicLag {
    fn new(tenant: &str, listing: &Listing, topic: String) -> TopicLag {
        let (tenant, group) = (tenant.to_owned(), listing.group.clone());
        TopicLag { tenant, group, topic, state: listing.state, ..TopicLag::default() }
    }

    fn add(&mut self, partition: &PartitionLag) {
        if self.committed_at.is_none() {
            (self.lag, self.lag_seconds) = (Some(0), Some(0));
        }
        self.lag = self.lag.zip(partition.lag).map(|(sum, lag)| sum.saturating_add(lag));
        self.lag_seconds = self.lag_seconds.zip(partition.lag_seconds).map(|(most, seconds)| most.max(seconds));
        self.committed_at = self.committed_at.max(Some(partition.committed_at));
        self.stall = self.stall.or(partition.stall);
    }
}

impl PartitionLag {
    fn new(
        group: &Listing,
        partition: i32,
        stored: &StoredOffset,
        log: Option<&Progress>,
        now_ms: u64,
    ) -> PartitionLag {
        let offset = u64::try_from(stored.offset.offset).unwrap_or(0);
        let committed_at = u64::try_from(stored.commit_ms).unwrap_or(0);
        let unknown = PartitionLag { partition, offset, committed_at, ..PartitionLag::default() };
        let Some(log) = log else { return unknown };
        let stored_ms = if offset >= log.end { Some(None) } else { log.stored_ms.get(&offset).copied() };
        let waited_ms = stored_ms.map(|ms| now_ms.saturating_sub(ms.unwrap_or(now_ms)));
        let is_committing = now_ms < committed_at + COMMIT_PATIENCE_MS;
        let stall = match group.state {
            _ if offset < log.start => Some("recordsDeleted"),
            _ if stored_ms == Some(None) => None,
            _ if offset == log.stable => Some("openTransaction"),
            // Consumers that assign partitions themselves commit without being members.
            EMPTY if group.protocol_type.is_empty() && is_committing => None,
            EMPTY => Some("noMembers"),
            "Stable" if is_committing || waited_ms.is_some_and(|ms| ms < COMMIT_PATIENCE_MS) => None,
            "Stable" => Some("notCommitting"),
            _ => Some("rebalancing"),
        };
        let (lag, lag_seconds) = (Some(log.lag(offset)), waited_ms.map(|ms| ms / 1000));
        PartitionLag { end: Some(log.end), lag, lag_seconds, stall, ..unknown }
    }
}

#[cfg(test)]
mod tests {
    use kafka_groups::Offset;

    use super::*;

    #[test]
    fn a_stall_has_its_reason() {
        let stored_ms = [(5, Some(0)), (20, Some(0)), (25, Some(99_000)), (30, Some(0)), (39, None)].into();
        let log = Progress { start: 10, stable: 30, end: 40, stored_ms, ..Progress::default() };
        for (state, protocol, offset, commit_ms, expected) in [
            ("Empty", "consumer", 40, 0, (0, None)),
            ("Empty", "consumer", 39, 0, (0, None)),
            ("Stable", "consumer", 5, 0, (100, Some("recordsDeleted"))),
            ("Stable", "consumer", 30, 0, (100, Some("openTransaction"))),
            ("Empty", "consumer", 20, 99_000, (100, Some("noMembers"))),
            ("Empty", "", 20, 99_000, (100, None)),
            ("Stable", "consumer", 20, 99_000, (100, None)),
            ("Stable", "consumer", 25, 0, (1, None)),
            ("Stable", "consumer", 20, 0, (100, Some("notCommitting"))),
            ("Reconciling", "consumer", 20, 0, (100, Some("rebalancing"))),
        ] {
            let group = Listing { group: "g".to_owned(), protocol_type: protocol.to_owned(), state, kind: "classic" };
            let stored = StoredOffset {
                offset: Offset { offset, ..Offset::default() },
                commit_ms,
                expire_ms: None,
                is_copy: false,
            };
            let lag = PartitionLag::new(&group, 0, &stored, Some(&log), 100_000);
            assert_eq!((lag.lag_seconds.unwrap(), lag.stall), expected, "{state} {offset} {commit_ms}");
        }
    }
}
