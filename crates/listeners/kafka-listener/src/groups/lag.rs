//! The lag of groups, in records and in time, and the reason why one stands still.
//!
//! Every partition of a group's topics counts. Where it has committed nothing, all stored records do.
//!
//! For metrics and the console's lists it is measured in the background, and only while somebody asks for them. So the
//! first scrape has no lag.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{BrokerErrorKind, NamespaceName, TopicName};
use futures_util::{FutureExt, StreamExt as _, stream};
use kafka_groups::consumer_protocol::{PROTOCOL_TYPE, Subscription};
use kafka_groups::{Answer, Call, Coordinator, Description, Listing, Partition, Request, Resolved, StoredOffset};
use parking_lot::Mutex;
use policies::acls::{Kind, Operation};
use runtime::BackgroundJob;
use runtime::clock::unix_ms;
use serde::Serialize;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::machine::{self, Tenure};
use super::progress::{self, Progress};
use super::{mismatch, to_group};
use crate::names::{Namespaces, to_pulsar};
use crate::{Code, Cx, Refusal, Sample, Shared, Topic};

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

/// The state of each partition's log, if it is known.
type Ends = BTreeMap<Partition, Option<Progress>>;

/// A group and one of its topics.
struct Reading {
    group: Listing,
    name: String,
    /// `None` if the topic does not exist or cannot be looked up.
    topic: Option<Arc<Topic>>,
}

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
#[derive(Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TopicLag {
    tenant: String,
    pub(super) group: String,
    pub(super) topic: String,
    pub(super) state: &'static str,
    pub(super) lag: Option<u64>,
    /// The lag is too long to read, and includes the markers of transactions.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    lag_is_estimate: bool,
    /// For how long the oldest record after the commits has been stored.
    lag_seconds: Option<u64>,
    stall: Option<&'static str>,
    committed_at: Option<u64>,
    /// The partitions that have records and no commit.
    uncommitted_partitions: u32,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    partitions: Vec<PartitionLag>,
}

#[derive(Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct PartitionLag {
    partition: i32,
    /// Without a commit, it is the start of the log.
    offset: u64,
    end: Option<u64>,
    lag: Option<u64>,
    #[serde(skip)]
    lag_is_estimate: bool,
    lag_seconds: Option<u64>,
    stall: Option<&'static str>,
    committed_at: Option<u64>,
}

/// The lag of the groups of one coordinator.
#[derive(Default)]
pub(super) struct Lag {
    scraped: Notify,
    /// The last measurement of all groups, unless nobody asks for it or it has failed.
    measured: watch::Sender<Option<Arc<[TopicLag]>>>,
    /// The groups of [`replayed_topics`], each with the namespace of its members once one has sent a heartbeat.
    namespaces: Mutex<BTreeMap<String, Option<NamespaceName>>>,
}

impl Lag {
    pub(super) fn note_member(&self, group: &str, namespace: &NamespaceName) {
        if let Some(wanted) = self.namespaces.lock().get_mut(group) {
            *wanted = Some(namespace.clone());
        }
    }

    pub(super) fn samples(&self, out: &mut Vec<Sample>) {
        let measured = self.measured.borrow().clone();
        out.extend(samples(measured.as_deref().unwrap_or_default()));
        self.request();
    }

    /// Starts the measurements in the background, or keeps them going.
    pub(super) fn request(&self) {
        self.scraped.notify_one();
    }

    /// Returns what is selected and visible of the last measurement in the background. It waits for the first one after
    /// a [request](Self::request).
    pub(super) async fn recent(&self, selection: &Selection, viewer: &Cx) -> Result<Vec<TopicLag>, Refusal> {
        let mut measured = self.measured.subscribe();
        let first = timeout(REFRESH_INTERVAL, measured.wait_for(Option::is_some));
        let measured = first.await.ok().and_then(|all| all.ok()?.clone());
        let measured =
            measured.ok_or_else(|| Refusal::new(Code::CoordinatorLoadInProgress, "the lag is not measured yet"))?;
        let mut rows = Vec::new();
        for row in &*measured {
            if selection.has(&row.group, &row.topic)
                && viewer.admission(Operation::Describe, Kind::Group, &row.group).await?.is_some()
                && viewer.may_see_clients(&row.topic).await?
            {
                rows.push(row.clone());
            }
        }
        Ok(rows)
    }
}

/// Keeps the lag of a coordinator's groups up to date.
pub(super) async fn follow(shared: &Arc<Shared>, tenure: &Tenure) -> Infallible {
    let lag = &tenure.view().lag;
    loop {
        lag.scraped.notified().await;
        let mut job = BackgroundJob::new("measure the lag of Kafka groups").about(tenure.log());
        let mut left = REFRESHES;
        while left > 0 {
            let rows = measure(shared, tenure, Selection::default(), None).await.map_err(|refusal| refusal.message);
            lag.measured.send_replace(job.record(rows).map(Arc::from));
            tokio::time::sleep(REFRESH_INTERVAL).await;
            left = if lag.scraped.notified().now_or_never().is_some() { REFRESHES } else { left - 1 };
        }
        lag.measured.send_replace(None);
    }
}

fn samples(rows: &[TopicLag]) -> Vec<Sample> {
    let mut samples = Vec::new();
    for row in rows {
        let labels = vec![("tenant", row.tenant.clone()), ("group", row.group.clone()), ("topic", row.topic.clone())];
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

/// Returns a row for each group and each topic that it subscribes to or has offsets for. With a `viewer`, it leaves out
/// the groups and topics which that may not see.
pub(super) async fn measure(
    shared: &Arc<Shared>,
    tenure: &Tenure,
    selection: Selection,
    viewer: Option<&Cx>,
) -> Result<Vec<TopicLag>, Refusal> {
    let (readings, only) = (readings(shared, tenure, &selection, viewer).await?, selection.partition);
    let (asking, readings) =
        machine::inspect(tenure, move |all| (lowest_offsets(all, &readings, only), readings)).await?;
    let shared = Arc::clone(shared);
    let asking = stream::iter(asking).map(move |(partition, offsets)| {
        let shared = Arc::clone(&shared);
        async move {
            let end = end_of(&shared, &partition, &offsets).await;
            (partition, end)
        }
    });
    let ends: Ends = asking.buffer_unordered(CONCURRENT_PARTITIONS).boxed().collect().await;
    let tenant = tenure.log().tenant().to_owned();
    let rows = machine::inspect(tenure, move |all| {
        let (now_ms, mut rows) = (unix_ms(), Vec::new());
        for reading in &readings {
            let Some(offsets) = reading.offsets(all, only) else { continue };
            let mut row = TopicLag::new(&tenant, reading);
            for (partition, stored) in offsets {
                let log = ends.get(&partition).and_then(Option::as_ref);
                let lag = PartitionLag::new(&reading.group, partition.index, stored.as_ref(), log, now_ms);
                row.add(&lag);
                row.partitions.extend(selection.group.is_some().then_some(lag));
            }
            rows.push(row);
        }
        rows
    });
    Ok(rows.await?)
}

/// Returns what is selected and visible, ordered by group and topic.
async fn readings(
    shared: &Arc<Shared>,
    tenure: &Tenure,
    selection: &Selection,
    viewer: Option<&Cx>,
) -> Result<Vec<Reading>, Refusal> {
    let Answer::Groups(mut groups) = machine::ask(tenure, Request::List).await? else { return Err(mismatch()) };
    groups.sort_unstable_by(|one, other| one.group.cmp(&other.group));
    tenure.view().lag.namespaces.lock().retain(|id, _| groups.binary_search_by(|one| one.group.cmp(id)).is_ok());
    groups.retain(|one| selection.group.as_ref().is_none_or(|wanted| *wanted == one.group));
    let mut readings = Vec::new();
    for group in groups {
        if let Some(viewer) = viewer
            && viewer.admission(Operation::Describe, Kind::Group, &group.group).await?.is_none()
        {
            continue;
        }
        // The group may have been deleted since it was listed.
        let request = to_group(&group.group, Call::Topics, Resolved::default());
        let Ok(Answer::Topics(mut names)) = machine::ask(tenure, request).await else { continue };
        if group.state != EMPTY && group.kind == "classic" && group.protocol_type == PROTOCOL_TYPE {
            let more = replayed_topics(tenure, &group.group, &names).await;
            names.extend(more);
        }
        names.retain(|name| selection.has(&group.group, name));
        for name in names {
            if let Some(viewer) = viewer
                && !viewer.may_see_clients(&name).await?
            {
                continue;
            }
            readings.push(Reading { group: group.clone(), topic: topic_named(shared, &name).await, name });
        }
    }
    Ok(readings)
}

/// Returns the topics of a classic group that are not `known`. The log has a subscription only as the client wrote it,
/// so after a replay the namespace of its names is learned from the next heartbeat.
async fn replayed_topics(tenure: &Tenure, group: &str, known: &BTreeSet<String>) -> Vec<String> {
    let described = machine::ask(tenure, to_group(group, Call::Describe, Resolved::default())).await;
    let Ok(Answer::Description(Description::Classic { members, .. })) = described else { return Vec::new() };
    let subscriptions = members.iter().filter_map(|member| Subscription::decode(&member.metadata).ok());
    let mut names = BTreeSet::from_iter(subscriptions.flat_map(|subscription| subscription.topics));
    for local in known.iter().filter_map(|full| full.rsplit('/').next()) {
        names.remove(local);
    }
    if names.is_empty() {
        return Vec::new();
    }
    let namespace = tenure.view().lag.namespaces.lock().entry(group.to_owned()).or_default().clone();
    let (Some(default), metadata) = (namespace, tenure.log().namespace()) else { return Vec::new() };
    let namespaces = Namespaces { default: &default, metadata: &metadata };
    names.iter().filter_map(|name| to_pulsar(name, namespaces).ok()).map(|topic| topic.to_string()).collect()
}

fn lowest_offsets(all: &Coordinator, readings: &[Reading], only: Option<i32>) -> BTreeMap<Partition, BTreeSet<u64>> {
    let mut lowest = BTreeMap::<Partition, BTreeSet<u64>>::new();
    for (partition, stored) in readings.iter().filter_map(|reading| reading.offsets(all, only)).flatten() {
        let offsets = lowest.entry(partition).or_default();
        offsets.insert(offset_or_zero(stored.as_ref()));
        if offsets.len() > MAX_TIMED_OFFSETS {
            offsets.pop_last();
        }
    }
    lowest
}

fn offset_or_zero(stored: Option<&StoredOffset>) -> u64 {
    stored.and_then(|stored| u64::try_from(stored.offset.offset).ok()).unwrap_or(0)
}

async fn topic_named(shared: &Arc<Shared>, name: &str) -> Option<Arc<Topic>> {
    shared.topic(&TopicName::parse(name).ok()?).await.ok()
}

/// Returns the state of a partition's log, from whichever broker owns it.
async fn end_of(shared: &Arc<Shared>, partition: &Partition, offsets: &BTreeSet<u64>) -> Option<Progress> {
    let name = topic_named(shared, &partition.topic).await?.partition(partition.index).ok()?;
    match progress::ask(shared, &name, offsets, None).await {
        Ok(progress) => Some(progress),
        // A partition may be created only with its first record.
        Err(error) if error.kind == BrokerErrorKind::TopicNotFound && offsets.last() == Some(&0) => {
            Some(Progress::default())
        }
        // An owner of an earlier release, or one without a Kafka port, tells only the end.
        Err(_) => {
            let end = shared.broker.topic_internal_stats(&name).await.ok()?.end_offset?;
            Some(Progress { stable: end, end, ..Progress::default() })
        }
    }
}

impl Selection {
    fn has(&self, group: &str, topic: &str) -> bool {
        let has_text =
            self.text.is_empty() || [group, topic].iter().any(|name| name.to_lowercase().contains(&self.text));
        has_text && self.topic.as_ref().is_none_or(|wanted| wanted == topic)
    }
}

impl Reading {
    /// Returns each partition, or `only` one, with its commit. Returns `None` if all that ties the group to the topic are
    /// commits for an earlier topic of that name.
    fn offsets(&self, all: &Coordinator, only: Option<i32>) -> Option<Vec<(Partition, Option<StoredOffset>)>> {
        let id = &self.group.group;
        let mut offsets = match &self.topic {
            Some(topic) => Vec::from_iter((0..topic.partitions as i32).map(|index| {
                let at = Partition { topic: self.name.clone(), index };
                let stored =
                    all.offset_of(id, &at).filter(|one| [0, topic.id.as_u128()].contains(&one.offset.topic_id));
                (at, stored)
            })),
            None => {
                all.offsets_of(id).filter(|(at, _)| at.topic == self.name).map(|(at, one)| (at, Some(one))).collect()
            }
        };
        let is_read = self.group.state != EMPTY || offsets.iter().any(|(_, stored)| stored.is_some());
        offsets.retain(|(at, _)| only.is_none_or(|index| index == at.index));
        is_read.then_some(offsets)
    }
}

impl TopicLag {
    fn new(tenant: &str, reading: &Reading) -> TopicLag {
        let (tenant, group, topic) = (tenant.to_owned(), reading.group.group.clone(), reading.name.clone());
        let lag = reading.topic.is_some().then_some(0);
        TopicLag { tenant, group, topic, state: reading.group.state, lag, lag_seconds: lag, ..TopicLag::default() }
    }

    fn add(&mut self, partition: &PartitionLag) {
        self.lag = self.lag.zip(partition.lag).map(|(sum, lag)| sum.saturating_add(lag));
        self.lag_is_estimate |= partition.lag_is_estimate;
        self.lag_seconds = self.lag_seconds.zip(partition.lag_seconds).map(|(most, seconds)| most.max(seconds));
        self.committed_at = self.committed_at.max(partition.committed_at);
        self.uncommitted_partitions += u32::from(partition.committed_at.is_none() && partition.lag > Some(0));
        self.stall = self.stall.or(partition.stall);
    }
}

impl PartitionLag {
    fn new(
        group: &Listing,
        partition: i32,
        stored: Option<&StoredOffset>,
        log: Option<&Progress>,
        now_ms: u64,
    ) -> PartitionLag {
        let asked = offset_or_zero(stored);
        let offset = log.filter(|_| stored.is_none()).map_or(asked, |log| log.start);
        let committed_at = stored.map(|stored| u64::try_from(stored.commit_ms).unwrap_or(0));
        let unknown = PartitionLag { partition, offset, committed_at, ..PartitionLag::default() };
        let Some(log) = log else { return unknown };
        let stored_ms = if offset >= log.end { Some(None) } else { log.stored_ms.get(&asked).copied() };
        let waited_ms = stored_ms.map(|ms| now_ms.saturating_sub(ms.unwrap_or(now_ms)));
        let is_committing = committed_at.is_some_and(|at| now_ms < at + COMMIT_PATIENCE_MS);
        let is_late = !is_committing && waited_ms.is_none_or(|ms| ms >= COMMIT_PATIENCE_MS);
        let stall = match group.state {
            _ if offset < log.start => Some("recordsDeleted"),
            _ if stored_ms == Some(None) => None,
            // Without a subscription, only a commit shows that the group is meant to read a partition.
            EMPTY if group.protocol_type.is_empty() && stored.is_none() => None,
            _ if offset == log.stable => Some("openTransaction"),
            // Consumers that assign partitions themselves commit without being members.
            EMPTY if group.protocol_type.is_empty() && is_committing => None,
            EMPTY => Some("noMembers"),
            "Stable" => is_late.then_some("notCommitting"),
            _ => Some("rebalancing"),
        };
        let (lag, lag_seconds) = (Some(log.lag(asked)), waited_ms.map(|ms| ms / 1000));
        PartitionLag { end: Some(log.end), lag, lag_is_estimate: log.is_estimate(asked), lag_seconds, stall, ..unknown }
    }
}

#[cfg(test)]
mod tests {
    use kafka_groups::Offset;

    use super::*;

    #[test]
    fn without_a_commit_all_stored_records_count() {
        for (state, start, now_ms, expected) in [
            ("Stable", 10, 59_000, (30, None)),
            ("Stable", 10, 60_000, (30, Some("notCommitting"))),
            ("Empty", 10, 0, (30, Some("noMembers"))),
            ("Empty", 40, 60_000, (0, None)),
        ] {
            let log = Progress { start, stable: 40, end: 40, stored_ms: [(0, Some(0))].into(), ..Progress::default() };
            let group = Listing { group: "g".to_owned(), protocol_type: "consumer".to_owned(), state, kind: "classic" };
            let lag = PartitionLag::new(&group, 0, None, Some(&log), now_ms);
            assert_eq!((lag.offset, (lag.lag.unwrap(), lag.stall)), (start, expected), "{state} {now_ms}");
        }
    }

    #[test]
    fn a_group_that_assigns_itself_does_not_stall_on_other_partitions() {
        let log = Progress { stable: 40, end: 40, stored_ms: [(0, Some(0))].into(), ..Progress::default() };
        let group = Listing { group: "g".to_owned(), protocol_type: String::new(), state: EMPTY, kind: "classic" };
        let lag = PartitionLag::new(&group, 0, None, Some(&log), 600_000);
        assert_eq!((lag.lag, lag.stall), (Some(40), None));
    }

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
            let lag = PartitionLag::new(&group, 0, Some(&stored), Some(&log), 100_000);
            assert_eq!((lag.lag_seconds.unwrap(), lag.stall), expected, "{state} {offset} {commit_ms}");
        }
    }
}
