//! A filtered, sorted and paged list of topics with their main figures. Pulsar does not have this endpoint.
//!
//! The figures are those of the topics that this broker has loaded. Listing never loads a topic.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use authorization::{NamespaceOperation, Permission};
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use broker::api::{Domain, TopicName, TopicsMode, is_system};
use broker::stats::TopicStats;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::permission_checks::{Routes, get};
use crate::reply::{self, Answer, Refusal};
use crate::{Admin, path};

const MAX_PAGE: usize = 100;

/// A snapshot is reused for this multiple of the time that it took, which bounds the share of a core that any number of
/// callers can use. With few topics, every request therefore gets new figures.
const REUSE_FACTOR: u32 = 10;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/", get(Permission::SuperUser, loaded))
        .route("/{tenant}/{namespace}", get(Permission::Namespace(NamespaceOperation::GetTopics), of_namespace))
}

/// The figures of every loaded topic except the internal ones.
type Snapshot = Arc<Vec<(TopicName, Figures)>>;

/// The last snapshot, and the time until which it is reused.
#[derive(Default)]
pub(crate) struct SharedSnapshot(Mutex<Option<(Snapshot, Instant)>>);

/// The figures of one topic, or the sum of several.
#[derive(Clone, Copy, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Figures {
    /// The number of loaded topics or partitions that these figures cover.
    loaded: u64,
    msg_rate_in: f64,
    msg_rate_out: f64,
    msg_in_counter: u64,
    msg_out_counter: u64,
    bytes_in_counter: u64,
    bytes_out_counter: u64,
    msg_backlog: u64,
    storage_size: u64,
    producers: u64,
    subscriptions: u64,
    consumers: u64,
    replicators: u64,
    replication_backlog: u64,
}

#[derive(Debug, Serialize)]
struct Row<'a> {
    name: &'a str,
    partitioned: bool,
    #[serde(flatten)]
    figures: Figures,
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
}

/// Lists the topics and partitions that this broker has loaded.
async fn loaded(State(admin): State<Admin>, Query(query): Query<PageQuery>) -> Answer {
    let snapshot = snapshot(&admin).await;
    let rows =
        snapshot.iter().map(|(topic, figures)| Row { name: topic.as_str(), partitioned: false, figures: *figures });
    page(rows, &query)
}

/// Lists all topics of a namespace, loaded or not. A partitioned topic is one row.
async fn of_namespace(
    State(admin): State<Admin>,
    Path((tenant, namespace)): Path<(String, String)>,
    Query(query): Query<PageQuery>,
) -> Answer {
    let namespace = path::namespace(&tenant, &namespace)?;
    let names = admin.broker.topics(&namespace, TopicsMode::All, false).await?;
    let mut partitioned = admin.broker.partitioned_topics(Domain::Persistent, &namespace).await?;
    partitioned.extend(admin.broker.partitioned_topics(Domain::NonPersistent, &namespace).await?);
    partitioned.retain(|name| TopicName::parse(name).is_ok_and(|topic| !is_internal(&topic)));
    let snapshot = snapshot(&admin).await;

    let inside = snapshot.iter().filter(|(topic, _)| topic.namespace_str() == namespace.as_str());
    let loaded: HashMap<&str, &Figures> = inside.map(|(topic, figures)| (topic.as_str(), figures)).collect();
    let mut sums: BTreeMap<&str, Figures> =
        partitioned.iter().map(|name| (name.as_str(), Figures::default())).collect();
    let mut rows = Vec::with_capacity(names.len());
    for name in &names {
        let figures = loaded.get(name.as_str()).map_or_else(Figures::default, |figures| **figures);
        let partition = name.rsplit_once("-partition-").filter(|(_, index)| index.parse::<u32>().is_ok());
        match partition.and_then(|(base, _)| sums.get_mut(base)) {
            Some(sum) => sum.add(&figures),
            None => rows.push(Row { name, partitioned: false, figures }),
        }
    }
    let sums = sums.into_iter().map(|(name, figures)| Row { name, partitioned: true, figures });
    page(rows.into_iter().chain(sums), &query)
}

async fn snapshot(admin: &Admin) -> Snapshot {
    // The lock is held while collecting, so that concurrent callers wait for one collection instead of starting more.
    let mut last = admin.inner.topic_snapshot.0.lock().await;
    let started = Instant::now();
    if let Some((snapshot, _)) = last.as_ref().filter(|(_, until)| started < *until) {
        return Arc::clone(snapshot);
    }
    let mut topics = Vec::new();
    for batch in admin.broker.open_topics().await {
        let loads = admin.broker.loads_of(batch).await.into_iter().filter(|load| !is_internal(&load.topic));
        topics.extend(loads.map(|load| (load.topic, Figures::of(&load.stats))));
    }
    let snapshot = Arc::new(topics);
    *last = Some((Arc::clone(&snapshot), Instant::now() + started.elapsed() * REUSE_FACTOR));
    snapshot
}

/// Whether the broker keeps the topic for itself: a system topic, or the topic of its health check.
fn is_internal(topic: &TopicName) -> bool {
    is_system(topic) || (topic.tenant() == "pulsar" && topic.local_name() == "healthcheck")
}

/// Responds with one page of the rows that match, their number and their totals.
fn page<'a>(rows: impl Iterator<Item = Row<'a>>, query: &PageQuery) -> Answer {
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
    let key = |row: &Row<'a>| (query.sort.value(&row.figures), row.name);
    let filter = query.filter.to_lowercase();

    let (mut count, mut totals, mut rest) = (0u64, Figures::default(), Vec::new());
    for row in rows {
        let matches = filter.is_empty() || row.name.to_lowercase().contains(&filter);
        if matches && (!query.replicated || row.figures.replicators > 0) {
            count += 1;
            totals.add(&row.figures);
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
    reply::json(json!({ "topics": rest, "count": count, "totals": totals, "next": next }))
}

fn order(a: (f64, &str), b: (f64, &str)) -> Ordering {
    b.0.total_cmp(&a.0).then_with(|| a.1.cmp(b.1))
}

impl Sort {
    fn value(self, figures: &Figures) -> f64 {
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

impl Figures {
    fn of(stats: &TopicStats) -> Self {
        Self {
            loaded: 1,
            msg_rate_in: stats.msg_rate_in,
            msg_rate_out: stats.msg_rate_out,
            msg_in_counter: stats.msg_in_counter,
            msg_out_counter: stats.msg_out_counter,
            bytes_in_counter: stats.bytes_in_counter,
            bytes_out_counter: stats.bytes_out_counter,
            msg_backlog: stats.subscriptions.values().map(|one| one.msg_backlog).sum(),
            storage_size: stats.storage_size,
            producers: stats.publishers.len() as u64,
            subscriptions: stats.subscriptions.len() as u64,
            consumers: stats.subscriptions.values().map(|one| one.consumers.len() as u64).sum(),
            replicators: stats.replication.len() as u64,
            replication_backlog: stats.replication.values().map(|one| one.replication_backlog).sum(),
        }
    }

    fn add(&mut self, other: &Self) {
        self.loaded += other.loaded;
        self.msg_rate_in += other.msg_rate_in;
        self.msg_rate_out += other.msg_rate_out;
        self.msg_in_counter += other.msg_in_counter;
        self.msg_out_counter += other.msg_out_counter;
        self.bytes_in_counter += other.bytes_in_counter;
        self.bytes_out_counter += other.bytes_out_counter;
        self.msg_backlog += other.msg_backlog;
        self.storage_size += other.storage_size;
        self.producers += other.producers;
        self.subscriptions += other.subscriptions;
        self.consumers += other.consumers;
        self.replicators += other.replicators;
        self.replication_backlog += other.replication_backlog;
    }
}
