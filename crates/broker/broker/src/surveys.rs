//! The numbers of all open topics, a portion at a time: in between, shards and whoever asks do their other work.

use std::collections::BTreeMap;

use broker_types::{BrokerError, BrokerErrorKind};
use tokio::sync::oneshot;
use topics::Command;
use topics::stats::{MetricsDetail, Publishes, Survey, TopicLoad, TopicMetrics};

use crate::serving::Broker;

/// A topic with a few clients takes its shard some microseconds.
const PORTION_TOPICS: usize = 128;

/// Some topics of one shard. Those that are closed before they are looked at are left out.
pub struct Portion {
    shard: usize,
    keys: Vec<u64>,
}

/// Where topics belong.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TopicGroup {
    pub namespace: String,
    /// As `0xlow_0xhigh`.
    pub bundle: String,
    pub domain: &'static str,
}

impl Portion {
    pub fn count(&self) -> usize {
        self.keys.len()
    }
}

impl Broker {
    /// Each once, in no order.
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

    /// The same by where they belong.
    pub async fn open_topics_in_groups(&self) -> Result<BTreeMap<TopicGroup, Vec<Portion>>, BrokerError> {
        let mut groups: BTreeMap<TopicGroup, Vec<Portion>> = BTreeMap::new();
        for portion in self.open_topics().await {
            let shard = portion.shard;
            for (key, topic) in self.look_at(portion, |survey, key| Some((key, survey.name(key)?))).await {
                let bundle = match self.bundle_of(&topic).await {
                    // Its namespace has gone meanwhile.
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

    pub async fn metrics_of(&self, portion: Portion, detail: MetricsDetail) -> Vec<TopicMetrics> {
        self.look_at(portion, move |survey, key| survey.metrics(key, detail)).await
    }

    pub async fn loads_of(&self, portion: Portion) -> Vec<TopicLoad> {
        self.look_at(portion, |survey, key| survey.load(key)).await
    }

    /// To any topic.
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
        // A shard on the same core may answer before it is waited for.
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
