//! Collects statistics of all open topics in batches, so that the shards and the caller can do other work in between.

use std::collections::BTreeMap;

use broker_types::{BrokerError, BrokerErrorKind};
use tokio::sync::oneshot;
use topics::Command;
use topics::stats::{MetricsDetail, Publishes, Survey, TopicLoad, TopicMetrics};

use crate::serving::Broker;

/// Number of topics per batch. A topic with a few clients costs its shard a few microseconds.
const PORTION_TOPICS: usize = 128;

/// A batch of open topics of one shard. Topics that close before the batch is read are skipped.
pub struct Portion {
    shard: usize,
    keys: Vec<u64>,
}

/// The namespace, bundle and domain by which topics are grouped.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TopicGroup {
    pub namespace: String,
    /// The bundle's range, as `0xlow_0xhigh`.
    pub bundle: String,
    pub domain: &'static str,
}

impl Portion {
    /// Returns the number of topics in the batch.
    pub fn count(&self) -> usize {
        self.keys.len()
    }
}

impl Broker {
    /// Lists every open topic once, in batches and in no particular order.
    pub async fn open_topics(&self) -> Vec<Portion> {
        let mut portions = Vec::new();
        for (shard, mailbox) in self.all_shards().iter().enumerate() {
            let (reply, keys) = oneshot::channel();
            mailbox.post(Command::OpenTopics { reply });
            // A shard that has stopped has no topics.
            let keys = keys.await.unwrap_or_default();
            portions.extend(keys.chunks(PORTION_TOPICS).map(|keys| Portion { shard, keys: keys.to_vec() }));
        }
        portions
    }

    /// Like [`Self::open_topics`], grouped by namespace, bundle and domain.
    pub async fn open_topics_in_groups(&self) -> Result<BTreeMap<TopicGroup, Vec<Portion>>, BrokerError> {
        let mut groups: BTreeMap<TopicGroup, Vec<Portion>> = BTreeMap::new();
        for portion in self.open_topics().await {
            let shard = portion.shard;
            for (key, topic) in self.look_at(portion, |survey, key| Some((key, survey.name(key)?))).await {
                let bundle = match self.bundle_of(&topic).await {
                    // The topic's namespace was deleted in the meantime.
                    Err(error) if error.kind == BrokerErrorKind::TopicNotFound => continue,
                    bundle => bundle?,
                };
                let group =
                    TopicGroup { namespace: topic.namespace_str().to_owned(), bundle, domain: topic.domain().as_str() };
                let portions = groups.entry(group).or_default();
                match portions.last_mut().filter(|last| last.shard == shard && last.count() < PORTION_TOPICS) {
                    Some(last) => last.keys.push(key),
                    None => portions.push(Portion { shard, keys: vec![key] }),
                }
            }
        }
        Ok(groups)
    }

    /// Returns the metrics of each topic in a batch.
    pub async fn metrics_of(&self, portion: Portion, detail: MetricsDetail) -> Vec<TopicMetrics> {
        self.look_at(portion, move |survey, key| survey.metrics(key, detail)).await
    }

    /// Returns the load of each topic in a batch.
    pub async fn loads_of(&self, portion: Portion) -> Vec<TopicLoad> {
        self.look_at(portion, |survey, key| survey.load(key)).await
    }

    /// Returns the publish statistics, summed over all topics.
    pub async fn publishes(&self) -> Publishes {
        let mut all = Publishes::default();
        for shard in
            self.ask_shards(|reply| Command::Survey(Box::new(|survey| _ = reply.send(survey.publishes())))).await
        {
            all.since_start.merge(&shard.since_start);
            all.recent.merge(&shard.recent);
        }
        all
    }

    async fn look_at<T: Send + 'static>(
        &self,
        portion: Portion,
        look: impl Fn(&Survey<'_>, u64) -> Option<T> + Send + 'static,
    ) -> Vec<T> {
        // Yield explicitly: a shard on the same core may answer before the reply is awaited, and this task would then
        // never yield.
        tokio::task::yield_now().await;
        let (reply, answer) = oneshot::channel();
        self.all_shards()[portion.shard].post(Command::Survey(Box::new(move |survey| {
            let mut found = Vec::with_capacity(portion.count());
            found.extend(portion.keys.iter().filter_map(|key| look(survey, *key)));
            drop(reply.send(found));
        })));
        answer.await.unwrap_or_default()
    }
}
