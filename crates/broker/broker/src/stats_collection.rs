//! Collects statistics of all open topics in batches, so that the shards (the threads that serve the topics) and the
//! caller can do other work in between.

mod backlogs;

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind};
use pulsar_proto::TopicName;
use tokio::sync::oneshot;
use topics::Command;
use topics::stats::{
    Backlog, MetricsDetail, PublishLatencyStats, ShardInspector, TopicLoad, TopicMetrics, TopicSummary, TopicTraffic,
};

use self::backlogs::BacklogCounter;
use crate::catalog::Catalog;
use crate::parts::Resources;
use crate::shards::Shards;

/// Number of topics per batch. A topic with a few clients costs its shard a few microseconds.
const TOPICS_PER_BATCH: usize = 128;

/// A batch of open topics of one shard. Topics that close before the batch is read are skipped.
pub struct TopicBatch {
    shard: usize,
    /// The keys by which the shard identifies these topics.
    keys: Vec<u64>,
}

/// The main figures of an open topic.
pub struct TopicFigures {
    pub topic: TopicName,
    pub summary: TopicSummary,
    pub backlogs: Vec<Backlog>,
}

/// The namespace, bundle and domain by which topics are grouped.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TopicGroup {
    pub namespace: String,
    /// The bundle's range, as `0xlow_0xhigh`.
    pub bundle: String,
    /// `persistent` or `non-persistent`.
    pub domain: &'static str,
}

impl TopicFigures {
    fn of(inspector: &ShardInspector<'_>, key: u64) -> Option<Self> {
        let (topic, summary) = inspector.summary(key)?;
        Some(Self { topic, summary, backlogs: inspector.backlogs(key)? })
    }
}

impl TopicBatch {
    /// Returns the number of topics in the batch.
    pub fn count(&self) -> usize {
        self.keys.len()
    }
}

/// Reads the statistics of the open topics from the shards.
pub struct StatsCollector {
    shards: Arc<Shards>,
    catalog: Arc<Catalog>,
    counter: BacklogCounter,
}

impl StatsCollector {
    pub(crate) fn new(resources: &Resources, catalog: &Arc<Catalog>) -> Arc<Self> {
        Arc::new(Self {
            shards: resources.shards.clone(),
            catalog: catalog.clone(),
            counter: BacklogCounter::new(resources.storage.clone()),
        })
    }

    /// Lists every open topic once, in batches and in no particular order.
    pub async fn open_topics(&self) -> Vec<TopicBatch> {
        let mut batches = Vec::new();
        for (shard, mailbox) in self.shards.all().iter().enumerate() {
            let (reply, keys) = oneshot::channel();
            mailbox.post(Command::OpenTopics { reply });
            // A shard that has stopped has no topics.
            let keys = keys.await.unwrap_or_default();
            batches.extend(keys.chunks(TOPICS_PER_BATCH).map(|keys| TopicBatch { shard, keys: keys.to_vec() }));
        }
        batches
    }

    /// Returns the figures of those of `topics` that are open here.
    pub async fn figures_by_name(&self, topics: Vec<TopicName>) -> Vec<TopicFigures> {
        let mut all = Vec::new();
        for names in topics.chunks(TOPICS_PER_BATCH) {
            let found = self.shards.ask_all(|reply| {
                let names = names.to_vec();
                Command::Inspect(Box::new(move |inspector| {
                    let keys = names.iter().filter_map(|name| inspector.key(name));
                    drop(reply.send(Vec::from_iter(keys.filter_map(|key| TopicFigures::of(inspector, key)))));
                }))
            });
            all.extend(found.await.into_iter().flatten());
        }
        all
    }

    /// Returns the figures of each topic in a batch.
    pub async fn figures_of(&self, batch: TopicBatch) -> Vec<TopicFigures> {
        self.inspect_batch(batch, TopicFigures::of).await
    }

    /// Replaces the estimates of the largest backlogs by counts. Each call makes a bounded number of reads.
    pub async fn count_backlogs(&self, topics: &mut [TopicFigures]) {
        let backlogs = Vec::from_iter(topics.iter_mut().flat_map(|topic| &mut topic.backlogs));
        self.counter.count(backlogs).await;
    }

    /// Like [`Self::open_topics`], grouped by namespace, bundle and domain.
    pub async fn open_topics_in_groups(&self) -> Result<BTreeMap<TopicGroup, Vec<TopicBatch>>, BrokerError> {
        let mut groups: BTreeMap<TopicGroup, Vec<TopicBatch>> = BTreeMap::new();
        for batch in self.open_topics().await {
            let shard = batch.shard;
            for (key, topic) in self.inspect_batch(batch, |inspector, key| Some((key, inspector.name(key)?))).await {
                let bundle = match self.catalog.bundle_of(&topic).await {
                    // The topic's namespace was deleted in the meantime.
                    Err(error) if error.kind == BrokerErrorKind::TopicNotFound => continue,
                    bundle => bundle?,
                };
                let group =
                    TopicGroup { namespace: topic.namespace_str().to_owned(), bundle, domain: topic.domain().as_str() };
                let batches = groups.entry(group).or_default();
                match batches.last_mut().filter(|last| last.shard == shard && last.count() < TOPICS_PER_BATCH) {
                    Some(last) => last.keys.push(key),
                    None => batches.push(TopicBatch { shard, keys: vec![key] }),
                }
            }
        }
        Ok(groups)
    }

    /// Returns the metrics of each topic in a batch.
    pub async fn metrics_of(&self, batch: TopicBatch, detail: MetricsDetail) -> Vec<TopicMetrics> {
        self.inspect_batch(batch, move |inspector, key| inspector.metrics(key, detail)).await
    }

    /// Returns the load of each topic in a batch.
    pub async fn loads_of(&self, batch: TopicBatch) -> Vec<TopicLoad> {
        self.inspect_batch(batch, |inspector, key| inspector.load(key)).await
    }

    /// Returns the main figures of each topic in a batch, and the metrics of those that have a backlog or a fault.
    pub async fn summaries_of(&self, batch: TopicBatch) -> Vec<(TopicFigures, Option<Box<TopicMetrics>>)> {
        self.inspect_batch(batch, |inspector, key| {
            let figures = TopicFigures::of(inspector, key)?;
            let summary = &figures.summary;
            let detail = MetricsDetail { replication: summary.replicators > 0, ..MetricsDetail::default() };
            let is_behind = summary.msg_backlog > 0 || summary.replication_backlog > 0 || summary.has_fault;
            Some((figures, if is_behind { inspector.metrics(key, detail).map(Box::new) } else { None }))
        })
        .await
    }

    /// Returns the traffic of each topic in a batch.
    pub(crate) async fn traffic_of(&self, batch: TopicBatch) -> Vec<TopicTraffic> {
        self.inspect_batch(batch, |inspector, key| inspector.traffic(key)).await
    }

    /// Returns the publish statistics, summed over all topics.
    pub async fn publishes(&self) -> PublishLatencyStats {
        let mut all = PublishLatencyStats::default();
        for shard in self
            .shards
            .ask_all(|reply| Command::Inspect(Box::new(|inspector| _ = reply.send(inspector.publishes()))))
            .await
        {
            all.since_start.merge(&shard.since_start);
            all.recent.merge(&shard.recent);
        }
        all
    }

    /// Returns the statistics of the snapshots that replicated subscriptions take.
    pub async fn snapshots(&self) -> topics::stats::SnapshotStats {
        let (reply, answer) = oneshot::channel();
        self.shards.all()[0].post(Command::Inspect(Box::new(|inspector| _ = reply.send(inspector.snapshots()))));
        answer.await.unwrap_or_default()
    }

    pub(crate) async fn inspect_batch<T: Send + 'static>(
        &self,
        batch: TopicBatch,
        inspect: impl Fn(&ShardInspector<'_>, u64) -> Option<T> + Send + 'static,
    ) -> Vec<T> {
        // Yield explicitly: a shard on the same core may answer before the reply is awaited, and this task would then
        // never yield.
        tokio::task::yield_now().await;
        let (reply, answer) = oneshot::channel();
        self.shards.all()[batch.shard].post(Command::Inspect(Box::new(move |inspector| {
            let mut found = Vec::with_capacity(batch.count());
            found.extend(batch.keys.iter().filter_map(|key| inspect(inspector, *key)));
            drop(reply.send(found));
        })));
        answer.await.unwrap_or_default()
    }
}
