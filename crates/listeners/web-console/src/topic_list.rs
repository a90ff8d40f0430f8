//! A filtered, sorted and paged list of topics with their main figures. Pulsar does not have this endpoint.
//!
//! The figures are those of the topics that this broker, or any broker, has loaded. Listing never loads a topic.

mod kafka_lags;
mod snapshots;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use admin::reply::{self, Answer, Refusal};
use admin::{Admin, Routes, get, in_time, namespace_in_path};
use authorization::{Caller, NamespaceOperation, Permission};
use axum::Extension;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use broker::api::{AuthorizationError, Domain, NamespaceName, Resource, TopicBatch, TopicName, TopicsMode, is_system};
use broker::stats::TopicSummary;
use broker::{BrokerError, BrokerErrorKind};
use broker_checks::is_internal;
use bytes::Bytes;
use conditions::Findings;
use futures_util::future::join;
use futures_util::{StreamExt as _, stream};
use network::{Question, json_answer};
use pulsar_proto::topic_name::decode_form;
use runtime::{HashMap, clock};
use serde::{Deserialize, Serialize};

use self::kafka_lags::KafkaLags;
use self::snapshots::{Snapshot, Snapshots};
use crate::{Console, INSPECTOR};

/// The question for a broker's [`Figures`], and the time for its answer.
pub(crate) const VERB: &str = "topics";
const PATIENCE: Duration = Duration::from_secs(3);

const MAX_PAGE: usize = 100;

/// A list of up to this many topics takes a few milliseconds, so it is made anew for each request.
const MAX_UNSHARED_TOPICS: usize = 2000;

/// The owners of a partitioned topic are those of its first partitions, which are enough to show how it is spread.
const MAX_PARTITIONS_WITH_OWNER: u32 = 128;

/// The shards get this many batches at once, so that none waits for its next one.
const BATCHES_IN_FLIGHT: usize = 8;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/", get(Permission::Monitor, loaded))
        .route("/all", get(Permission::Open, all))
        .route("/namespaces", get(Permission::Open, namespaces))
        .route("/{tenant}/{namespace}", get(Permission::Namespace(NamespaceOperation::GetTopics), of_namespace))
}

/// What all callers share, if there are many topics.
#[derive(Default)]
pub(crate) struct SharedSnapshots {
    loaded: Snapshots<LoadedTopics>,
    namespaces: Snapshots<NamespaceTopics>,
    kafka_lags: Snapshots<KafkaLags>,
}

/// The figures of every loaded topic except the internal ones.
struct LoadedTopics {
    unix_ms: u64,
    topics: Vec<(TopicName, TopicSummary)>,
    /// Why the figures of a broker are missing, by its address.
    unanswered: BTreeMap<String, String>,
}

/// What a broker tells the others: its loaded topics, and their conditions. Only earlier releases use the latter.
pub(crate) type Figures = (Vec<(String, TopicSummary)>, Findings);

/// The topics of some namespaces, loaded or not.
struct NamespaceTopics {
    loaded: Arc<LoadedTopics>,
    /// The number of topics before any is left out, with each partition as one.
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
    totals: Totals,
    next: Option<String>,
    time: u64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    unanswered: BTreeMap<String, String>,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Totals {
    #[serde(flatten)]
    figures: TopicSummary,
    #[serde(skip_serializing_if = "Option::is_none")]
    kafka_lag: Option<u64>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ShownRow<'a> {
    #[serde(flatten)]
    row: Row<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kafka_lag: Option<u64>,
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
    BacklogMessages,
    StorageSize,
    ReplicationBacklog,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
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
    /// Whether the figures are those of all brokers.
    cluster: bool,
    /// Whether the list of loaded topics has one row for all partitions of a topic.
    grouped: bool,
    /// Whether a list of namespaces has only the topics that may have a backlog: those whose figures show one, and those
    /// with a subscription on a partition whose figures are missing.
    behind: bool,
    /// Whether each row and the totals have the lag of Kafka's groups. It then counts for the order of backlogs.
    kafka_lag: bool,
}

/// Returns this broker's [`Figures`], unless it is the one that asks.
pub(crate) async fn answer(console: &Console, question: &Question) -> Result<Bytes, BrokerError> {
    if question.required("asker")? == console.network.broker().config().broker_id {
        return json_answer(&());
    }
    let own = LoadedTopics::of_broker(console, None).await?;
    let found = console.monitor.latest().filtered(|case| case.labels.contains_key("topic"));
    let encoding = runtime::blocking("topic figures", move || {
        json_answer(&(Vec::from_iter(own.topics.iter().map(|(name, figures)| (name.as_str(), figures))), found))
    });
    encoding.await.map_err(|_| BrokerError::stopping())?
}

async fn namespaces(State(admin): State<Admin>, Extension(caller): Extension<Caller>) -> Answer {
    let visible = visible_namespaces(&admin, &caller).await?;
    reply::json(Vec::from_iter(visible.iter().map(NamespaceName::as_str)))
}

/// Lists all topics that the caller may list, with the figures of all brokers.
async fn all(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<PageQuery>,
) -> Answer {
    of_namespaces(&admin, &caller, &visible_namespaces(&admin, &caller).await?, &PageQuery { cluster: true, ..query })
        .await
}

/// Returns the namespaces whose topics the caller may list, without those of the coordinators.
async fn visible_namespaces(admin: &Admin, caller: &Caller) -> Result<Vec<NamespaceName>, BrokerError> {
    let (permission, mut visible) = (Permission::Namespace(NamespaceOperation::GetTopics), Vec::new());
    for tenant in admin.broker.tenants().await? {
        let names = match admin.broker.namespaces(&tenant).await {
            Err(error) if error.kind == BrokerErrorKind::NotFound => continue,
            names => names?,
        };
        for name in names {
            let Some(name) = NamespaceName::parse(&name).ok().filter(|one| !one.local_name().starts_with("__")) else {
                continue;
            };
            match admin.broker.authorize(caller, permission, Resource::Namespace(&name)).await {
                Ok(()) => visible.push(name),
                Err(AuthorizationError::Denied(_)) => {}
                Err(AuthorizationError::Undecided(error)) => return Err(error),
            }
        }
    }
    Ok(visible)
}

/// Lists the topics and partitions that this broker has loaded.
async fn loaded(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<PageQuery>,
) -> Answer {
    let (loaded, lags) =
        join(LoadedTopics::get(&admin, &query), KafkaLags::get(Console::of(&admin), &caller, &query)).await;
    let loaded = loaded?;
    let (mut rows, mut sums) = (Vec::new(), BTreeMap::<TopicName, TopicSummary>::new());
    for (topic, figures) in &loaded.topics {
        if query.grouped && topic.is_partition() {
            sums.entry(topic.partitioned_topic()).or_default().add_partition(figures);
        } else {
            rows.push(Row { name: topic.as_str(), partitioned: false, figures });
        }
    }
    rows.extend(sums.iter().map(|(topic, figures)| Row { name: topic.as_str(), partitioned: true, figures }));
    respond(&admin, page(rows.into_iter(), &loaded, lags.as_deref(), &query)?, &query).await
}

/// Lists all topics of a namespace, loaded or not. A partitioned topic is one row.
async fn of_namespace(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Path((tenant, namespace)): Path<(String, String)>,
    Query(query): Query<PageQuery>,
) -> Answer {
    of_namespaces(&admin, &caller, &[namespace_in_path(&tenant, &namespace)?], &query).await
}

async fn of_namespaces(admin: &Admin, caller: &Caller, namespaces: &[NamespaceName], query: &PageQuery) -> Answer {
    let listed = Vec::from_iter(namespaces.iter().map(NamespaceName::as_str)).join(" ");
    let name = format!("{} {} {listed}", query.cluster, query.behind);
    let collect = NamespaceTopics::collect(admin, namespaces, query);
    let console = Console::of(admin);
    let listing = console.topic_snapshots.namespaces.get(&name, query.time, collect);
    let (topics, lags) = join(listing, KafkaLags::get(console, caller, query)).await;
    let topics = topics?;
    let not_loaded = TopicSummary::default();
    let plain = topics.plain.iter().map(|(name, index)| {
        let figures = index.map_or(&not_loaded, |index| &topics.loaded.topics[index].1);
        Row { name: name.as_str(), partitioned: false, figures }
    });
    let partitioned = topics.partitioned.iter().map(|(name, figures)| Row { name, partitioned: true, figures });
    respond(admin, page(plain.chain(partitioned), &topics.loaded, lags.as_deref(), query)?, query).await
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
    for ShownRow { row, owners, .. } in rows {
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
    async fn get(admin: &Admin, query: &PageQuery) -> Result<Arc<Self>, BrokerError> {
        let console = Console::of(admin);
        if query.cluster {
            Self::of_cluster(console, query.time).await
        } else {
            Self::of_broker(console, query.time).await
        }
    }

    async fn of_cluster(console: &Console, accepted_ms: Option<u64>) -> Result<Arc<Self>, BrokerError> {
        let network = &console.network;
        if network.peers().is_none() {
            return Self::of_broker(console, accepted_ms).await;
        }
        let collect = async {
            let own = Self::of_broker(console, accepted_ms).await?;
            let question =
                Question::new(INSPECTOR, VERB, &Caller::default()).with("asker", &network.broker().config().broker_id);
            let others = network.inspect_all::<Figures>(&question, PATIENCE).await;
            let mut topics = own.topics.clone();
            for (more, _) in others.given {
                topics.extend(more.into_iter().filter_map(|(name, mut figures)| {
                    // Brokers of 0.4.0 count only entries.
                    figures.backlog_messages = figures.backlog_messages.max(figures.msg_backlog);
                    Some((TopicName::parse(&name).ok()?, figures))
                }));
            }
            let unanswered = others.failed.into_iter().map(|(broker, error)| (broker, error.message)).collect();
            Ok(Self { unix_ms: own.unix_ms, topics, unanswered })
        };
        console.topic_snapshots.loaded.get("cluster", accepted_ms, collect).await
    }

    async fn of_broker(console: &Console, accepted_ms: Option<u64>) -> Result<Arc<Self>, BrokerError> {
        let broker = console.network.broker();
        let collect = async {
            let (unix_ms, batches) = (clock::unix_ms(), broker.stats_collector().open_topics().await);
            let mut topics = Vec::with_capacity(batches.iter().map(|batch| batch.count()).sum());
            let asking = stream::iter(interleaved(batches)).map(|batch| broker.stats_collector().figures_of(batch));
            let mut answers = asking.buffer_unordered(BATCHES_IN_FLIGHT);
            while let Some(batch) = answers.next().await {
                topics.extend(batch.into_iter().filter(|figures| !is_internal(&figures.topic)));
            }
            broker.stats_collector().count_backlogs(&mut topics).await;
            let question = Question::new("kafka", "reader-counts", &Caller::default());
            let readers: BTreeMap<String, u64> = console.network.inspect_here(&question).await?.unwrap_or_default();
            let topics = Vec::from_iter(topics.into_iter().map(|mut one| {
                one.summary.backlog_messages = one.backlogs.iter().map(|backlog| backlog.messages).sum();
                let readers_of = |topic: &TopicName| readers.get(topic.as_str()).copied().unwrap_or(0);
                one.summary.kafka_readers = readers_of(&one.topic);
                if one.summary.kafka_readers > 0 && one.topic.is_partition() {
                    one.summary.kafka_topic_readers = readers_of(&one.topic.partitioned_topic());
                }
                (one.topic, one.summary)
            }));
            Ok(Self { unix_ms, topics, unanswered: BTreeMap::new() })
        };
        console.topic_snapshots.loaded.get("", accepted_ms, collect).await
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
    async fn collect(admin: &Admin, namespaces: &[NamespaceName], query: &PageQuery) -> Result<Self, Refusal> {
        let (mut names, mut bases) = (Vec::new(), Vec::new());
        let mut subscribed = BTreeSet::new();
        for namespace in namespaces {
            match admin.broker.unsorted_topics(namespace, TopicsMode::All).await {
                // One of many may have been deleted since it was listed.
                Err(error) if error.kind == BrokerErrorKind::NotFound && namespaces.len() > 1 => continue,
                topics => names.extend(topics?),
            }
            for domain in [Domain::Persistent, Domain::NonPersistent] {
                bases.extend(admin.broker.partitioned_topics(domain, namespace).await?);
            }
            if query.behind {
                subscribed.extend(admin.broker.closed_topics().subscribed_in(namespace).await?);
            }
        }
        names.retain(|topic| !is_system(topic));
        bases.retain(|name| TopicName::parse(name).is_ok_and(|topic| !is_internal(&topic)));
        let loaded = LoadedTopics::get(admin, query).await?;
        let listed = BTreeSet::from_iter(namespaces.iter().map(NamespaceName::as_str));

        let mut indexes = HashMap::with_capacity_and_hasher(names.len().min(loaded.topics.len()), Default::default());
        for (index, (topic, _)) in loaded.topics.iter().enumerate() {
            if listed.contains(topic.namespace_str()) {
                indexes.insert(topic.as_str(), index);
            }
        }
        // Only its owner lists a non-persistent topic.
        let known: BTreeSet<&str> = names.iter().filter(|name| !name.is_persistent()).map(TopicName::as_str).collect();
        let others = indexes.values().map(|index: &usize| &loaded.topics[*index].0);
        let others =
            Vec::from_iter(others.filter(|name| !name.is_persistent() && !known.contains(name.as_str())).cloned());
        drop(known);
        names.extend(others);
        let mut partitioned: BTreeMap<_, _> = bases.into_iter().map(|name| (name, TopicSummary::default())).collect();
        let (count, mut plain) = (names.len(), Vec::with_capacity(names.len()));
        for name in names {
            let index = indexes.get(name.as_str()).copied();
            match (base_name(&name).and_then(|base| partitioned.get_mut(base)), index) {
                (Some(sum), Some(index)) => sum.add_partition(&loaded.topics[index].1),
                (Some(_), None) => {}
                (None, _) => plain.push((name, index)),
            }
        }
        if query.behind {
            subscribed.retain(|name| !indexes.contains_key(name.as_str()));
            let has_backlog = |index: usize| loaded.topics[index].1.msg_backlog > 0;
            plain.retain(|(name, index)| index.is_some_and(has_backlog) || subscribed.contains(name));
            let subscribed_bases = BTreeSet::from_iter(subscribed.iter().filter_map(base_name));
            partitioned.retain(|name, sum| sum.msg_backlog > 0 || subscribed_bases.contains(name.as_str()));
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

/// Returns the name of a partition without its suffix, or `None` for another topic.
fn base_name(topic: &TopicName) -> Option<&str> {
    let (rest, _) = topic.as_str().rsplit_once('-').filter(|(_, number)| number.parse::<u32>().is_ok())?;
    rest.strip_suffix("-partition")
}

/// The batches come shard by shard. This takes them in turn from equal parts of the list, so that the shards work at
/// the same time.
fn interleaved(batches: Vec<TopicBatch>) -> Vec<TopicBatch> {
    let part = batches.len().div_ceil(BATCHES_IN_FLIGHT);
    let mut numbered: Vec<_> = batches.into_iter().enumerate().collect();
    numbered.sort_by_key(|(index, _)| index % part);
    numbered.into_iter().map(|(_, batch)| batch).collect()
}

/// Returns one page of the rows that match, their number and their totals.
fn page<'a>(
    rows: impl Iterator<Item = Row<'a>>,
    loaded: &LoadedTopics,
    lags: Option<&KafkaLags>,
    query: &PageQuery,
) -> Result<Page<'a>, Refusal> {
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
    let lag_of = |row: &Row<'a>| lags.map(|lags| lags.of(row.name));
    let key = |row: &Row<'a>| (query.sort.value(row.figures, lag_of(row).unwrap_or(0)), row.name);
    let filter = query.filter.to_lowercase();

    let (mut count, mut totals, mut rest) = (0u64, Totals::default(), Vec::new());
    totals.kafka_lag = lags.map(|_| 0);
    let mut lowercase = String::new();
    for row in rows {
        // The users of MQTT and AMQP know `plant%2F1` as `plant/1`.
        let decoded = || decode_form(Some(row.name).filter(|name| name.contains('%'))?);
        let mut has_filter = |name: &str| to_lowercase(name, &mut lowercase).contains(&filter);
        let matches = filter.is_empty() || has_filter(row.name) || decoded().is_some_and(|name| has_filter(&name));
        if matches && (!query.replicated || row.figures.replicators > 0) {
            count += 1;
            totals.figures.add(row.figures);
            totals.kafka_lag = totals.kafka_lag.zip(lag_of(&row)).map(|(sum, lag)| sum + lag);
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
    let topics = rest.into_iter().map(|row| ShownRow { kafka_lag: lag_of(&row), row, owners: None }).collect();
    let mut unanswered = lags.map(|lags| lags.unanswered.clone()).unwrap_or_default();
    unanswered.extend(loaded.unanswered.clone());
    Ok(Page { topics, count, totals, next, time: loaded.unix_ms, unanswered })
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
    fn value(self, figures: &TopicSummary, kafka_lag: u64) -> f64 {
        match self {
            Self::Name => 0.0,
            Self::MsgRateIn => figures.msg_rate_in,
            Self::MsgRateOut => figures.msg_rate_out,
            Self::MsgBacklog => figures.msg_backlog as f64,
            Self::BacklogMessages => (figures.backlog_messages + kafka_lag) as f64,
            Self::StorageSize => figures.storage_size as f64,
            Self::ReplicationBacklog => figures.replication_backlog as f64,
        }
    }
}
