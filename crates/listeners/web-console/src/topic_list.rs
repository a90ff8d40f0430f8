//! A filtered, sorted and paged list of topics with their main figures. Pulsar does not have this endpoint.
//!
//! The figures are those of the topics that this broker has loaded. Listing never loads a topic.

mod snapshots;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use admin::reply::{self, Answer, Refusal};
use admin::{Admin, Routes, get, in_time, namespace_in_path};
use authorization::{NamespaceOperation, Permission};
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use broker::BrokerError;
use broker::api::{Domain, NamespaceName, TopicBatch, TopicName, TopicsMode, is_system};
use broker::stats::TopicSummary;
use futures_util::{StreamExt as _, stream};
use runtime::{HashMap, clock};
use serde::{Deserialize, Serialize};

use self::snapshots::{Snapshot, Snapshots};
use crate::Console;
use crate::alerts::OpenAlerts;

const MAX_PAGE: usize = 100;

/// A list of up to this many topics takes a few milliseconds, so it is made anew for each request.
const MAX_UNSHARED_TOPICS: usize = 2000;

/// The owners of a partitioned topic are those of its first partitions, which are enough to show how it is spread.
const MAX_PARTITIONS_WITH_OWNER: u32 = 128;

/// The shards get this many batches at once, so that none waits for its next one.
const BATCHES_IN_FLIGHT: usize = 8;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/", get(Permission::SuperUser, loaded))
        .route("/{tenant}/{namespace}", get(Permission::Namespace(NamespaceOperation::GetTopics), of_namespace))
}

/// What all callers share, if there are many topics.
#[derive(Default)]
pub(crate) struct SharedSnapshots {
    loaded: Snapshots<LoadedTopics>,
    namespaces: Snapshots<NamespaceTopics>,
}

/// The figures of every loaded topic except the internal ones.
struct LoadedTopics {
    unix_ms: u64,
    topics: Vec<(TopicName, TopicSummary)>,
    alerts: OpenAlerts,
}

/// All topics of a namespace, loaded or not.
struct NamespaceTopics {
    loaded: Arc<LoadedTopics>,
    /// The number of topics, with each partition as one.
    count: usize,
    /// The topics that are not partitions, each with its index in `loaded`.
    plain: Vec<(TopicName, Option<usize>)>,
    partitioned: BTreeMap<String, TopicSummary>,
}

#[derive(Debug, Serialize)]
struct Row<'a> {
    name: &'a str,
    partitioned: bool,
    #[serde(flatten)]
    figures: &'a TopicSummary,
}

#[derive(Serialize)]
struct Page<'a> {
    topics: Vec<ShownRow<'a>>,
    /// The number of all rows that match.
    count: u64,
    totals: TopicSummary,
    next: Option<String>,
    time: u64,
}

#[derive(Serialize)]
struct ShownRow<'a> {
    #[serde(flatten)]
    row: Row<'a>,
    /// The brokers that own the topic or its partitions. `None` if they were not asked for or cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    owners: Option<BTreeSet<String>>,
}

/// The order of the list. Figures are sorted in descending order, and equal ones by name.
#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Sort {
    #[default]
    Name,
    MsgRateIn,
    MsgRateOut,
    MsgBacklog,
    StorageSize,
    ReplicationBacklog,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PageQuery {
    /// Text that a name must contain, in any letter case.
    filter: String,
    /// Whether to list only topics with a replicator.
    replicated: bool,
    sort: Sort,
    /// The `next` of the previous page: the sort value and the name of its last row, separated by a space.
    after: Option<String>,
    limit: Option<usize>,
    /// The `time` of an earlier response. Figures of that age will do.
    time: Option<u64>,
    /// Whether each row of the page names its owners.
    owners: bool,
}

/// Returns the alerts of the loaded topics, from figures that were read at `accepted_ms` or later if that is cheap.
pub(crate) async fn alerts(admin: &Admin, accepted_ms: u64) -> Result<OpenAlerts, Refusal> {
    Ok(LoadedTopics::get(admin, Some(accepted_ms)).await?.alerts.clone())
}

/// Lists the topics and partitions that this broker has loaded.
async fn loaded(State(admin): State<Admin>, Query(query): Query<PageQuery>) -> Answer {
    let loaded = LoadedTopics::get(&admin, query.time).await?;
    let rows = loaded.topics.iter().map(|(topic, figures)| Row { name: topic.as_str(), partitioned: false, figures });
    let page = page(rows, loaded.unix_ms, &query)?;
    respond(&admin, page, &query).await
}

/// Lists all topics of a namespace, loaded or not. A partitioned topic is one row.
async fn of_namespace(
    State(admin): State<Admin>,
    Path((tenant, namespace)): Path<(String, String)>,
    Query(query): Query<PageQuery>,
) -> Answer {
    let namespace = namespace_in_path(&tenant, &namespace)?;
    let collect = NamespaceTopics::collect(&admin, &namespace, query.time);
    let topics = Console::of(&admin).topic_snapshots.namespaces.get(namespace.as_str(), query.time, collect).await?;
    let not_loaded = TopicSummary::default();
    let plain = topics.plain.iter().map(|(name, index)| {
        let figures = index.map_or(&not_loaded, |index| &topics.loaded.topics[index].1);
        Row { name: name.as_str(), partitioned: false, figures }
    });
    let partitioned = topics.partitioned.iter().map(|(name, figures)| Row { name, partitioned: true, figures });
    let page = page(plain.chain(partitioned), topics.unix_ms(), &query)?;
    respond(&admin, page, &query).await
}

async fn respond(admin: &Admin, mut page: Page<'_>, query: &PageQuery) -> Answer {
    if query.owners {
        // The list is useful without them, above all while the metadata store is in trouble.
        let _ = in_time(add_owners(admin, &mut page.topics)).await;
    }
    reply::json(page)
}

async fn add_owners(admin: &Admin, rows: &mut [ShownRow<'_>]) -> Result<(), BrokerError> {
    let mut known = admin.broker.owners().bundle_owners();
    for ShownRow { row, owners } in rows {
        let Ok(topic) = TopicName::parse(row.name) else { continue };
        let metadata = if row.partitioned { admin.broker.partitioned_metadata(&topic).await? } else { None };
        let mut found = BTreeSet::new();
        match metadata {
            None => found.extend(known.owner_of(&topic).await?),
            Some(metadata) => {
                for index in 0..metadata.partitions.min(MAX_PARTITIONS_WITH_OWNER) {
                    found.extend(known.owner_of(&topic.partition(index)).await?);
                }
            }
        }
        *owners = Some(found);
    }
    Ok(())
}

impl LoadedTopics {
    async fn get(admin: &Admin, accepted_ms: Option<u64>) -> Result<Arc<Self>, Refusal> {
        let collect = async {
            let (unix_ms, batches) = (clock::unix_ms(), admin.broker.stats_collector().open_topics().await);
            let mut topics = Vec::with_capacity(batches.iter().map(|batch| batch.count()).sum());
            let asking =
                stream::iter(interleaved(batches)).map(|batch| admin.broker.stats_collector().summaries_of(batch));
            let mut answers = asking.buffer_unordered(BATCHES_IN_FLIGHT);
            let mut alerts = OpenAlerts::default();
            while let Some(batch) = answers.next().await {
                for (topic, summary, behind) in batch.into_iter().filter(|(topic, ..)| !is_internal(topic)) {
                    behind.iter().for_each(|metrics| alerts.judge_topic(metrics));
                    topics.push((topic, summary));
                }
            }
            Ok(Self { unix_ms, topics, alerts })
        };
        Console::of(admin).topic_snapshots.loaded.get("", accepted_ms, collect).await
    }
}

impl Snapshot for LoadedTopics {
    fn unix_ms(&self) -> u64 {
        self.unix_ms
    }

    fn is_worth_keeping(&self) -> bool {
        self.topics.len() > MAX_UNSHARED_TOPICS
    }
}

impl NamespaceTopics {
    async fn collect(admin: &Admin, namespace: &NamespaceName, accepted_ms: Option<u64>) -> Result<Self, Refusal> {
        let mut names = admin.broker.unsorted_topics(namespace, TopicsMode::All).await?;
        names.retain(|topic| !is_system(topic));
        let mut bases = admin.broker.partitioned_topics(Domain::Persistent, namespace).await?;
        bases.extend(admin.broker.partitioned_topics(Domain::NonPersistent, namespace).await?);
        bases.retain(|name| TopicName::parse(name).is_ok_and(|topic| !is_internal(&topic)));
        let loaded = LoadedTopics::get(admin, accepted_ms).await?;

        let mut indexes = HashMap::with_capacity_and_hasher(names.len().min(loaded.topics.len()), Default::default());
        for (index, (topic, _)) in loaded.topics.iter().enumerate() {
            if topic.namespace_str() == namespace.as_str() {
                indexes.insert(topic.as_str(), index);
            }
        }
        let mut partitioned: BTreeMap<_, _> = bases.into_iter().map(|name| (name, TopicSummary::default())).collect();
        let (count, mut plain) = (names.len(), Vec::with_capacity(names.len()));
        for name in names {
            let index = indexes.get(name.as_str()).copied();
            let base = name.as_str().rsplit_once('-').filter(|(_, number)| number.parse::<u32>().is_ok());
            let base = base.and_then(|(rest, _)| rest.strip_suffix("-partition"));
            match (base.and_then(|base| partitioned.get_mut(base)), index) {
                (Some(sum), Some(index)) => sum.add(&loaded.topics[index].1),
                (Some(_), None) => {}
                (None, _) => plain.push((name, index)),
            }
        }
        Ok(Self { loaded, count, plain, partitioned })
    }
}

impl Snapshot for NamespaceTopics {
    fn unix_ms(&self) -> u64 {
        self.loaded.unix_ms
    }

    fn is_worth_keeping(&self) -> bool {
        self.count > MAX_UNSHARED_TOPICS
    }
}

/// The batches come shard by shard. This takes them in turn from equal parts of the list, so that the shards work at
/// the same time.
fn interleaved(batches: Vec<TopicBatch>) -> Vec<TopicBatch> {
    let part = batches.len().div_ceil(BATCHES_IN_FLIGHT);
    let mut numbered: Vec<_> = batches.into_iter().enumerate().collect();
    numbered.sort_by_key(|(index, _)| index % part);
    numbered.into_iter().map(|(_, batch)| batch).collect()
}

/// Whether the broker keeps the topic for itself: a system topic, or the topic of its health check.
fn is_internal(topic: &TopicName) -> bool {
    is_system(topic) || (topic.tenant() == "pulsar" && topic.local_name() == "healthcheck")
}

/// Returns one page of the rows that match, their number and their totals.
fn page<'a>(rows: impl Iterator<Item = Row<'a>>, unix_ms: u64, query: &PageQuery) -> Result<Page<'a>, Refusal> {
    let invalid = |reason: &str| Refusal::new(StatusCode::BAD_REQUEST, reason);
    let limit = query.limit.unwrap_or(MAX_PAGE);
    if !(1..=MAX_PAGE).contains(&limit) {
        return Err(invalid(&format!("`limit` must be between 1 and {MAX_PAGE}")));
    }
    let after = query.after.as_deref().map(|after| {
        let cursor = after.split_once(' ').and_then(|(value, name)| Some((value.parse::<f64>().ok()?, name)));
        cursor.ok_or_else(|| invalid("`after` must be the `next` of the previous page"))
    });
    let after = after.transpose()?;
    let key = |row: &Row<'a>| (query.sort.value(row.figures), row.name);
    let filter = query.filter.to_lowercase();

    let (mut count, mut totals, mut rest) = (0u64, TopicSummary::default(), Vec::new());
    let mut lowercase = String::new();
    for row in rows {
        let matches = filter.is_empty() || to_lowercase(row.name, &mut lowercase).contains(&filter);
        if matches && (!query.replicated || row.figures.replicators > 0) {
            count += 1;
            totals.add(row.figures);
            if after.is_none_or(|after| order(after, key(&row)).is_lt()) {
                rest.push(row);
            }
        }
    }
    let has_more = rest.len() > limit;
    if has_more {
        rest.select_nth_unstable_by(limit, |a, b| order(key(a), key(b)));
        rest.truncate(limit);
    }
    rest.sort_unstable_by(|a, b| order(key(a), key(b)));
    let next = rest.last().filter(|_| has_more).map(key).map(|(value, name)| format!("{value} {name}"));
    let topics = rest.into_iter().map(|row| ShownRow { row, owners: None }).collect();
    Ok(Page { topics, count, totals, next, time: unix_ms })
}

/// Like `str::to_lowercase`, without an allocation for each ASCII name.
fn to_lowercase<'a>(name: &str, buffer: &'a mut String) -> &'a str {
    if name.is_ascii() {
        name.clone_into(buffer);
        buffer.make_ascii_lowercase();
    } else {
        *buffer = name.to_lowercase();
    }
    buffer
}

fn order(a: (f64, &str), b: (f64, &str)) -> Ordering {
    b.0.total_cmp(&a.0).then_with(|| a.1.cmp(b.1))
}

impl Sort {
    fn value(self, figures: &TopicSummary) -> f64 {
        match self {
            Self::Name => 0.0,
            Self::MsgRateIn => figures.msg_rate_in,
            Self::MsgRateOut => figures.msg_rate_out,
            Self::MsgBacklog => figures.msg_backlog as f64,
            Self::StorageSize => figures.storage_size as f64,
            Self::ReplicationBacklog => figures.replication_backlog as f64,
        }
    }
}
