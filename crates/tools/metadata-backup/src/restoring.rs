//! Writes a plan to an empty store, and moves every counter past the values that the lost store may have given out.

use bookie_server::cluster::Cluster;
use bookie_server::continuity::{node_path, unreconciled_path};
use bookkeeper_proto::id_counter::IdCounter;
use bookkeeper_proto::identity::Claim;
use bookkeeper_proto::layout::INSTANCE_ID_PATH;
use bookkeeper_proto::{BookieId, LedgersRoot};
use bytes::Bytes;
use managed_ledger::stored_list;
use metadata::{Expected, MetadataStore};
use runtime::clock;

use crate::backup::{CLUSTERS, Nodes, RESTORING, ZOOKEEPER, below, count_broker_start, topic_at};
use crate::collected::drop_deleted_replicas;
use crate::{Backup, Error, Objects, Plan, Progress, Survey, for_each};

/// How far the counters of broker starts and of Kafka's transaction logs may have come since the backup. Each step costs
/// a write, because no store can set them.
const COUNTER_MARGIN: i64 = 1000;

/// A recovered Kafka record must not be decoded with another schema that has got its id.
const SCHEMA_ID_MARGIN: i32 = 100_000;
const SUBJECTS: &str = "/schema-subjects";

/// Without this node, brokers start Kafka's producer ids at a new random number.
const PRODUCER_IDS: &str = "/kafka/producer-ids";
pub(crate) const TRANSACTION_LOGS: &str = "/kafka/transaction-logs";

/// Checks that the store is empty, or has only what an interrupted restore has left. Returns the roots of that.
pub async fn check_target(store: &dyn MetadataStore) -> Result<Vec<String>, Error> {
    let mut roots = store.children("/").await?;
    roots.retain(|name| *name != ZOOKEEPER[1..] && *name != RESTORING[1..]);
    let is_interrupted = store.exists(RESTORING).await? && !store.exists(INSTANCE_ID_PATH).await?;
    match roots.first() {
        Some(root) if !is_interrupted => Err(Error::NotEmpty(root.clone())),
        _ => Ok(roots),
    }
}

/// Carries out a plan that was made from the other arguments. After a failure, the whole restore can be repeated.
pub async fn restore(
    store: &dyn MetadataStore,
    Plan { mut nodes, .. }: Plan,
    (backup, survey, objects): (&Backup, &Survey, &Objects),
    progress: Progress<'_>,
) -> Result<(), Error> {
    let leftovers = check_target(store).await?;
    survey.check_out_of_service(progress).await?;
    survey.fence(progress).await?;
    drop_deleted_replicas(&mut nodes, survey, progress).await?;
    store.put(RESTORING, Bytes::new(), Expected::Any).await?;
    for root in leftovers {
        store.delete_recursive(&format!("/{root}")).await?;
    }
    if let Some(first_new) = backup.first_new_ledger {
        skip_used_ids(store, &mut nodes, first_new, (backup, survey, objects), progress).await?;
        make_copy(&mut nodes);
        // The new version stops the brokers that are still running.
        let accepted = make_current(&mut nodes, survey);
        count_past(store, backup, &accepted, 1, progress).await?;
    }
    // Parents go first. No broker starts without its cluster, and no bookie without the instance id.
    let turn =
        |(path, _): &(String, Bytes)| (path == INSTANCE_ID_PATH, path.starts_with(CLUSTERS), path.matches('/').count());
    let mut nodes = Vec::from_iter(nodes);
    nodes.sort_by_cached_key(turn);
    let write = async |(path, value): &(String, Bytes)| match topic_at(path) {
        Some(name) => Ok(stored_list::write(store, name, value.clone(), Expected::Absent).await?),
        None => Ok(store.put(path, value.clone(), Expected::Any).await?),
    };
    for nodes in nodes.chunk_by(|a, b| turn(a) == turn(b)) {
        for_each((progress, "writing nodes"), nodes, &write).await?;
    }
    Ok(store.delete(RESTORING, Expected::Any).await?)
}

/// Moves every counter past the values that may have been given out since the backup.
pub(crate) async fn skip_used_ids(
    store: &dyn MetadataStore,
    nodes: &mut Nodes,
    first_new_ledger: i64,
    (backup, survey, objects): (&Backup, &Survey, &Objects),
    progress: Progress<'_>,
) -> Result<(), Error> {
    let held = survey.bookies.values().filter_map(|(_, ledgers)| ledgers.last()).map(|ledger| ledger.0);
    let highest = held.chain(objects.new.keys().copied()).fold(first_new_ledger, i64::max);
    // Counter 1 follows a first counter that was used up. Skipping it tells effectively-once functions that the ids
    // from 2^30 on were never issued, so that they can number the new ledgers with those.
    let high = if highest < 1 << 29 { 2 } else { (highest >> 32) + 1 };
    nodes.insert(format!("{}/HOB-{high:010}", IdCounter::long_parent(&LedgersRoot::default())), Bytes::new());
    nodes.remove(PRODUCER_IDS);
    for (namespace, value) in below(&backup.nodes, SUBJECTS) {
        let skipped = schemas::skip_subject_ids(value, SCHEMA_ID_MARGIN);
        nodes.extend(skipped.map(|value| (format!("{SUBJECTS}/{namespace}"), value)));
    }
    count_past(store, backup, TRANSACTION_LOGS, COUNTER_MARGIN, progress).await?;
    // A producer with the name of an earlier one would have its messages dropped as duplicates.
    count_to(backup.broker_starts + COUNTER_MARGIN, progress, async || count_broker_start(store).await).await
}

/// Raises the version of a node to `margin` above that in the backup.
async fn count_past(
    store: &dyn MetadataStore,
    backup: &Backup,
    path: &str,
    margin: i64,
    progress: Progress<'_>,
) -> Result<(), Error> {
    let target = backup.versions.get(path).unwrap_or(&0) + margin;
    count_to(target, progress, async || Ok(store.put(path, Bytes::new(), Expected::Any).await?.version)).await
}

pub(crate) fn cluster_with(instance_id: Option<&Bytes>) -> Cluster {
    Cluster {
        root: LedgersRoot::default(),
        instance_id: instance_id.map(|id| String::from_utf8_lossy(id).into_owned()),
    }
}

/// Keeps the restored cluster away from all that the original may still use.
fn make_copy(nodes: &mut Nodes) {
    let status = copy_status::restored_node(nodes.get(copy_status::NODE), "its metadata was restored from a backup");
    nodes.insert(copy_status::NODE.to_owned(), status);
    // A bookie that was left out may return to the original. Each start adds one to its generation, so it stays below
    // the time, and brokers refuse it.
    let claims = Claim::path(&LedgersRoot::default(), &BookieId(String::new()));
    for (_, value) in nodes.range_mut(claims.clone()..).take_while(|(path, _)| path.starts_with(&claims)) {
        if let Some(claim) = Claim::parse(value) {
            let generation = claim.generation.max(clock::unix().as_millis() as u64);
            *value = Claim { generation, ..claim }.to_bytes();
        }
    }
}

/// Lets the bookies that the plan has accounted for take the store for current. Returns the path of the node `accepted`.
fn make_current(nodes: &mut Nodes, survey: &Survey) -> String {
    let cluster = cluster_with(nodes.get(INSTANCE_ID_PATH));
    raise_marks(nodes, &cluster, survey.bookies.keys(), survey);
    nodes.remove(&node_path(&cluster, "older"));
    nodes.remove(&unreconciled_path(&cluster));
    node_path(&cluster, "accepted")
}

/// Gives these bookies and those that were left out a mark above their own; see [`bookie_server::continuity`].
pub(crate) fn raise_marks<'a>(
    nodes: &mut Nodes,
    cluster: &Cluster,
    bookies: impl Iterator<Item = &'a BookieId>,
    survey: &'a Survey,
) {
    // A bookie raises its mark about once a second, so the time is above it also after an earlier restore.
    let mark = Bytes::from(clock::unix().as_millis().to_string());
    let marked = Vec::from_iter(below(nodes, &node_path(cluster, "marks")).map(|(bookie, _)| bookie.to_owned()));
    // A Java bookie has no mark, and brokers would wait for its answer if it got one.
    for bookie in bookies.chain(survey.left_out.iter().filter(|bookie| marked.contains(&bookie.0))) {
        nodes.insert(node_path(cluster, &format!("marks/{bookie}")), mark.clone());
        // The plan has moved the offsets that may have been used.
        nodes.remove(&node_path(cluster, &format!("running/{bookie}")));
    }
}

pub(crate) async fn count_to(
    target: i64,
    progress: Progress<'_>,
    step: impl AsyncFn() -> Result<i64, Error>,
) -> Result<(), Error> {
    let steps = usize::try_from(target - step().await?).unwrap_or(0);
    for_each((progress, "advancing counters"), 0..steps, async |_| step().await).await.map(drop)
}
